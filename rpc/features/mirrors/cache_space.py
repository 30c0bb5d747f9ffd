"""Finds space within a cache's quota, and reports a full cache in its folder's status."""

import asyncio
import collections
import contextlib
import dataclasses
import logging
from collections.abc import Callable, Iterable, Mapping

from cachetools import TTLCache
from msgspec.structs import replace

from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.edge.access.ref_rules import rules_for
from quorepo.rpc.edge.access.rule_fields import Trait
from quorepo.rpc.edge.background import BackgroundJob, DeletionPaused
from quorepo.rpc.edge.callbacks.records import callbacks_on
from quorepo.rpc.edge.request.origin import Clock
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import ANONYMOUS
from quorepo.rpc.edge.writes.quotas import QuotaExceeded, Quotas
from quorepo.rpc.features.mirrors.eviction import Eviction
from quorepo.rpc.features.mirrors.records import Mirror
from quorepo.storage.errors import QuorepoError
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_TICK_S, _SEARCH_PAUSE_S, _ROUNDS_MAX = 5.0, 10.0, 20
_NOTE_FULL_MS, _FULL_MS = 600_000, 3_600_000


@dataclasses.dataclass(eq=False, repr=False)
class CacheSpace:
    """Checks a cache's quota before a download, and evicts repositories if eviction is on."""

    eviction: Eviction
    quotas: Quotas
    contexts: set[RequestContext]
    clock: Clock
    git: GitSection

    def __post_init__(self) -> None:
        self._folders, self._directory = self.eviction.folders, self.eviction.folders.directory
        self._locks: dict[str, asyncio.Lock] = collections.defaultdict(asyncio.Lock)
        # What a failed search has found, so that not every job reads the whole folder.
        self._evictable: TTLCache[tuple[object, ...], int] = TTLCache(1000, _SEARCH_PAUSE_S)

    def may_proxy(self, mirror: Mirror) -> bool:
        """Returns whether a full cache may proxy fetches to the forge, without storing them.

        That bypasses our checks, so no ref filter, commit rule or callback may apply.
        """
        rules = rules_for(self._directory, ANONYMOUS, mirror.resource)
        return mirror.record.forge_decides and not (
            mirror.record.refs
            or self.git.hidden_refs
            or any(rule.has(Trait.CHECKS_COMMITS) for rule in rules)
            or callbacks_on(self._directory, mirror.resource.scopes)
        )

    async def create(self, planned: Mirror, object_format: ObjectFormat) -> None:
        """Creates a cache's repository for its first client, if the quota allows.

        Raises as `admit` and `FolderRepositories.create`.
        """
        await self.admit(planned, {})
        await self._folders.create(planned.path, object_format)
        await self.eviction.hold(planned.path)

    async def admit(
        self, mirror: Mirror, files: Mapping[bytes, int], *, reserve: bool = True
    ) -> None:
        """Checks that a cache's quota has space for the mirror's repository and for `files` (sizes
        by id), and deletes other repositories to make space if eviction is on.

        Raises QuotaExceeded.
        """

        async def refusal() -> QuotaExceeded | None:
            key = mirror.repository_id or self._directory.resource(mirror.path).repository_id
            return (await self.quotas.refusals(mirror.path, key, [files], reserve=reserve))[0]

        if (error := await refusal()) is None:
            return
        folder = self._folders.folder_above(mirror)
        async with self._locks[folder.path]:
            for _ in range(_ROUNDS_MAX if mirror.evicts else 0):
                if (error := await refusal()) is None:
                    return
                key = folder.path, error.folder, bool(error.excess_bytes)
                found = self._evictable.get(key)
                if found is None or 0 < error.excess_bytes <= found:
                    found = await self._evict_for(mirror, error)
                if found is not None:
                    self._evictable.setdefault(key, found)
                    error.excess_bytes -= found
                    break
            await self._note_full(mirror, error)
        raise error

    async def _evict_for(self, mirror: Mirror, error: QuotaExceeded) -> int | None:
        """Returns as `Eviction.free`. A pause fails the job, but does not make the cache `full`."""
        try:
            return await self.eviction.free(mirror, error.folder, error.excess_bytes)
        except DeletionPaused:
            why = f"{error.why}, and eviction pauses for a minute after downtime or a clock jump"
            paused = QuotaExceeded(why, error.folder, excess_bytes=error.excess_bytes)
            paused.next_step = "try again in a minute"
            raise paused from None

    async def _note_full(self, mirror: Mirror, error: QuotaExceeded) -> None:
        folder, now_ms = self._folders.folder_above(mirror), self.clock.now_ms()
        if self._was_full(folder, _NOTE_FULL_MS):
            return
        result = "are passed to the forge" if self.may_proxy(mirror) else "fail"
        advice = "raise the quota" + ("" if mirror.evicts else ", or turn on --evict")
        text = f"the cache is full, so fetches {result}: {mirror.path}: {error.why}; {advice}"
        log.warning("cache is full", extra=fields(path=mirror.path, error=error.why))
        facts = {"warning": text, "full_ms": now_ms, "limits": self._limits(folder)}
        with contextlib.suppress(QuorepoError):  # it is logged, and the next reader tries again
            await self._folders.note(folder, lambda state: replace(state, **facts))

    def _limits(self, folder: Mirror) -> str:
        return repr((folder.evicts, *map(tuple, self.quotas.on(folder.path))))

    def _was_full(self, folder: Mirror, within_ms: int) -> bool:
        is_recent = abs(self.clock.now_ms() - folder.state.full_ms) < within_ms
        return is_recent and folder.state.limits == self._limits(folder)

    def job(self, troubled_paths: Callable[[], Iterable[str]]) -> BackgroundJob:
        """Returns the background job that protects a cache's repositories from deletion for space
        while clients read them, and clears old warnings that the cache is full.
        """

        async def step() -> None:
            of = self._folders.authorizer.of_repository
            read = {key for ctx in self.contexts if ctx.via != "mirror" for key in ctx.counters}
            folders = [path for path in troubled_paths() if path.endswith("/")]
            # An idle node must not read the state on its loop, which a hanging disk would block.
            if not (read or folders) or not self._directory.is_in_use:
                return
            # Also without eviction, which an admin may turn on during the read.
            caches = [mirror for key in read for mirror in of(key) if mirror.is_cache]
            await asyncio.gather(*map(self.eviction.renew, caches))
            for folder in [m for path in folders for m in of(path)]:
                if not self._was_full(folder, _FULL_MS):
                    await self._folders.note(folder, lambda s: replace(s, warning="", full_ms=0))

        return BackgroundJob("cache space", step, _TICK_S, stops_first=True)
