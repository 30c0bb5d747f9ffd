"""Signed tokens (JWT): their claims, signatures and keys. docs/api.md describes the claims.

An issuer signs with its private key. The cluster signs its own tokens with the directory's secret
key, and names their maker in them. It checks neither expiry nor revocation.
"""

import base64
import functools
import hmac
import re
from collections.abc import Callable, Sequence
from typing import Annotated, Any, Literal, cast, get_args

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.fernet import Fernet
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from jwt.algorithms import OKPAlgorithm
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, field_validator

from quorepo.cluster.state.machine.schema.access import ID_BYTES
from quorepo.rpc.common.tokens import SHORT_HEADER_CHARACTERS
from quorepo.rpc.edge.request.rights import (
    Action,
    Identity,
    Limit,
    NamedCommit,
    RefLimit,
    normalize_scope,
)
from quorepo.storage.errors import InvalidArgument, Unauthenticated
from quorepo.v1 import access_pb2

OWN_ISSUER = "quorepo"
Operation = Literal["read", "write", "create", "delete"]
OPERATIONS: tuple[Operation, ...] = get_args(Operation)

_OWN_ALGORITHM = "HS256"
# Releases up to 0.14.0 signed those with a key of their own, and a token may live for 100 years.
_WITH_REFS = b"tokens limited to refs"
# RFC 9864 gives EdDSA on this curve the name Ed25519, which PyJWT does not know.
_FOR_ED25519, _FOR_P256, _FOR_RSA = ("EdDSA", "Ed25519"), ("ES256",), ("RS256",)
_ISSUED_ALGORITHMS = (*_FOR_ED25519, *_FOR_P256, *_FOR_RSA)
_JWS = jwt.PyJWS(["EdDSA", *_FOR_P256, *_FOR_RSA, _OWN_ALGORITHM])
_JWS.register_algorithm("Ed25519", OKPAlgorithm())
_RSA_BITS_MIN = 2048
_VERIFIED_MAX = 10_000  # tokens whose signature need not be checked again
_LONG_TOKENS_MAX = 256
_YEAR_9999_S = 253_370_764_800
_OBJECT_ID = re.compile(r"[0-9a-fA-F]{40}|[0-9a-fA-F]{64}")

_PublicKey = ed25519.Ed25519PublicKey | ec.EllipticCurvePublicKey | rsa.RSAPublicKey


def _scope(path: str) -> str:
    try:
        return normalize_scope(path)
    except InvalidArgument as error:
        raise ValueError(str(error)) from None


_Text = Annotated[str, Field(min_length=1, max_length=255, pattern=r"^[^\p{C}\p{Zl}\p{Zp}]*$")]
_Time = Annotated[float, Field(ge=0, le=_YEAR_9999_S)]  # seconds


class _Refs(BaseModel):
    """One entry of a token's claim `refs`: a pattern of refs that it may change, and how."""

    # A misspelt restriction must not open more.
    model_config = ConfigDict(frozen=True, extra="forbid")

    pattern: _Text
    no_force: bool = False
    no_delete: bool = False


class AccessClaims(BaseModel):
    """The claims that say which repositories, operations and refs a token gives access to."""

    model_config = ConfigDict(frozen=True)

    repositories: tuple[Annotated[str, AfterValidator(_scope)], ...] = ()
    repository_ids: tuple[_Text, ...] = ()
    operations: tuple[Operation, ...] = ("read",)
    refs: tuple[_Refs, ...] | None = None  # absent: all refs
    commit: str = ""  # a full id

    @field_validator("refs")
    @classmethod
    def _not_null(cls, refs: tuple[_Refs, ...] | None) -> tuple[_Refs, ...]:
        if refs is None:  # Go writes an empty list as null
            raise ValueError("null is ambiguous: write [] for no ref, or leave it out for all refs")
        return refs

    @field_validator("commit", mode="before")
    @classmethod
    def _full_id_or_nothing(cls, commit: object) -> str:
        # An issuer may use this name for something else. Ignoring it opens nothing.
        return commit if isinstance(commit, str) and _OBJECT_ID.fullmatch(commit) else ""

    def named_commit(self, signer: Identity) -> NamedCommit | None:
        """Returns the claim `commit`; None unless the claims name exactly one repository."""
        names = (*self.repositories, *self.repository_ids)
        if not self.commit or len(names) != 1 or names[0].endswith("/"):
            return None
        return NamedCommit(bytes.fromhex(self.commit), AccessClaims.limit(self), signer)

    def limit(self) -> Limit:
        """Returns what these claims allow. Write includes read: a push first lists the refs."""
        actions: set[Action] = set(self.operations)
        if "write" in actions:
            actions.add("read")
        refs = tuple(RefLimit(r.pattern, r.no_force, r.no_delete) for r in self.refs or ())
        return Limit(
            frozenset(actions),
            frozenset(self.repositories),
            frozenset(self.repository_ids),
            None if self.refs is None else refs,
        )


