"""Creates and deletes the repositories of mirrored folders. Must not know who may read them."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import logging

import msgspec
from cachetools import TTLCache

from quorepo.cluster.state.access_schema import MIRROR
from quorepo.cluster.state.mirror_lookups import other_settings
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.mirror_records import PULL, folder_of
from quorepo.rpc.edge.access.owners import owner_name
from quorepo.rpc.edge.imports.fetching import TRY_LATER, SourceFailed
from quorepo.rpc.edge.mirrors.permits import Permits
from quorepo.rpc.edge.mirrors.pulling import PullRuns
from quorepo.rpc.edge.mirrors.records import Mirror, State, inheriting_record
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.request.visits import user_served
from quorepo.rpc.edge.shared_calls import SharedCalls
from quorepo.rpc.edge.writes.repository_paths import Repositories
from quorepo.rpc.edge.writes.repository_rules import RepositoryRules
from quorepo.storage.errors import AlreadyExists, PermissionDenied, RepositoryNotFound, Unavailable
from quorepo.storage.logs import fields
from quorepo.storage.workers.shares import user_of

log = logging.getLogger(__name__)

_CREATOR = "node:mirrored folder"  # no user or node can have this name
_ABSENT = (401, 403, 404, 410)  # forges answer alike for a private and for a missing repository
_TELL_ADMIN = "fetch from the source itself, and tell an admin of this folder"
_ABSENT_S, _REMEMBERED_MAX = 10.0, 10_000
_MISSES_MAX, _MISSES_S = 20, 60.0  # of one reader in one folder
_PROBES_MAX, _PROBE_S = 3, 60.0  # each has a process; the bound is for the folders of one owner


@dataclasses.dataclass(eq=False, repr=False)
class FolderRepositories:
    """Creates a mirrored folder's repositories at their first read, and deletes unread ones."""

    access_changes: AccessChanges
    directory: Directory
    permits: Permits
    pulls: PullRuns
    reads: Reads
    repositories: Repositories
    repository_rules: RepositoryRules
    clock: Clock

    def __post_init__(self) -> None:
        self._creations: SharedCalls[None] = SharedCalls()
        # The keys begin with the folder's request id, so a new credential counts at once.
        self._absent: TTLCache[tuple[str, str], str] = TTLCache(_REMEMBERED_MAX, _ABSENT_S)
        self._misses: TTLCache[tuple[str, str], list[str]] = TTLCache(_REMEMBERED_MAX, _MISSES_S)
        self._probes: dict[str, asyncio.Semaphore]
        self._probes = collections.defaultdict(lambda: asyncio.Semaphore(_PROBES_MAX))

    def mirror_at(self, path: str) -> Mirror | None:
        """The mirror that a folder has created at a path, by what this node knows."""
        found = self.permits.of_repository(self.directory.resource(path).repository_id)
        return next((mirror for mirror in found if mirror.record.inherits), None)

    async def create(self, path: str) -> None:
        """Creates the empty repository and its mirror, unless another repository has the path.

        Raises: RepositoryNotFound, Unavailable, and what the creation of a repository raises.
        """
        view = await self.reads.find(path, consistency="local")
        if view is None or await self._is_unfinished(view):
            await self._creations.run(path, lambda _tell: self._create(path), lambda _text: None)

    async def _is_unfinished(self, view: RepositoryView) -> bool:
        """Whether a node has got, or died, between a folder's repository and its mirror."""
        return not view.refs and await self.reads.creator(view.repository_id) == _CREATOR

    async def _create(self, path: str) -> None:
        view = await self.reads.find(path)
        if self.mirror_at(path) or (folder := folder_of(self.directory, path)) is None:
            return
        record = msgspec.structs.replace(folder, url=folder.url_for(path), inherits=True)
        planned = Mirror(path, "", PULL, record, b"", State(), 0)
        if self.permits.waits(planned):
            raise Unavailable(
                f"the mirrored folder of {path!r} waits for an admin",
                next_step="ask an admin to run `quorepo mirror status`",
            )
        origin = Origin.new(_CREATOR, clock_ms=self.clock.now_ms)
        if view is None:
            async with self._probes[owner_name(folder.owner)]:
                await self._create_repository(planned, origin)
            view = await self.reads.open(path)
        if await self._is_unfinished(view):
            policy = SetPolicy(kind=MIRROR, scope=view.repository_id, name=PULL, summary=record.url)
            policy.record = msgspec.json.encode(
                inheriting_record(record.url, origin.request_id.hex())
            )
            with contextlib.suppress(AlreadyExists):  # another node was first
                await self.access_changes.propose(ChangeAccess(set_policy=policy), origin.another())
                log.info("mirror created", extra=fields(path=path, reader=user_served()))
        await self.reads.states.confirm()

    async def _create_repository(self, planned: Mirror, origin: Origin) -> None:
        path, folder = planned.path, planned.record.request_id
        if advice := self._absent.get((folder, path)):
            raise RepositoryNotFound(path, next_step=advice)
        misses = self._misses.setdefault((folder, user_of(user_served())), [])
        if len(misses) >= _MISSES_MAX:
            raise Unavailable(
                f"{_MISSES_MAX} of your requests for new mirrors failed within a minute",
                next_step="try again in a minute",
            )
        misses.append(path)  # beforehand, so that it counts for a client that hangs up
        planned.source.check(self.pulls.config)
        try:
            async with asyncio.timeout(_PROBE_S):
                # With AlreadyExists, another node was first.
                with self.permits.pauses.obeying(planned), contextlib.suppress(AlreadyExists):
                    await self.pulls.create(path, planned.source, origin, for_reader=True)
        except TimeoutError:
            raise Unavailable(f"{planned.url} did not answer within {_PROBE_S:g} s") from None
        except SourceFailed as error:
            if error.wait_s or error.status not in _ABSENT:
                step = "try again later" if error.next_step == TRY_LATER else _TELL_ADMIN
                raise Unavailable(error.message, next_step=step) from error
            advice = self._absent[folder, path] = f"check {planned.url}: {error.message}"
            raise RepositoryNotFound(path, next_step=advice) from error
        misses.remove(path)

    async def may_delete(self, mirror: Mirror) -> bool:
        """Whether the rules allow the deletion, and the next read would bring everything back."""
        if await self.directory.many_rows(other_settings, mirror.repository_id, PULL):
            return False
        view = await self.reads.open(mirror.path)
        try:
            self.repository_rules.check_deletion(view)
        except PermissionDenied:
            return False
        return await self.reads.states.in_thread(lambda: all(map(mirror.matches, view.refs)))

    async def delete(self, mirror: Mirror, owner: Identity) -> None:
        """Deletes an unread repository, as its owner could. It can be undeleted."""
        origin = Origin.new(owner.user, clock_ms=self.clock.now_ms)
        log.info("deleting a mirror that nobody reads", extra=fields(path=mirror.path))
        await self.repositories.delete(mirror.path, origin=origin, only_id=mirror.repository_id)
