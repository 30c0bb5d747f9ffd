"""All features at once, while nodes die, the tier damages objects, and a stale copy expires.

    PYTHONPATH=tests python -m chaos.all_features [--seed N] [--seconds 120] [--owners 3]

Owners push, upload LFS files, land, merge across forks, prune, purge and evict. The nodes evict all
that is idle, both stores expire, and a webhook gets every push. A developer and the jobs of a full
cache often hang up. Nodes have fronts, which are killed too. One owner moves its folder while it
pushes there, and checks who gets what at the former paths, and with tokens for old commits.

The backup begins under that load, and the cache evicts during its first base. With an even seed the
tier is in use by then. Halfway through, all clocks jump so far that the certificates are renewed,
and `cluster rewind-time` brings log time back.

At the end every acknowledged write is on every node, in the webhook's deliveries, and in a cluster
that is restored from the archive alone. Every path serves, the replicas and the backup pass their
checks, and the cluster is healthy. After the first base, one node is never killed, and in a long
run its memory and open files must stay flat.
"""

import collections
import contextlib
import json
import os
import random
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support import fronts, node_logs
from support.demo import Demo
from support.http_backend import backend
from support.load.impatient import CacheJobs, Developer
from support.load.mover import Mover, OldCommits
from support.load.owner import check_everywhere
from support.load.team import Keeper, Team
from support.nodes.changing_site import ChangingSite
from support.nodes.mishaps import Mishaps
from support.nodes.small_disks import namespace
from support.waiting import PATIENCE_S, eventually
from support.webhook_receiver import SECRET, receiving

from chaos.mixed_work import EAGER, IMPORTS, parser_of
from quorepo import Client, errors

_SPARED = "n3"
_POLL_INTERVAL_S = 10.0
_COPY_INTERVAL_S = 300.0
_LEASE_S = 65  # a cache evicts nothing that was read in the last minute
_RECENT_PAST_S = 660  # any job's token reads what a ref has reached in the last ten minutes
_FLAT_AFTER_S = 1200  # caches fill at first
_EXPIRE_TIER = ("tier", "expire", "--yes", "-o", "json")
_EXPIRE_BACKUP = ("backup", "expire", "--keep=2min", "--wait=2min", "--yes")


def settings(folder):
    values = {
        "tier.url": (folder / "tier").as_uri(),
        "tier.free_bytes_min": 2**50,  # so every idle repository goes
        "tier.backlog_bytes_max": 2**24,
        "backup.base_interval_s": 60,
        "callbacks.allow_http": "true",
        "callbacks.allow_private": "true",
    }
    return [f"--set={key}={value}" for key, value in values.items()]


