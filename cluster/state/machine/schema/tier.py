"""State format 8: the tables of the tier. `EnableTier` migrates to it. Pure, see apply.py.

A *name* is a pack's digest or the `lfs_name` of a file. Triggers keep the backlog, because pushes,
forks, replacements, purges and restores all change the two tables that it follows.
"""

_FILE = """
        name           BLOB PRIMARY KEY,
        index_digest   BLOB NOT NULL,      -- empty for an LFS file
        pack_bytes     INTEGER NOT NULL,
        index_bytes    INTEGER NOT NULL"""
LFS_NAME = "CAST('L' || {}oid AS BLOB)"
_NEW_LFS_NAME, _OLD_LFS_NAME = LFS_NAME.format("NEW."), LFS_NAME.format("OLD.")


def _joins_backlog(table: str, name: str, described: str) -> str:
    return f"""CREATE TRIGGER {table}_join_backlog AFTER INSERT ON {table}
        WHEN EXISTS (SELECT 1 FROM tier)
         AND NOT EXISTS (SELECT 1 FROM stored WHERE name = {name})
         AND NOT EXISTS (SELECT 1 FROM backlog WHERE name = {name})
        BEGIN INSERT INTO backlog VALUES ({name}, {described}, NEW.arrived_ms, 1); END"""  # noqa: S608


def _leaves_backlog(table: str, name: str, key: str) -> str:
    return f"""CREATE TRIGGER {table}_leave_backlog AFTER DELETE ON {table}
        WHEN EXISTS (SELECT 1 FROM backlog WHERE name = {name})
         AND NOT EXISTS (SELECT 1 FROM {table} WHERE {key} = OLD.{key})
        BEGIN DELETE FROM backlog WHERE name = {name}; END"""  # noqa: S608


def _counts(table: str, event: str, row: str, sign: str) -> str:
    size = f"({row}.pack_bytes + {row}.index_bytes)"
    new = f", new_bytes = new_bytes {sign} {size} * {row}.is_new" if table == "backlog" else ""
    return f"""CREATE TRIGGER {table}_counts_{event.lower()} AFTER {event} ON {table}
        BEGIN UPDATE tier SET {table}_files = {table}_files {sign} 1,
            {table}_bytes = {table}_bytes {sign} {size}{new}; END"""  # noqa: S608


STATEMENTS = (
    """CREATE TABLE tier (                 -- no row: the tier is not enabled
        singleton      INTEGER PRIMARY KEY CHECK (singleton = 1),
        tier_id        BLOB NOT NULL,      -- as the store's object `tier` has it
        epoch          INTEGER NOT NULL,   -- grows before each deletion in the store
        enabled_ms     INTEGER NOT NULL,
        stored_files   INTEGER NOT NULL,
        stored_bytes   ANY NOT NULL,       -- ANY: a sum beyond the integers must not stop apply
        backlog_files  INTEGER NOT NULL,
        backlog_bytes  ANY NOT NULL,
        new_bytes      ANY NOT NULL        -- of the backlog's rows with `is_new`
    ) STRICT""",
    f"""CREATE TABLE stored (              -- a node may evict these{_FILE}
    ) STRICT, WITHOUT ROWID""",
    f"""CREATE TABLE backlog (             -- the other files of the repositories{_FILE},
        arrived_ms     INTEGER NOT NULL,
        is_new         INTEGER NOT NULL    -- 1: came after the tier was enabled
    ) STRICT, WITHOUT ROWID""",
    "CREATE INDEX backlog_by_age ON backlog (arrived_ms)",
    "CREATE INDEX removed_packs_by_digest ON removed_packs (digest)",
    _joins_backlog("packs", "NEW.digest", "NEW.index_digest, NEW.pack_bytes, NEW.index_bytes"),
    _joins_backlog("lfs_files", _NEW_LFS_NAME, "x'', NEW.size, 0"),
    _leaves_backlog("packs", "OLD.digest", "digest"),
    _leaves_backlog("lfs_files", _OLD_LFS_NAME, "oid"),
    _counts("stored", "INSERT", "NEW", "+"),
    _counts("stored", "DELETE", "OLD", "-"),
    _counts("backlog", "INSERT", "NEW", "+"),
    _counts("backlog", "DELETE", "OLD", "-"),
)
