"""Caches the packs that were built for fetches, so that identical requests share one build.

A key names the objects of a pack (`fetch_keys.py`) and authorizes nothing: the caller must first
prove that its client may have them.

A cached `ResponsePack` consists of byte ranges of stored packs, which cost no space here, and
of a file of its own. That file is unlinked on eviction, even while a request still sends it,
because that request has it open.
"""

import asyncio
import contextlib
import shutil
import uuid
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from io import FileIO
from pathlib import Path
from typing import Any, cast

from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.used_files import CheckQueue
from quorepo.rpc.edge.request.reply import FilePart, unreadable
from quorepo.rpc.edge.shared_calls import Notify, SharedCalls
from quorepo.storage.caches import sized_cache
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.presence import matching
from quorepo.storage.errors import DamagedPack, StorageFull, Unavailable
from quorepo.storage.git.builder.fetch_jobs import (
    BuiltPack,
)
from quorepo.storage.git.protocol.fetch_request import Negotiation
from quorepo.storage.git.tables.file_check import StoredFile
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.processes.tasks import log_failure, shielded

# Makes the answer in the new file, if one is needed, and returns the job's result.
Build = Callable[[Path, Notify], Awaitable[BuiltPack]]
ReclaimSpace = Callable[[], Awaitable[None]]

_READ_BYTES = 1 << 20
_ANSWERS_MAX = 100_000
_NEGOTIATIONS_MAX = 4096
# The limit for all kept negotiations together; about 60 bytes each.
_NEGOTIATED_IDS_MAX = 500_000
_POLL_INTERVAL_S = 0.25  # how often it is asked whether a growing file still has space
# Not the loop's own threads: pushes need those, and a hash of gigabytes takes many seconds.
_hashing = ThreadPoolExecutor(32, "hash")


@dataclass
class CachedPack:
    """The size and the file ranges of a pack that was built for a fetch and cached. The edge also
    sends this to its fronts.
    """

    pack_bytes: int
    objects: int
    parts: tuple[tuple[Path, int, int], ...]
    file: Path
    file_bytes: int
    object_format: ObjectFormat
    is_sealed: bool
    packs: frozenset[bytes] = frozenset()  # the digests of the stored packs among the parts
    only_for: bytes | None = None  # a `view_digest`, if it has more objects than its key names
    file_crc32: int = 0
    unchecked: tuple[tuple[bytes, int], ...] = ()  # as in `BuiltPack`


@dataclass
class ResponsePack(CachedPack):
    """A cached pack for a fetch, which is sent as a list of file ranges and then its trailing
    checksum.
    """

    warm_until_s: float = 0.0  # so long `read_ahead` takes all parts to be in the page cache
    _trailer: asyncio.Future[bytes] | None = field(default=None, repr=False)

    def fits(self, view: bytes, packs: Iterable[bytes]) -> bool:
        """Returns whether this cached pack is valid for a fetch, given the hash of the refs that it
        sees (`view_digest`) and the repository's stored packs.
        """
        return self.only_for in (None, view) and (not self.packs or self.packs.issubset(packs))

    @contextlib.contextmanager
    def open(self) -> Iterator[list[FilePart]]:
        """Opens the pack's files, and yields their byte ranges.

        Raises DamagedPack when one of them is gone.
        """
        with contextlib.ExitStack() as stack:
            try:
                paths = {path for path, _, _ in self.parts}
                files = {path: stack.enter_context(path.open("rb", buffering=0)) for path in paths}
            except FileNotFoundError as error:
                raise DamagedPack(
                    f"{Path(error.filename).name!r} is gone", next_step="try again"
                ) from error
            yield [FilePart(files[path], start, end) for path, start, end in self.parts]

    def note_use(self, view: RepositoryView, queue: CheckQueue) -> None:
        """Queues the files from which a fetch's pack was sent for a background check of their
        checksums.
        """
        queue.note_packs(view, self.unchecked)
        if self.file_bytes:
            own = StoredFile(self.file, self.file_bytes, self.file_crc32)
            queue.note(self.file, view.layout, self.file_bytes, lambda: [own])

    def start_trailer(self) -> None:
        """Starts computing the pack's trailing checksum in a thread, once for all requests."""
        if not self.is_sealed and (self._trailer is None or _has_failed(self._trailer)):
            self._trailer = asyncio.get_running_loop().run_in_executor(_hashing, self._hash)
            log_failure(self._trailer, "hash pack")

    async def trailer(self) -> bytes:
        """Returns the checksum to send at the pack's end; empty if the pack's files already contain
        it. Call `start_trailer` first.
        """
        if self.is_sealed:
            return b""
        assert self._trailer is not None
        return await shielded(self._trailer)

    def _hash(self) -> bytes:
        digest = self.object_format.new_hash()
        try:
            with self.open() as files:
                for file, start, end in files:
                    _update(digest, file, start, end)
        except DamagedPack as error:
            # The parts are on their way already: the answer cannot be restarted after this error.
            raise Unavailable(error.message, next_step="try again") from error
        except OSError as error:
            raise unreadable(error) from error
        result: bytes = digest.digest()
        return result


