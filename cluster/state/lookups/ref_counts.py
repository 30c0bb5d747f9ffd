"""Tells whether a repository has many refs, without reading them into Python."""

from __future__ import annotations

import sqlite3


def has_more_refs(connection: sqlite3.Connection, repository_id: str, count: int) -> bool:
    """Returns whether a repository has more than `count` refs. It checks no sums, so the result
    may only decide how the refs are read."""
    query = "SELECT 1 FROM refs WHERE repository_id = ? LIMIT 1 OFFSET ?"
    return connection.execute(query, (repository_id, count)).fetchone() is not None
