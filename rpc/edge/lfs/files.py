"""A repository's LFS files as a caller may use them, for every protocol.

Owns rights, limits and slots. A file is always looked up in one repository, so an id opens no file
of another repository, and spares no upload. Must not know HTTP or SSH.
"""

from __future__ import annotations

import dataclasses

from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.core_client.rejections import MembersTooOld, ReadOnlyRepository
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.request.origin import Origins
from quorepo.rpc.edge.request.record import current_change
from quorepo.rpc.edge.request.rights import Identity, Place
from quorepo.rpc.edge.request.slots import PushSlots
from quorepo.rpc.edge.request.visits import current_visit
from quorepo.rpc.edge.writes.push import Pushes
from quorepo.rpc.edge.writes.repository_paths import Repositories
from quorepo.storage.errors import AlreadyExists, PermissionDenied

_LEVEL = 8


@dataclasses.dataclass(eq=False, repr=False)
class LfsFiles:
    """Its methods run inside a visit, and take normalized paths."""

    access_changes: AccessChanges
    directory: Directory
    guard: Guard
    push_slots: PushSlots
    pushes: Pushes
    reads: Reads
    repositories: Repositories
    stale_reads: StaleReads
    origins: Origins

    async def readable(self, path: str) -> RepositoryView:
        """The repository as a fetch would get it. Raises what `Guard` and `StaleReads` raise."""
        await self.guard.authorize("read", path)
        return await self.stale_reads.open(path)

    async def writable(self, path: str, *, create: bool = False) -> RepositoryView | None:
        """The repository as a push would get it; None if a push may create it.

        git-lfs uploads before git pushes, so with `create` an upload makes the repository.
        Raises: what `Guard` raises, Unavailable, MembersTooOld, ReadOnlyRepository.
        """
        await self.guard.authorize("write", path)
        view = await self.reads.find(path)
        if view is None:
            self.pushes.check_creates(path)
            await self.guard.authorize("create", path)
        self._check_open(path, view)
        return await self._create(path) if view is None and create else view

    def _check_open(self, path: str, view: RepositoryView | None) -> None:
        if any(limit.refs == () for limit in _caller().limits):
            raise PermissionDenied("this token may change no ref, and so no LFS file or lock")
        self.push_slots.check_open()
        if self.directory.level < _LEVEL:
            raise MembersTooOld(
                "the cluster takes no LFS files while a member runs a quorepo before 0.4.0",
                next_step="upgrade all nodes; `quorepo status` shows their versions",
            )
        if view is not None and view.row.read_only:
            raise ReadOnlyRepository(f"repository {path!r} is read-only")

    async def _create(self, path: str) -> RepositoryView:
        origin = self.origins.new(_caller().user)
        try:
            view = await self.repositories.create(path, origin=origin)
        except AlreadyExists:  # by another request, whose repository this caller may not write
            return await self.reads.open(path)
        if (change := current_change()) is not None:
            change.is_read, change.details["created"] = False, True
        await self.access_changes.make_creator_admin(origin, Place(path, view.repository_id))
        return view


def _caller() -> Identity:
    visit = current_visit()
    assert visit is not None, "every protocol serves its requests inside a visit"
    return visit.identity
