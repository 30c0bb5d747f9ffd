"""Extracts former paths and earlier versions of rules from the `access_history` table.

Pure, see apply.py.

A row's `detail` is shown in the audit log, and only this module takes it apart.
"""

from collections.abc import Iterable, Iterator
from sqlite3 import Connection

from google.protobuf import text_format

from quorepo.cluster.state.machine.effects import Context
from quorepo.cluster.state.machine.schema.policy_kinds import RULE_VERSION
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.v1.rule_pb2 import Rule

RULE_VERSION_LEVEL = 14
# The detail of a rename or a release is this prefix and the former path. It is a stored format:
# every release writes it in apply, and the index `former_paths` is searched by it.
FORMER_PATH_PREFIX = "from "
_KEY = "kind = ? AND scope = ? AND name = ?"

# ruff: noqa: S608 - only constants are put into the queries


def former_path(detail: str) -> str:
    """Extracts a renamed or deleted repository's former path from the `detail` column of
    `access_history`.
    """
    return detail.removeprefix(FORMER_PATH_PREFIX)


def record_rule_version(context: Context, record: bytes) -> None:
    """Stores a copy of a serialized rule, which is kept as long as the history has the log entry
    that set it.
    """
    row = (*_key(context.log_index), record)
    context.connection.execute("INSERT OR REPLACE INTO policies VALUES (?, ?, ?, ?)", row)


def delete_rule_versions(context: Context, log_indexes: Iterable[int]) -> None:
    """Deletes the stored copies of the rules that these log entries set."""
    for index in log_indexes:
        context.connection.execute(f"DELETE FROM policies WHERE {_KEY}", _key(index))


def rule_versions(connection: Connection, scope: str, pattern: str) -> Iterator[tuple[int, Rule]]:
    """Yields (time, rule) for each change of a rule, newest first. A removal is an empty rule."""
    rows = connection.execute(
        "SELECT log_index, time_ms, action, detail FROM access_history WHERE scope = ?"
        " AND subject = ? AND action IN ('rule set', 'rule remove') ORDER BY log_index DESC",
        (scope, pattern),
    ).fetchall()
    query = f"SELECT record FROM policies WHERE {_KEY}"
    for index, time_ms, action, detail in rows:
        check_rows(connection, "access_history", index)
        check_rows(connection, "policies", *_key(index))

        if action == "rule remove":
            yield time_ms, Rule()
        elif stored := connection.execute(query, _key(index)).fetchone():
            yield time_ms, Rule.FromString(stored[0])
        else:  # set below RULE_VERSION_LEVEL, when only the summary was stored
            yield time_ms, text_format.Parse(detail, Rule(), allow_unknown_field=True)


def _key(log_index: int) -> tuple[str, str, str]:
    return RULE_VERSION, f"{log_index:020}", ""
