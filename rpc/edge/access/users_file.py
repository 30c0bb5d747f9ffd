"""The file of users (`auth.tokens_file`): who has which token or SSH keys, and which role.

Errors never repeat the file's content.
"""

import binascii
import dataclasses
import hashlib
import hmac
import logging
import re
import secrets
import time
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import load_ssh_public_key

from quorepo.cluster.peer.certificates import read_private
from quorepo.rpc.common.public_keys import CERTIFICATE, contains_public_key, openssh_line
from quorepo.rpc.common.tokens import token_digest
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.request.rights import NAME, ROLES, Identity, Proof, Role
from quorepo.storage.disk.changed_files import CHECK_INTERVAL_S, file_stamps
from quorepo.storage.errors import ConfigError
from quorepo.storage.processes.external_calls import call_external
from quorepo.storage.processes.logs import fields
from quorepo.storage.text_files import UndecodableText, decode_text

log = logging.getLogger(__name__)

_TOKEN_CHARACTERS_MIN = 20
_SHA256_HEX = re.compile(r"[0-9a-f]{64}")
_RSA_BITS_MIN = 2048
_SECRET_WITHOUT_TOKENS = secrets.token_bytes(32)  # for a file whose tokens are all ignored
_INTERVAL_S = 0.3  # a change is in force after two checks


@dataclasses.dataclass(frozen=True, slots=True)
class TokenDigest:
    """A token's SHA-256 and role, as the users file stores them."""

    sha256: bytes
    role: Role

    @classmethod
    def of(cls, token: str, role: Role = "admin") -> TokenDigest:
        """Returns the digest of a token."""
        return cls(token_digest(token), role)


class FileUsers:
    """One parsed version of the users file. Each user has one role for all repositories."""

    def __init__(
        self, tokens: Mapping[str, str | TokenDigest], keys: Mapping[bytes, Identity] | None = None
    ) -> None:
        """Indexes the users by credential. `tokens` is by user name, `keys` by SSH public key."""
        self._digests: dict[str, bytes] = {}
        self._identities: dict[Proof, Identity] = {}
        self.roles: dict[str, Role] = {}
        for user, given in tokens.items():
            token = given if isinstance(given, TokenDigest) else TokenDigest.of(given)
            self._digests[user] = token.sha256
            self._add(user, token.role, Proof("token", token.sha256))
        for key, owner in (keys or {}).items():
            self._add(owner.user, owner.role, Proof("key", hashlib.sha256(key).digest()))
        lines = (f"{i.user} {i.role} {p.kind} {p.value.hex()}" for p, i in self._identities.items())
        # Equal for files that mean the same. It is a secret: a guessed token can be tested with it.
        self.digest = hashlib.sha256("\n".join(sorted(lines)).encode()).digest()

    def find(self, proof: Proof) -> Identity | None:
        """Returns the owner of a token or key. It compares digests, so timing reveals nothing."""
        return self._identities.get(proof)

    def with_token(self, user: str, digest_start: bytes) -> Identity | None:
        """Returns the identity of `user` if the SHA-256 of its token begins with `digest_start`;
        else None.
        """
        digest = self._digests.get(user, b"")
        return self.find(Proof("token", digest)) if digest.startswith(digest_start) else None

    def derived_key(self, purpose: bytes) -> bytes:
        """Derives a secret key from the users file's tokens, to use instead of the cluster's
        signing key while there is no majority.
        """
        digests = b"".join(sorted(self._digests.values())) or _SECRET_WITHOUT_TOKENS
        return hmac.new(digests, b"quorepo " + purpose, hashlib.sha256).digest()

    def _add(self, user: str, role: Role, proof: Proof) -> None:
        self._identities[proof] = Identity(user, role, account=user, proof=proof)
        self.roles[user] = role


class UsersFile:
    """Holds the users of `auth.tokens_file`, and reloads them after each valid change."""

    def __init__(self, path: Path, users: FileUsers) -> None:
        self.users = users
        self.problem = ""  # why `users` is older than the file; empty: it is not
        self._path = path
        self._seen: tuple[object, ...] = ()
        self._read: tuple[object, ...] = ()
        self._retry_at = 0.0

    def job(self) -> BackgroundJob:
        """Returns the job that reloads the users file when it changes."""
        return BackgroundJob(
            "file of users", self.refresh, _INTERVAL_S, starts_immediately=True, hangs_after_s=30
        )

    async def refresh(self) -> None:
        """Reloads the users file if it has changed, but only once it is the same in two checks in a
        row. A half-written file may be valid, and would end the connections of the users in its
        other half.
        """
        before = self._seen
        self._seen = await self._stamps()
        retries = self.problem and time.monotonic() > self._retry_at
        if self._seen != before or (self._seen == self._read and not retries):
            return
        try:
            users = await call_external(self._path, lambda: load_users(self._path))
        except (ConfigError, OSError) as error:
            self._retry_at = time.monotonic() + CHECK_INTERVAL_S  # an I/O error may pass
            if str(error) != self.problem:
                log.error(
                    "the changed file of users is not usable, the previous users stay; the node "
                    "would not start with it",
                    extra=fields(error=str(error)),
                )
            self._read, self.problem = self._seen, str(error)
            return

        is_new = self.problem or users.digest != self.users.digest
        if is_new and await self._stamps() == self._seen:
            self.users, self.problem = users, ""
            log.info("file of users changed", extra=fields(users=len(users.roles)))
        self._read = self._seen  # only now, so that the file is read again after any other error

    async def _stamps(self) -> tuple[object, ...]:
        return await call_external(self._path, lambda: file_stamps([self._path]))


