"""The tables for Git LFS: state format 6. Pure, see apply.py.

A storage group's first entry for LFS migrates to it, so every replica does so at the same index.
"""

STATEMENTS = (
    """CREATE TABLE lfs_files (            -- which repository may read which file of the group
        repository_id  TEXT NOT NULL,
        oid            BLOB NOT NULL,      -- SHA-256 of the file
        size           INTEGER NOT NULL,
        arrived_ms     INTEGER NOT NULL,   -- of the last upload
        PRIMARY KEY (repository_id, oid)
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX lfs_files_by_oid ON lfs_files (oid, repository_id)",
    """CREATE TABLE lfs_totals (           -- of a repository's rows in lfs_files
        repository_id  TEXT PRIMARY KEY,
        counter        INTEGER NOT NULL,   -- grows with each change of those rows
        files          INTEGER NOT NULL,
        bytes          INTEGER NOT NULL,
        forked_bytes   INTEGER NOT NULL    -- the source's bytes at the fork
    ) STRICT, WITHOUT ROWID""",
    """CREATE TABLE removed_lfs_files (    -- keeps the file on disk for replicas that catch up
        repository_id  TEXT NOT NULL,
        oid            BLOB NOT NULL,
        removed_index  INTEGER NOT NULL,   -- of the last entry that took it from the repository
        removed_ms     INTEGER NOT NULL,
        PRIMARY KEY (repository_id, oid)
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX removed_lfs_files_by_oid ON removed_lfs_files (oid)",
    "CREATE INDEX removed_lfs_files_by_time ON removed_lfs_files (removed_ms)",
    """CREATE TABLE lfs_locks (
        repository_id  TEXT NOT NULL,
        lock_id        TEXT NOT NULL,
        path           TEXT NOT NULL,      -- of a file
        owner          TEXT NOT NULL,
        locked_ms      INTEGER NOT NULL,
        PRIMARY KEY (repository_id, path)
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX lfs_locks_by_id ON lfs_locks (repository_id, lock_id)",
)
