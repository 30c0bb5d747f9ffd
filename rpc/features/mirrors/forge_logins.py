"""Authenticates a cache's clients by asking its forge, for folders with `--forge-decides`.

DESIGN.md has the threats.
"""

import dataclasses

import msgspec

from quorepo.rpc.edge.access.refused_logins import network_of
from quorepo.rpc.edge.request.callers import as_node
from quorepo.rpc.edge.request.request_context import counted_as
from quorepo.rpc.edge.request.rights import ALLOWED, Identity, Limit
from quorepo.rpc.edge.writes.quotas import QuotaExceeded
from quorepo.rpc.features.imports.fetching import SourceFailed
from quorepo.rpc.features.mirrors.authorizer import MirrorAuthorizer
from quorepo.rpc.features.mirrors.cache_space import CacheSpace
from quorepo.rpc.features.mirrors.folders import FolderRepositories
from quorepo.rpc.features.mirrors.forge_sessions import ForgeSessions, Session
from quorepo.rpc.features.mirrors.records import Mirror
from quorepo.storage.errors import (
    PermissionDenied,
    QuorepoError,
    RepositoryNotFound,
    StorageFull,
    Unauthenticated,
    Unavailable,
)
from quorepo.storage.workers.shares import named


@dataclasses.dataclass(eq=False, repr=False)
class ForgeLogins:
    """Authenticates a cache's clients by asking the forge, and creates the requested repository
    once the forge accepts the credential.
    """

    folders: FolderRepositories
    sessions: ForgeSessions
    space: CacheSpace

    async def identify(self, authorization: str, path: str, client: str) -> Identity | None:
        """Returns an identity that may read one repository, if the forge accepts the credential.

        Returns None if the path is not in a folder with `--forge-decides`. Raises Unauthenticated,
        PermissionDenied, RepositoryNotFound and Unavailable.
        """
        with as_node():  # the client has no identity until the forge has answered
            return await self._ask_forge(authorization, path, client)

    async def _ask_forge(self, authorization: str, path: str, client: str) -> Identity | None:
        planned = await self.folders.planned_cache(path)
        if not (planned and (options := planned.record.folder) and options.forge_decides):
            return None
        record = msgspec.structs.replace(planned.record, authorization=authorization)
        session = self.sessions.of(dataclasses.replace(planned, record=record))
        network = network_of(client)
        # git always begins without a credential, so those requests have their own budget.
        asker = network if authorization else f"{network} anonymous"
        with counted_as(named(options.path, asker)):
            try:
                remote = await session.check(asker)
            except SourceFailed as error:
                if authorization:
                    raise error_for_reader(session.mirror, error) from None
                raise _credential_wanted(planned, error) from None
            except Unavailable as error:
                raise error if authorization else _credential_wanted(planned, error) from None
            await self.space.eviction.hold(path)
            view = await self.folders.reads.find(path, consistency="local")
            if not ((mirror := self.folders.mirror_at(path)) and mirror.is_sealed and view):
                try:
                    await self.space.create(planned, remote.object_format)
                except QuotaExceeded, StorageFull:
                    if not self.space.may_proxy(planned):
                        raise
                    return ForgeCaller(self.folders.authorizer, planned, session, network).now()
                mirror = self.folders.mirror_at(path)
        if not (mirror and mirror.is_sealed and mirror.record.lineage == planned.record.lineage):
            raise Unavailable(f"{path!r} was changed meanwhile", next_step="try again")
        return ForgeCaller(self.folders.authorizer, mirror, session, network).now()


class ForgeCaller:
    """A client whose credential the forge has accepted for one repository.

    Implements `Revalidator`.
    """

    def __init__(
        self, authorizer: MirrorAuthorizer, mirror: Mirror, session: Session, network: str
    ) -> None:
        self._authorizer, self._mirror, self.session = authorizer, mirror, session
        limit = Limit(ALLOWED["read"], repository_ids=frozenset({mirror.repository_id}))
        if not mirror.repository_id:  # the cache is full, and serves it no stored object
            limit = Limit(ALLOWED["read"], paths=frozenset({mirror.path}))
        self._identity = Identity(
            f"{session.options.path}:{network}",  # no name of a user or an issuer has a slash
            "read",
            limits=(limit,),
            is_replicated=True,
            revalidator=self,
            minted_by=session.options.path,
            by_forge=True,
        )

    def mirror(self) -> Mirror:
        """Returns the current settings and state of the mirror that the client may read.

        Raises Unavailable if it or its folder was removed meanwhile.
        """
        return self._authorizer.current(self._mirror)

    def now(self) -> Identity:
        """Returns the identity of the client that the forge has accepted, after checking that its
        mirror is unchanged. Raises Unavailable if the mirror is gone or changed.
        """
        self.mirror()
        return self._identity

    async def renewed(self, path: str = "") -> Identity:
        """Returns the identity of the client that the forge has accepted, without asking the forge
        again.
        """
        return self.now()


def error_for_reader(mirror: Mirror, error: SourceFailed) -> QuorepoError:
    """Converts a forge's failure into the error that the cache's client gets.

    Only a client's own credential leads to a 401 here.
    """
    is_own = mirror.record.folder is not None and mirror.record.folder.forge_decides
    message = f"{mirror.url}: {error.message}"
    if is_own and not mirror.record.authorization and (error.wait_s or error.status == 429):
        return _credential_wanted(mirror, error)  # a token has its own rate limit
    if not error.is_refusal:
        return Unavailable(message, next_step="try again later")
    if is_own and (error.status == 401 or not mirror.record.authorization):
        return _credential_wanted(mirror, error)
    if error.status in (404, 410):
        return RepositoryNotFound(mirror.path, next_step=f"check {message}")
    advice = "" if is_own else "check the path, or ask an admin about the folder's credential"
    return PermissionDenied(message, next_step=advice)


def _credential_wanted(mirror: Mirror, error: QuorepoError) -> Unauthenticated:
    return Unauthenticated(error.message, next_step=f"use a credential for {mirror.url}")
