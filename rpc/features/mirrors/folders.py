"""Creates and deletes the repositories of mirrored folders.

The caller must first authorize the client.
"""

import asyncio
import collections
import contextlib
import dataclasses
import functools
import logging
from collections.abc import Callable

import msgspec
from cachetools import TTLCache

from quorepo.cluster.state.lookups.mirrors import other_settings
from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR, MIRROR_STATE
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.mirror_records import PULL, digest_of, encoded, folder_of
from quorepo.rpc.edge.access.owners import owner_name
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.request.request_context import user_served
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.shared_calls import SharedCalls
from quorepo.rpc.edge.writes.new_repositories import Content
from quorepo.rpc.edge.writes.repository_paths import Repositories
from quorepo.rpc.edge.writes.repository_rules import RepositoryRules
from quorepo.rpc.features.imports.fetching import SourceFailed
from quorepo.rpc.features.mirrors.authorizer import MirrorAuthorizer
from quorepo.rpc.features.mirrors.pulling import PullRuns
from quorepo.rpc.features.mirrors.records import Mirror, State, inheriting_record
from quorepo.storage.errors import (
    AlreadyExists,
    NotFound,
    PermissionDenied,
    Rejected,
    RepositoryNotFound,
    Unavailable,
)
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.processes.logs import fields
from quorepo.storage.workers.shares import user_of

log = logging.getLogger(__name__)

_CREATOR = "node:mirrored folder"  # no user or node can have this name
_SPELLINGS_MAX = 3
_CONTACT_ADMIN = "fetch from the source itself, and tell an admin of this folder"
_ABSENT_S, _REMEMBERED_MAX = 10.0, 10_000
_MISSES_MAX, _MISSES_S = 20, 60.0  # of one reader in one folder
_PROBES_MAX, _PROBE_S = 3, 60.0  # each has a process; the bound is for the folders of one owner


