"""Assigns a path in `lost-and-found/` to each repository whose path a salvaged state has lost."""

import contextlib
import sqlite3
from collections.abc import Collection, Mapping

from quorepo.cluster.repair.consistency import Change
from quorepo.cluster.repair.salvage import UNREADABLE
from quorepo.cluster.state.lookups.lost_and_found import (
    LOST_AND_FOUND,
    spare_paths,
    subjects_to_deny,
)
from quorepo.cluster.state.machine.apply import load_position


def add_spare_paths(
    directory: sqlite3.Connection,
    damaged: sqlite3.Connection,
    groups: Mapping[str, int],
    named: Collection[str],
) -> list[Change]:
    """Adds a lost-and-found path for each repository without one, with grants that deny inherited
    access, in the caller's transaction.

    Blocks.

    `groups` has the group of each living repository, and `named` the ids that have a path. Both
    are as after the rest of the journal.
    """
    # A repository whose path the journal frees is in the middle of its deletion.
    still_named = {key for (key,) in directory.execute("SELECT repository_id FROM paths")}
    nameless = sorted(key for key in groups if key not in named and key not in still_named)
    denied = subjects_to_deny(directory)
    now_ms = load_position(directory).log_time_ms

    insert = "INSERT OR IGNORE INTO paths VALUES (?, ?, ?, ?)"
    names = []
    for key in nameless:
        for path in spare_paths(key):
            if directory.execute(insert, (path, key, groups[key], now_ms)).rowcount:
                break
        for subject in denied:
            directory.execute("INSERT OR REPLACE INTO grants VALUES (?, ?, 'none')", (subject, key))
        former = _former_path(damaged, key)
        names.append(f"{path} was probably {former}" if former else path)

    what = f"repositories without a path put into {LOST_AND_FOUND}"
    return [Change(what, len(names), names=names)] if names else []


def _former_path(damaged: sqlite3.Connection, repository_id: str) -> str:
    """Returns the path in the damaged state's index, if any. Nothing proves it, so it is a hint."""
    query = "SELECT path FROM paths INDEXED BY paths_by_repository WHERE repository_id = ? LIMIT 1"
    with contextlib.suppress(*UNREADABLE):
        for (path,) in damaged.execute(query, (repository_id,)).fetchall():
            return str(path)
    return ""
