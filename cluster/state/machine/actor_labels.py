"""Stores the display names (labels) and token ids of the users who made the changes in a group's
history.

Pure, see apply.py.
"""

from sqlite3 import Connection

from quorepo.cluster.state.machine.effects import Context
from quorepo.cluster.state.machine.schema.formats import RECOVERY_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.machine.schema.policy_kinds import ACTOR_LABEL, ACTOR_TOKEN
from quorepo.cluster.state.machine.schema.recovery import group_cut
from quorepo.cluster.state.machine.schema.row_checks import check_page


def record_label(context: Context) -> None:
    """Stores the display name (label) of the command's actor, if it has one, for the history."""
    if context.actor_label:
        migrate(context.connection, RECOVERY_FORMAT)
        row = (ACTOR_LABEL, f"{context.log_index:020}", context.actor, context.actor_label.encode())
        context.connection.execute("INSERT OR REPLACE INTO policies VALUES (?, ?, ?, ?)", row)


def label_at(connection: Connection, log_index: int, actor: str) -> str:
    """Returns the display name (label) that an actor had in a log entry.

    Only an `ISSUER:SUB` can have one.
    """
    if ":" not in actor:
        return ""
    query = "SELECT record FROM policies WHERE kind = ? AND scope = ? AND name = ?"
    row = connection.execute(query, (ACTOR_LABEL, f"{log_index:020}", actor)).fetchone()
    return "" if row is None else str(row[0], "utf-8")


def record_token(context: Context, token_id: bytes) -> None:
    """Stores the id of the token with which the request was made."""
    migrate(context.connection, RECOVERY_FORMAT)
    # The requests of a shared entry have one index, and may have one actor with several tokens.
    row = (ACTOR_TOKEN, f"{context.log_index:020}", context.request_id.hex(), token_id)
    context.connection.execute("INSERT OR REPLACE INTO policies VALUES (?, ?, ?, ?)", row)


def token_at(connection: Connection, log_index: int, request_id: bytes = b"") -> str:
    """Returns the hex id of the access token that made the change at `log_index`; "" if none is
    recorded.

    Only a shared entry needs `request_id`.
    """
    query = "SELECT record FROM policies WHERE kind = ? AND scope = ? AND ? IN (name, '')"
    row = connection.execute(query, (ACTOR_TOKEN, f"{log_index:020}", request_id.hex())).fetchone()
    return "" if row is None else bytes(row[0]).hex()


def trim_labels(context: Context, _before_ms: int, rows_max: int) -> int:
    """Deletes the actor labels of entries trimmed from the history, and returns their number."""
    return _cut(context, ACTOR_LABEL, rows_max)


def trim_tokens(context: Context, _before_ms: int, rows_max: int) -> int:
    """Deletes the records of which access token made a change, for changes already trimmed from the
    history, and returns how many it deleted.
    """
    return _cut(context, ACTOR_TOKEN, rows_max)


def _cut(context: Context, kind: str, rows_max: int) -> int:
    check_page(context.connection, "policies", "kind, scope", (kind,), rows_max)
    return context.connection.execute(
        "DELETE FROM policies WHERE (kind, scope, name) IN (SELECT kind, scope, name FROM policies"
        " WHERE kind = ? AND scope <= ? ORDER BY scope, name LIMIT ?)",
        (kind, f"{group_cut(context.connection)[0]:020}", rows_max),
    ).rowcount
