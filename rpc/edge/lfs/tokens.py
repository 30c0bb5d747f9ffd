"""Transfer tokens: a caller's credential, sealed with the cluster's key for one repository and one
operation.

A token carries no right. Every node opens it and checks the credential inside, so the token ends
with that credential and never allows more. Its expiry counts only when a request begins, so a
transfer of hours is not cut off. Only the LFS endpoints accept its scheme.
"""

import asyncio
import contextlib
import functools
import hmac
from collections.abc import Collection
from typing import Literal, NamedTuple

import msgspec
from cryptography.fernet import InvalidToken

from quorepo.cluster.state.machine.lookups import access
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.former_paths import served_resource
from quorepo.rpc.edge.access.grants import is_public
from quorepo.rpc.edge.access.guests import Credential, credential_of
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.mirror_records import folder_of
from quorepo.rpc.edge.access.signed_tokens import cipher, derived_key
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Identity, Proof, Resource
from quorepo.storage.errors import PermissionDenied, Unauthenticated, Unavailable
from quorepo.storage.moments import split_address

Operation = Literal["download", "upload"]

SCHEME = "Transfer "
# git-lfs gets the links of 100 files per batch, and asks again for a link only eight times.
_LIFE_S = 24 * 3600
_CONFIRMATION_MS = 600_000  # a confirmation holds in its period of this length, and in the next
_NEW_KEY_S = 3.0  # how long a caller waits for the cluster's first key
_PURPOSE = b"LFS transfers"
_NEXT_STEP = "run the command again"


class Ticket(NamedTuple):
    """The authorization headers for git-lfs's transfers, and how long they are valid."""

    header: dict[str, str]
    expires_in_s: int


class _Claims(msgspec.Struct, array_like=True, frozen=True):
    """The content of an LFS transfer token: repository, operation, expiry and credential."""

    path: str
    repository_id: str  # empty: an upload may create the repository
    operation: Operation
    ends_s: int
    proof: Proof | None
    guest: Credential | None
    with_source: bool = False  # the credential counts in a fork's source too


@functools.lru_cache(maxsize=1000)  # all files of a batch have one token
def _decrypted(header: str, secret: bytes) -> _Claims:
    token = header.removeprefix(SCHEME).encode("ascii", "replace")
    return msgspec.msgpack.decode(cipher(secret, _PURPOSE).decrypt(token), type=_Claims)


