"""Copies the refs of a fork that takes only some of them. Pure, see apply.py."""

import fnmatch
import re
import sqlite3
from collections.abc import Iterable, Iterator

from quorepo.cluster.state.machine.schema.row_checks import check_span
from quorepo.internal.v1 import log_pb2

_BATCH_REFS = 10_000
_WILDCARD = re.compile(rb"[*?\[]")


def name_ranges(globs: Iterable[str]) -> Iterator[tuple[bytes, bytes]]:
    """Yields disjoint (start, end) ranges that contain every ref name that `globs` can match, based
    on each glob's text before its first wildcard.
    """
    covered = None
    for start in sorted(_WILDCARD.split(glob.encode())[0] for glob in globs):
        if covered is None or not start.startswith(covered):
            covered = start
            # UTF-8 has no byte 0xff, and every name begins with `refs/`.
            yield start, start[:-1] + bytes([start[-1] + 1]) if start else b"\xff"


def matching(
    connection: sqlite3.Connection, source_id: str, only: log_pb2.SomeRefs
) -> Iterator[tuple[bytes, bytes]]:
    """Yields (name, object id) for each ref of the repository `source_id` that a partial fork
    copies, as selected by the globs in `only`.

    Reads only the `name_ranges`, and checks them all before the first ref.
    """
    globs = [glob.encode() for glob in only.globs]
    hidden = tuple(prefix + b"/" for prefix in only.hidden)
    matches = re.compile("|".join(fnmatch.translate(g.decode("latin-1")) for g in globs)).match

    ranges = list(name_ranges(only.globs))
    for start, end in ranges:
        check_span(connection, "refs", (source_id, start), (source_id, end))

    for start, end in ranges:
        for name, oid in _between(connection, source_id, start, end):
            if matches(name.decode("latin-1")) and not (name + b"/").startswith(hidden):
                yield name, oid


def _between(
    connection: sqlite3.Connection, repository_id: str, first: bytes, end: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """Yields the refs in a range. Reads in pages, so that the caller may write meanwhile."""
    while rows := connection.execute(
        "SELECT name, oid FROM refs WHERE repository_id = ? AND name >= ? AND name < ?"
        " ORDER BY name LIMIT ?",
        (repository_id, first, end, _BATCH_REFS),
    ).fetchall():
        yield from rows
        first = rows[-1][0] + b"\0"
