"""Resolves the owner of a callback, webhook or mirror: the admin with whose rights it acts.

The stored record names a user and no token, so the user may replace tokens.
"""

import asyncio
import json
import math
import shlex
from typing import Literal, NamedTuple

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.credentials import login_period
from quorepo.cluster.state.machine.schema.access import RENEWAL_LEVEL
from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK
from quorepo.rpc.edge.access.grants import administers, may
from quorepo.rpc.edge.access.path_limits import Ban, bans_on, may_change
from quorepo.rpc.edge.access.users_file import UsersFile
from quorepo.rpc.edge.background import IDLE, BackgroundJob
from quorepo.rpc.edge.callbacks.records import Callback
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import EVERYTHING, Action, Identity, Resource
from quorepo.storage.errors import PermissionDenied, Unauthenticated, Unavailable

Kind = Literal["callback", "webhook", "mirror"]  # those of policy_kinds.py that have an owner
_BANS: dict[Kind, Ban] = {
    "callback": "no_callbacks",
    "webhook": "no_webhooks",
    "mirror": "no_mirrors",
}
_RESUME: dict[Kind, str] = {
    "callback": "access callback set",
    "webhook": "webhook add {path} --replace {id}",
    "mirror": "mirror resume {path}",
}
_OUTDATED = "a restore brought it back, after it had been removed or its URL had changed"
_COUNT_INTERVAL_S = 15.0
_COUNTED_MAX = 500  # callbacks in one interval; a platform may have one for each repository


class OwnerExpired(PermissionDenied):
    """Raised when a callback, webhook or mirror has stopped because a credential expired."""


class _Owner(NamedTuple):
    """The stored reference to the user who owns a callback, a webhook or a mirror."""

    user: str
    created_ms: int | None  # tells two users of one name apart; None: a user of the file
    expires_ms: int  # of the token that added it; 0: never


def owner_name(record: bytes) -> str:
    """Returns the user name from the encoded owner of a callback, webhook or mirror."""
    return _Owner(*json.loads(record)).user


def has_outlived_token(record: bytes, now_ms: int) -> bool:
    """Returns whether the token with which an owner set up a callback, webhook or mirror has
    expired. Then the user's other credentials count instead.
    """
    return 0 < _Owner(*json.loads(record)).expires_ms <= now_ms


