"""Reads of the directory's tables for users and their rights (schema/access.py).

Every function needs a state that has these tables. The lookups that a
request makes go by primary keys, so their cost does not depend on the number of users or grants.
"""

import json
from collections.abc import Collection, Iterator
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.state.machine.schema.access import OPENPGP_DIGEST_BYTES
from quorepo.cluster.state.machine.schema.policy_kinds import (
    BINDING,
    OPENPGP_CERTIFICATE,
    OPENPGP_KEY,
)
from quorepo.cluster.state.machine.schema.row_checks import (
    check_each,
    check_indexed,
    check_rows,
    check_span,
)
from quorepo.cluster.state.machine.schema.special_values import NEVER_EXPIRES

_SCOPES_MAX = 5000
_PAGE = 1000

# ruff: noqa: S608 - only constants are put into the queries


class UserRow(NamedTuple):
    """A user account: a row of `users`."""

    name: str
    disabled: int
    created_ms: int


class CredentialRow(NamedTuple):
    """A user's token or key, identified by its digest: a row of `credentials`."""

    digest: bytes
    user: str
    kind: str
    label: str
    created_ms: int
    expires_ms: int
    used_ms: int

    @property
    def is_openpgp(self) -> bool:
        """Whether this is an OpenPGP key, which only signs and cannot log in."""
        return len(self.digest) == OPENPGP_DIGEST_BYTES


class GrantRow(NamedTuple):
    """The role of a user or group on a repository or folder: a row of `grants`."""

    subject: str
    scope: str
    role: str


class PolicyRow(NamedTuple):
    """A named setting of a repository or folder, such as a rule: a row of `policies`."""

    scope: str
    name: str
    record: bytes


def usable_credentials(connection: Connection, kind: str, start: bytes) -> list[CredentialRow]:
    """Returns the credentials of enabled users whose digest begins with `start`."""
    end = start.ljust(32, b"\xff")
    check_span(connection, "credentials", (start,), (end,))
    rows = connection.execute(
        "SELECT disabled, credentials.* FROM credentials LEFT JOIN users ON name = user"
        " WHERE digest BETWEEN ? AND ? AND kind = ?",
        (start, end, kind),
    )
    found = [(disabled, CredentialRow._make(row)) for disabled, *row in rows]

    check_each(connection, "users", (row.user for _, row in found))
    return [row for disabled, row in found if disabled == 0]


def commit_keys(
    connection: Connection, key_ids: Collection[str], now_ms: int
) -> list[tuple[str, bytes]]:
    """Returns (id, OpenPGP certificate) for the unexpired keys of enabled users among these ids.

    An SSH key has its digest as its id, and an empty certificate.
    """
    query = (
        "SELECT k.record, c.record FROM policies k CROSS JOIN policies c"
        " ON c.kind = ? AND c.scope = '/' AND c.name = hex(k.record)"
        " WHERE k.kind = ? AND k.scope = '/' AND k.name BETWEEN ? AND ?"
    )
    found = []
    for key_id in key_ids:
        _check_certificates(connection, key_id)
        values = OPENPGP_CERTIFICATE, OPENPGP_KEY, f"{key_id}/", f"{key_id}/~"
        for digest, content in [(bytes.fromhex(key_id), b""), *connection.execute(query, values)]:
            for row in usable_credentials(connection, "key", digest):
                if row.digest == digest and not NEVER_EXPIRES < row.expires_ms <= now_ms:
                    found.append((key_id, content))
    return found


def _check_certificates(connection: Connection, key_id: str) -> None:
    first, last = f"{key_id}/", f"{key_id}/~"
    check_span(connection, "policies", (OPENPGP_KEY, "/", first), (OPENPGP_KEY, "/", last))

    query = (
        "SELECT hex(record) FROM policies WHERE kind = ? AND scope = '/' AND name BETWEEN ? AND ?"
    )
    for (name,) in connection.execute(query, (OPENPGP_KEY, first, last)).fetchall():
        check_rows(connection, "policies", OPENPGP_CERTIFICATE, "/", name)