class StandardClaims(BaseModel):
    """The standard JWT claims, which every issuer's token has."""

    model_config = ConfigDict(frozen=True)

    iss: str
    sub: _Text
    aud: str | tuple[str, ...]
    exp: _Time
    iat: _Time = 0
    nbf: _Time = 0


class IssuedClaims(StandardClaims, AccessClaims):
    """The claims of an external issuer's JWT that itself lists the permissions that it gives."""


class JobClaims(StandardClaims):
    """The claims of a CI job's OpenID Connect token.

    The claims grant nothing by themselves. The issuer's bindings map them to permissions.
    """

    model_config = ConfigDict(extra="allow")


class RefusedToken(Unauthenticated):
    """Raised when a signed token is refused. The message is safe to put in the audit trail.

    `actor` names the token's subject, and is given only if the signature was verified.
    """

    def __init__(self, message: str, *, next_step: str = "", actor: str = "") -> None:
        super().__init__(message, next_step=next_step)
        # The audit truncates a long text, and the cause must stay.
        self.why = f"{actor[:200]}: {message}" if actor else message


class UnknownKey(RefusedToken):
    """Raised when a token was signed by none of its issuer's stored keys."""


def checked_operations(operations: Sequence[str]) -> tuple[str, ...]:
    """Validates the names of the operations that a token allows, and returns them as a tuple.
    Raises InvalidArgument for an unknown one.
    """
    if unknown := sorted(set(operations) - set(OPERATIONS)):
        raise InvalidArgument(
            f"operation {unknown[0][:80]!r} is not one of {', '.join(OPERATIONS)}"
        )
    return tuple(operations)


class MintedAccessClaims(AccessClaims):
    """The permissions of one token that the cluster minted.

    `also` grants access to further repositories.
    """

    also: AccessClaims | None = None
    minter_iat: int = 0  # with `commit`: when the token that minted this one was issued

    def limit(self) -> Limit:
        """Returns what a minted token allows: its main set of permissions, and the optional second
        set in its claim `also`. One of them must allow the whole action.
        """
        own = super().limit()
        if self.also is None:
            return own
        also = self.also.limit()
        return own._replace(
            paths=own.paths | also.paths,
            repository_ids=own.repository_ids | also.repository_ids,
            parts=(own, also),
        )


class MintedClaims(BaseModel):
    """The claims of a token that the cluster signed."""

    model_config = ConfigDict(frozen=True)

    iss: str
    sub: str  # the actor
    exp: int
    reach: tuple[MintedAccessClaims, ...]  # of this token, and of its minted ancestors
    # The first maker: a user and the id of a token, or an issuer's token and the id of its key.
    maker: str | IssuedClaims
    maker_id: str
    iat: int = 0  # 0: minted by 0.8.0 or earlier
    rewinds: int = 0  # how often log time had been set back by then


def cached_by_token[Function: Callable[..., Any]](count: int) -> Callable[[Function], Function]:
    """Returns a decorator that keeps an LRU cache of `count` results for a function whose first
    argument is a token. It keeps few long ones, because anybody can send them.
    """

    def decorate(function: Function) -> Function:
        of_short = functools.lru_cache(count)(function)
        of_long = functools.lru_cache(_LONG_TOKENS_MAX)(function)

        def cached(token: str | bytes, *rest: bytes) -> Any:
            return (of_short if len(token) <= SHORT_HEADER_CHARACTERS else of_long)(token, *rest)

        return cast(Function, cached)

    return decorate


@cached_by_token(_VERIFIED_MAX)
def issuer_of(token: bytes) -> str:
    """Returns a token's claim `iss`, without verifying its signature. Raises Unauthenticated."""
    try:
        name = jwt.decode(token, options={"verify_signature": False}).get("iss")
    except jwt.DecodeError, RecursionError:
        raise Unauthenticated("the signed token cannot be decoded") from None
    except jwt.PyJWTError as error:  # such as an unknown extension in `crit`
        raise Unauthenticated(f"the signed token's header: {str(error)[:100]!a}") from None
    if not isinstance(name, str) or not name.isascii():
        raise Unauthenticated("the signed token does not name its issuer in the claim 'iss'")
    return name