class Owners:
    """Records who owns a callback, webhook or mirror, and checks that they are still an admin.

    Lives in the edge's event loop.
    """

    def __init__(self, directory: Directory, users_file: UsersFile) -> None:
        self._directory = directory
        self._users_file = users_file
        self.stopped_callbacks = 0  # for health
        self._counted = "", 0  # the last scope of the running count, and its sum so far

    def record(self, identity: Identity, kind: Kind, resource: Resource) -> bytes:
        """Encodes the caller, an admin of the resource, as the owner of a callback, webhook or
        mirror.

        Raises: PermissionDenied if it is no user with all rights, or a rule forbids that kind.
        """
        directory = self._directory
        if identity.proof is None or identity.proof.kind == "signed" or identity.limits:
            raise PermissionDenied(
                f"a {kind} acts as a user, so a signed token or a guest cannot own one",
                next_step="use a user's own token",
            )
        self.require_no_ban(identity, kind, resource)
        created_ms = None
        if identity.is_replicated:
            # The name may have gone to another user meanwhile.
            if not directory.rows(access.usable_credentials, *identity.proof):
                raise Unauthenticated("the credential is no longer valid")
            created_ms = directory.rows(access.user, identity.user)[0].created_ms
        # Only an admin of `/` may make a token that outlives its own.
        expires_ms = 0 if may(directory, identity, "admin") else identity.expires_ms
        return json.dumps(_Owner(identity.user, created_ms, expires_ms)).encode()

    def admin_of(
        self,
        record: bytes,
        kind: Kind,
        resource: Resource,
        needs: Action | None = None,
        webhook_id: str = "",
    ) -> Identity:
        """Returns the current identity of the user who owns a callback, webhook or mirror (encoded
        in `record`), and raises unless that user is still an admin of the resource.

        `needs`: a narrower grant can take this right from an admin of a folder above.

        Raises:
            PermissionDenied: the owner's right has ended, or a rule bans it; the message says why.
            Unavailable: this node cannot determine that now.
        """
        if self._directory.is_stale:
            raise Unavailable("this node has not reached a majority within auth.stale_max_s")
        owner = _Owner(*json.loads(record))
        is_deleted = resource.repository_id and resource.path == "/"
        path = "PATH" if is_deleted else shlex.quote(resource.path)
        identity = self._identity(owner, kind, _RESUME[kind].format(path=path, id=webhook_id))
        if not administers(self._directory, identity, resource):
            raise _ended(owner, f"is no longer an admin of {resource.path!r}")
        if needs and not may(self._directory, identity, needs, resource):
            raise _ended(owner, f"may not {needs} {resource.path!r}, because of a narrower grant")
        self.require_no_ban(identity, kind, resource)
        return identity

    def require_no_ban(self, identity: Identity, kind: Kind, resource: Resource) -> None:
        """Raises PermissionDenied if a rule that this admin cannot change forbids this kind of
        integration.
        """
        for rule in bans_on(self._directory, resource, _BANS[kind]):
            if not may_change(self._directory, identity, rule):
                raise PermissionDenied(
                    f"rule {rule.ref_pattern!r} on {rule.path!r} allows {kind}s only to admins of "
                    f"{rule.set_from!r}",
                    next_step=f"ask an admin of {rule.set_from!r}",
                )

    def why_stopped(self, callback: Callback, repository: str = "") -> str:
        """Returns why a callback is suspended, in general or for `repository`; empty if it is not.

        Raises: Unavailable.
        """
        if not callback.owner:
            return ""
        if callback.is_outdated:
            return _OUTDATED
        directory, scope = self._directory, callback.scope
        if not scope.endswith("/"):
            resource = Resource(min(directory.rows(access.paths_of, scope), default="/"), scope)
        else:
            resource = EVERYTHING if callback.authenticates else Resource(scope)
        try:
            owner = self.admin_of(callback.owner, "callback", resource)
            if repository:
                self.require_no_ban(owner, "callback", directory.resource(repository))
        except PermissionDenied as error:
            return error.message
        return ""

    def job(self) -> BackgroundJob:
        """Returns the job that counts the suspended callbacks, such as those whose owner is no
        longer an admin.
        """
        return BackgroundJob("stopped callbacks", self._count_stopped, _COUNT_INTERVAL_S)

    async def _count_stopped(self) -> object:
        read, (after, count) = self._directory.many_rows, self._counted
        scopes = await read(access.policy_scopes, CALLBACK, after, _COUNTED_MAX)
        for path, row in await read(access.policies_with_paths, CALLBACK, scopes):
            count += bool(path and self.why_stopped(Callback.of(row)))
            await asyncio.sleep(0)
        if len(scopes) < _COUNTED_MAX:
            self.stopped_callbacks, self._counted = count, ("", 0)
        else:
            self._counted = scopes[-1], count
        return None if scopes or after else IDLE  # a token expires without a change of the state

    def timeline(self) -> int:
        """Returns the timeline, which each restore and recovery increases. Raises Unavailable."""
        return self._directory.timeline

    def _identity(self, owner: _Owner, kind: Kind, resume_command: str) -> Identity:
        name = owner.user
        if owner.created_ms is None:
            if (role := self._users_file.users.roles.get(name)) is None:
                raise _ended(owner, "is not in this node's auth.tokens_file")
            return Identity(name, role, account=name)
        found = self._directory.rows(access.user, name)
        if not found:
            raise _ended(owner, "was removed")
        if found[0].created_ms != owner.created_ms:
            raise _ended(owner, "was removed, and another user has that name now")
        if found[0].disabled:
            raise _ended(owner, "is disabled")
        expires_ms = owner.expires_ms
        if 0 < expires_ms <= self._directory.now_ms():
            expires_ms = self._extended_expiry_ms(owner, kind, resume_command)
        return Identity(name, "none", name, expires_ms=expires_ms, is_replicated=True)

    def _extended_expiry_ms(self, owner: _Owner, kind: Kind, resume_command: str) -> int:
        """Returns when the owner's last credential expires, or 0 for never. Raises OwnerExpired."""
        [period] = self._directory.rows(login_period, owner.user)
        has_no_gap = self._directory.level >= RENEWAL_LEVEL and period.since_ms <= owner.expires_ms
        # A stopped callback refuses pushes, so it starts again with its owner's next token.
        if self._directory.now_ms() < period.until_ms and (has_no_gap or kind == "callback"):
            return 0 if period.until_ms == math.inf else int(period.until_ms)
        raise OwnerExpired(
            f"the token that created it has expired (owner: {owner.user}); "
            f"if you trust its URL, resume it with `quorepo {resume_command}`"
        )


def _ended(owner: _Owner, why: str) -> PermissionDenied:
    return PermissionDenied(
        f"its owner {owner.user!r} {why}",
        next_step="ask an admin to remove it, or to take it over if its URL can be trusted",
    )
