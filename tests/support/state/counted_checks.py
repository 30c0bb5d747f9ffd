"""Makes the cost of checks countable.

A real check rounds its span up to whole ranges, and is skipped for a second. That is bounded, but
varies more than the work that tests compare.
"""

import contextlib
import sqlite3

from quorepo.cluster.state.sums.tables import summed_tables


def read_span(connection, name, first, last):
    """Replaces `StateConnection.check_span`, and reads exactly the rows that were asked for."""
    table = summed_tables()[name]

    def compare(operator, values):
        columns, marks = ", ".join(table.key[: len(values)]), ", ".join("?" * len(values))
        return f"({columns}) {operator} ({marks})" if values else "1"

    span = f"{compare('>=', first)} AND {compare('<=', last)}"
    with contextlib.suppress(sqlite3.OperationalError):  # the state's format lacks the table
        connection.execute(
            f"SELECT count(*) FROM {table.source} WHERE {span}", first + last
        ).fetchall()
