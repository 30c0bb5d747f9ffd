"""Changes a state's rows without their sums, also while this process has the state open."""

import contextlib
import sqlite3
from pathlib import Path


def change_rows(path: Path, statement: str) -> None:
    """Runs a statement that must change a row."""
    with contextlib.closing(sqlite3.connect(path)) as state, state:
        assert state.execute(statement).rowcount
