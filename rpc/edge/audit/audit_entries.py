"""Defines an audit record, a query for such records, and their sort order across all groups and
nodes.
"""

from collections.abc import Iterable
from typing import Literal, NamedTuple

import msgspec

from quorepo.rpc.edge.request.rights import ANYONE

Kind = Literal["change", "refusal", "read"]

_STEPS_MAX = 20_000  # of one source for one page, so that a rare match does not make a call long


class Entry(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """One record of the audit: a change, a read or a refusal.

    See AuditRecord in protos/quorepo/v1/audit.proto. Files hold it as JSON: add fields only.
    """

    time_ms: int = 0
    user: str = ""
    user_label: str = ""
    token_id: str = ""
    action: str
    path: str = ""
    repository_id: str = ""
    subject: str = ""
    reason: str = ""
    detail: str = ""
    other_path: str = ""  # `detail` may name it, so only its admins see `detail`
    refs: tuple[tuple[str, str, str], ...] = ()  # name, old, new
    refs_more: int = 0
    request_id: str = ""
    via: str = ""
    client: str = ""
    count: int = 1


class Key(NamedTuple):
    """The sort key of an audit entry among the entries of all groups and nodes."""

    time_ms: int
    source: str = ""
    position: int = 0
    # Where transactions share a log entry: minus the number of those that follow this one. So a key
    # without this field, from an older release, means the whole log entry.
    part: int = 0


Step = tuple[Key, Entry | None]  # None: the entry there does not match


class Query(NamedTuple):
    """The filters, start and size of one page of audit entries. It checks no permission."""

    after: Key
    size: int
    path: str = "/"  # normalized
    repository_id: str = ""  # that has this path now; its former paths match too
    user: str = ""
    hidden: tuple[bytes, ...] = ()  # starts of the ref names that the caller does not see
    token_id: str = ""

    def wants(self, entry: Entry, repository_id: str) -> bool:
        """Returns whether an entry about the repository with this id matches all filters."""
        return (
            self.token_id in ("", entry.token_id)
            and self.wants_user(entry.user)
            and self.wants_repository(entry.path, repository_id)
        )

    def wants_user(self, user: str) -> bool:
        """Returns whether the audit query's user filter matches this user. A filter NAME also
        matches NAME:sub.
        """
        return self.user in ("", user or ANYONE) or user.startswith(f"{self.user}:")

    def wants_repository(self, path: str, repository_id: str) -> bool:
        """Returns whether an entry with this path and id is at or below the path that the query
        names.
        """
        if self.path.endswith("/"):
            return self.path == "/" or path.startswith(self.path)
        return path == self.path or "" != repository_id == self.repository_id


class Scan(NamedTuple):
    """A partial page of audit records from one source (a Raft group's history, or a node's audit
    files), and the key at which reading stopped.
    """

    found: list[tuple[Key, Entry]]
    stopped_at: Key | None  # None: the source has no more


def scan(steps: Iterable[Step], size: int) -> Scan:
    """Collects up to `size` matching audit records from the (key, record or None) pairs in `steps`,
    and examines only a bounded number of pairs.
    """
    found = []
    for count, (key, entry) in enumerate(steps, 1):
        if entry is not None:
            found.append((key, entry))
        if len(found) >= size or count >= _STEPS_MAX:
            return Scan(found, key)
    return Scan(found, None)
