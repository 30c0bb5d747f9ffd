"""Ten times more data than a disk holds, while nodes die and the tier's store fails.

    PYTHONPATH=tests python -m chaos.beyond_one_disk [--store folder|seaweedfs] [--disk-mib 56]

Three nodes have a small file system each. Owners pile up packs and LFS files, do everything that
`chaos.mixed_work` does, and purge; `quorepo tier expire` runs beside them. Meanwhile nodes are
killed and emptied, and the store is slow, is down, and loses uploads. A node may refuse a request,
but it must never call acknowledged data absent or damaged. At the end every repository is cloned
and checked. The run with a folder has a backup; the run with SeaweedFS has none.
"""

import argparse
import collections
import contextlib
import json
import os
import random
import re
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.backup.bad_stores import BadFolder, BadGateway
from support.backup.s3_servers import seaweedfs, use_keys
from support.commands import run_quorepo
from support.load.hoarder import Hoarder
from support.load.owner import check_everywhere
from support.nodes.mishaps import Mishaps
from support.nodes.small_disks import SmallDisks
from support.waiting import PATIENCE_S, eventually

from chaos.mixed_work import IMPORTS
from quorepo import Client

MIB = 1024 * 1024
STORES = ("folder", "seaweedfs")
_FACTOR = 10
_OWNERS = 3
_STEPS_PER_DISK = 14
_FAULT_S = 8.0
_EXPIRY_INTERVAL_S = 15.0
_STALL_S = 150.0
_MAY_DELETE = {"AWS_ACCESS_KEY_ID": "operator", "AWS_SECRET_ACCESS_KEY": "secret-of-operator"}


