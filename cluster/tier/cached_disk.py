"""Holds what loading from the tier and eviction both use: the local disk, the object stores, and
the timed protections (leases) that keep files in use from being evicted.

For the core's event loop.
"""

import asyncio
import collections
import contextlib
import functools
import os
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from quorepo.cluster.apply import ApplyThread
from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.disk.opening import NodeDisk
from quorepo.cluster.packs.file_threads import FileThreads
from quorepo.cluster.state.machine.lookups.tier import Tier
from quorepo.cluster.state.reader import StateReader
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.cold_folders import last_use_path
from quorepo.storage.errors import FatalError, Unavailable

LEASE_S = 30.0
_SHORT_LEASE_S = 6.0  # while the disk is low on space: idle repositories must go soon
_STORE_THREADS, _CHECK_THREADS = 16, 8
_FREE_SHARE = 5  # a fifth of the disk, without tier.free_bytes_min

Unit = str | bytes  # the thing that is leased and evicted: a repository's id, or an LFS file's oid


class StoreFails(Unavailable):
    """Raised when a request to the object store of the tier or of the backup fails.

    The message is safe to show to any user.
    """


class BadCopy(StoreFails):
    """Raised when a store has no intact copy of a file, as opposed to being unreachable."""


class ForeignArchive(StoreFails):
    """Raised when the newest timeline at backup.url does not belong to this cluster.

    The cluster may simply not have written its own timeline yet.
    """


class PendingUpload(NamedTuple):
    """A file that awaits upload to the tier, a repository that has it, and its possible paths."""

    file: log_pb2.PackAddition
    holder: str
    places: Sequence[Sequence[Path]]


class Stores(Protocol):
    """The interface to the two object stores: the tier and the backup archive.

    The methods block, and raise StoreFails or OSError.
    """

    def claim(self, cluster_id: str) -> bytes:
        """Initializes an empty object store as this cluster's tier, and returns the new tier id.

        A retry returns the same id.
        """

    def store(self, files: Sequence[PendingUpload], cluster_id: str) -> list[bytes]:
        """Uploads packs and LFS files to the tier and the backup archive, and returns the names of
        those that are now stored.

        See rules S2 and S3 of DESIGN.md. Raises only if it could store none.
        """

    def check(self, tier_id: bytes, cluster_id: str) -> None:
        """Verifies the tier id in the object store, registers this cluster as one of its users, and
        checks that the key file still has every encryption key in use.

        This is rule S4 of DESIGN.md.
        """

    def note_position(self, cluster_id: str, tier: Tier) -> None:
        """Writes the cluster's progress counters to the tier, so that an outdated clone of the
        cluster sees that it is behind and deletes nothing.

        This is rule D5 of DESIGN.md.
        """

    def has_copy(self, file: log_pb2.PackAddition, *, read: bool) -> bool:
        """Returns whether the tier has a copy of a pack or LFS file that is not marked as damaged
        or expired; with `read`, also verifies its bytes.

        See rule E4 of DESIGN.md.
        """

    def heal(self, file: log_pb2.PackAddition, paths: Sequence[Path]) -> bool:
        """Repairs the tier's copy of a file by uploading it again from `paths`.

        Returns False if they have no intact copy either.
        """

    def download(self, tier_id: bytes, file: log_pb2.PackAddition, targets: Sequence[Path]) -> None:
        """Downloads and verifies a file from the tier, with its derived files such as the commit
        graph; does not fsync.
        """

    def download_backup(self, file: log_pb2.PackAddition, targets: Sequence[Path]) -> None:
        """Downloads and verifies a pack or LFS file from the backup archive instead of the tier;
        does not fsync.
        """