@cached_by_token(_VERIFIED_MAX)
def check_issued(token: bytes, record: bytes) -> tuple[IssuedClaims | JobClaims, str]:
    """Verifies a token against an issuer's stored keys; returns its claims and the key that
    matched.

    The token has passed `issuer_of`. Raises Unauthenticated.
    """
    named = _JWS.get_unverified_header(token).get("alg")
    if named not in _ISSUED_ALGORITHMS:
        raise Unauthenticated(
            f"token algorithm {str(named)[:32]!a} is not one of {', '.join(_ISSUED_ALGORITHMS)}"
        )
    issuer = access_pb2.Issuer.FromString(record)
    kind: type[IssuedClaims | JobClaims] = JobClaims if issuer.url else IssuedClaims
    for pem in issuer.public_keys:
        # The key decides the algorithm, never the token.
        key, algorithms = public_key(pem)
        if named not in algorithms:
            continue
        if (claims := _verified(token, jwt.Key.load(key, named, jws=_JWS), kind)) is not None:
            return claims, pem
    raise UnknownKey(
        "no registered key has signed this token",
        next_step="check that its key and its 'iss' claim exactly match the issuer's",
    )


@functools.lru_cache(maxsize=_VERIFIED_MAX)
def check_minted(token: bytes, keys: Sequence[bytes]) -> MintedClaims:
    """Verifies a token that this cluster signed, and returns its claims. Raises Unauthenticated."""
    for key in (*keys, *(derived_key(key, _WITH_REFS) for key in keys)):
        if (claims := _verified(token, _own_key(key), MintedClaims)) is not None:
            # A stolen key must not make an admin's token, or match a maker by an empty id.
            if not claims.reach or len(claims.maker_id) != 2 * ID_BYTES:
                break
            return claims
    raise Unauthenticated("this token is from another cluster, or the signing key was replaced")


def sign(claims: MintedClaims, key: bytes) -> str:
    """Encodes the claims as a JWT, signed with the cluster's key."""
    return jwt.encode(claims.model_dump(mode="json", exclude_defaults=True), _own_key(key))


def _own_key(secret: bytes) -> jwt.Key:
    return jwt.Key.from_secret(secret, _OWN_ALGORITHM)


def derived_key(secret: bytes, purpose: bytes) -> bytes:
    """Derives a key for one purpose from the cluster's key."""
    return hmac.digest(secret, b"quorepo " + purpose, "sha256")


@functools.lru_cache(maxsize=8)
def cipher(secret: bytes, purpose: bytes) -> Fernet:
    """Returns a Fernet cipher whose key is derived from `secret` and `purpose`, to encrypt a
    caller's credential inside a cookie, URL or LFS token.
    """
    return Fernet(base64.urlsafe_b64encode(derived_key(secret, purpose)))


@functools.lru_cache(maxsize=1000)
def public_key(pem: str) -> tuple[_PublicKey, Sequence[str]]:
    """Parses an issuer's public key, and returns it with the names of its JWT algorithm.

    Raises InvalidArgument.
    """
    next_step = "give the output of: openssl pkey -in PRIVATE_KEY -pubout"
    if "PRIVATE KEY" in pem:
        raise InvalidArgument("this is a private key", next_step=next_step)
    try:
        key = serialization.load_pem_public_key(pem.encode())
    except ValueError, UnsupportedAlgorithm:
        raise InvalidArgument("this is not a public key (PEM)", next_step=next_step) from None
    if isinstance(key, ed25519.Ed25519PublicKey):
        return key, _FOR_ED25519
    if isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1):
        return key, _FOR_P256
    if isinstance(key, rsa.RSAPublicKey) and key.key_size >= _RSA_BITS_MIN:
        return key, _FOR_RSA
    raise InvalidArgument(f"the key must be Ed25519, P-256, or RSA of {_RSA_BITS_MIN} bits or more")


def _verified[Claims: BaseModel](token: bytes, key: jwt.Key, kind: type[Claims]) -> Claims | None:
    """Verifies a token and returns its claims; None if this key has not signed it."""
    try:
        return kind.model_validate_json(_JWS.decode(token, key))
    except jwt.PyJWTError:
        return None
    except ValidationError as error:
        first = error.errors()[0]
        claim = ".".join(map(str, first["loc"]))
        raise Unauthenticated(f"the token's claim {claim!r}: {first['msg']}") from None
