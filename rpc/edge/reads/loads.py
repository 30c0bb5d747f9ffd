"""Loads evicted packs and LFS files from cold storage before a read, and keeps them from eviction
meanwhile.

Two places ask for packs, so their callers need not: `RepositoryView.packs` raises `NeedsLoad`,
which `States.in_thread` answers, and the workers' pool runs each job within `held`. Only a request
that opens packs thus loads or pins them. A pin is a lease from the core: it expires unless it is
renewed.
"""

import asyncio
import contextlib
import dataclasses
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from quorepo.cluster.core_calls import AWAITS_EVICTION
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.common.units import size_text
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import current_request, user_served
from quorepo.rpc.edge.shared_calls import Notify, SharedCalls
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import AbsentPack, DamagedPack, Unavailable
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.shares import Slots

IN_USE = "a request is reading it"
_POLL_S = 0.5  # whether a renewal is due, or a tier was enabled
_UNLEASED_MS = 6000  # stands for a lease of files that are here, while the core does not answer
_REPLACED_MAX = 1000  # digests that a busy repository's lease keeps for readers of older views
_COLD_LOADS_MAX = 16  # at a time: the core, which knows no users, has no more threads for them
_CALL_TIMEOUT_S = 10.0
_SPACE_TIMEOUT_S = 20.0  # longer than the core waits for evictions
_WARM_TIMEOUT_S = 1.0  # for the lease of files that are here
_PATIENCE = 0.8  # of a caller's time; the answer must still reach the caller
_EVICTING = "Waiting for an eviction to cold storage\r"
_NEXT_STEP = "try again; if it persists, tell the operator: quorepo tier status"


class NeedsLoad(Exception):
    """Raised when a read needs packs that are not protected from eviction, and so may be in cold
    storage only.

    Run the read inside `States.in_thread`, which then loads the packs.
    """

    def __init__(self, repository: PackSetDescription) -> None:
        super().__init__()
        self.repository = repository


class EvictedPack(Unavailable, DamagedPack):
    """Raised when a pack is evicted from this node's disk while a request reads it.

    Clients see Unavailable. The error is also a DamagedPack, so code that retries after a pack was
    replaced also retries after an eviction.
    """


@dataclasses.dataclass(slots=True)
class _Lease:
    """The core's promise not to evict a repository's packs from this disk for some time."""

    until: float = 0.0  # by `time.monotonic`
    here: set[bytes] = dataclasses.field(default_factory=set)  # digests
    checked: tuple[bytes, ...] = ()  # the packs of the last reader; all of them are in `here`
    is_used: bool = False  # since the last renewal
    jobs: int = 0


def _ignore_progress(_text: str) -> None:
    """Discards progress, for a caller that cannot show it."""