class Leases:
    """Tracks the repositories and LFS files that are in use, and so must not be evicted.

    See the rules L2 and E3 in cluster/tier/DESIGN.md.
    """

    def __init__(self) -> None:
        self._ends: dict[Unit, tuple[float, int]] = {}  # monotonic time, and the state's generation
        self._granted_at: dict[Unit, float] = {}
        self._pins: collections.Counter[Unit] = collections.Counter()
        self._uses: dict[Unit, float] = {}  # when the present use of each ends
        self._tidied_at = 0.0

    def grant(self, units: Iterable[Unit], seconds: float, generation: int) -> None:
        """Protects these repositories or LFS files from eviction for `seconds`."""
        now = time.monotonic()
        for unit in units:
            self._ends[unit] = max(now + seconds, self._ends.get(unit, (0.0, 0))[0]), generation
            self._granted_at[unit] = now
        if now > self._tidied_at + LEASE_S:
            self._ends = {unit: end for unit, end in self._ends.items() if end[0] > now}
            self._granted_at = {unit: self._granted_at[unit] for unit in self._ends}
            self._uses = {unit: end for unit, end in self._uses.items() if end > now}
            self._tidied_at = now

    def begin_uses(self, units: Iterable[Unit]) -> list[Unit]:
        """Counts a use of each of these repositories or LFS files, at most once per `LEASE_S`
        seconds, and returns those that were counted now.

        The requests of one clone are one use, but a lease that never lapses is many.
        """
        now = time.monotonic()
        new = [unit for unit in units if self._uses.get(unit, 0.0) <= now]
        self._uses.update(dict.fromkeys(new, now + LEASE_S))
        return new

    def is_valid(self, unit: Unit, generation: int) -> bool:
        """Returns whether a repository or LFS file is still protected from eviction, by a lease
        that was granted under this version (`generation`) of the state file.

        An older lease does not count, because a snapshot can add packs that are evicted.
        """
        end, granted_in = self._ends.get(unit, (0.0, 0))
        return end > time.monotonic() and granted_in == generation

    def is_used(self, unit: Unit) -> bool:
        """Returns whether a repository or LFS file is pinned, or has an unexpired lease."""
        return unit in self._pins or self._ends.get(unit, (0.0, 0))[0] > time.monotonic()

    def end(self, unit: Unit, asked_at: float) -> None:
        """Ends a repository's or LFS file's protection from eviction, unless it was granted after
        `asked_at`, because a newer request relies on that one.
        """
        if self._granted_at.get(unit, asked_at) <= asked_at:
            self._ends.pop(unit, None)

    @contextlib.contextmanager
    def pinned(self, units: Iterable[Unit]) -> Iterator[None]:
        """Protects these repositories or LFS files from eviction during the `with` block."""
        pins = collections.Counter(units)
        self._pins.update(pins)
        try:
            yield
        finally:
            self._pins -= pins


class CachedDisk:
    """This node's disk as a cache of the tier: the state that loading and eviction share."""

    def __init__(
        self,
        *,
        group: int,
        disk: NodeDisk,
        apply: ApplyThread,
        stores: Stores | None,
        free_bytes_min: int | None,
        metrics: ClusterMetrics,
        on_fatal: Callable[[FatalError], None],
    ) -> None:
        self.group, self.layout = group, disk.layouts[group]
        self.held, self.space, self.metrics = disk.held, disk.space, metrics
        self.leases = Leases()
        self.evicting = asyncio.Lock()  # held from the last check of the leases to the last unlink
        self.going: set[Unit] = set()  # the units that the holder of `evicting` may unlink
        self.between_batches = functools.partial(apply.between_batches, group)
        # A store that hangs blocks these threads, and no others.
        self.store_threads = FileThreads(_STORE_THREADS, on_fatal, daemon=True)
        # Rule E4 waits for no download.
        self.check_threads = FileThreads(_CHECK_THREADS, on_fatal, daemon=True)
        self.disk_threads = FileThreads(2, on_fatal)
        self._disk, self._stores, self._free_bytes_min = disk, stores, free_bytes_min
        self.reader = StateReader(self.layout)

    @property
    def stores(self) -> Stores:
        """The object stores of the tier and the backup; raises StoreFails on a node without
        tier.url.
        """
        if self._stores is None:
            raise StoreFails("this node has no tier.url")
        return self._stores

    @property
    def generation(self) -> int:
        """The number of the group's active state file, which rises when a snapshot replaces it."""
        return self._disk.stores[self.group].generation

    def sync_state(self) -> None:
        """Makes the group's state durable. Blocks; the caller holds the group's lock."""
        self._disk.stores[self.group].sync()

    async def read[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Runs a query on the group's state, in a thread."""
        return await asyncio.to_thread(self.reader.read, function)

    def lacking_bytes(self) -> int:
        """Returns how many bytes eviction should free; 0 or less if there is enough space."""
        space, aim = self.space, self._free_bytes_min
        aim = space.total_bytes() // _FREE_SHARE if aim is None else aim
        lacking = space.reserve_bytes + aim - space.free_bytes()
        return max(lacking, 1) if space.low() else lacking  # inodes may be short

    def lease_s(self) -> float:
        """Returns for how many seconds a file that is used now is protected from eviction, which is
        shorter while disk space is low.
        """
        return _SHORT_LEASE_S if self.lacking_bytes() > 0 else LEASE_S

    def last_use_path(self, unit: Unit) -> Path:
        """Returns the path whose mtime records the last use of a repository or LFS file."""
        return (
            last_use_path(self.layout, unit)
            if isinstance(unit, str)
            else self.layout.lfs_path(unit)
        )

    def note_use(self, units: Iterable[Unit], unix_s: float) -> None:
        """Sets the last-use time (an mtime) of these repositories or LFS files."""
        for unit in units:
            with contextlib.suppress(FileNotFoundError):  # a repository without packs has no folder
                os.utime(self.last_use_path(unit), (unix_s, unix_s))

    def close(self) -> None:
        """Closes the read connections to the group's state."""
        self.reader.close()
