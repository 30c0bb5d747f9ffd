"""Reads the expiry times of repositories. Pure, see apply.py."""

import json
import sqlite3
from collections.abc import Sequence
from typing import NamedTuple

from quorepo.cluster.state.machine.schema.row_checks import check_each

_ROWS = "SELECT end_ms, repository_id, actor, admin_of FROM ends"


class ExpiryRow(NamedTuple):
    """A repository's expiry: when it is to be deleted, and who decided that."""

    end_ms: int
    repository_id: str
    actor: str
    admin_of: str  # see `End` in log.proto


def expiries_of(
    connection: sqlite3.Connection, repository_ids: Sequence[str], *, is_living: bool = True
) -> dict[str, ExpiryRow]:
    """Returns the expiry of each of these repositories that has one, by id: of the live ones, or of
    the deleted ones if `is_living` is false.
    """
    check_each(connection, "ends", repository_ids)
    query = f"{_ROWS} WHERE repository_id IN (SELECT value FROM json_each(?)) AND is_living = ?"  # noqa: S608
    rows = map(ExpiryRow._make, connection.execute(query, (json.dumps(repository_ids), is_living)))
    return {row.repository_id: row for row in rows}


def expiries_until(
    connection: sqlite3.Connection, until_ms: int, after: tuple[int, str], limit: int
) -> list[ExpiryRow]:
    """Returns live repositories' expiries up to a time, in order. `after` is the last key seen."""
    query = (
        f"{_ROWS} WHERE is_living AND (end_ms, repository_id) > (?, ?) AND end_ms <= ?"
        " ORDER BY end_ms, repository_id LIMIT ?"
    )
    rows = [*map(ExpiryRow._make, connection.execute(query, (*after, until_ms, limit)))]
    check_each(connection, "ends", (row.repository_id for row in rows))
    return rows