class Loads:
    """Loads packs and LFS files from cold storage, and pins them on this disk against eviction,
    with time-limited leases from the core.

    One per process. `is_pinned` and `is_on_disk` may be called in any thread.
    """

    def __init__(self, core: Core, data_dir: Path, *, expects_tier: bool) -> None:
        """With `expects_tier` leases are taken before the state has a tier, so that none is
        missing at the first eviction."""
        self.is_on = expects_tier  # packs may be absent
        self._core = core
        self._data_dir = data_dir
        self._leases: dict[tuple[int, str], _Lease] = {}  # by group and repository id
        self._lfs_readers: dict[asyncio.Task[Any], tuple[tuple[int, str], Collection[bytes]]] = {}
        self._renew_at, self._renewal_s = math.inf, 0.0
        self._loading: SharedCalls[None] = SharedCalls()
        cold = Slots(_COLD_LOADS_MAX)
        self.cold_slot: Callable[[], contextlib.AbstractAsyncContextManager[object]]
        self.cold_slot = lambda: cold.slot(user_served())  # a front asks the edge instead
        self.on_loaded: Callable[[PackSetDescription], None] = lambda repository: None

    def is_pinned(self, repository: PackSetDescription) -> bool:
        """Returns whether a repository's packs are pinned on this disk against eviction, so that
        they may be opened.

        Counts as a use, so that their pin is renewed.
        """
        if not (self.is_on and repository.packs and repository.data_dir == self._data_dir):
            return True  # a preview has links of its own
        lease = self._leases.get((repository.group, repository.repository_id))
        if lease is None or lease.until <= time.monotonic():
            return False
        if repository.packs is not lease.checked:
            # A push brings its pack. A snapshot may bring only the row of a stored pack.
            new = set(repository.packs) - lease.here
            if not _exist(_pack_files(repository, new)):
                return False
            if len(lease.here) > len(repository.packs) + _REPLACED_MAX:
                lease.here = set(repository.packs)
            lease.here |= new
            lease.checked = repository.packs
        lease.is_used = True
        return True

    def is_on_disk(self, repository: PackSetDescription) -> bool:
        """Returns whether all of a repository's packs are on this node's disk, and not only in cold
        storage. Does not cause their pin to be renewed.
        """
        return not self.is_on or _exist(_pack_files(repository, repository.packs))

    async def need(self, repository: PackSetDescription, notify: Notify = _ignore_progress) -> None:
        """Loads a repository's packs from cold storage if needed, and pins them on this disk
        against eviction for a while.

        Call it only after authorization. `notify` gets lines of progress for git. Raises
        Unavailable.
        """
        if repository.source is not None:
            await self.need(repository.source, notify)
        if self.is_pinned(repository):
            return
        key = repository.group, repository.repository_id
        request = core_pb2.LoadRequest(group=key[0], repository_id=key[1], digests=repository.packs)

        async def load(notify_all: Notify) -> None:
            was_here = self.is_on_disk(repository)
            until = await self._load(request, _pack_files(repository, repository.packs), notify_all)
            lease = self._leases.setdefault(key, _Lease())
            if lease.until <= time.monotonic():
                lease.here, lease.checked = set(), ()
            lease.here.update(repository.packs)
            lease.until = max(lease.until, until)
            if not was_here:
                self.on_loaded(repository)

        with self._in_use([key]), Phase("load"):  # the core continues when the last waiter leaves
            async with _in_time(notify, is_cold=not self.is_on_disk(repository)) as listener:
                await self._loading.run((key, repository.packs), load, listener)

    @contextlib.asynccontextmanager
    async def held(self, repository: PackSetDescription) -> AsyncIterator[None]:
        """Loads a repository's packs from cold storage for another process, such as a worker, and
        protects them from eviction during the `async with` block.
        """
        if not self.is_on:
            yield
            return
        parts = [one for one in (repository, repository.source) if one and one.packs]
        with self._in_use((one.group, one.repository_id) for one in parts):
            await self.need(repository)
            try:
                yield
            except AbsentPack as error:
                raise self.evicted(error) from error

    @contextlib.contextmanager
    def _in_use(self, keys: Iterable[tuple[int, str]]) -> Iterator[None]:
        """Keeps these leases renewed during the block, and safe from an operator's eviction."""
        leases = [self._leases.setdefault(key, _Lease()) for key in keys]
        for lease in leases:
            lease.jobs += 1
        try:
            yield
        finally:
            for lease in leases:
                lease.jobs -= 1

    async def load_lfs(
        self, layout: GroupLayout, repository_id: str, oids: Collection[bytes]
    ) -> None:
        """Loads some of a repository's LFS files from cold storage, without its packs.

        Open them immediately, or call `hold_lfs`. Raises Unavailable.
        """
        if not (self.is_on and oids):
            return
        request = core_pb2.LoadRequest(
            group=layout.group, repository_id=repository_id, lfs_oids=oids
        )
        with Phase("load"):
            async with _in_time(_ignore_progress, is_cold=False) as listener:
                await self._load(request, map(layout.lfs_path, oids), listener)

    def hold_lfs(self, group: int, repository_id: str, oids: Collection[bytes]) -> None:
        """Protects these LFS files from eviction until the current asyncio task ends, by renewing
        their pins.
        """
        if self.is_on and oids and (task := asyncio.current_task()) is not None:
            self._lfs_readers[task] = (group, repository_id), oids
            task.add_done_callback(lambda ended: self._lfs_readers.pop(ended, None))

    async def reclaim_space(self, size_bytes: int) -> None:
        """Asks the core to evict files to cold storage until `size_bytes` are free on disk, or it
        stops trying.

        Raises Unavailable.
        """
        await self._core.load(core_pb2.LoadRequest(room_bytes=size_bytes or 1), _SPACE_TIMEOUT_S)

    def expire_pin(self, group: int, repository_id: str) -> None:
        """Forgets that a repository's packs are pinned on this disk against eviction, so that the
        next reader asks the core to load and pin them again.
        """
        if (lease := self._leases.get((group, repository_id))) is not None:
            lease.until = 0.0

    def release(self, group: int, repository_id: str) -> bool:
        """Unpins a repository's packs on this disk, so that they can be evicted.

        Returns False, and keeps them pinned, if they are in use.
        """
        self.is_on = True
        lease = self._leases.get(key := (group, repository_id))
        if (lease and lease.jobs) or any(held == key for held, _ in self._lfs_readers.values()):
            return False
        self.expire_pin(group, repository_id)
        return True

    async def evict(
        self, group: int, repository_id: str, timeout_s: float
    ) -> core_pb2.CoreEvictResponse:
        """Asks the core to evict a repository's files from this disk, unless they are in use.

        Raises Unavailable.
        """
        if not self.release(group, repository_id):
            return core_pb2.CoreEvictResponse(why_kept=IN_USE)
        request = core_pb2.CoreEvictRequest(group=group, repository_id=repository_id)
        try:
            return await self._core.evict(request, timeout_s)
        finally:  # the core may have ended a lease that a request got meanwhile
            self.expire_pin(group, repository_id)

    def evicted(self, error: AbsentPack) -> EvictedPack:
        """Handles a pack that was evicted during a read: forgets that it is pinned on this disk,
        and returns the error for the client.
        """
        digest = bytes.fromhex(error.metadata["pack"])
        for lease in self._leases.values():
            if digest in lease.here:
                lease.until = 0.0
        return EvictedPack("a pack left this node during the request", next_step=_NEXT_STEP)

    def job(self, has_tier: Callable[[], Awaitable[bool]]) -> BackgroundJob:
        """Returns the background job that renews the time-limited pins that protect files in use
        from eviction.

        `has_tier` reads the state. Once enabled, a tier is never disabled.
        """

        async def step() -> None:
            if not self.is_on and await has_tier():
                self.is_on = True
            if time.monotonic() >= self._renew_at:
                await self.renew()

        return BackgroundJob("leases", step, _POLL_S, starts_immediately=True, is_vital=True)

    async def renew(self) -> None:
        """Renews the time-limited pins that protect files in use from eviction, in one call to the
        core for each group. Raises Unavailable.
        """
        now = time.monotonic()
        requests: dict[int, core_pb2.RenewLeasesRequest] = {}

        def request_of(group: int) -> core_pb2.RenewLeasesRequest:
            return requests.setdefault(group, core_pb2.RenewLeasesRequest(group=group))

        for (group, repository_id), lease in list(self._leases.items()):
            if lease.jobs or (lease.is_used and lease.until > now):
                request_of(group).repository_ids.append(repository_id)
            elif lease.until <= now:
                del self._leases[group, repository_id]
            lease.is_used = False
        for (group, _), oids in self._lfs_readers.values():
            request_of(group).lfs_oids.extend(oids)
        # Idle leases may still be used, and a failed call is retried. A new lease may advance this.
        is_idle = not (self._leases or self._lfs_readers)
        self._renew_at = math.inf if is_idle else now + self._renewal_s
        for group, request in requests.items():
            response = await self._core.renew_leases(request, _CALL_TIMEOUT_S)
            for repository_id in response.lost_repository_ids:
                self.expire_pin(group, repository_id)
            until = self._granted(now, response.lease_ms)
            for repository_id in request.repository_ids:
                renewed = self._leases.get((group, repository_id))
                if renewed is not None and renewed.until > now:
                    renewed.until = until

    def _granted(self, asked: float, lease_ms: int) -> float:
        """Schedules the renewal of a lease that the core has granted, and returns the time until
        which readers may start: a lease that is used by then is renewed before it expires.
        """
        self._renewal_s = lease_ms / 1000 / 3
        self._renew_at = min(self._renew_at, asked + self._renewal_s)
        return asked + lease_ms / 1000 / 2

    async def _load(
        self, request: core_pb2.LoadRequest, files: Iterable[Path], notify: Notify
    ) -> float:
        """Waits for the core's load. Returns until when the files may be opened."""
        paths = list(files)
        is_warm = _exist(paths)
        async with contextlib.nullcontext() if is_warm else self.cold_slot():
            return await self._ask_core(request, paths, notify, is_warm=is_warm)

    async def _ask_core(
        self, request: core_pb2.LoadRequest, paths: list[Path], notify: Notify, *, is_warm: bool
    ) -> float:
        while True:
            asked = time.monotonic()
            try:
                timeout_s = _WARM_TIMEOUT_S if is_warm else _CALL_TIMEOUT_S
                response = await self._core.load(request, timeout_s)
            except Unavailable:
                if not is_warm:
                    raise
                if _exist(paths):  # a core that starts waits before it evicts
                    return self._granted(time.monotonic(), _UNLEASED_MS)
                is_warm = False  # the core has evicted them meanwhile, and is loading them again
                continue

            if response.problem:
                raise _failure(response)
            if response.lease_ms:
                return self._granted(asked, response.lease_ms)
            if response.awaits_eviction or response.total_bytes:  # else the core is merely slow
                is_warm = False
                notify(_EVICTING if response.awaits_eviction else _progress(response))