@dataclasses.dataclass(eq=False, repr=False)
class FolderRepositories:
    """Creates a mirrored folder's repositories at their first read, and deletes unread ones."""

    access_changes: AccessChanges
    directory: Directory
    authorizer: MirrorAuthorizer
    pulls: PullRuns
    reads: Reads
    repositories: Repositories
    repository_rules: RepositoryRules
    clock: Clock

    def __post_init__(self) -> None:
        self._creations: SharedCalls[None] = SharedCalls()
        # The keys begin with the folder's request id, so a new credential applies immediately.
        self._absent: TTLCache[tuple[str, str], str] = TTLCache(_REMEMBERED_MAX, _ABSENT_S)
        self._misses: TTLCache[tuple[str, str], list[str]] = TTLCache(_REMEMBERED_MAX, _MISSES_S)
        self._probes: dict[str, asyncio.Semaphore]
        self._probes = collections.defaultdict(lambda: asyncio.Semaphore(_PROBES_MAX))

    def mirror_at(self, path: str) -> Mirror | None:
        """Returns the pull mirror that a mirrored folder has created at `path`, or None, from this
        node's local state.
        """
        found = self.authorizer.of_repository(self.directory.resource(path).repository_id)
        return next((mirror for mirror in found if mirror.record.inherits), None)

    async def is_created(self, path: str) -> bool:
        """Returns whether this node has both the repository and the mirror settings that a mirrored
        folder creates at a path.

        An interrupted creation, deletion or undeletion may have left only one of them.
        """
        return bool(self.mirror_at(path) and await self.reads.find(path, consistency="local"))

    async def free_leftover(self, path: str) -> None:
        """Frees a path that a deleted repository still holds after an interrupted request."""
        origin = Origin.of_node(_CREATOR, clock_ms=self.clock.now_ms)
        await self.repositories.reservations.free_leftover(path, origin)

    def folder_above(self, mirror: Mirror) -> Mirror:
        """Returns the mirrored folder that a mirror belongs to.

        Raises Unavailable if it was removed.
        """
        options = mirror.record.folder
        for folder in self.authorizer.of_repository(options.path) if options else ():
            return folder
        raise Unavailable(f"the mirrored folder of {mirror.path!r} was removed meanwhile")

    def _planned(self, path: str) -> Mirror | None:
        """Returns the mirror that a folder would create. Raises Unavailable if it cannot run."""
        if (folder := folder_of(self.directory, path)) is None:
            return None
        record = msgspec.structs.replace(folder, url=folder.url_for(path), inherits=True)
        planned = Mirror(path, "", PULL, record, b"", State(), 0)
        if self.authorizer.suspension_reason(planned):
            raise Unavailable(
                f"the mirrored folder of {path!r} waits for an admin",
                next_step="ask an admin to run `quorepo mirror status`",
            )
        return planned

    async def planned_cache(self, path: str) -> Mirror | None:
        """Returns the mirror that a cache has or would create at `path`; None if the path is not in
        a cache.

        A path that an ordinary repository holds is not in a cache. The mirror need not exist yet.
        """
        folder = folder_of(self.directory, path)
        if not (folder and folder.folder and folder.folder.on_demand):
            return None
        is_free = self.mirror_at(path) is None and await self._is_free(path)
        mirror = self.mirror_at(path)
        return self._planned(path) if (mirror.is_cache if mirror else is_free) else None

    async def create(self, path: str, object_format: ObjectFormat | None = None) -> None:
        """Creates an empty repository with a pull mirror at a path in a mirrored folder, unless
        another repository has the path.

        A cache has asked the source already, and gives its `object_format`.
        Raises: RepositoryNotFound, Unavailable, and what the creation of a repository raises.
        """
        if object_format or await self._is_free(path):
            create = functools.partial(self._create, path, object_format)
            await self._creations.run(path, lambda _notify: create(), lambda _text: None)

    async def _is_free(self, path: str) -> bool:
        view = await self.reads.find(path, consistency="local")
        return view is None or await self._is_unfinished(view)

    async def _is_unfinished(self, view: RepositoryView) -> bool:
        """Whether a folder created this repository and it is empty, so it may lack its mirror."""
        return not view.refs and await self.reads.creator(view.repository_id) == _CREATOR

    async def _create(self, path: str, object_format: ObjectFormat | None) -> None:
        view = await self.reads.find(path)
        if (planned := self._planned(path)) is None:
            return
        origin = Origin.of_node(_CREATOR, clock_ms=self.clock.now_ms)
        if view is None:
            async with self._probes[owner_name(planned.record.owner)]:
                if object_format:
                    await self._create_for_cache(planned, object_format, origin)
                else:
                    await self._create_repository(planned, origin)
            view = await self.reads.open(path)
        is_sealed, old = planned.record.forge_decides, self.mirror_at(path)
        # A mirror from before the forge decided here gets its seal now.
        lacks_seal = is_sealed and old is not None and old.is_cache and not old.is_sealed
        if lacks_seal or (old is None and await self._is_unfinished(view)):
            await self._add_mirror(planned, view.repository_id, old.digest if old else b"")
        await self.reads.states.confirm()

    async def _add_mirror(self, planned: Mirror, repository_id: str, replaced: bytes = b"") -> None:
        origin, url = Origin.of_node(_CREATOR, clock_ms=self.clock.now_ms), planned.record.url
        record = inheriting_record(
            url,
            origin.request_id.hex(),
            is_sealed=planned.record.is_sealed,
            refuses_as_orphan=planned.record.refuses_stale,
        )
        policy = SetPolicy(kind=MIRROR, scope=repository_id, name=PULL, summary=url)
        policy.record, policy.mirror_digest = encoded(record), replaced
        with contextlib.suppress(AlreadyExists, NotFound):  # another node was first
            await self.access_changes.propose(ChangeAccess(set_policy=policy), origin)
            log.info("mirror created", extra=fields(path=planned.path, reader=user_served()))

    async def _create_for_cache(self, planned: Mirror, kind: ObjectFormat, origin: Origin) -> None:
        assert planned.record.folder is not None
        path, name = planned.path, planned.path.removeprefix(planned.record.folder.path)

        async def seal(repository_id: str) -> None:
            """Stores a sealed folder's mirror before its repository is created.

            Otherwise the folder's users could read or fill the new repository for a moment.
            """
            if planned.record.is_sealed and await self.reads.find(path) is None:
                await self._add_mirror(planned, repository_id)

        # Forges ignore case, so an outsider could store one public repository without end.
        if name != name.lower() and len(await self.reads.case_variants(path)) >= _SPELLINGS_MAX:
            raise Rejected(
                f"the cache has {_SPELLINGS_MAX} other spellings of {path!r}",
                next_step=f"write {name!r} in lower case, or let an admin delete one of them",
            )
        with contextlib.suppress(AlreadyExists):  # another node was first
            await self.pulls.new_repositories.make_empty(path, Content(kind, []), origin, seal)

    async def note(self, mirror: Mirror, change: Callable[[State], State]) -> bool:
        """Applies `change` to a mirror's replicated state, through the Raft log.

        Returns whether the state changed.
        """
        while (state := change((now := self.authorizer.current(mirror)).state)) != now.state:
            note = SetPolicy(kind=MIRROR_STATE, scope=now.repository_id, name=now.name)
            note.record, note.mirror_digest = state.encode(), now.digest
            # All nodes write a cache's state. Others have one writer.
            if now.is_cache:
                note.expected_digest = digest_of(now.stored_state)
            origin = Origin.of_node(_CREATOR, clock_ms=self.clock.now_ms)
            with contextlib.suppress(AlreadyExists):  # another node was first
                await self.access_changes.propose(ChangeAccess(set_policy=note), origin)
                return True
        return False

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
                with (
                    self.authorizer.pauses.with_backoff(planned),
                    contextlib.suppress(AlreadyExists),
                ):
                    await self.pulls.create(path, planned.source, origin, for_reader=True)
        except TimeoutError:
            raise Unavailable(f"{planned.url} did not answer within {_PROBE_S:g} s") from None
        except SourceFailed as error:
            if not error.is_refusal:
                step = "try again later" if error.is_transient else _CONTACT_ADMIN
                raise Unavailable(error.message, next_step=step) from error
            advice = self._absent[folder, path] = f"check {planned.url}: {error.message}"
            raise RepositoryNotFound(path, next_step=advice) from error
        misses.remove(path)

    async def may_delete(self, mirror: Mirror) -> bool:
        """Returns whether a mirrored folder's repository may be deleted: the rules allow it, and
        the next read would download all of it again.
        """
        if await self.directory.many_rows(other_settings, mirror.repository_id, PULL):
            return False
        view = await self.reads.open(mirror.path)
        try:
            self.repository_rules.check_deletion(view.path)
        except PermissionDenied:
            return False
        return await self.reads.states.in_thread(lambda: all(map(mirror.matches, view.refs)))

    async def delete(self, mirror: Mirror, owner: Identity) -> None:
        """Deletes a mirrored folder's repository that nobody reads, in the name of the folder's
        owner. It can be undeleted.
        """
        origin = Origin.of_node(owner.user, clock_ms=self.clock.now_ms)
        log.info("deleting a mirror that nobody reads", extra=fields(path=mirror.path))
        await self.repositories.delete(mirror.path, origin=origin, only_id=mirror.repository_id)
