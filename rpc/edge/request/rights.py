"""Defines roles, scopes and identities, and computes the role that a set of grants gives. It does
no I/O.

A *scope* is what a grant or a rule is attached to: `/`, a path with a slash at its end, or a
repository id. A *resource* is what a request touches; it lies in several scopes.
"""

import dataclasses
import functools
import re
from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple, Protocol, cast, get_args

from quorepo.cluster.state.machine.lookups.access import GrantRow
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.names import names_a_folder, normalize_path

Action = Literal["read", "write", "create", "delete", "admin"]
Role = Literal["none", "read", "write", "admin"]
ROLES: tuple[Role, ...] = get_args(Role)
ALLOWED: Mapping[Role, frozenset[Action]] = {
    "none": frozenset(),
    "read": frozenset({"read"}),
    "write": frozenset({"read", "write", "create"}),
    "admin": frozenset(get_args(Action)),
}
ANYONE = "@anyone"
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")  # of a user, a group or an issuer
_CACHED_CHARACTERS_MAX = 1024  # of all folders of one path


class Resource(NamedTuple):
    """The target of a permission check: a repository (`team/app`), a folder (`team/`) or `/`."""

    path: str  # normalized
    repository_id: str = ""  # empty: the path names no repository

    @property
    def scopes(self) -> tuple[str, ...]:
        """The scopes whose grants and rules apply here: the repository's id, if any, and then the
        enclosing folders, the narrowest first.
        """
        above = _folders(self.path)
        return (self.repository_id, *above) if self.repository_id else above


EVERYTHING = Resource("/")


class RefLimit(NamedTuple):
    """Refs that a signed token may change, and how."""

    pattern: str
    no_force: bool = False
    no_delete: bool = False


class Limit(NamedTuple):
    """The most that a signed token allows: actions, repositories and refs."""

    actions: frozenset[Action]
    paths: frozenset[str] = frozenset()  # of repositories, or with a slash at their end
    repository_ids: frozenset[str] = frozenset()
    refs: tuple[RefLimit, ...] | None = None  # None: all refs
    is_minted: bool = False  # the cluster signed it, not an issuer
    is_for_commit: bool = False  # minted with a commit, so it lacks its minter's other past
    parts: tuple[Limit, ...] = ()  # such as a job's bindings: one of them must allow the action
    missed: tuple[tuple[str, Limit], ...] = ()  # bindings that the job does not match, and why

    def allows(self, action: Action, resource: Resource) -> bool:
        """Returns whether the token's permissions include this action on this resource."""
        if self.parts:
            return any(part.allows(action, resource) for part in self.parts)
        return action in self.actions and (
            resource.repository_id in self.repository_ids
            or resource.path in self.paths
            or not self.paths.isdisjoint(_folders(resource.path))
        )

    def refs_at(self, resource: Resource) -> tuple[RefLimit, ...] | None:
        """Returns the refs that the token may change in a resource; None means all.

        A binding that only creates repositories does not widen the refs of a binding that writes.
        """
        if not self.parts:
            return self.refs
        parts = [part for part in self.parts if part.allows("write", resource)]
        parts = parts or [part for part in self.parts if part.allows("create", resource)]
        if any(part.refs is None for part in parts):
            return None
        return tuple(dict.fromkeys(ref for part in parts for ref in part.refs or ()))


class Proof(NamedTuple):
    """A caller's credential, in a form that can be checked again while the request runs."""

    kind: Literal["token", "key", "signed"]
    value: bytes  # the SHA-256 of a token or an SSH key; a signed token itself


class NamedCommit(NamedTuple):
    """A commit that a signed token may read with its history, as long as its signer may."""

    oid: bytes
    limit: Limit  # names its one repository
    signer: Identity  # the credential that minted the token, or its issuer


class Revalidator(Protocol):
    """The interface that rechecks, during a request, a caller whose credential the cluster cannot
    verify itself, such as a guest.

    Such a caller was accepted by a login callback, or is a callback that reads a preview. The
    methods raise the same errors as those of `Logins`.
    """

    def now(self) -> Identity:
        """Returns the caller's last known identity, without waiting."""

    async def renewed(self, path: str = "") -> Identity:
        """Authenticates the caller again and returns its identity; a normalized `path` asks for its
        rights at that path.
        """


