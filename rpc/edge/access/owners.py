"""The admin as whom a webhook or a mirror acts, long after the request that added it.

The stored record names a user and no token, so the user may replace tokens.
"""

from __future__ import annotations

import json
from typing import NamedTuple

from quorepo.cluster.state import access_lookups
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.users_file import UsersFile
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Action, Identity, Place
from quorepo.storage.errors import PermissionDenied, Unavailable


class _Owner(NamedTuple):
    user: str
    created_ms: int | None  # tells two users of one name apart; None: a user of the file
    expires_ms: int  # 0: never


def owner_name(record: bytes) -> str:
    """The user that a record names."""
    return _Owner(*json.loads(record)).user


class Owners:
    """Lives in the edge's event loop."""

    def __init__(self, directory: Directory, guard: Guard, users_file: UsersFile) -> None:
        self._directory = directory
        self._guard = guard
        self._users_file = users_file

    def record(self, identity: Identity) -> bytes:
        """The caller, to be stored. Raises PermissionDenied unless it is a user with all rights."""
        if identity.proof is None or identity.proof.kind == "signed" or identity.limits:
            raise PermissionDenied(
                "a webhook or a mirror acts as a user, so a signed token or a guest cannot own one",
                next_step="use a user's own token",
            )
        created_ms = None
        if identity.is_replicated:
            self._guard.again(identity)  # the name may have gone to another user meanwhile
            created_ms = self._directory.rows(access_lookups.user, identity.user)[0].created_ms
        # Only an admin of `/` may make a token that outlives its own.
        expires_ms = 0 if self._guard.may(identity, "admin") else identity.expires_ms
        return json.dumps(_Owner(identity.user, created_ms, expires_ms)).encode()

    def admin_of(self, record: bytes, place: Place, needs: Action | None = None) -> Identity:
        """The owner with the rights that it has now.

        `needs`: a narrower grant can take this right from an admin of a folder above.

        Raises:
            PermissionDenied: the owner is no admin of the place any more; the message says why.
            Unavailable: this node cannot tell.
        """
        if self._directory.is_stale:
            raise Unavailable("this node has heard no majority for longer than auth.stale_max_s")
        owner = _Owner(*json.loads(record))
        identity = self._identity(owner)
        if not self._guard.administers(identity, place):
            raise _ended(owner, f"is no admin of {place.path!r} any more")
        if needs and not self._guard.may(identity, needs, place):
            raise _ended(owner, f"may not {needs} {place.path!r}, because of a narrower grant")
        return identity

    def timeline(self) -> int:
        """Every restore and recovery raises this number. Raises Unavailable."""
        return self._directory.timeline

    def _identity(self, owner: _Owner) -> Identity:
        name = owner.user
        if owner.created_ms is None:
            if (role := self._users_file.users.roles.get(name)) is None:
                raise _ended(owner, "is not in this node's auth.tokens_file")
            return Identity(name, role, account=name)
        found = self._directory.rows(access_lookups.user, name)
        if not found:
            raise _ended(owner, "was removed")
        if found[0].created_ms != owner.created_ms:
            raise _ended(owner, "was removed, and another user has that name now")
        if found[0].disabled:
            raise _ended(owner, "is disabled")
        if 0 < owner.expires_ms <= self._directory.now_ms():
            raise _ended(owner, "did so with a token that has expired")
        return Identity(name, "none", name, expires_ms=owner.expires_ms, is_replicated=True)


def _ended(owner: _Owner, why: str) -> PermissionDenied:
    return PermissionDenied(
        f"user {owner.user!r}, who added it, {why}", next_step="let an admin add it again"
    )