class Run:
    """One cluster, and the faults injected into it."""

    def __init__(self, demo, folder, seed):
        self._demo, self._folder, self._chance = demo, folder, random.Random(seed)
        self._mishaps = Mishaps(demo, seed, disks=False, spared=_SPARED)
        self._began, self._ended = time.monotonic(), threading.Event()
        self._copy_due = self._began + 2 * _COPY_INTERVAL_S
        self._looks = 0
        self.counts = collections.Counter()
        self.uses = []  # of the spared node: MiB in all, open files, and MiB by process

    def begin(self, seed, owners, receiver, forge):
        """Starts all users and both stores, and leaves a snapshot of all disks."""
        demo = self._demo
        old_commits = OldCommits(demo, self._folder)
        demo.clock.set(seconds=-_LEASE_S)  # so that the first evictions need no wait
        if seed % 2 == 0:
            demo.enable_tier()
        self._receiver = receiver
        (secret := self._folder / "hook.secret").write_text(SECRET)
        demo.cli("webhook", "add", "/", receiver.url, "--secret-file", str(secret))
        self._jobs = CacheJobs(demo, seed, self._folder, forge)
        self._developer = Developer(demo, seed, self._folder)
        first = Team(demo, "first", seed, self._folder)
        self._owners = [first]
        self._wait(first.acknowledged, "a first write")
        first.finish()
        self._wait(lambda: self._jobs.steps >= CacheJobs.CACHED, "a full cache")
        self._owners.append(Team(demo, "team", seed, self._folder))
        self._owners += [Keeper(demo, f"owner{n}", seed, self._folder) for n in range(owners - 1)]
        self._progress(self._developer, 2)  # the log is compacted past the cache's packs
        with demo.writing_first_base((self._folder / "archive").as_uri()):
            demo.clock.set(seconds=0)
            self._progress(self._jobs, 2)
            self._progress(self._developer, 3)  # several sweeps
        self._say("the cache has evicted during the first base")
        eventually(lambda: self._cli("backup", "now"), what="the first base")
        self._verify_the_backup()  # an expiry would hide its faults
        if not demo.has_tier:
            demo.enable_tier()
        demo.cli("tier", "evict", "first/app", "--yes")
        eventually(lambda: demo.copy_disks(self._folder / "snapshot"))  # a worker may come or go
        self._mover = Mover(demo, seed, self._folder, old_commits)
        self._owners.append(self._mover)
        self._wait(lambda: self._mover.done["move"], "the start of a first move")

    def _people(self):
        return [*self._owners, self._developer, self._jobs]

    def _wait(self, condition, what):
        """Raises a user's failure at once."""
        eventually(lambda: condition() or any(one.failure for one in self._people()), what=what)
        for one in self._people():
            if one.failure:
                raise one.failure

    def _progress(self, person, steps):
        goal = person.steps + steps
        self._wait(lambda: person.steps >= goal, f"{steps} more steps of {type(person).__name__}")

    def suffer(self, seconds):
        end = time.monotonic() + seconds
        self._ended.clear()
        with ThreadPoolExecutor(1) as pool:
            maintenance = pool.submit(self._keep_up)
            try:
                while time.monotonic() < end and not any(one.failure for one in self._people()):
                    self._ended.wait(self._chance.uniform(1, 8))  # the load between two mishaps
                    self._say(self._damage_the_tier())
                    self._say(self._mishaps.kill_front())
                    self._say(
                        self._lose_a_disk()
                        if self._chance.random() < 0.08
                        else self._mishaps.happen()
                    )
                    if time.monotonic() > self._copy_due:
                        with self._owners_paused():  # or its nodes start too slowly on two cores
                            self._say(self._run_the_copy())
                        self._copy_due = time.monotonic() + _COPY_INTERVAL_S
            finally:
                self._ended.set()
        maintenance.result()

    @contextlib.contextmanager
    def _owners_paused(self):
        with contextlib.ExitStack() as stack:
            for owner in self._owners:
                stack.enter_context(owner.paused())
            yield

    def jump(self):
        """The owners and the backup's expiry pause, because they use the right time."""
        demo = self._demo
        with self._owners_paused():
            for owner in self._owners:
                owner.deleted.clear()  # the jump ends their retention
            demo.wait_until_whole()
            self._check_deliveries()
            old = demo.certificates()
            demo.clock.set(days=300)
            eventually(lambda: old.isdisjoint(demo.certificates()), what="new certificates")
            self._progress(self._jobs, 1)
            self._progress(self._developer, 2)
            eventually(self._developer.upload, what="an upload with a wrong date")
            demo.clock.set(days=0)
            with demo.frozen(self._chance.choice(["n1", "n2"])):
                eventually(lambda: self._cli("cluster", "rewind-time", "--yes"), what="the rewind")
        self._say("the clocks were 300 days ahead, and the certificates were renewed")
        self._copy_due = 0
        self._progress(self._jobs, 1)

    def finish(self):
        """Stops all users, and expires both stores once more."""
        try:
            for person in self._people():
                person.finish()
        finally:
            self.refusals = sum((one.refusals for one in self._people()), collections.Counter())
            for words, count in self.refusals.most_common():
                print(f"{count:5} refusals: {words}")
        self.counts["folder moves"] = self._mover.done["move"]
        self.counts["hang-ups"] = self._developer.hang_ups + self._jobs.hang_ups
        eventually(self.expire, what="an expiry of the tier")
        eventually(self.expire_the_backup, what="an expiry of the backup")

    def check(self):
        demo = self._demo
        demo.wait_until_whole()
        self.check_writes(demo)
        self._jobs.check_in(demo)
        self._check_deliveries()
        with Client(demo.nodes[_SPARED].grpc, token=demo.token, timeout_s=PATIENCE_S) as client:
            tier = client.tier.status()
            client.backup.now()
        own = next(node for node in tier.nodes if node.name == _SPARED)
        assert (tier.lost_files, own.loads > 0, own.evictions > 0) == (0, True, True), tier
        eventually(self._is_healthy, what="a healthy cluster")  # before `verify` can heal it
        demo.cli("cluster", "verify", timeout_s=PATIENCE_S)
        assert not (alarms := node_logs.take_alarms()), alarms
        self._verify_the_backup()
        eventually(self._is_healthy, what="a healthy cluster after its checks")
        self._say("the cluster and its backup are sound")

    def check_writes(self, cluster):
        check_everywhere(cluster, self._owners)
        for person in (*self._owners, self._developer):
            person.check_in(cluster)

    def _is_healthy(self):
        """A purge of events that still wait is meant to be reported until somebody confirms it."""
        with Client(self._demo.nodes[_SPARED].grpc, token=self._demo.token) as client:
            for delivery in client.webhooks.deliveries("/"):
                if delivery.state == "lost" and delivery.error.startswith("a purge"):
                    with contextlib.suppress(errors.NotFound):  # the list is a few seconds old
                        client.webhooks.skip("/", delivery=delivery.id)
        return self._demo.cli("cluster", "health").stdout.startswith("healthy")

    def _verify_the_backup(self):
        self._demo.cli("backup", "verify", "--all", timeout_s=PATIENCE_S)

    def _check_deliveries(self):
        written = set(self._developer.refs.copy().items())
        written.update(*(owner.acknowledged() for owner in self._owners))

        def has_all():
            requests = list(self._receiver.requests)
            assert not (lost := written - {(r.body["ref"], r.body["after"]) for r in requests}), (
                lost
            )
            return True

        eventually(has_all, what="all deliveries")
        self._say(f"the webhook has all {len(written)} acknowledged writes")

    def _say(self, text):
        print(f"{time.monotonic() - self._began:6.1f} s  {text}", flush=True)

    def _lose_a_disk(self):
        self._demo.wait_until_whole()
        self._demo.kill(name := self._chance.choice(["n1", "n2"]))
        shutil.rmtree(self._demo.nodes[name].data_dir)
        self._demo.restart(name)
        self._demo.wait_until_whole()
        return f"{name} lost its disk"

    def _damage_the_tier(self):
        pieces = sorted(self._folder.glob("tier/[pl]*s/??/*"))
        kinds = [self._chance.choice(["flipped", "cut", "lost"]) for _ in pieces[:3]]
        for kind, piece in zip(kinds, self._chance.sample(pieces, len(kinds)), strict=True):
            with contextlib.suppress(FileNotFoundError), piece.open("r+b") as file:  # or expired
                data = file.read()
                if kind == "lost":
                    piece.unlink()
                elif data:
                    file.seek(place := self._chance.randrange(len(data)))
                    file.truncate() if kind == "cut" else file.write(bytes([data[place] ^ 1]))
                self.counts["damaged objects"] += 1
        return f"objects of the tier: {', '.join(kinds) or 'none yet'}"

    def _run_the_copy(self):
        """In a network of its own, because it has the addresses of the real nodes."""
        shutil.rmtree(self._folder / "copy", ignore_errors=True)
        shutil.copytree(self._folder / "snapshot", self._folder / "copy")
        script = 'ip link set lo up && exec "$@"'
        command = [sys.executable, "-m", "chaos.all_features", "--be-copy", str(self._folder)]
        command.append(f"--base-port={self._demo.base_port}")
        environment = {
            **os.environ,
            "PYTHONPATH": str(Path(__file__).parents[1]),
            fronts.VARIABLE: "0",
        }
        subprocess.run(
            [*namespace(), "--net", "sh", "-c", script, "sh", *command], env=environment, check=True
        )
        shutil.rmtree(self._folder / "archive/rivals")
        self._demo.wait_until_whole()
        twin = f"{self._demo.status(_SPARED)['cluster_id']}-copy"
        eventually(lambda: self._cli("tier", "forget", twin, "--yes", "--wait=0s"), what="forget")
        self.counts["runs of the copy"] += 1
        return "a stale copy was refused, and is forgotten"

    def _cli(self, *arguments):
        """What it printed. It may fail while nodes are away, and then this is empty."""
        done = self._demo.cli(*arguments, node=_SPARED, check=False, timeout_s=600)
        if "Traceback" in done.stderr:
            raise RuntimeError(done.stderr)
        if done.returncode:
            self._say(f"{' '.join(arguments[:2])} failed: {done.stderr.strip()}")
        return "" if done.returncode else done.stdout

    def expire(self):
        if told := self._cli(*_EXPIRE_TIER, "--wait=0s"):
            self.counts["expired files"] += json.loads(told)["deleted"]
        return bool(told)

    def expire_the_backup(self):
        self.counts["expiries of the backup"] += (is_done := bool(self._cli(*_EXPIRE_BACKUP)))
        return is_done

    def _keep_up(self):
        while not self._ended.wait(_POLL_INTERVAL_S):
            self.uses.append(_use_of(self._demo.nodes[_SPARED].pid))
            self._looks += 1
            if self._looks % 2 == 0:
                self.expire()
            if self._looks % 6 == 2:
                self.expire_the_backup()
                mib, files, by_process = self.uses[-1]
                self._say(f"{_SPARED} has {mib} MiB {by_process} and {files} open files")

    def check_flat(self):
        """Compares the last third of the run with the one before."""
        third = len(self.uses) // 3
        for index, what in enumerate(("MiB", "open files")):
            first, middle, last = (
                statistics.median(use[index] for use in self.uses[part * third :][:third])
                for part in range(3)
            )
            print(f"{what} of {_SPARED} by thirds: {first:.0f}, {middle:.0f}, {last:.0f}")
            assert last < 1.1 * middle, what