def certificate_of(connection: Connection, name: str, digest: bytes) -> list[tuple[bytes, int]]:
    """Returns a user's OpenPGP certificate with this fingerprint, and its `expires_ms`."""
    check_rows(connection, "credentials", digest)
    check_rows(connection, "policies", OPENPGP_CERTIFICATE, "/", digest.hex().upper())

    return connection.execute(
        "SELECT record, expires_ms FROM credentials CROSS JOIN policies p"
        " ON p.kind = ? AND scope = '/' AND name = hex(digest) WHERE user = ? AND digest = ?",
        (OPENPGP_CERTIFICATE, name, digest),
    ).fetchall()


def owner_of(connection: Connection, digest: bytes) -> list[str]:
    """Returns the user that has this credential, usable or not."""
    check_rows(connection, "credentials", digest)
    query = "SELECT user FROM credentials WHERE digest = ?"
    return [name for (name,) in connection.execute(query, (digest,))]


def publications(connection: Connection, scopes: tuple[str, ...], since_ms: int) -> list[int]:
    """Returns the times after `since_ms` at which a repository may have become public: it was moved
    or deleted, or `@anyone`'s grant changed on one of its `scopes`.

    It scans the whole access history since that time.
    """
    query = "SELECT log_index FROM access_history WHERE time_ms <= ? ORDER BY 1 DESC LIMIT 1"
    (before,) = connection.execute(query, (since_ms,)).fetchone() or (0,)
    check_span(connection, "access_history", (before,), ())

    rows = connection.execute(
        "SELECT time_ms FROM access_history NOT INDEXED WHERE log_index > ?"
        " AND scope IN (SELECT value FROM json_each(?))"
        " AND (subject = '@anyone' OR action IN ('rename', 'release'))",
        (before, json.dumps(scopes)),
    )
    return [time_ms for (time_ms,) in rows]


def credentials_of(connection: Connection, name: str) -> list[CredentialRow]:
    """Returns a user's tokens and keys, the oldest first."""
    check_indexed(connection, "credentials_by_user", name)
    query = "SELECT * FROM credentials WHERE user = ? ORDER BY created_ms, digest"
    return [CredentialRow._make(row) for row in connection.execute(query, (name,))]


def user(connection: Connection, name: str) -> list[UserRow]:
    """Returns the user of this name."""
    check_rows(connection, "users", name)
    rows = connection.execute("SELECT * FROM users WHERE name = ?", (name,))
    return [UserRow._make(row) for row in rows]


def users(connection: Connection, group: str, after: str, limit: int) -> list[UserRow]:
    """Returns a page of a group's members by name; of all users if `group` is empty."""
    query = "SELECT * FROM users WHERE name > :after ORDER BY name LIMIT :limit"
    if group:
        query = (
            "SELECT users.* FROM group_members JOIN users ON name = user"
            " WHERE group_name = :group AND user > :after ORDER BY user LIMIT :limit"
        )
    rows = connection.execute(query, {"group": group, "after": after, "limit": limit})
    return [UserRow._make(row) for row in rows]


def groups(connection: Connection, after: str, limit: int) -> list[tuple[str, int]]:
    """Returns a page of groups by name, each with its number of members."""
    return connection.execute(
        "SELECT group_name, count(*) FROM group_members WHERE group_name > ?"
        " GROUP BY group_name ORDER BY group_name LIMIT ?",
        (after, limit),
    ).fetchall()


def groups_of(connection: Connection, name: str) -> list[str]:
    """Returns the groups that a user is in."""
    check_rows(connection, "group_members", name)
    query = "SELECT group_name FROM group_members WHERE user = ? ORDER BY group_name"
    return [group for (group,) in connection.execute(query, (name,))]


def grants_on(
    connection: Connection, subjects: tuple[str, ...], scopes: tuple[str, ...]
) -> list[GrantRow]:
    """Returns the grants of these subjects on exactly these scopes."""
    for subject in subjects:
        check_each(connection, "grants", scopes, subject)

    rows = connection.execute(
        "SELECT subject, scope, role FROM json_each(?) AS a CROSS JOIN json_each(?) AS b"
        " CROSS JOIN grants ON subject = a.value AND scope = b.value",
        (json.dumps(subjects), json.dumps(scopes)),
    )
    return [GrantRow._make(row) for row in rows]


