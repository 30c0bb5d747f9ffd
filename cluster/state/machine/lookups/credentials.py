"""Looks up when users' tokens and keys expire, and who had a revoked token. Only reads."""

import math
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.state.machine.lookups.access import UserRow, credentials_of
from quorepo.cluster.state.machine.schema.local_indexes import TOKEN_CHANGES
from quorepo.cluster.state.machine.schema.policy_kinds import VALID_SINCE
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.cluster.state.machine.schema.special_values import NEVER_EXPIRES

_EXPIRING = (
    "FROM credentials CROSS JOIN users ON name = user"
    " WHERE expires_ms > ? AND expires_ms <= ? AND NOT disabled"
)


class LoginPeriod(NamedTuple):
    """The latest period in which a user has a valid token or SSH key without a gap."""

    since_ms: int
    until_ms: float  # infinite if a credential never expires; 0 if the user has none


def login_period(connection: Connection, user: str) -> list[LoginPeriod]:
    """Returns a one-element list with the latest unbroken period in which the user has a valid
    token or SSH key.
    """
    logins = (row for row in credentials_of(connection, user) if not row.is_openpgp)
    expiries = (math.inf if row.expires_ms == NEVER_EXPIRES else row.expires_ms for row in logins)
    until_ms = max(expiries, default=0)
    # This is read last, because the caller may have no transaction, and must not miss a gap.
    query = "SELECT record FROM policies WHERE kind = ? AND scope = '/' AND name = ?"
    check_rows(connection, "policies", VALID_SINCE, "/", user)
    since = connection.execute(query, (VALID_SINCE, user)).fetchone()
    return [LoginPeriod(int(since[0]) if since else 0, until_ms)]


def expiring_users(
    connection: Connection, from_ms: int, to_ms: int, after: str, limit: int
) -> list[UserRow]:
    """Returns a page of the enabled users who have a credential that expires in this period."""
    query = f"SELECT DISTINCT users.* {_EXPIRING} AND +name > ? ORDER BY name LIMIT ?"
    return [UserRow._make(row) for row in connection.execute(query, (from_ms, to_ms, after, limit))]


def expiring_count(connection: Connection, from_ms: int, to_ms: int, life_ms: int) -> list[int]:
    """Counts the enabled users' tokens and keys that expire between `from_ms` and `to_ms`, and
    whose lifetime exceeds `life_ms`.
    """
    query = f"SELECT count(*) {_EXPIRING} AND expires_ms - credentials.created_ms > ?"
    return list(connection.execute(query, (from_ms, to_ms, life_ms)).fetchone())


def last_owner(connection: Connection, token_id: str) -> list[str]:
    """Returns the last user who had a token, if the access history still says. For the audit."""
    query = (
        f"SELECT subject FROM access_history {TOKEN_CHANGES} AND detail = ?"  # noqa: S608
        " ORDER BY log_index DESC LIMIT 1"
    )
    return [user for (user,) in connection.execute(query, (token_id,))]