@dataclasses.dataclass(frozen=True, slots=True)
class Identity:
    """An authenticated caller."""

    user: str  # the actor in the history; empty: the caller presented nothing
    role: Role = "admin"  # holds on every path, within `limits`; grants add to it
    account: str = ""  # the user whose grants and groups count; empty: none
    limits: tuple[Limit, ...] = ()  # all of them hold
    expires_ms: int = 0  # 0: never
    is_replicated: bool = False  # the directory vouches for the caller, not this node's file
    proof: Proof | None = dataclasses.field(default=None, repr=False, compare=False)
    revalidator: Revalidator | None = dataclasses.field(default=None, repr=False, compare=False)
    minted_by: str = ""  # of a token that the cluster signed: the user that began the chain
    warning: str = dataclasses.field(default="", compare=False)  # that its credential expires soon
    mirror: bytes = b""  # the lineage of the mirror that acts as this user
    by_forge: bool = False  # a forge has admitted the caller
    meets_seals: bool = False  # a user of the file, from whom sealed repositories are hidden
    label: str = ""  # a readable name from a token's claim; only for display
    issued_ms: int = dataclasses.field(default=0, compare=False)  # of a signed token; 0: unknown
    commit: NamedCommit | None = None
    # Of a token in the directory, or of the one that began a minted token's chain; for the audit.
    token_id: str = dataclasses.field(default="", compare=False)

    @property
    def reads_all(self) -> bool:
        """Whether the caller may read all repositories without a grant, as in the users file."""
        return not (self.limits or self.meets_seals) and self.role != "none"

    @property
    def becomes_admin(self) -> bool:
        """Whether the caller is granted `admin` on the repositories that it creates."""
        return self.is_replicated and not self.limits

    def is_within_limits(self, action: Action, resource: Resource) -> bool:
        """Returns whether all limits of the caller's token allow the action on the resource."""
        return all(limit.allows(action, resource) for limit in self.limits)


ANONYMOUS = Identity("", "none", limits=(Limit(frozenset({"read"}), frozenset({"/"})),))


def deciding_grants(grants: Iterable[GrantRow], resource: Resource) -> list[GrantRow]:
    """Returns each subject's most specific grant among those that apply to a resource."""
    scopes = resource.scopes
    widest_first = sorted(grants, key=lambda grant: -scopes.index(grant.scope))
    return list({grant.subject: grant for grant in widest_first}.values())


def highest(roles: Iterable[str]) -> Role:
    """Returns the strongest of these roles."""
    return max(cast(Iterable[Role], roles), key=ROLES.index, default="none")


def normalize_scope(path: str) -> str:
    """Normalizes the path of a repository (`team/app`), a folder (`team/`) or the root (`/`).

    Raises InvalidArgument.
    """
    if path == "/":
        return path
    if not path or path == "*" or path.endswith(("/*", "/**")):
        raise InvalidArgument(
            f"{path[:80]!r} is no path",
            next_step="write team/app for one repository, team/ for all below it, or / for all",
        )
    return normalize_path(path) + ("/" if names_a_folder(path) else "")


def checked_name(name: str, what: str) -> str:
    """Validates the name of a user, a group or an issuer, and returns it.

    Raises InvalidArgument.
    """
    if not NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name[:80]!r} is not a valid name for {what}",
            next_step="use up to 64 letters, digits, '.', '_' and '-', a letter or digit first",
        )
    return name


def _folders(path: str) -> tuple[str, ...]:
    is_small = len(path) * path.count("/") <= _CACHED_CHARACTERS_MAX
    return _cached_folders(path) if is_small else _cached_folders.__wrapped__(path)


@functools.lru_cache(maxsize=4096)
def _cached_folders(path: str) -> tuple[str, ...]:
    ends = [position + 1 for position, character in enumerate(path) if character == "/"]
    return (*(path[:end] for end in reversed(ends) if end > 1), "/")