def scopes_below(connection: Connection, path: str, kind: str = "") -> list[str] | None:
    """Returns the repositories and folders at or below `path` that may have a setting of this
    `kind`, such as a rule; without `kind`, those that may have a grant.

    Returns None for a large folder, which may have more repositories than the site has such rows.
    """
    if path == "/":
        return None
    rows = connection.execute(
        "SELECT repository_id FROM paths WHERE path BETWEEN :path AND CAST(:end AS TEXT) UNION ALL"
        f" SELECT scope FROM {'policies WHERE kind = :kind AND' if kind else 'grants WHERE'}"
        f" scope BETWEEN :path AND CAST(:end AS TEXT) LIMIT {_SCOPES_MAX}",
        {"path": path, "end": path.encode() + b"\xff" * path.endswith("/"), "kind": kind},
    ).fetchall()
    return [scope for (scope,) in rows] if len(rows) < _SCOPES_MAX else None


def _source(table: str, scopes: Collection[str] | None) -> tuple[str, list[str]]:
    """Returns a FROM clause for a table's rows on these scopes, or on all, and its parameters."""
    if scopes is None:
        return table, []
    clause = f"(SELECT value FROM json_each(?)) CROSS JOIN {table} ON scope = value"
    return clause, [json.dumps([*{*scopes}])]


def grants_beyond(connection: Connection, column: str, value: str, count: int) -> list[int]:
    """Returns a non-empty list if more than `count` grants have `value` in `column`, which is
    `subject` or `scope`.
    """
    query = f"SELECT 1 FROM grants WHERE {column} = ? LIMIT 1 OFFSET ?"
    return [one for (one,) in connection.execute(query, (value, count))]


def grants_below(
    connection: Connection, path: str, subject: str, after: tuple[str, str], limit: int
) -> list[tuple[GrantRow, str]]:
    """Returns a page of (grant, path) for the grants on and below `path`, by (subject, scope)."""
    start = path.removeprefix("/") if path.endswith("/") else None
    grants, only = _source("grants", scopes_below(connection, path))
    rows = connection.execute(
        "SELECT subject, scope, role, coalesce(path, scope) AS shown"
        f" FROM {grants} LEFT JOIN paths ON repository_id = scope"
        " WHERE (subject, scope) > (?, ?) AND subject <= ?"
        " AND (shown = ? OR substr(shown, 1, length(?)) = ?) ORDER BY subject, scope LIMIT ?",
        (*only, *max(after, (subject, "")), subject or "\x7f", path, start, start, limit),
    )
    return [(GrantRow._make(row[:3]), row[3]) for row in rows]


def grantees_around(
    connection: Connection, path: str, scopes: tuple[str, ...], after: tuple[str, ...], limit: int
) -> list[tuple[GrantRow, str, str]]:
    """Returns a page of (grant, its path, user) for the grants on `scopes` and below `path`.

    A group's grant has a row for each member. The order is (subject, scope, user).
    """
    start = path.removeprefix("/") if path.endswith("/") else None
    below = scopes_below(connection, path)
    grants, only = _source("grants", None if below is None else [*scopes, *below])
    rows = connection.execute(
        "SELECT subject, scope, role, coalesce(path, scope) AS shown, coalesce(user, subject) AS n"
        f" FROM {grants} LEFT JOIN paths ON repository_id = scope"
        " LEFT JOIN group_members ON group_name = subject"
        " WHERE (subject, scope) >= (?, ?) AND (subject, scope, n) > (?, ?, ?)"
        " AND (scope IN (SELECT value FROM json_each(?)) OR substr(shown, 1, length(?)) = ?)"
        " ORDER BY subject, scope, n LIMIT ?",
        (*only, *after[:2], *after, json.dumps(scopes), start, start, limit),
    )
    return [(GrantRow._make(row[:3]), row[3], row[4]) for row in rows]