class FetchCache:
    """An LRU cache of the packs that answer fetches. Equal requests share one build."""

    def __init__(self, files: FetchFiles, bytes_max: int) -> None:
        """`bytes_max` limits the total size of the cached answers' files; 0 caches none."""
        self._files = files
        self._bytes_max = bytes_max
        self._bytes = 0
        # No LRUCache, because an answer that is being sent must stay.
        self._answers: OrderedDict[bytes, ResponsePack] = OrderedDict()
        self._users: Counter[bytes] = Counter()  # requests that wait for an answer or send it
        # Answers that can never fit push no others out, and leave with their last user.
        self._oversized: dict[bytes, int] = {}
        self._builds: SharedCalls[ResponsePack] = SharedCalls()
        self._negotiations = sized_cache(_NEGOTIATED_IDS_MAX, _ids)
        self._negotiating: SharedCalls[Negotiation] = SharedCalls()

    @property
    def pack_count(self) -> int:
        """The number of cached packs."""
        return len(self._answers)

    @property
    def bytes_held(self) -> int:
        """The disk space of the files that were written for cached packs, without the stored packs
        that they reuse.
        """
        return self._bytes

    def paths(self) -> set[Path]:
        """Returns the files that were written for cached packs, without the stored packs that they
        reuse.
        """
        return {answer.file for answer in self._answers.values() if answer.file_bytes}

    def get(self, key: bytes) -> ResponsePack | None:
        """Returns the cached pack and marks it as recently used; None if there is none."""
        answer = self._answers.get(key)
        if answer is not None:
            self._answers.move_to_end(key)
        return answer

    def is_building(self, key: bytes) -> bool:
        """Returns whether the pack with this key is being built now."""
        return key in self._builds

    def drop(self, key: bytes) -> None:
        """Removes a pack from the fetch cache and deletes its file, even if requests still use
        it.
        """
        answer = self._answers.pop(key, None)
        self._oversized.pop(key, None)
        if answer is not None:
            self._remove(answer)

    def keys(self) -> set[bytes]:
        """Returns the keys of all packs that are cached or being built."""
        return {*self._answers, *cast("Iterable[bytes]", self._builds)}

    def drop_idle(self, keys: set[bytes]) -> set[bytes]:
        """Removes the packs with these keys from the fetch cache, unless they are in use.

        Returns the keys of those that are still being built or sent.
        """
        busy = {key for key in keys if key in self._users or self.is_building(key)}
        for key in keys - busy:
            self.drop(key)
        return busy

    async def build(
        self,
        key: bytes,
        object_format: ObjectFormat,
        build: Build,
        listener: Notify,
        reclaim_space: ReclaimSpace | None = None,
        view: bytes = b"",
    ) -> ResponsePack:
        """Returns the cached pack, or calls `build` once for all concurrent requests.

        `listener` hears of its progress. A full disk gets `reclaim_space` and a second attempt.
        `view` is the digest of the view that `build` reads. Raises what `build` raises.
        """
        if (answer := self.get(key)) is not None:
            return answer

        async def call(notify: Notify) -> ResponsePack:
            return await self._build(key, object_format, build, notify, reclaim_space, view)

        return await self._builds.run(key, call, listener)

    async def run_with_space_check[T](
        self, disk: DiskReserve, file: Path, work: Coroutine[Any, Any, T]
    ) -> T:
        """Runs `work`, and cancels it if the `file` that it writes leaves too little disk space.

        Raises StorageFull in that case.
        """
        task = asyncio.create_task(work)
        try:
            while not task.done():
                await asyncio.wait({task}, timeout=_POLL_INTERVAL_S)
                self._check_space(disk, file)
            return task.result()
        finally:
            if not task.done():
                task.cancel()
                await asyncio.wait({task})

    async def negotiation(
        self, key: bytes, negotiate: Callable[[], Awaitable[Negotiation]]
    ) -> Negotiation:
        """Returns the cached result of a fetch's want/have negotiation, or calls `negotiate` once
        for all concurrent requests with this key.
        """
        known = self._negotiations.get(key)
        if known is not None:
            return known

        async def call(_notify: Notify) -> Negotiation:
            self._negotiations[key] = result = await negotiate()
            return result

        return await self._negotiating.run(key, call, lambda _text: None)

    @contextlib.contextmanager
    def using(self, key: bytes) -> Iterator[None]:
        """Pins the pack for `key` in the fetch cache during a `with` block, even if it exceeds the
        cache's size.

        Enter it before `build`: another waiter may finish with the answer before this one wakes.
        """
        self._users[key] += 1
        try:
            yield
        finally:
            self._users[key] -= 1
            if not self._users[key]:
                del self._users[key]
                if key in self._oversized:
                    self.drop(key)
            self._trim()

    async def _build(
        self,
        key: bytes,
        object_format: ObjectFormat,
        build: Build,
        notify: Notify,
        reclaim_space: ReclaimSpace | None,
        view: bytes,
    ) -> ResponsePack:
        """Builds an answer and caches it. On a full disk, it frees space and tries once more."""
        file = self._files.new()
        try:
            try:
                result = await build(file, notify)
            except StorageFull:
                has_freed_space = self._drop_unused()
                if not has_freed_space and reclaim_space is None:
                    raise
                file.unlink(missing_ok=True)
                if reclaim_space is not None:
                    await reclaim_space()
                await asyncio.sleep(_POLL_INTERVAL_S)  # until the space that was freed is seen
                result = await build(file, notify)

            # An answer that lies entirely in stored packs has no file.
            has_file = any(path == file for path, _, _ in result.parts)
            answer = ResponsePack(
                pack_bytes=result.pack_bytes,
                objects=result.objects,
                parts=result.parts,
                file=file,
                file_bytes=file.stat().st_size if has_file else 0,
                object_format=object_format,
                is_sealed=result.is_sealed,
                packs=result.packs,
                only_for=view if result.exceeds_wants else None,
                file_crc32=result.file_crc32,
                unchecked=result.unchecked,
            )
        except BaseException:
            file.unlink(missing_ok=True)
            raise

        self._answers[key] = answer
        self._bytes += answer.file_bytes
        if answer.file_bytes > self._bytes_max:
            self._oversized[key] = answer.file_bytes  # `using` drops it after its last user
        return answer

    def _check_space(self, disk: DiskReserve, file: Path) -> None:
        """Raises StorageFull if an answer's file takes disk space that pushes need.

        All answers together may always use a quarter of the reserve, so reads continue with a full
        disk. They may use more only while twice the reserve is free.
        """
        try:
            size = file.stat().st_size
        except FileNotFoundError:
            return  # not begun, or all of the answer lies in stored packs
        if size and self._bytes + size > disk.reserve_bytes // 4:
            disk.check_new(disk.reserve_bytes)

    def _is_full(self) -> bool:
        kept_bytes = self._bytes - sum(self._oversized.values())
        return kept_bytes > self._bytes_max or len(self._answers) > _ANSWERS_MAX

    def _trim(self) -> None:
        if not self._is_full():
            return
        for key in list(self._answers):
            if key not in self._users:
                self.drop(key)
                if not self._is_full():
                    return

    def _drop_unused(self) -> bool:
        """Evicts all unused packs, and returns whether that freed disk space."""
        before = self._bytes
        for key in self._answers.keys() - self._users.keys():
            self.drop(key)
        return self._bytes < before

    def _remove(self, answer: ResponsePack) -> None:
        self._bytes -= answer.file_bytes
        if answer.file_bytes:
            answer.file.unlink(missing_ok=True)


