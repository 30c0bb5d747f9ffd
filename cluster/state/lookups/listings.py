"""Paginated queries for listing live and deleted repositories. The edge checks the rights."""

import itertools
import json
from collections.abc import Iterable, Sequence
from sqlite3 import Connection
from typing import Any, NamedTuple

from quorepo.cluster.state.lookups.by_key import repository_in
from quorepo.cluster.state.lookups.key_ranges import (
    Range,
    contains,
    intersection,
    merged,
    starting_with,
)
from quorepo.cluster.state.rows import PathRow, RepositoryRow

# ruff: noqa: S608 - only constants are put into the queries

_FOUND_MAX = 200  # rows of a batch: checking their rights takes the event loop some milliseconds
_SCANNED_MAX = 5000  # rows that a batch reads to find them
_COUNTED_MAX = 1_000_000  # refs and packs of one page
_IN_RANGE = "{0} >= CAST(? AS TEXT) AND {0} < CAST(? AS TEXT)"
_PATHS = f"SELECT * FROM paths WHERE {_IN_RANGE.format('path')}"
_GRANTS = "SELECT scope FROM json_each(?) CROSS JOIN grants ON subject = value"
_TOMBSTONES = (
    "SELECT repository_id, coalesce(deleted_path, ''), purge_ms FROM repositories"
    " WHERE purge_ms IS NOT NULL"
)


class Selection(NamedTuple):
    """Selects the repositories that a listing shows: those in the requested path ranges (`wanted`)
    that are also in `ranges`, in `repository_ids`, or granted to `subjects`.
    """

    wanted: list[Range]
    ranges: list[Range]  # merged, and within `wanted`
    repository_ids: Sequence[str] = ()
    subjects: tuple[str, ...] = ()  # the single repositories on which these have a grant


def granted_ranges(
    connection: Connection, subjects: tuple[str, ...], roles: Sequence[str]
) -> list[Range]:
    """Returns the ranges of paths on which one of these users or groups has one of `roles`, by its
    grant on the nearest enclosing folder.
    """
    query = "SELECT scope, role FROM grants WHERE subject = ? AND substr(scope, -1) = '/'"
    found = []
    for subject in subjects:
        edges = []
        for scope, role in connection.execute(query, (subject,)):
            start, end = starting_with(scope.removeprefix("/"))
            edges += [(start, role), (end, "")]
        nested: list[str] = []
        for (start, role), (end, _) in itertools.pairwise(sorted(edges)):
            nested = [*nested, role] if role else nested[:-1]
            if nested and nested[-1] in roles:
                found.append((start, end))
    return merged(found)


def selected_paths(
    connection: Connection, selection: Selection, after: str, containing: str
) -> list[tuple[PathRow, bool]]:
    """Returns the next page of repository paths that pass the filter `selection` and contain the
    text `containing`, ignoring ASCII case.

    Each match is paired with True.

    If the last path that was read does not match, it follows with False.
    """
    rest, text = [(after.encode() + b"\0", b"\xff")], containing.encode().lower()
    limit = _SCANNED_MAX if text else _FOUND_MAX
    rows = _in_ranges(connection, _PATHS, intersection(selection.ranges, rest), limit)
    if len(rows) == limit:
        rest = [(rest[0][0], rows[-1][0].encode())]
    wanted = intersection(selection.wanted, rest)
    if selection.subjects and wanted != intersection(selection.ranges, rest):
        rows += _single_paths(connection, selection, wanted, limit)
    found: list[tuple[PathRow, bool]] = []
    for row in (rows := sorted(set(rows))[:limit]):
        if (matches := text in row[0].encode().lower()) or row is rows[-1]:
            found.append((PathRow._make(row), matches))
    return found[:_FOUND_MAX]


