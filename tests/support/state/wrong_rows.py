"""Changes a state's rows behind apply's back, also while this process has the state open."""

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path


def change_rows(path: Path, statement: str) -> None:
    """Runs a statement that must change a row."""
    with contextlib.closing(sqlite3.connect(path)) as state, state:
        assert state.execute(statement).rowcount


@contextlib.contextmanager
def losing_writes_of_refs(path: Path) -> Iterator[None]:
    """Afterwards the refs and their sums are as before the block, and so still match each other."""
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as state:
        state.executescript(
            "CREATE TEMP TABLE old_refs AS SELECT * FROM refs;"
            "CREATE TEMP TABLE old_sums AS SELECT * FROM local_sums WHERE name = 'refs'"
        )
        yield
        state.executescript(
            "DELETE FROM refs; INSERT INTO refs SELECT * FROM old_refs;"
            "DELETE FROM local_sums WHERE name = 'refs';"
            "INSERT INTO local_sums SELECT * FROM old_sums"
        )