def load_users(path: Path) -> FileUsers:
    """Loads the tokens and SSH keys of the users file. Raises ConfigError."""
    for why in ignored_users(path):
        log.warning("auth.tokens_file: a user is ignored", extra=fields(why=why))
    return FileUsers(load_tokens(path), load_ssh_keys(path))


def ignored_users(path: Path) -> list[str]:
    """Returns a warning for each user in the users file who is ignored, because a public key was
    written in place of a token. Raises ConfigError.
    """
    return [
        f"auth.tokens_file: user {user!r} is ignored, because its token is a public key; write "
        f'"{user}" = {{ role = "read", ssh_keys = ["KEY"] }}, which reads all repositories'
        for user, value, _keys in _users(path)
        if isinstance(value, str) and contains_public_key(value)
    ]


def load_tokens(path: Path) -> Mapping[str, str | TokenDigest]:
    """Returns each user's token, or its digest and role; users without a token are left out.

    Raises:
        ConfigError: missing, readable by others, not TOML, a name, a token or a key that is not
            usable, or nobody with a token.
    """
    tokens: dict[str, str | TokenDigest] = {}
    for user, value, _keys in _users(path):
        if isinstance(value, str):
            if not contains_public_key(value):  # a node must still start with such a file
                tokens[user] = value
        elif "sha256" in value:
            tokens[user] = TokenDigest(bytes.fromhex(value["sha256"]), value["role"])
    digests = [t if isinstance(t, TokenDigest) else TokenDigest.of(t) for t in tokens.values()]
    if not (digests or ignored_users(path)):  # the nodes would share no `FileUsers.derived_key`
        raise ConfigError(f"auth.tokens_file {str(path)!r}: no user has a token")
    if len({token.sha256 for token in digests}) != len(digests):
        raise ConfigError(f"auth.tokens_file {str(path)!r}: two users have the same token")
    return tokens


def load_ssh_keys(path: Path) -> Mapping[bytes, Identity]:
    """Returns the owner of each public key, by the bytes that SSH sends.

    Raises:
        ConfigError: as `load_tokens`, or two users have the same key.
    """
    owners: dict[bytes, Identity] = {}
    for user, value, keys in _users(path):
        for key in keys:
            if key in owners:
                raise ConfigError(f"auth.tokens_file {str(path)!r}: an SSH key is listed twice")
            owners[key] = Identity(user, value["role"])
    return owners


def _users(path: Path) -> Iterator[tuple[str, Any, list[bytes]]]:
    """The name, the entry and the SSH keys of each user."""
    text = read_private(path, "tokens_file", "auth")
    try:
        data = tomllib.loads(decode_text(text))
    except UndecodableText as error:
        raise ConfigError(f"auth.tokens_file {str(path)!r} {error}") from None
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"auth.tokens_file {str(path)!r} is not TOML: {error}") from error
    for user, value in data.items():
        if not NAME.fullmatch(user):
            raise ConfigError(f"auth.tokens_file {str(path)!r}: user name {user!r} is not usable")
        try:
            yield user, value, _check(user, value)
        except ValueError as error:
            raise ConfigError(f"auth.tokens_file {str(path)!r}: {error}") from None


def _check(user: str, value: object) -> list[bytes]:
    """Validates a user's entry, and returns its SSH keys. Raises ValueError."""
    if isinstance(value, dict):
        known = value.keys() <= {"sha256", "role", "ssh_keys"} and len(value) > 1
        if not known or value.get("role") not in ROLES:
            raise ValueError(
                f"{user!r} needs a `role` of {', '.join(ROLES)}, and `sha256`, `ssh_keys` or both"
            )
        digest, keys = value.get("sha256", "0" * 64), value.get("ssh_keys", [])
        if not isinstance(digest, str) or not _SHA256_HEX.fullmatch(digest):
            raise ValueError(f"the sha256 of {user!r} must be 64 lowercase hex digits")
        if not isinstance(keys, list):
            raise ValueError(f"the ssh_keys of {user!r} must be a list of public keys")
        return list(_ssh_keys(user, keys))
    if not isinstance(value, str) or len(value) < _TOKEN_CHARACTERS_MIN:
        raise ValueError(
            f"the token of {user!r} must be a string of at least {_TOKEN_CHARACTERS_MIN} characters"
        )
    return []


def _ssh_keys(user: str, keys: list[object]) -> Iterator[bytes]:
    for number, key in enumerate(keys, 1):
        what = f"SSH key {number} of {user!r}"
        if "-cert-" in str(key).strip().partition(" ")[0]:  # a node must still start with this file
            log.warning(
                "auth.tokens_file: a key is ignored", extra=fields(why=f"{what} {CERTIFICATE}")
            )
        else:
            yield ssh_key(key, what)


def ssh_key(content: object, what: str) -> bytes:
    """Parses a `.pub` file's key into the bytes that SSH sends. Raises ValueError about `what`."""
    try:
        line = openssh_line(str(content))
    except ValueError as error:
        raise ValueError(f"{what} {error}") from None
    if line.startswith("ssh-dss"):
        raise ValueError(f"{what} is a DSA key, which is no longer supported")
    try:
        key = load_ssh_public_key(line.encode())
    except ValueError, UnsupportedAlgorithm:
        raise ValueError(
            f"{what} is not a public key; expected a line as in ~/.ssh/id_ed25519.pub"
        ) from None
    if isinstance(key, rsa.RSAPublicKey) and key.key_size < _RSA_BITS_MIN:
        raise ValueError(f"{what} has {key.key_size} bits; RSA needs at least {_RSA_BITS_MIN}")
    return binascii.a2b_base64(line.split()[1])