def _single_paths(
    connection: Connection, selection: Selection, wanted: list[Range], limit: int
) -> list[Any]:
    subjects, rows = json.dumps(selection.subjects), []
    ids = [key for (key,) in connection.execute(f"{_GRANTS} LIMIT ?", (subjects, _SCANNED_MAX))]
    if len(ids) == _SCANNED_MAX:  # too many to sort for each batch
        query = f"{_PATHS} AND EXISTS ({_GRANTS} AND scope = repository_id)"
        ids, rows = [], _in_ranges(connection, query, [(*one, subjects) for one in wanted], limit)
    query = "SELECT paths.* FROM json_each(?) CROSS JOIN paths ON repository_id = value"
    named = connection.execute(query, (json.dumps([*ids, *selection.repository_ids]),))
    return rows + [row for row in named if contains(wanted, row[0])]


def _in_ranges(
    connection: Connection, query: str, ranges: Iterable[Any], limit: int, order: str = "path"
) -> list[Any]:
    rows: list[Any] = []
    for values in ranges:
        if left := limit - len(rows):
            rows += connection.execute(f"{query} ORDER BY {order} LIMIT ?", (*values, left))
    return rows


def restorable_page(
    connection: Connection, selection: Selection, after: str
) -> tuple[list[RepositoryRow], str]:
    """Returns the next page of deleted repositories that can still be restored, by id, and the next
    cursor.

    A small selection is read by path and sorted. A large one is picked from all tombstones.
    """
    wanted, ranges, ids, _ = selection
    is_all, rows = contains(ranges, ""), []  # a tombstone may have no path
    if not is_all:
        query = f"{_TOMBSTONES} AND {_IN_RANGE.format('deleted_path')}"
        rows = _in_ranges(connection, query, ranges, _SCANNED_MAX, "deleted_path")
    limit = _FOUND_MAX if is_all else _SCANNED_MAX
    if is_all or len(rows) == limit:
        query = f"{_TOMBSTONES} AND repository_id > ? ORDER BY repository_id LIMIT ?"
        rows = connection.execute(query, (after, limit + 1)).fetchall()
    else:
        for key in ids:
            rows += connection.execute(f"{_TOMBSTONES} AND repository_id = ?", (key,))
        rows = sorted({row for row in rows if row[0] > after})
    (now_ms,) = connection.execute("SELECT log_time_ms FROM position").fetchone()
    found: list[RepositoryRow] = []
    for number, (key, path, purge_ms) in enumerate(rows):
        if number == limit or len(found) == _FOUND_MAX:
            # A page token must not show a whole id, which may be another tenant's.
            starts = (key[:length] for length in range(len(key)))
            return found, next((start for start in starts if start > after), after)
        is_selected = purge_ms > now_ms and contains(wanted if key in ids else ranges, path)
        if is_selected and (row := repository_in(connection, key)):
            found.append(row)
        after = key
    return found, ""


def living(connection: Connection, paths: list[PathRow]) -> list[tuple[PathRow, RepositoryRow]]:
    """Pairs each path with its repository's row, skipping paths that are only reserved or whose
    repository is deleted.
    """
    rows = ((path, repository_in(connection, path.repository_id)) for path in paths)
    return [(path, row) for path, row in rows if row and not row.deleted]


def with_counts(
    connection: Connection, paths: list[PathRow], hidden: Sequence[Range]
) -> tuple[list[tuple[str, RepositoryRow, int, int]], str]:
    """Returns (path, row, number of visible refs, number of packs) for each of `paths` that names a
    live repository.

    If it stops early because they have too many refs, it also returns the last path.
    """

    def count(table: str, *values: str | bytes, condition: str = "") -> int:
        query = f"SELECT count(*) FROM {table} WHERE repository_id = ? {condition}"
        return int(connection.execute(query, values).fetchone()[0])

    found, total = [], 0
    for path, row in living(connection, paths):
        key = row.repository_id
        refs, packs = count("refs", key), count("packs", key)
        total += refs + packs
        for names in hidden:
            refs -= count("refs", key, *names, condition="AND name >= ? AND name < ?")
        found.append((path.path, row, refs, packs))
        if total > _COUNTED_MAX:
            return found, path.path
    return found, ""
