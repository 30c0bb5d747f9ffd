"""Authenticates callers for every protocol: a token or an SSH key becomes an `Identity`.

This node's file of users is asked first and needs no cluster. Then come the directory's users, and
signed tokens. Only a credential that is none of these goes to callbacks.
"""

import binascii
import contextlib
import dataclasses
import hashlib
import re
from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.credentials import last_owner
from quorepo.cluster.state.machine.schema.access import ID_BYTES
from quorepo.rpc.common.tokens import TOKEN_PREFIX, token_digest
from quorepo.rpc.edge.access.access_times import is_undeleted_since
from quorepo.rpc.edge.access.bindings import bound_limit, claimed_label
from quorepo.rpc.edge.access.credential_expiry import expires_soon, expiry_warning
from quorepo.rpc.edge.access.former_paths import served_resource
from quorepo.rpc.edge.access.grants import is_public
from quorepo.rpc.edge.access.guests import Credential, NoLoginCallback
from quorepo.rpc.edge.access.issuer_keys import issuers_by_url
from quorepo.rpc.edge.access.mirror_records import (
    NOT_FOLLOWED,
    any_forge_decides,
    folder_of,
    forge_authenticates,
    nearest_folder,
)
from quorepo.rpc.edge.access.refused_logins import (
    WRONG_CREDENTIAL,
    ExpiredCredential,
    RefusedCredential,
)
from quorepo.rpc.edge.access.signed_tokens import (
    OWN_ISSUER,
    AccessClaims,
    IssuedClaims,
    JobClaims,
    MintedClaims,
    RefusedToken,
    UnknownKey,
    cached_by_token,
    check_issued,
    check_minted,
    issuer_of,
)
from quorepo.rpc.edge.access.users_file import FileUsers, UsersFile
from quorepo.rpc.edge.callbacks.previews import Previews
from quorepo.rpc.edge.callbacks.records import authenticating
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import ANONYMOUS, Identity, Limit, Proof
from quorepo.storage.errors import (
    DamagedState,
    InvalidArgument,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from quorepo.storage.moments import path_of
from quorepo.storage.names import normalize_path
from quorepo.v1 import access_pb2

# An ID token may list hundreds of groups. Our listeners and deploy/nginx take 32 KiB.
HEADER_CHARACTERS_MAX = 28 * 1024
_NEXT_STEP = "pass a token as the password (HTTP Basic) or as a bearer token"
_MAKER_GONE = "the token that minted this token is no longer valid"
_GRACE_MS = 60_000  # for the clock of an issuer
# The application that got a token, in OpenID Connect, in RFC 9068 and at Microsoft.
_CLIENT_CLAIMS = ("azp", "client_id", "appid")
_DAY_MS = 86_400_000
_USUAL_LIFE_S = 3600  # assumed for a minted token that does not say when it was issued
_NAME_CHARACTERS_MAX = 19  # a longer login name may be a token
_LINE_ENDS = ("\n", "\r\n")
_ODD_REST = re.compile(r"[^\w./~+-].*", re.DOTALL)


class _NotForwarded(Unauthenticated):
    """Raised for what may be a forge's token, if the forge is not asked. git keeps it after 403."""

    http_status = 403


class _Authenticated(NamedTuple):
    """The cached identity behind a credential. Its validity period is checked at each use."""

    identity: Identity
    begins_ms: int = 0
    used_ms: int | None = None  # the last use of a stored credential
    created_ms: int = 0  # of a stored or minted credential; others get no expiry warning


class _Refused(NamedTuple):
    """The cached refusal of a token whose signature is valid, but which grants no access.

    Anybody can get such a token from a public CI service, and matching its claims against all of
    the issuer's bindings is slow. The cache avoids doing that for every request.
    """

    actor: str
    message: str
    next_step: str


def no_credential() -> Unauthenticated:
    """Returns the error for a caller that presented no credential."""
    return Unauthenticated("no credential", next_step=_NEXT_STEP)


@dataclasses.dataclass(eq=False, repr=False)
class Logins:
    """Authenticates a caller by a token or an SSH key. Lives in the edge's event loop.

    Its methods raise Unauthenticated for an invalid credential, and Unavailable while this node
    cannot check it. The difference matters, because git erases its stored password after
    Unauthenticated, but keeps it after Unavailable.
    """

    directory: Directory
    identify_guest: Callable[[Credential, str], Awaitable[Identity]]
    refresh_keys: Callable[[str], Awaitable[None]]
    previews: Previews
    users_file: UsersFile

    def __post_init__(self) -> None:
        self._has_seals = False
        self.used: set[bytes] = set()  # digests whose use today is not yet in the directory
        # `ForgeLogins.identify`. The wiring sets it, because it writes, and writes need logins.
        self.ask_forge: Callable[[str, str, str], Awaitable[Identity | None]]

    async def by_header(
        self, authorization: str | None, repository: str | Callable[[], Awaitable[str]] = ""
    ) -> Identity:
        """Authenticates a caller by its `Authorization` header, or the same value in gRPC's
        metadata.

        `repository` is the path that the request names: its callbacks may know the token.
        """
        if not authorization:
            raise no_credential()
        proofs, is_ours = _presented(authorization)
        if self.previews.readers and (reader := self.previews.readers.get(proofs[-1].value)):
            return reader.now()
        try:
            return await self._log_in(proofs, is_ours)
        except Unauthenticated:
            if (stored := self._stored_with_line_end(authorization, proofs[-1])) is not None:
                return self._replicated(stored)
            if is_ours or not self._may_be_guest(proofs[-1]):
                raise
            path = repository if isinstance(repository, str) else await repository()
            token, *login = _tokens(authorization)
            if not path.strip("/") or forge_authenticates(self.directory, path_of(path)):
                raise
        credential = Credential(token, *login) if token else Credential(*login)
        return await self.identify_guest(credential, path_of(path))

    def _stored_with_line_end(self, authorization: str, refused: Proof) -> Proof | None:
        """Returns another proof of a refused token, if its whole file's digest is registered."""
        if not self.directory.is_in_use:
            return None

        # The header's other part must not count, for the reason that `_log_in` gives.
        tokens = (each for each in _tokens(authorization) if token_digest(each) == refused.value)
        proofs = (proof for token in tokens for proof in _with_line_ends(token))
        return next((p for p in proofs if self.directory.rows(access.owner_of, p.value)), None)

    async def for_fetch(self, authorization: str | None, repository: str) -> Identity:
        """Authenticates a fetch over HTTP, which needs no credential for a public repository."""
        if not authorization and self.directory.is_in_use:
            return ANONYMOUS
        try:
            return await self.by_header(authorization, repository)
        except NoLoginCallback:  # a guest must not be worse off for showing its token
            directory, path = self.directory, path_of(repository)
            if not is_public(directory, served_resource(directory, path)):
                raise
            return ANONYMOUS

    async def for_git(self, authorization: str, repository: str, client: str) -> Identity:
        """Authenticates git or git-lfs, by asking the upstream forge if the repository is in a
        cache whose forge decides who may read.

        Raises as `for_fetch`, and also that forge's refusals.
        """
        directory, path = self.directory, ""
        if directory.is_in_use:
            with contextlib.suppress(InvalidArgument):  # the guard refuses it, or it has a moment
                path = normalize_path(repository)
        if path and (folder := folder_of(directory, path)) and folder.forge_decides:
            if directory.is_due:
                await directory.confirm()
            is_foreign = not (authorization and self._is_ours(*_tokens(authorization)))
            if is_foreign and (identity := await self.ask_forge(authorization, path, client)):
                return identity
        with self._keeping_forge_tokens(authorization, repository, is_push=False):
            return await self.for_fetch(authorization, repository)

    async def for_push(self, authorization: str, repository: str) -> Identity:
        """Authenticates a write by git or git-lfs. Raises as `by_header`."""
        with self._keeping_forge_tokens(authorization, repository, is_push=True):
            return await self.by_header(authorization, repository)

    @contextlib.contextmanager
    def _keeping_forge_tokens(self, header: str, asked: str, *, is_push: bool) -> Iterator[None]:
        """Replaces the block's 401 for a foreign token below a cache with the real cause."""
        try:
            yield
        except Unauthenticated:
            directory = self.directory
            if not (header and any_forge_decides(directory)) or self._is_ours(*_tokens(header)):
                raise
            try:
                path, cause = path_of(asked), ""
            except InvalidArgument as error:
                path, cause = _ODD_REST.sub("", asked[:255]), error.message
            if not forge_authenticates(directory, path):
                raise
            folder = folder_of(directory, path)
            if is_push:
                cause = "a cache accepts no pushes, uploads or locks with a forge's token"
            elif folder and not cause:
                cause = f"the forge does not decide who reads {asked!r}, and the token is unknown"
            elif not nearest_folder(directory, path):
                cause = cause or f"no cache follows {path!r} any more"
            raise _NotForwarded(
                cause or f"the cache does not follow {path!r}: {NOT_FOLLOWED}",
                next_step="use the forge's own URL, or ask an admin of the cache",
            ) from None

    def _is_ours(self, password: str, name: str = "") -> bool:
        """Whether a credential has a token of this cluster, even one that is not valid now."""
        # Users can choose their tokens, and one such as `jenkins` must not capture all jobs.
        if password in ("", "x-oauth-basic"):
            password, name = name, ""
        for token in filter(None, (password.strip(), name := name.strip())):
            digest = token_digest(token)
            if token.startswith(TOKEN_PREFIX) or digest in self.previews.readers:
                return True
            with contextlib.suppress(Unauthenticated):  # it is no JWT
                issuer = issuer_of(token.encode(errors="replace"))
                if issuer == OWN_ISSUER or self._issuer(issuer):
                    return True
            is_name = token == name != password and len(name) <= _NAME_CHARACTERS_MAX
            for proof in (Proof("token", digest), *_with_line_ends(token)):
                is_stored = not is_name and self.directory.rows(access.owner_of, proof.value)
                if is_stored or self.users_file.users.find(proof):
                    return True
        return False

    def _in_file(self, proof: Proof) -> Identity | None:
        identity = self.users_file.users.find(proof)
        if identity is None or identity.role == "admin":
            return identity
        try:
            self._has_seals = any_forge_decides(self.directory)
        except DamagedState:
            self._has_seals = True  # so each repository is looked up
        except Unavailable:
            pass  # the file's users log in without state
        if self._has_seals:
            return dataclasses.replace(identity, meets_seals=True)
        return identity

    async def by_key(self, key: bytes) -> Identity:
        """Authenticates a caller by a public key, in the bytes that SSH sends."""
        proof = Proof("key", hashlib.sha256(key).digest())
        try:
            return await self._log_in((proof,), False)
        except Unauthenticated:
            if not self._may_be_guest(proof):
                raise
        return await self.identify_guest(Credential.of_key(key), "")

    async def by_sealed(self, presented: Proof | Credential, path: str) -> Identity:
        """Authenticates a caller by the credential that was encrypted in its session cookie or LFS
        transfer token. `path` is normalized.
        """
        if isinstance(presented, Proof):
            return await self._log_in((presented,), True)
        if self.directory.is_due:
            await self.directory.confirm()
        return await self.identify_guest(presented, path)

    def _may_be_guest(self, proof: Proof) -> bool:
        """Returns whether callbacks may be asked about a credential.

        They get none that the directory knows: it may be expired, or belong to a disabled user.
        """
        directory = self.directory
        if not (directory.is_in_use and authenticating(directory)):
            return False
        return not directory.rows(access.owner_of, proof.value)

    def revalidate(self, identity: Identity, overtime_ms: int = 0) -> Identity:
        """Revalidates a caller against this node's state. An expiry counts `overtime_ms` later."""
        if identity.proof is None:
            return identity if identity.revalidator is None else identity.revalidator.now()
        in_file = self._in_file(identity.proof)
        return in_file or self._replicated(identity.proof, overtime_ms)

    def inherited_claims(self, identity: Identity) -> MintedClaims:
        """Returns the JWT claims that a new token inherits from the caller who mints it."""
        proof = identity.proof
        if proof is None:
            raise PermissionDenied(f"{identity.user!r} is not a cluster user and cannot mint")
        maker: str | IssuedClaims = identity.account
        maker_id = proof.value[:ID_BYTES].hex()
        if proof.kind == "signed":
            if issuer_of(proof.value) == OWN_ISSUER:
                return self._minted_claims(proof.value)
            claims, key = check_issued(proof.value, self._issuer(issuer_of(proof.value)))
            if isinstance(claims, JobClaims):
                raise PermissionDenied(
                    "a token that gets its rights from bindings cannot mint",
                    next_step="use that token itself, or mint as a user of the cluster",
                )
            maker, maker_id = claims, _key_id(key)
        return MintedClaims(
            iss=OWN_ISSUER, sub=identity.user, exp=0, reach=(), maker=maker, maker_id=maker_id
        )

    async def _log_in(self, proofs: tuple[Proof, ...], is_ours: bool) -> Identity:
        """Authenticates a caller against the users file, and then against the directory.

        `is_ours`: the credential looks as if it were made for the directory.
        The directory checks only the last proof. Its users can choose their tokens, and a token
        such as `git` would capture every caller that logs in under that name.
        """
        for proof in proofs:
            if (identity := self._in_file(proof)) is not None:
                return identity
        directory = self.directory
        if not (is_ours or directory.is_in_use):
            raise _unknown("token")
        if directory.is_due:
            await directory.confirm()
        try:
            try:
                return self._replicated(proofs[-1])
            except UnknownKey:
                await self.refresh_keys(issuer_of(proofs[-1].value))
                return self._replicated(proofs[-1])
        except Unauthenticated as error:
            if directory.is_cut_off and is_ours:
                raise Unavailable(
                    f"{error.message}, as far as this node knows, but it cannot reach a majority",
                    next_step="use another node",
                ) from None
            if is_ours and proofs[-1].kind == "token" and not isinstance(error, RefusedCredential):
                # The history lacks a removed user's first token, and its deleted old entries.
                raise _refusal(proofs[-1].value, "", WRONG_CREDENTIAL) from None
            raise

    def _replicated(self, proof: Proof, overtime_ms: int = 0) -> Identity:
        """Authenticates a credential against this node's directory, without waiting.

        It may have expired up to `overtime_ms` ago. Raises Unauthenticated, Unavailable.
        """
        directory = self.directory
        if directory.is_cut_off and directory.is_stale:
            raise Unavailable(
                "this node has not reached a majority within auth.stale_max_s, and accepts "
                "only the users of auth.tokens_file",
                next_step="use another node",
            )

        authenticated = directory.remembered(self._authenticate, proof, self.users_file.users)
        if isinstance(authenticated, _Refused):
            raise RefusedToken(
                authenticated.message, next_step=authenticated.next_step, actor=authenticated.actor
            )

        # That result is cached, so whatever depends on the time is checked here, at each use.
        identity, begins_ms, used_ms, created_ms = authenticated
        now_ms = directory.now_ms()
        if 0 < identity.expires_ms <= now_ms - overtime_ms:
            raise ExpiredCredential(identity.user, proof, identity.token_id)
        if now_ms < begins_ms:
            raise RefusedToken(
                "the token is not valid yet, or outlives its issuer's maximum lifetime",
                next_step="check its 'nbf', 'iat' and 'exp' claims, and the issuer's clock",
                actor=identity.user,
            )

        # Recording a use takes a log entry, so only the first use of each day is recorded.
        if used_ms is not None and used_ms // _DAY_MS < now_ms // _DAY_MS:
            self.used.add(proof.value)

        if created_ms and expires_soon(created_ms, identity.expires_ms, now_ms):
            return dataclasses.replace(identity, warning=expiry_warning(proof, identity.expires_ms))
        return identity

    def _authenticate(self, proof: Proof, file_users: FileUsers) -> _Authenticated | _Refused:
        if proof.kind != "signed":
            return self._stored(proof)
        name = issuer_of(proof.value)
        if name == OWN_ISSUER:
            return self._minted(proof, file_users)
        claims, key = check_issued(proof.value, record := self._issuer(name))
        try:
            return self._issued(proof, claims, _key_id(key))
        except Unauthenticated as error:
            actor = f"{access_pb2.Issuer.FromString(record).name}:{claims.sub}"
            return _Refused(actor, error.message, error.next_step)

    def _stored(self, proof: Proof, user: str = "") -> _Authenticated:
        """Looks up a credential in the directory. With `user`, a digest's prefix is enough."""
        token_id = proof.value[:ID_BYTES].hex() if proof.kind == "token" else ""
        for row in self.directory.rows(access.usable_credentials, *proof):
            if user in ("", row.user):
                identity = Identity(
                    row.user, "none", row.user, (), row.expires_ms, True, proof, token_id=token_id
                )
                return _Authenticated(identity, used_ms=row.used_ms, created_ms=row.created_ms)
        raise self._refusal_of_token(proof.value) if token_id else _unknown(proof.kind)

    def _refusal_of_token(self, digest: bytes) -> Unauthenticated:
        """Returns the error for an unusable token.

        If no user had it, it gets no id here, because it may be somebody's password elsewhere.
        """
        rows = self.directory.rows
        owners = rows(access.owner_of, digest) or rows(last_owner, digest[:ID_BYTES].hex())
        if not owners:
            return _unknown("token")
        why = f"{owners[0]}: the token was revoked, or its user is disabled"
        return _refusal(digest, owners[0], why)

    def _issuer(self, iss: str) -> bytes:
        """Returns an issuer's record; empty if unknown, so outsiders can't tell which exist."""
        if "://" in iss:
            return issuers_by_url(self.directory).get(iss, b"")
        record = next(iter(self.directory.rows(access.issuer, iss)), b"")
        return b"" if access_pb2.Issuer.FromString(record).url else record

    def _issued(
        self, proof: Proof, claims: IssuedClaims | JobClaims, key_id: str
    ) -> _Authenticated:
        issuer = access_pb2.Issuer.FromString(self._issuer(claims.iss))
        actor = f"{issuer.name}:{claims.sub}"
        # In an incident, people paste the name that the audit shows.
        subs = (claims.sub, actor) if issuer.url else (claims.sub,)
        is_revoked = any(self._is_revoked(claims, issuer.name, sub) for sub in subs)
        if is_revoked or key_id not in map(_key_id, issuer.public_keys):
            raise Unauthenticated(
                "the token was revoked", next_step="get a new token with a later 'iat' claim"
            )
        if issuer.audience not in ((claims.aud,) if isinstance(claims.aud, str) else claims.aud):
            # Anyone has a valid token of a public issuer.
            wanted = "the audience set for its issuer" if issuer.url else repr(issuer.audience)
            raise Unauthenticated(f"the token's claim 'aud' must be {wanted}")
        if issuer.client_id:
            _refuse_other_clients(claims, issuer.client_id)
        if claims.iat and claims.exp - claims.iat > issuer.life_max_s + _GRACE_MS / 1000:
            raise Unauthenticated(f"this issuer's tokens may live {issuer.life_max_s:g} s at most")

        limits, commit = self._limits(issuer, claims), None
        if isinstance(claims, IssuedClaims):  # the first limit is the issuer's own
            commit = claims.named_commit(
                Identity(issuer.name, limits=limits[:1], is_replicated=True)
            )
        identity = Identity(
            actor,
            limits=limits,
            commit=commit,
            # `login` refreshes its token early, and a removed person must get no extra time.
            expires_ms=int(claims.exp * 1000) + (0 if issuer.client_id else _GRACE_MS),
            issued_ms=int(claims.iat * 1000),
            label=claimed_label(dict(claims), issuer.name_claim),
            is_replicated=True,
            proof=proof,
        )
        begins_s = max(claims.nbf, claims.iat, claims.exp - issuer.life_max_s)
        return _Authenticated(identity, int(begins_s * 1000) - _GRACE_MS)

    def _is_revoked(self, claims: IssuedClaims | JobClaims, issuer: str, sub: str) -> bool:
        rows = self.directory.rows
        ahead = rows(access.revocations_before_rewind, issuer, sub)
        ahead = [time_ms for time_ms in ahead if time_ms < claims.exp * 1000 + _GRACE_MS]
        revoked = rows(access.revocations, issuer, sub) + ahead
        return any(claims.iat * 1000 <= revoked_ms for revoked_ms in revoked)

    def _limits(
        self, issuer: access_pb2.Issuer, claims: IssuedClaims | JobClaims
    ) -> tuple[Limit, ...]:
        if isinstance(claims, JobClaims):
            return (bound_limit(self.directory, issuer.name, dict(claims)),)
        if not (claims.repositories or claims.repository_ids):
            raise Unauthenticated("the token has no claim 'repositories' or 'repository_ids'")
        most = AccessClaims.model_validate(
            {"repositories": tuple(issuer.below), "operations": tuple(issuer.operations)}
        )
        return most.limit(), claims.limit()

    def _minted_claims(self, token: bytes) -> MintedClaims:
        return check_minted(token, tuple(self.directory.rows(access.signing_key)))

    def _minted(self, proof: Proof, file_users: FileUsers) -> _Authenticated:
        claims = self._minted_claims(proof.value)
        issued_ms = 1000 * (claims.iat or claims.exp - _USUAL_LIFE_S)
        if any(issued_ms > one.to_ms for one in self.directory.rewinds[claims.rewinds :]):
            raise Unauthenticated(
                "the token was minted while the cluster's time was ahead",
                next_step="mint a new one",
            )
        own_ids = claims.reach[-1].repository_ids if claims.reach else ()
        if any(is_undeleted_since(self.directory, key, issued_ms) for key in own_ids):
            raise Unauthenticated(
                "the token's repository was deleted after the token was minted",
                next_step="mint a new one",
            )
        made_with = Proof("token", bytes.fromhex(claims.maker_id))
        try:
            if isinstance(claims.maker, IssuedClaims):
                maker = self._issued(proof, claims.maker, claims.maker_id).identity
            else:
                in_file = file_users.with_token(claims.maker, made_with.value)
                maker = in_file or self._stored(made_with, claims.maker).identity
        except RefusedCredential as error:
            raise RefusedCredential(_MAKER_GONE, user=claims.sub, token_id=error.token_id) from None
        except Unauthenticated:
            raise Unauthenticated(_MAKER_GONE) from None

        identity = maker
        for reach in claims.reach:
            minter = dataclasses.replace(identity, issued_ms=reach.minter_iat * 1000)
            limit = reach.limit()._replace(is_minted=True, is_for_commit=bool(reach.commit))
            limits, commit = (*minter.limits, limit), reach.named_commit(minter)
            identity = dataclasses.replace(minter, limits=limits, commit=commit, is_replicated=True)
        identity = dataclasses.replace(
            identity,
            user=claims.sub,
            minted_by=maker.user,
            expires_ms=claims.exp * 1000,
            issued_ms=claims.iat * 1000,
            proof=proof,
        )
        begins_ms = claims.iat * 1000 - _DAY_MS  # one node's clock may have jumped
        return _Authenticated(identity, begins_ms, created_ms=issued_ms)


def _refuse_other_clients(claims: IssuedClaims | JobClaims, client_id: str) -> None:
    """Raises Unauthenticated for a token that the provider gave to another application.

    Providers put our client id into `aud` of such tokens too (OpenID Connect Core, 3.1.3.7).
    """
    named = {name: value for name, value in claims if name in _CLIENT_CLAIMS}
    next_step = "use the ID token of the issuer's own client, which `quorepo login` gets"
    for name, value in named.items():
        if value != client_id:
            message = f"the token is another application's: its claim {name!r} is not the client id"
            raise Unauthenticated(message, next_step=next_step)
    if "azp" not in named and claims.aud != client_id and set(claims.aud) != {client_id}:
        message = "the token has several audiences, and no claim 'azp'"
        raise Unauthenticated(message, next_step=next_step)


def _key_id(pem: str) -> str:
    return token_digest(pem)[:ID_BYTES].hex()


def _unknown(kind: str) -> Unauthenticated:
    return Unauthenticated(f"unknown {kind}", next_step=_NEXT_STEP)


def _refusal(digest: bytes, user: str, why: str) -> RefusedCredential:
    """Returns an error that names a token for the audit. The client learns only "unknown token"."""
    unknown = _unknown("token")
    refusal = RefusedCredential(
        unknown.message, user=user, token_id=digest[:ID_BYTES].hex(), next_step=unknown.next_step
    )
    refusal.why = why
    return refusal


@cached_by_token(4096)
def _presented(authorization: str) -> tuple[tuple[Proof, ...], bool]:
    """Returns the credentials that an `Authorization` header may hold, the likeliest last, and
    whether that one looks like a token of this cluster."""
    # A file of users holds the digest of the empty token if a script hashed an unset variable.
    tokens = [token for token in _tokens(authorization) if token]
    if not tokens:
        raise Unauthenticated("the token is empty", next_step=_NEXT_STEP)
    proofs = [Proof("token", token_digest(token)) for token in tokens]
    for_file = [*proofs, *(proof for token in tokens for proof in _with_line_ends(token))]

    for token, proof in zip(tokens, proofs, strict=True):
        if token.startswith(TOKEN_PREFIX):
            return (*for_file, proof), True
        if token.startswith("ey") and token.count(".") == 2 and token.isascii():
            return (*for_file, Proof("signed", token.encode())), True
    return (*for_file, proofs[0]), False


def _with_line_ends(token: str) -> list[Proof]:
    """Returns the proofs of a token whose digest includes a line end, as from `sha256sum FILE`."""
    return [Proof("token", token_digest(token + end)) for end in _LINE_ENDS]


def _tokens(authorization: str) -> list[str]:
    """Returns the possible tokens in an `Authorization` header.

    In HTTP Basic the token is the password, or the user name (`https://TOKEN@host`). GitHub's and
    Gitea's clients send the scheme `token`.
    """
    if len(authorization) > HEADER_CHARACTERS_MAX:
        raise Unauthenticated(
            f"the authorization header is too long (over {HEADER_CHARACTERS_MAX} characters)",
            next_step="use a token with fewer claims; as a password it grows by a third",
        )
    scheme, _, value = authorization.strip().partition(" ")
    if scheme.lower() in ("bearer", "token"):
        return [value.strip()]
    if scheme.lower() != "basic":
        raise Unauthenticated(
            f"authorization scheme {scheme[:32]!r} is not supported", next_step=_NEXT_STEP
        )
    try:
        decoded = binascii.a2b_base64(value.strip(), strict_mode=True)
    except ValueError as error:
        raise Unauthenticated("the basic credential cannot be decoded") from error
    user, separator, password = decoded.partition(b":")
    if not separator:
        raise Unauthenticated("the basic credential has no password", next_step=_NEXT_STEP)
    return [_basic_text(password), _basic_text(user)]


def _basic_text(part: bytes) -> str:
    """Decodes a user name or password, without the line end of the file that it came from.

    Spaces stay, because they may belong to a password that a callback checks.
    """
    part = part.rstrip(b"\r\n")
    try:
        return part.decode()
    except UnicodeDecodeError:
        return part.decode("latin-1")  # as Python's requests sends it
