"""All features at once, while nodes die, the tier damages objects, and a stale copy expires.

    PYTHONPATH=tests python -m chaos.all_features [--seed N] [--seconds 120] [--owners 3]

Owners push, upload LFS files, land, merge across forks, prune, purge and evict. The nodes evict all
that is idle, both stores expire, and a webhook gets every push. At the end every acknowledged write
is on every node, in the webhook's deliveries, and in a cluster that is restored from the archive
alone. One node is never killed, and in a long run its memory and open files must stay flat.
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

from support.demo import Demo
from support.load.owner import check_everywhere
from support.load.team import Keeper, Team
from support.nodes.mishaps import Mishaps
from support.nodes.small_disks import namespace
from support.waiting import PATIENCE_S, eventually
from support.webhook_receiver import SECRET, receiving

from chaos.mixed_work import EAGER, IMPORTS, parser_of
from quorepo import Client

_SPARED = "n3"
_LOOK_INTERVAL_S = 10.0
_COPY_INTERVAL_S = 300.0
_FLAT_AFTER_S = 1200  # caches fill at first
_EXPIRE_TIER = ("tier", "expire", "--yes", "-o", "json")
_EXPIRE_BACKUP = ("backup", "expire", "--keep=2min", "--wait=2min", "--yes")


def settings(folder):
    values = {
        "tier.url": (folder / "tier").as_uri(),
        "tier.free_bytes_min": 2**50,  # so every idle repository goes
        "tier.backlog_bytes_max": 2**24,
        "backup.url": (folder / "archive").as_uri(),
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
        self.counts = collections.Counter()
        self.uses = []  # of the spared node: MiB in all, open files, and MiB by process

    def suffer(self, seconds, people):
        end, copy_due = time.monotonic() + seconds, time.monotonic() + min(seconds / 2, 60)
        with ThreadPoolExecutor(1) as pool:
            upkeep = pool.submit(self._keep_up)
            try:
                while time.monotonic() < end and not any(one.failure for one in people):
                    self._ended.wait(self._chance.uniform(1, 8))  # the load between two mishaps
                    self._say(self._damage_the_tier())
                    self._say(
                        self._lose_a_disk()
                        if self._chance.random() < 0.08
                        else self._mishaps.happen()
                    )
                    if time.monotonic() > copy_due:
                        self._say(self._run_the_copy())
                        copy_due += _COPY_INTERVAL_S
            finally:
                self._ended.set()
        upkeep.result()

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
        environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])}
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
        looks = 0
        while not self._ended.wait(_LOOK_INTERVAL_S):
            self.uses.append(_use_of(self._demo.nodes[_SPARED].pid))
            looks += 1
            if looks % 2 == 0:
                self.expire()
            if looks % 6 == 2:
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
    with Demo(folder / "copy", *settings(folder), base_port=base_port) as copy:
        copy.cli("repo", "delete", "first/app", "--yes")
        copy.cli("repo", "purge", "first/app", "--yes")
        assert "two clusters with this id" in copy.cli(*_EXPIRE_TIER, check=False).stderr
        assert copy.cli("backup", "purge", "first/app", "--yes", check=False).returncode
        assert "two clusters with one id" in copy.cli(*_EXPIRE_BACKUP, check=False).stderr
        eventually(lambda: list(folder.glob("tier/clusters/*-copy")), what="the copy's record")


def _begin(demo, folder, seed, receiver):
    """Leaves a snapshot of all disks. Returns the owner of the only repository in it."""
    demo.cli("tier", "enable", "--yes")
    first = Team(demo, "first", seed, folder)
    eventually(lambda: first.acknowledged() or first.failure, what="a first write")
    first.finish()
    demo.cli("tier", "evict", "first/app", "--yes")
    for name in demo.nodes:
        demo.kill(name)
    shutil.copytree(demo.directory, folder / "snapshot")
    for name in demo.nodes:
        demo.restart(name)
    demo.wait_until_whole()
    (secret := folder / "hook.secret").write_text(SECRET)
    demo.cli("webhook", "add", "/", receiver.url, "--secret-file", str(secret))
    return first


def _check(demo, people, receiver):
    demo.wait_until_whole()
    check_everywhere(demo, people)
    for person in people:
        person.check_in(demo)
    written = set().union(*(person.acknowledged() for person in people[1:]))

    def undelivered():
        return written - {(one.body["ref"], one.body["after"]) for one in list(receiver.requests)}

    with contextlib.suppress(AssertionError):  # the next line says more
        eventually(lambda: not undelivered())
    assert not undelivered()
    print(f"the webhook has all {len(written)} acknowledged writes", flush=True)
    with Client(demo.nodes[_SPARED].grpc, token=demo.token, timeout_s=PATIENCE_S) as client:
        tier = client.tier.status()
        client.backup.now()
    own = next(node for node in tier.nodes if node.name == _SPARED)
    assert (tier.lost_files, own.loads > 0, own.evictions > 0) == (0, True, True), tier


def work(folder, seed, seconds, owners):
    """Raises what went wrong."""
    with mock.patch.dict(os.environ, EAGER | IMPORTS), receiving() as receiver:
        with Demo(folder / "demo", *settings(folder)) as demo:
            people = [_begin(demo, folder, seed, receiver), Team(demo, "team", seed, folder)]
            people += [Keeper(demo, f"owner{n}", seed, folder) for n in range(owners - 1)]
            run = Run(demo, folder, seed)
            try:
                run.suffer(seconds, people)
                for person in people[1:]:
                    person.finish()
            finally:
                refusals = sum((one.refusals for one in people), collections.Counter())
                for words, count in refusals.most_common():
                    print(f"{count:5} refusals: {words}")
            assert not [words for words in refusals if "left this node" in words]
            eventually(run.expire, what="an expiry of the tier")
            eventually(run.expire_the_backup, what="an expiry of the backup")
            _check(demo, people, receiver)
        print(dict(run.counts), flush=True)
        assert min(run.counts[one] for one in ("damaged objects", "runs of the copy")) > 0
        (folder / "tier").rename(folder / "tier.gone")
        with Demo(folder / "restored", f"--restore-from={folder / 'archive'}", nodes=1) as restored:
            check_everywhere(restored, people)
            for person in people:
                person.check_in(restored)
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
