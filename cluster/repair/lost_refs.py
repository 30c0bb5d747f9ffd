"""Recreates the refs that a salvaged state has lost, from the history of ref changes.

Every transaction records its ref changes, and only the oldest records expire. So where the history
is intact, a ref's newest record has its value. A ref that has not changed for longer, or that a
fork has only inherited, has no record and stays lost. All functions block.
"""

import sqlite3
from collections.abc import Sequence

from quorepo.cluster.repair.consistency import Change
from quorepo.cluster.repair.salvage import Loss

# SQLite takes `new_oid` from the row with the highest counter.
_NEWEST = (
    "SELECT name, new_oid, max(counter) FROM ref_changes WHERE repository_id = ? GROUP BY name"
)


def recreate_refs(state: sqlite3.Connection, losses: Sequence[Loss]) -> list[Change]:
    """Adds the missing refs whose keys lie in damaged ranges, in the caller's transaction.

    Changes no ref.
    """
    of_refs = [loss for loss in losses if loss.is_in("refs")]
    of_history = [loss for loss in losses if loss.is_in("ref_changes")]
    if not of_refs:
        return []

    recreated: list[str] = []
    for (key,) in state.execute("SELECT DISTINCT repository_id FROM ref_changes").fetchall():
        own_losses = [loss for loss in of_refs if loss.touches(key)]
        if not own_losses or any(loss.touches(key) for loss in of_history):
            continue

        for name, oid, _ in state.execute(_NEWEST, (key,)).fetchall():
            is_ref = oid is not None and name.startswith(b"refs/")  # HEAD has records too
            if is_ref and any(loss.touches(key, name) for loss in own_losses):
                added = state.execute(
                    "INSERT OR IGNORE INTO refs (repository_id, name, oid) VALUES (?, ?, ?)",
                    (key, name, oid),
                )
                recreated += [key] * added.rowcount

    what = "lost refs recreated from their history"
    return [Change(what, len(recreated), recreated)] if recreated else []
