"""Level 10, for receivers, servers and stores outside the cluster. Pure, see machine.py.

Only the tier needs new tables: state format 8. `EnableTier` adds them, so every replica migrates at
the same index. Webhooks, mirrors and bindings are rows of `policies`.
"""

from __future__ import annotations

import sqlite3

from quorepo.cluster.state.tier_schema import TIER_STATEMENTS
from quorepo.cluster.state.work_schema import add_work_tables

OUTSIDE_FORMAT = 8
OUTSIDE_LEVEL = 10

_STATEMENTS = (*TIER_STATEMENTS, f"PRAGMA user_version={OUTSIDE_FORMAT}")


def has_outside_tables(connection: sqlite3.Connection) -> bool:
    """Whether this state has format 8 or a later format."""
    return bool(connection.execute("PRAGMA user_version").fetchone()[0] >= OUTSIDE_FORMAT)


def add_outside_tables(connection: sqlite3.Connection) -> None:
    """Migrates a state of an older format, in the caller's transaction."""
    if not has_outside_tables(connection):
        add_work_tables(connection)
        for statement in _STATEMENTS:
            connection.execute(statement)