class Run:
    """The load on one cluster, and the faults injected into it."""

    def __init__(
        self, demo: SmallDisks, store: BadFolder | BadGateway, seed: int, disk_bytes: int
    ) -> None:
        self._demo, self._store, self._disk_bytes = demo, store, disk_bytes
        self._chance, self._mishaps = random.Random(seed), Mishaps(demo, seed, disks=False)
        self._began, self._ended = time.monotonic(), threading.Event()
        self._expired_files = 0
        self._people = [
            Hoarder(demo, f"owner{n}", seed, demo.directory.parent, disk_bytes // _STEPS_PER_DISK)
            for n in range(_OWNERS)
        ]

    def suffer(self) -> None:
        """Spreads the mishaps over the data, so that a faster machine meets them all too."""
        store = self._store
        mishaps: list[Callable[[], str]] = [
            lambda: self._during(store.slow(), "the store was slow"),
            lambda: self._during(store.down(), "the store was down"),
            self._uploads_lost,
            self._leader_killed,
            self._emptied,
            *[self._mishaps.happen] * 2,
        ]
        self._chance.shuffle(mishaps)
        with ThreadPoolExecutor(1) as pool:
            expiries = pool.submit(self._keep_expiring)
            try:
                for number, mishap in enumerate(mishaps, 1):
                    self._hoard(_FACTOR * number / (len(mishaps) + 1))
                    self._say(mishap())
                self._hoard(_FACTOR)
            finally:
                self._ended.set()
        expiries.result()
        for person in self._people:
            person.finish()

    def check(self) -> None:
        demo, people = self._demo, self._people
        demo.wait_until_whole()
        eventually(self._expire, what="an expiry")
        with Client(demo.nodes["n1"].grpc, token=demo.token, timeout_s=PATIENCE_S) as client:
            for person in people:
                person.undelete_all(client)
            tier = client.tier.status()
        with ThreadPoolExecutor(len(people)) as pool:
            list(pool.map(lambda one: list(map(one.check_content, one.owned)), people))
        check_everywhere(demo, people)
        self._say(f"{sum(len(one.owned) for one in people)} repositories are whole; {tier}")
        assert tier.stored_bytes + tier.backlog_bytes >= _FACTOR * self._disk_bytes
        assert self._expired_files > 0
        for name in demo.nodes:
            loads, evictions = (_counted(demo, name, one) for one in ("loads", "evictions"))
            print(f"{name}: {loads:.0f} loads and {evictions:.0f} evictions since its last start")
            assert min(loads, evictions) > 0

    def report(self) -> None:
        """What a reader needs of a run that has failed, too."""
        refusals = sum((one.refusals for one in self._people), collections.Counter())
        for words, count in refusals.most_common(15):
            print(f"{count:5} refusals: {words}")
        print(f"{self._expired_files} files expired, {self._store.lost_uploads} uploads lost")
        for name in self._demo.nodes:
            print(f"{name} has, in MiB: {_usage(self._demo.disk(name))}", flush=True)

    def _hoarded_disks(self) -> float:
        for person in self._people:
            if person.failure:
                raise person.failure
        return sum(person.hoarded_bytes for person in self._people) / self._disk_bytes

    def _hoard(self, disks: float) -> None:
        while (before := self._hoarded_disks()) < disks:
            deadline = time.monotonic() + _STALL_S
            while self._hoarded_disks() == before:
                assert time.monotonic() < deadline, [person.last for person in self._people]
                self._ended.wait(0.2)

    def _say(self, text: str) -> None:
        free = [self._demo.free_bytes(name) // MIB for name in self._demo.nodes]
        seconds, disks = time.monotonic() - self._began, self._hoarded_disks()
        print(f"{seconds:6.1f} s, {disks:4.1f} disks, {free} MiB free: {text}", flush=True)

    def _during(self, fault: contextlib.AbstractContextManager[None], text: str) -> str:
        with fault:
            self._ended.wait(_FAULT_S)  # how long it lasts
        return text

    def _uploads_lost(self) -> str:
        with self._store.losing():
            eventually(lambda: self._store.lost_uploads >= 5, what="lost uploads")
        return "the store lost uploads"

    def _leader_killed(self) -> str:
        self._demo.kill(name := self._demo.leader(1))
        self._ended.wait(_FAULT_S)  # the others evict packs that it never had
        self._demo.restart(name)
        return f"{name}, the leader, was killed"

    def _emptied(self) -> str:
        demo = self._demo
        demo.wait_until_whole()
        demo.kill(name := self._chance.choice(list(demo.nodes)))
        demo.empty(name)
        demo.restart(name)
        demo.wait_until_whole()
        return f"{name} lost its disk, and votes again"

    def _keep_expiring(self) -> None:
        while not self._ended.wait(_EXPIRY_INTERVAL_S):
            self._expire()

    def _expire(self) -> bool:
        """It may fail while a node or the store is down."""
        endpoint = random.choice(list(self._demo.nodes.values())).grpc
        done = run_quorepo(
            "--endpoint", endpoint, "tier", "expire", "--yes", "--wait=0s", "-o", "json",
            environment={"QUOREPO_TOKEN": self._demo.token, **_MAY_DELETE}, check=False,
        )  # fmt: skip
        if "Traceback" in done.stderr:
            raise RuntimeError(done.stderr)
        if done.returncode:
            print(f"an expiry failed: {done.stderr.strip()}", flush=True)
        else:
            self._expired_files += json.loads(done.stdout)["deleted"]
        return done.returncode == 0


def _counted(demo: SmallDisks, node: str, what: str) -> float:
    pattern = rf"^quorepo_tier_{what}_total(?!\S*failed)\S* (\S+)$"
    return sum(map(float, re.findall(pattern, demo.metrics(node), re.MULTILINE)))


def _usage(disk: Path) -> dict[str, float]:
    """By folder. A file with several names counts once."""
    files: dict[int, tuple[str, int]] = {}
    for folder, _, names in os.walk(disk):
        part = "/".join(Path(folder).relative_to(disk).parts[:3])
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                status = os.stat(f"{folder}/{name}")
                files[status.st_ino] = part, 512 * status.st_blocks
    sizes: collections.Counter[str] = collections.Counter()
    for part, size in files.values():
        sizes[part] += size
    return {part: round(size / MIB, 1) for part, size in sizes.most_common(7)}


@contextlib.contextmanager
def _store(
    kind: str, folder: Path, patch: pytest.MonkeyPatch, disk_mib: int
) -> Iterator[tuple[BadFolder | BadGateway, Sequence[str]]]:
    """With the demo's further options."""
    if kind == "folder":
        yield BadFolder(folder / "tier"), [f"--set=backup.url={(folder / 'backup').as_uri()}"]
        return
    with seaweedfs(folder / "weed", patch, 4 * disk_mib) as url, BadGateway(url) as gateway:
        use_keys(patch, "node")  # cannot delete
        yield gateway, []


def work(folder: Path, kind: str, seed: int, disk_mib: int) -> None:
    """Raises what went wrong."""
    disk_bytes = disk_mib * MIB
    with pytest.MonkeyPatch.context() as patch, _store(kind, folder, patch, disk_mib) as made:
        store, options = made
        for name, value in IMPORTS.items():
            patch.setenv(name, value)
        # These defaults are made for disks that take more than a minute to fill.
        options = [
            *options, f"--set=tier.url={store.url}",
            f"--set=storage.reserve_bytes={disk_bytes // 12}",
            f"--set=tier.free_bytes_min={disk_bytes // 2}",
            f"--set=limits.fetch_cache_bytes_max={disk_bytes // 24}",
            "--set=storage.quarantine_retention_s=30",
        ]  # fmt: skip
        with SmallDisks(folder / "demo", *options, size_bytes=disk_bytes) as demo:
            demo.cli("tier", "enable", "--yes")
            run = Run(demo, store, seed, disk_bytes)
            try:
                run.suffer()
                run.check()
            finally:
                run.report()


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--store", choices=STORES, default="folder")
    parser.add_argument("--disk-mib", type=int, default=56)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--keep", type=Path, help="a new folder for stores and logs, that stays")
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="quorepo-chaos-") as name:
        folder = arguments.keep or Path(name)
        folder.mkdir(parents=True, exist_ok=True)
        work(folder, arguments.store, arguments.seed, arguments.disk_mib)


if __name__ == "__main__":
    main()
