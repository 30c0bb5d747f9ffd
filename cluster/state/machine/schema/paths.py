"""The directory's tables for renames: state format 5. Pure, see apply.py.

The entry that raises the cluster to level 7 migrates to it, so every replica records from the same
index on. In a storage group they stay empty.
"""

import re

PATH_LEVEL = 7
KEPT_PATHS_LEVEL = 18  # from which a deleted repository keeps its former paths
NEEDED_GRANTS_LEVEL = 18  # from which apply compares `RenamePath.needed_grants`

STATEMENTS = (
    """CREATE TABLE path_changes (         -- history, for watchers
        log_index      INTEGER PRIMARY KEY,
        time_ms        INTEGER NOT NULL,
        actor          TEXT NOT NULL,
        request_id     BLOB NOT NULL,
        repository_id  TEXT NOT NULL,
        tombstone      INTEGER NOT NULL,   -- of the command; lower counters had the old path
        after_index    INTEGER NOT NULL,   -- the entry of the storage group that a rename follows
        old_path       TEXT NOT NULL,
        new_path       TEXT NOT NULL       -- empty: a deleted repository gave up its path
    ) STRICT""",
    "CREATE INDEX path_changes_by_repository ON path_changes (repository_id, log_index)",
    "CREATE INDEX renames ON path_changes (log_index) WHERE new_path != ''",
    """CREATE TABLE renames_cut (          -- the newest rename that left the history
        singleton  INTEGER PRIMARY KEY CHECK (singleton = 1),
        log_index  INTEGER NOT NULL
    ) STRICT""",
    """CREATE TABLE old_paths (            -- the repository that a rename took from a path
        path           TEXT PRIMARY KEY,
        repository_id  TEXT NOT NULL
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX old_paths_by_repository ON old_paths (repository_id)",
)


def is_temporary(path: str) -> bool:
    """Returns whether a path has the form that an unfinished import or restore uses.

    Apply depends on the result, so the pattern must never change.
    """
    return bool(re.search(r"^\.importing/|(^|/)\.restoring-[0-9a-f]{12}-[0-9a-f]{12}$", path))