def _update(digest: Any, file: FileIO, start: int, end: int) -> None:
    buffer = memoryview(bytearray(min(_READ_BYTES, end - start)))
    file.seek(start)
    while start < end:
        size = file.readinto(buffer[: end - start])
        if not size:
            raise Unavailable("a pack is shorter than it was", next_step="try again")
        digest.update(buffer[:size])
        start += size


def _has_failed(task: asyncio.Future[bytes]) -> bool:
    return task.done() and (task.cancelled() or task.exception() is not None)


def _ids(negotiation: Negotiation) -> int:
    """Returns a negotiation's cache weight in ids. A minimum bounds the number of entries."""
    ids = 1 + len(negotiation.common) + len(negotiation.shallow) + len(negotiation.unshallow)
    return max(ids, _NEGOTIATED_IDS_MAX // _NEGOTIATIONS_MAX)


class FetchFiles:
    """The data directory's folder for temporary files, such as the packs built for fetches.

    None outlives a restart.
    """

    def __init__(self, data_dir: Path) -> None:
        self._folder = data_dir / "tmp"

    def clear(self) -> None:
        """Creates the folder for temporary files, and deletes those that an earlier edge process
        left in it.
        """
        # The edge may start before the core, and `parents` would leave the data directory open.
        for folder in (self._folder.parent, self._folder):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in matching(self._folder, "*", on_error=()):
            if path.name.startswith(("fetch-", "read-")):
                path.unlink(missing_ok=True)
            elif path.name.startswith(("merge-", "preview-")):
                shutil.rmtree(path)

    def new(self) -> Path:
        """Returns an unused path for a temporary file, such as a pack built for a fetch. The caller
        removes the file.
        """
        return self._folder / f"fetch-{uuid.uuid4().hex}.pack"