def _failure(response: core_pb2.LoadResponse) -> Unavailable:
    """Returns the error for a failed load. Its metadata makes a client ask each node only once."""
    what, step = "cold storage is unavailable", _NEXT_STEP
    if response.lost_names:
        what, step = "files of this repository are lost", "tell the operator: quorepo tier status"
    return Unavailable(f"{what}: {response.problem}", next_step=step, load="failed")


@contextlib.asynccontextmanager
async def _in_time(notify: Notify, *, is_cold: bool) -> AsyncIterator[Notify]:
    """Ends a cold load with Unavailable before the caller's deadline, so that the caller learns why
    it waited: a store or an eviction may be slow, or hang. Yields the listener for the load's
    progress, which only a cold load reports."""
    ctx, now, last = current_request(), asyncio.get_running_loop().time(), ""
    ends = now + _PATIENCE * (ctx.deadline - now) if ctx and ctx.deadline < math.inf else None

    def listener(text: str) -> None:
        nonlocal last
        last = text
        if not limit.expired():
            limit.reschedule(ends)
        notify(text)

    try:
        async with asyncio.timeout_at(ends if is_cold else None) as limit:
            yield listener
    except TimeoutError:
        if not limit.expired():
            raise
        raise Unavailable(
            AWAITS_EVICTION if last == _EVICTING else "the node is still loading from cold storage",
            next_step=f"allow a longer timeout, or {_NEXT_STEP}",
            load="running",
        ) from None


def _progress(response: core_pb2.LoadResponse) -> str:
    percent = 100 * response.loaded_bytes // max(1, response.total_bytes)
    return f"Loading from cold storage: {percent}% of {size_text(response.total_bytes)}\r"


def _pack_files(repository: PackSetDescription, digests: Iterable[bytes]) -> Iterable[Path]:
    layout = repository.layout
    return (file for one in digests for file in layout.pack_paths(repository.repository_id, one))


def _exist(files: Iterable[Path]) -> bool:
    return all(exists(file, on_error=False) for file in files)