def admins_on(connection: Connection, scopes: tuple[str, ...]) -> list[str]:
    """Returns the users and groups that are granted `admin` on exactly these scopes."""
    for scope in scopes:
        check_indexed(connection, "grants_by_scope", scope)

    grants, only = _source("grants", scopes)
    query = f"SELECT subject FROM {grants} WHERE role = 'admin'"
    return [subject for (subject,) in connection.execute(query, only)]


def related_names(connection: Connection, subject: str) -> list[str]:
    """Returns the user `subject` and its groups; if `subject` is a group, all its members and their
    groups.
    """
    check_indexed(connection, "group_members_by_group", subject)
    members = [row.name for row in users(connection, subject, "", -1)] or [subject]
    return [name for member in members for name in (member, *groups_of(connection, member))]


def folder_policies_around(
    connection: Connection, kind: str, path: str, scopes: tuple[str, ...]
) -> list[PolicyRow]:
    """Returns the policies (settings such as rules) of one kind that are set on the folders in
    `scopes`, or on subfolders of `path`.
    """
    if path == "/":
        return policies_on_folders(connection, kind)
    folders = {scope for scope in scopes if scope.endswith("/")}
    if path.endswith("/"):
        query = "SELECT scope FROM policies WHERE kind = ? AND scope > ? AND scope < ?"
        end = f"{path[:-1]}0"  # "0" follows "/"
        check_span(connection, "policies", (kind, path), (kind, end))
        folders.update(scope for (scope,) in connection.execute(query, (kind, path, end)))
    return policies_on(connection, kind, tuple(sorted(folders)))


def paths_of(connection: Connection, repository_id: str) -> list[str]:
    """Returns the path that a repository has now."""
    check_indexed(connection, "paths_by_repository", repository_id)
    query = "SELECT path FROM paths WHERE repository_id = ?"
    return [path for (path,) in connection.execute(query, (repository_id,))]


def policies_on_folders(connection: Connection, kind: str) -> list[PolicyRow]:
    """Returns all policies (settings such as rules or callbacks) of this kind that are set on
    folders.
    """
    query = "SELECT scope FROM policies WHERE kind = ? AND substr(scope, -1) = '/'"
    scopes = {scope for (scope,) in connection.execute(query, (kind,))}
    return policies_on(connection, kind, tuple(sorted(scopes)))


def policies_on(connection: Connection, kind: str, scopes: tuple[str, ...]) -> list[PolicyRow]:
    """Returns the rules or callbacks on exactly these scopes."""
    check_each(connection, "policies", scopes, kind)
    rows = connection.execute(
        "SELECT scope, name, record FROM json_each(?) CROSS JOIN policies"
        " ON kind = ? AND scope = value",
        (json.dumps(scopes), kind),
    )
    return [PolicyRow._make(row) for row in rows]


def bindings_containing(connection: Connection, texts: tuple[str, ...]) -> list[PolicyRow]:
    """Returns the bindings (roles for tokens of an external issuer) whose record contains one of
    the texts, to avoid parsing the others.
    """
    rows = connection.execute(
        "SELECT DISTINCT scope, name, record FROM json_each(?) CROSS JOIN policies"
        f" ON kind = '{BINDING}' AND instr(record, CAST(value AS BLOB))",
        (json.dumps(texts),),
    )
    return [PolicyRow._make(row) for row in rows]


def policy_scopes(connection: Connection, kind: str, after: str, limit: int) -> list[str]:
    """Returns a page of the repositories and folders that have a policy (a setting such as a rule
    or a callback) of this kind.
    """
    query = "SELECT DISTINCT scope FROM policies WHERE kind = ? AND scope > ? ORDER BY 1 LIMIT ?"
    scopes = [scope for (scope,) in connection.execute(query, (kind, after, limit))]

    last = (kind, max(scopes)) if scopes and len(scopes) == limit else (kind,)
    check_span(connection, "policies", (kind, after), last)
    return scopes


