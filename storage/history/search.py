"""Searches files for a text or a pattern, with limits on the bytes and the matches.

Owns the search. A regular expression of a client can take for ever (patterns.py): search in a
worker process, and with a budget.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from quorepo.storage.history.changed_paths import PathFilter
from quorepo.storage.history.history_source import History
from quorepo.storage.history.patches import is_binary
from quorepo.storage.history.patterns import Pattern
from quorepo.storage.history.trees import list_tree
from quorepo.storage.packs.packfile import BLOB
from quorepo.storage.workers.cpu_time import CpuBudget

_LINE_BYTES_SHOWN = 1024
_FILE_MODES = (0o100644, 0o100755)


class Match(Struct):
    """A matching line of the blob `oid`. Lines and columns count from 1."""

    path: bytes
    oid: bytes
    line_number: int
    column: int
    line: bytes


def search(
    history: History,
    tree: bytes,
    pattern: Pattern,
    paths: Sequence[bytes],
    matches_max: int,
    bytes_max: int,
    budget: CpuBudget,
    *,
    each_line: bool = False,
) -> tuple[list[Match], str]:
    """Searches a tree's files. Returns the matching lines in the order of their paths, and the
    limit that ended the search: "bytes", "matches" or "".

    `each_line`: a file without a match may still have a line that matches. Raises CpuTimeSpent.
    """
    wanted = PathFilter(paths)
    found: list[Match] = []
    left = bytes_max
    objects = history.objects
    for path, mode, oid in list_tree(history, tree, recursive=True):
        if mode not in _FILE_MODES or (paths and not wanted.matches(path)):
            continue

        pack, offset = objects.located(oid)
        left -= objects.size_at(pack, offset)
        if left < 0:
            return found, "bytes"

        kind, content = objects.get_at(pack, offset)
        if kind != BLOB:
            raise history.wrong_kind(oid, kind, BLOB)
        if is_binary(content):
            continue
        for number, column, line in budget.call(_matching_lines, content, pattern, each_line):
            if len(found) == matches_max:
                return found, "matches"
            found.append(Match(path, oid, number, column, line[:_LINE_BYTES_SHOWN]))
    return found, ""


def _matching_lines(
    content: bytes, pattern: Pattern, each_line: bool
) -> list[tuple[int, int, bytes]]:
    """(number from 1, column from 1, line) of each line with a match."""
    if not each_line and pattern.search(content) is None:
        return []
    result = []
    for number, line in enumerate(content.split(b"\n"), 1):
        match = pattern.search(line)
        if match is not None and (line or number <= content.count(b"\n")):
            result.append((number, match.start() + 1, line))
    return result
