"""The readable names of the actors in a group's history. Pure, see apply.py."""

from __future__ import annotations

from sqlite3 import Connection

from quorepo.cluster.state.machine.effects import Context
from quorepo.cluster.state.machine.schema.formats import RECOVERY_FORMAT, has_format
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.machine.schema.policy_kinds import ACTOR_LABEL
from quorepo.cluster.state.machine.schema.recovery import group_cut
from quorepo.cluster.state.machine.schema.row_checks import check_page


def record_label(context: Context) -> None:
    """Stores the command's label, if it has one, beside the history row that it writes."""
    if context.actor_label:
        migrate(context.connection, RECOVERY_FORMAT)
        row = (ACTOR_LABEL, f"{context.log_index:020}", context.actor, context.actor_label.encode())
        context.connection.execute("INSERT OR REPLACE INTO policies VALUES (?, ?, ?, ?)", row)


def label_at(connection: Connection, log_index: int, actor: str) -> str:
    """Returns the label that an actor had in a log entry. Only an `ISSUER:SUB` can have one."""
    if ":" not in actor or not has_format(connection, RECOVERY_FORMAT):
        return ""
    query = "SELECT record FROM policies WHERE kind = ? AND scope = ? AND name = ?"
    row = connection.execute(query, (ACTOR_LABEL, f"{log_index:020}", actor)).fetchone()
    return "" if row is None else str(row[0], "utf-8")


def cut_labels(context: Context, _before_ms: int, rows_max: int) -> int:
    """Deletes labels of entries that have left the history, and returns their number."""
    check_page(context.connection, "policies", "kind, scope", (ACTOR_LABEL,), rows_max)
    return context.connection.execute(
        "DELETE FROM policies WHERE (kind, scope, name) IN (SELECT kind, scope, name FROM policies"
        " WHERE kind = ? AND scope <= ? ORDER BY scope, name LIMIT ?)",
        (ACTOR_LABEL, f"{group_cut(context.connection)[0]:020}", rows_max),
    ).rowcount
