"""Gives a path in `lost-and-found/` to the repositories that an accepted directory has lost."""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Mapping

from quorepo.cluster.repair.consistency import Change
from quorepo.cluster.state.lookups.lost_and_found import (
    LOST_AND_FOUND,
    spare_paths,
    subjects_to_deny,
)
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.schema.formats import ACCESS_FORMAT, has_format


def add_spare_paths(
    directory: sqlite3.Connection, groups: Mapping[str, int], named: Collection[str]
) -> list[Change]:
    """Adds the missing paths and their denials, in the caller's transaction. Blocks.

    `groups` has the group of each living repository, and `named` the ids that have a path. Both
    are as after the rest of the journal.
    """
    # A repository whose path the journal frees is in the middle of its deletion.
    still_named = {key for (key,) in directory.execute("SELECT repository_id FROM paths")}
    nameless = sorted(key for key in groups if key not in named and key not in still_named)
    denied = subjects_to_deny(directory) if has_format(directory, ACCESS_FORMAT) else []
    now_ms = load_position(directory).log_time_ms

    insert = "INSERT OR IGNORE INTO paths VALUES (?, ?, ?, ?)"
    for key in nameless:
        for path in spare_paths(key):
            if directory.execute(insert, (path, key, groups[key], now_ms)).rowcount:
                break
        for subject in denied:
            directory.execute("INSERT OR REPLACE INTO grants VALUES (?, ?, 'none')", (subject, key))

    what = f"repositories without a path put into {LOST_AND_FOUND}"
    return [Change(what, len(nameless), nameless)] if nameless else []