class TransferTokens:
    """Issues and verifies the encrypted tokens with which git-lfs uploads or downloads files."""

    def __init__(self, access_changes: AccessChanges, directory: Directory, logins: Logins) -> None:
        self._access_changes = access_changes
        self._directory = directory
        self._logins = logins

    async def issue_headers(
        self,
        identity: Identity,
        resource: Resource,
        operation: Operation,
        *,
        with_source: bool = False,
    ) -> Ticket:
        """Issues the authorization headers for an LFS transfer, to a caller who was already
        authorized. Raises Unavailable.
        """
        proof, guest = identity.proof, credential_of(identity)
        path, moment = split_address(resource.path)
        resource = Resource(path, resource.repository_id)
        is_beyond_public = moment is not None or with_source
        needs_right = operation == "upload" or (is_beyond_public and guest is not None)
        if proof is None and not needs_right and is_public(self._directory, resource):
            return Ticket({}, _LIFE_S)
        if proof is None and guest is None:
            raise PermissionDenied(f"{identity.user!r} cannot transfer LFS files")
        secret = self._directory.session_key(await self._signing_key())
        ends_s = self._directory.now_ms() // 1000 + _LIFE_S
        claims = _Claims(path, resource.repository_id, operation, ends_s, proof, guest, with_source)
        token = cipher(secret, _PURPOSE).encrypt(msgspec.msgpack.encode(claims)).decode()
        return Ticket({"Authorization": SCHEME + token}, _LIFE_S)

    async def _signing_key(self) -> bytes:
        try:
            async with asyncio.timeout(_NEW_KEY_S):
                return await self._access_changes.signing_key()
        except TimeoutError as error:
            raise Unavailable("could not create a signing key", next_step="try again") from error

    async def confirmations(
        self, header: str, path: str, oids: Collection[bytes]
    ) -> dict[bytes, str]:
        """Returns an HMAC for each LFS file, which proves to any node that a cache of a forge has
        offered the file to the holder of this `Authorization` header; empty if `path` is not in a
        cache.

        A confirmation is no credential. It only saves other nodes from asking about each file.
        """
        record = folder_of(self._directory, path)
        if oids and record and record.folder and record.folder.on_demand:
            with contextlib.suppress(Unavailable):  # the links work without it
                key = self._confirmation_key(await self._signing_key(), header, path, 0)
                return {oid: hmac.digest(key, oid, "sha256").hex() for oid in oids}
        return {}

    def is_confirmed(self, header: str, path: str, oid: bytes, confirmation: str) -> bool:
        """Verifies the HMAC `confirmation`, which proves that some node has recently offered this
        LFS file to the holder of this `Authorization` header.
        """
        if not (confirmation and confirmation.isascii()):
            return False
        for secret in self._directory.rows(access.signing_key):
            for age in 0, 1, -1:  # the other node's clock may be ahead
                key = self._confirmation_key(secret, header, path, age)
                if hmac.compare_digest(confirmation, hmac.digest(key, oid, "sha256").hex()):
                    return True
        return False

    def _confirmation_key(self, secret: bytes, header: str, path: str, age: int) -> bytes:
        directory = self._directory
        period = directory.now_ms() // _CONFIRMATION_MS - age
        terms = period, directory.resource(path).repository_id, header
        return derived_key(directory.session_key(secret), b"LFS confirmations %a" % (terms,))

    async def holder(self, header: str, path: str, operation: Operation) -> Identity:
        """Verifies the LFS transfer token in an `Authorization` header, and returns the identity to
        which it was issued.

        Raises: PermissionDenied for another repository or operation, and what `Logins` raises.
        """
        directory = self._directory
        claims = self._opened(header)
        if claims is None or not self._names(claims, path):
            await directory.confirm()  # another node may have made the key or the repository
            claims = self._opened(header)
        if claims is None:
            raise Unauthenticated(
                "this transfer token is from another cluster, or the signing key was replaced",
                next_step=_NEXT_STEP,
            )
        if claims.ends_s * 1000 <= directory.now_ms():
            raise Unauthenticated("the transfer token has expired", next_step=_NEXT_STEP)
        if not self._names(claims, path) or claims.operation != operation:
            raise PermissionDenied(
                "this transfer token is for another repository or operation", next_step=_NEXT_STEP
            )
        presented = claims.proof or claims.guest
        assert presented is not None
        return await self._logins.by_sealed(presented, path)

    def opens_source(self, header: str) -> bool:
        """Returns whether the credential in an `Authorization` header counts in a fork's source.

        A link may be handed on, so its token does only if the link needs that.
        """
        if not header.startswith(SCHEME):
            return True
        claims = self._opened(header)
        return claims is not None and claims.with_source

    def ticket_with_remaining_life(self, header: str) -> Ticket:
        """Returns the LFS transfer token in the `Authorization` header with its remaining lifetime,
        instead of a new one, so that a token cannot renew itself.
        """
        claims = self._opened(header)
        left_s = 0 if claims is None else claims.ends_s - self._directory.now_ms() // 1000
        return Ticket({"Authorization": header}, max(1, left_s))  # 0 would mean for ever

    def _opened(self, header: str) -> _Claims | None:
        for secret in self._directory.rows(access.signing_key):
            with contextlib.suppress(InvalidToken):
                return _decrypted(header, self._directory.session_key(secret))
        return None

    def _names(self, claims: _Claims, path: str) -> bool:
        """Whether a token is for this path, and for the repository that is served there."""
        now = served_resource(self._directory, path).repository_id
        return claims.path == path and claims.repository_id in ("", now)