def _use_of(supervisor):
    """Of a node's processes without the workers, which come and go."""
    children = Path(f"/proc/{supervisor}/task/{supervisor}/children").read_text().split()
    folders = [Path(f"/proc/{pid}") for pid in (supervisor, *children)]
    mib = [_resident_mib(folder) for folder in folders]
    return sum(mib), sum(len(os.listdir(folder / "fd")) for folder in folders), mib


def _resident_mib(process):
    """Leaves out mapped packs. They are page cache, and follow the latest reads by up to 100 MiB.
    Each mapping has a descriptor, so a leak of them shows among the open files."""
    smaps = (process / "smaps").read_text()
    mappings = re.findall(r"^([0-9a-f]+-.*)\n(?:.*\n)*?Rss: +(\d+)", smaps, re.MULTILINE)
    return sum(int(kib) for header, kib in mappings if ".pack" not in header) >> 10


def be_copy(folder, base_port):
    """A drill that purges the repository which it has, and then runs both expiries."""
    backup = f"--set=backup.url={(folder / 'archive').as_uri()}"
    with Demo(folder / "copy", *settings(folder), backup, base_port=base_port) as copy:
        copy.cli("repo", "delete", "first/app", "--yes")
        copy.cli("repo", "purge", "first/app", "--yes")
        assert "two clusters with this id" in copy.cli(*_EXPIRE_TIER, check=False).stderr
        assert copy.cli("backup", "purge", "first/app", "--yes", check=False).returncode
        assert "two clusters with one id" in copy.cli(*_EXPIRE_BACKUP, check=False).stderr
        eventually(lambda: list(folder.glob("tier/clusters/*-copy")), what="the copy's record")


