"""States as releases up to 0.15.0 left them: without the tables of later formats."""

import contextlib
import sqlite3
from pathlib import Path

from quorepo.cluster.state.machine.schema.formats import format_of
from quorepo.cluster.state.machine.schema.migrations import later_tables
from quorepo.cluster.state.sums.head import read_head, schema_crc
from quorepo.cluster.state.sums.tables import tables_in


def drop_later_tables(path: Path) -> None:
    """Drops a closed state's tables of later formats, and their sums."""
    with contextlib.closing(sqlite3.connect(path)) as state:
        later = later_tables(format_of(state))
        names = [(table.name,) for table in tables_in(state) if table.owner in later]
        assert names
        with state:
            state.execute("BEGIN")
            for table in later:
                state.execute(f"DROP TABLE {table}")
            if read_head(state) is not None:
                state.executemany("DELETE FROM local_sums WHERE name = ?", names)
                state.execute("UPDATE local_sums_head SET schema_crc = ?", (schema_crc(state),))
        state.execute("VACUUM")
