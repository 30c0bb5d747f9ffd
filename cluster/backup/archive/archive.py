"""Reads and writes the objects of a backup archive, including its markers for bad objects and
purged repositories.

DESIGN.md lists the names of all objects.
"""

import collections
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Self

from google.protobuf.message import DecodeError, Message

from quorepo.cluster.backup.archive.bucket import INCOMING, RETAINED, TIMEOUT_S, Bucket, Listed
from quorepo.cluster.backup.archive.faults import ArchiveDamaged, ArchiveRefused, ArchiveUnusable
from quorepo.cluster.backup.archive.sealing import Sealer, read_keys

MARKS = "marks"
TIER_ID = "tier"  # the object by which a tier differs from an archive
_PURGES = "purges"
_FOLDERS = ("timelines", "log", "packs", "lfs", "states", "verifications", "leases", MARKS, _PURGES)


class Archive:
    """An open backup archive, which reads and writes checksummed, optionally encrypted records.

    Its methods block, and any thread may call them. Every method may raise the errors of faults.py.
    """

    def __init__(self, bucket: Bucket, sealer: Sealer | None = None) -> None:
        self.bucket = bucket
        self.sealer = sealer or Sealer()
        self.written_bytes = 0
        self._counting = threading.Lock()

    @classmethod
    def open(
        cls,
        url: str,
        key_file: Path | None = None,
        *,
        create: bool = False,
        timeout_s: float = TIMEOUT_S,
    ) -> Self:
        """Opens the archive without reading from it. `create` makes a missing folder."""
        bucket = Bucket(url, create=create, timeout_s=timeout_s)
        return cls(bucket, Sealer(read_keys(key_file) if key_file else ()))

    def create(self, name: str, body: bytes = b"", *, compress: bool = True) -> bool:
        """Writes a new object, with a checksum and optional compression and encryption.

        Returns False if the name is taken.
        """
        sealed = self.sealer.seal(name, body, compress=compress)
        created = self.bucket.create(name, sealed)
        with self._counting:
            self.written_bytes += len(sealed)
        return created

    def read(self, name: str) -> bytes | None:
        """Returns an object's verified and decoded body; None if it does not exist."""
        body = self.view(name)
        return None if body is None else bytes(body)

    def view(self, name: str) -> memoryview | None:
        """Returns an object's body like `read`, without copying it; None if it does not exist."""
        stored = self.bucket.get(name)
        return None if stored is None else self.sealer.open(name, stored)

    def record[M: Message](self, name: str, kind: type[M]) -> M | None:
        """Reads an object as a protobuf message; None if it does not exist."""
        body = self.read(name)
        try:
            return None if body is None else kind.FromString(body)
        except DecodeError as error:
            raise ArchiveDamaged(f"{name} is damaged: {error}") from error

    def objects(self) -> Iterator[Listed]:
        """Lists the archive's objects. Skips foreign folders, such as an unreadable lost+found."""
        for folder in (*_FOLDERS, INCOMING):
            yield from self.bucket.listing(folder)

    def refuse_tier(self) -> None:
        """Raises ArchiveUnusable if the backup's URL points to a cluster's tier by mistake.

        A tier's blobs have the same names.
        """
        if self.bucket.exists(TIER_ID):
            raise ArchiveUnusable(
                f"{self.bucket.url.location} is a cluster's tier, so it cannot hold a backup",
                next_step="give backup.url a folder or prefix that nothing else uses, and delete "
                "nothing in this place by hand",
            )

    def mark(self, name: str, why: str) -> None:
        """Marks a log segment or a copy of a file as unreliable (damaged, expired or purged), so
        that writers do not depend on it.

        Readers still use it.
        """
        self.create(f"{MARKS}/{name}", why.encode())

    def renew_mark(self, name: str, why: str) -> None:
        """Dates an object's mark to now. Only an operator's command may do this."""
        mark = f"{MARKS}/{name}"
        try:
            self.bucket.replace(mark, self.sealer.seal(mark, why.encode(), compress=True))
        except ArchiveRefused as refusal:
            if refusal.cause != RETAINED:  # nobody can delete such a mark either
                raise

    def is_marked(self, name: str) -> bool:
        """Returns whether an object is marked as damaged, expired or purged; see `mark`."""
        return self.bucket.exists(f"{MARKS}/{name}")

    def marks(self) -> dict[str, int]:
        """Returns the objects marked as unreliable, with the time of each mark in Unix ms."""
        listed = self.bucket.listing(MARKS)
        return {one.name.removeprefix(f"{MARKS}/"): one.modified_ms for one in listed}

    def note_purge(self, repository_id: str) -> None:
        """Records a purge, so that later restores of any moment or timeline omit the repository."""
        self.create(f"{_PURGES}/{repository_id}")

    def purged(self) -> set[str]:
        """Returns the ids of the repositories that no restore may bring back."""
        return set(self.purge_times())

    def purge_times(self) -> dict[str, int]:
        """Returns the time of each purge in Unix ms, by repository id."""
        listed = self.bucket.listing(_PURGES)
        return {one.name.rpartition("/")[2]: one.modified_ms for one in listed}


def parallel_map[A, B](work: Callable[[A], B], items: Iterable[A], width: int = 32) -> Iterator[B]:
    """Maps `work` over `items` in `width` threads, in order, to hide a store's latency.

    Each call may hold an object of several MiB, so work on several objects takes a smaller width.
    """
    if isinstance(items, list) and len(items) <= 1:  # most blobs; a thread costs more than the call
        yield from map(work, items)
        return
    with ThreadPoolExecutor(width, thread_name_prefix="archive") as pool:
        running: collections.deque[Future[B]] = collections.deque()
        for item in items:
            running.append(pool.submit(work, item))
            if len(running) >= width:
                yield running.popleft().result()
        while running:
            yield running.popleft().result()