def work(folder, seed, seconds, owners):
    """Raises what went wrong."""
    environment = EAGER | IMPORTS | {fronts.VARIABLE: str(fronts.wanted() or 1)}
    # A request relies on the retention for the packs of its view, and may wait long for a worker.
    environment["QUOREPO_STORAGE__RETIRED_RETENTION_S"] = "30"
    demo = ChangingSite(folder, *settings(folder))
    demo.clock.set(seconds=-_LEASE_S - _RECENT_PAST_S)  # until the old commits are removed
    with (
        mock.patch.dict(os.environ, environment),
        receiving() as receiver,
        backend(folder / "forge") as forge,
    ):
        with demo:
            run = Run(demo, folder, seed)
            run.begin(seed, owners, receiver, forge)
            run.suffer(seconds / 2)
            run.jump()
            run.suffer(seconds / 2)
            run.finish()
            run.check()
        print(dict(run.counts), flush=True)
        assert all(run.counts[one] for one in ("damaged objects", "runs of the copy", "hang-ups"))
        (folder / "tier").rename(folder / "tier.gone")
        with Demo(folder / "restored", f"--restore-from={folder / 'archive'}", nodes=1) as restored:
            run.check_writes(restored)
    assert not [words for words in run.refusals if "left this node" in words]
    if seconds >= _FLAT_AFTER_S:
        run.check_flat()


def main():
    """The command line."""
    parser = parser_of(__doc__)
    parser.add_argument("--keep", type=Path, help="a new folder for stores and logs, that stays")
    parser.add_argument("--be-copy", type=Path, help="internal")
    parser.add_argument("--base-port", type=int, help="internal")
    arguments = parser.parse_args()
    if arguments.be_copy:
        be_copy(arguments.be_copy, arguments.base_port)
        return
    print(f"seed {arguments.seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="quorepo-chaos-") as name:
        folder = arguments.keep or Path(name)
        folder.mkdir(parents=True, exist_ok=True)
        work(folder, arguments.seed, arguments.seconds, arguments.owners)


if __name__ == "__main__":
    main()