def policy_scope_pages(connection: Connection, kind: str) -> Iterator[list[str]]:
    """Yields, page by page, all repositories and folders that have a policy (a setting such as a
    rule) of this kind.
    """
    page = [""]
    while page := policy_scopes(connection, kind, page[-1], _PAGE):
        yield page


def policies_with_paths(
    connection: Connection, kind: str, scopes: Collection[str]
) -> list[tuple[str, PolicyRow]]:
    """Returns the policies (settings such as rules) of one kind on these repositories and folders,
    each paired with the path that it is set on.

    A deleted repository's path is empty.
    """
    for scope in scopes:
        check_rows(connection, "policies", kind, scope)
        check_indexed(connection, "paths_by_repository", scope)

    policies, only = _source("policies", scopes)
    rows = connection.execute(
        "SELECT coalesce(path, iif(scope LIKE '%/', scope, '')), scope, name, record"
        f" FROM {policies} LEFT JOIN paths ON repository_id = scope WHERE kind = ? ORDER BY 1, 3",
        (*only, kind),
    )
    return [(path, PolicyRow._make(row)) for path, *row in rows]


def issuer(connection: Connection, name: str) -> list[bytes]:
    """Returns a list with the named issuer's record; empty if there is no such issuer."""
    check_rows(connection, "issuers", name)
    query = "SELECT record FROM issuers WHERE name = ?"
    return [record for (record,) in connection.execute(query, (name,))]


def issuers(connection: Connection) -> list[bytes]:
    """Returns the records of all issuers, by name."""
    check_rows(connection, "issuers")
    return [record for (record,) in connection.execute("SELECT record FROM issuers ORDER BY name")]


def policies_around(
    connection: Connection,
    kind: str,
    path: str,
    scopes: tuple[str, ...],
    after: tuple[str, str],
    limit: int,
) -> list[tuple[str, str, bytes]]:
    """Returns a page of the policies (settings such as rules) of one kind that are set on `scopes`
    or anywhere below `path`, as (path, name, record).
    """
    start = path.removeprefix("/") if path.endswith("/") else None
    below = scopes_below(connection, path, kind)
    policies, only = _source("policies", None if below is None else [*scopes, *below])
    return connection.execute(
        "SELECT coalesce(path, scope) AS shown, name, record"
        f" FROM {policies} LEFT JOIN paths ON repository_id = scope"
        " WHERE kind = ? AND (path IS NOT NULL OR scope LIKE '%/') AND (shown, name) > (?, ?)"
        " AND (scope IN (SELECT value FROM json_each(?)) OR substr(shown, 1, length(?)) = ?)"
        " ORDER BY shown, name LIMIT ?",
        (*only, kind, *after, json.dumps(scopes), start, start, limit),
    ).fetchall()


def revocations(connection: Connection, name: str, sub: str) -> list[int]:
    """Returns the times at which an issuer's tokens for the subject `sub` were revoked."""
    check_each(connection, "revocations", ("", sub), name)
    query = "SELECT revoked_ms FROM revocations WHERE issuer = ? AND sub IN ('', ?)"
    return [revoked_ms for (revoked_ms,) in connection.execute(query, (name, sub))]


def revocations_before_rewind(connection: Connection, name: str, sub: str) -> list[int]:
    """Returns the original times at which the tokens of the issuer `name` for the subject `sub`
    were revoked, for revocations made before an admin set log time back.

    They still cover the tokens that were valid at those times, which an issuer with the same wrong
    clock has signed.
    """
    check_span(connection, "revocations", (f"{name} ",), (f"{name}!",))
    query = "SELECT revoked_ms FROM revocations WHERE issuer > ? AND issuer < ? AND sub IN ('', ?)"
    return [row[0] for row in connection.execute(query, (f"{name} ", f"{name}!", sub))]


def signing_key(connection: Connection) -> list[bytes]:
    """Returns the cluster's key for tokens and bundle URLs."""
    check_rows(connection, "signing_key")
    return [key for (key,) in connection.execute("SELECT key FROM signing_key")]
