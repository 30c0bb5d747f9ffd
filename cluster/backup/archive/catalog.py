"""An SQLite index (the catalog) of where the backup archive keeps each pack of a group.

A pack is a blob, lies in a segment, or was merged from parts that the catalog knows. Every base has
a catalog for its packs, and the later segments add to it. Its facts hold in every timeline.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from quorepo.cluster.backup.archive.chain import is_blob
from quorepo.internal.v1 import archive_pb2, log_pb2
from quorepo.storage.disk.layout import DIGEST_BYTES

_SCHEMA = """
PRAGMA journal_mode=OFF;
PRAGMA synchronous=OFF;
CREATE TABLE IF NOT EXISTS sources (
    digest    BLOB PRIMARY KEY,
    pack      BLOB NOT NULL,     -- a PackAddition without bytes
    timeline  INTEGER NOT NULL,
    segment   INTEGER NOT NULL   -- first index; 0: a blob
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS merges (digest BLOB PRIMARY KEY, parts BLOB NOT NULL) STRICT;
"""


class Source(NamedTuple):
    """Where the backup archive stores a pack: as separate objects, or inline in a log segment."""

    pack: log_pb2.PackAddition
    timeline: int = 0
    segment: int = 0  # the first index of the segment that holds it; 0: it is a blob


class Catalog:
    """An index of where the backup archive keeps each pack, and of the parts of merged packs.

    The index is a scratch SQLite file, which is complete only after `close`. Only one thread may
    use it at a time.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._is_closed = False
        self._connection = sqlite3.connect(path, check_same_thread=False)
        self._connection.executescript(_SCHEMA)

    def close(self) -> None:
        """Commits and closes the SQLite file that indexes the archived packs.

        May be called again.
        """
        if not self._is_closed:
            self._is_closed = True
            self._connection.commit()
            self._connection.close()

    def add_segment(self, timeline: int, segment: archive_pb2.Segment) -> None:
        """Records where the archive has the packs that the next log segment adds."""
        for archived in segment.packs:
            if archived.parts:
                self.add_merge(archived.pack.digest, archived.parts)
            elif is_blob(archived):
                self.add(Source(archived.pack))
            else:
                self.add(Source(archived.pack, timeline, segment.first_index))

    def add(self, source: Source) -> None:
        """Records where the archive holds a pack, replacing any earlier location."""
        pack = log_pb2.PackAddition()
        pack.CopyFrom(source.pack)
        pack.encoding, pack.pack, pack.index = log_pb2.PACK_ENCODING_FILE, b"", b""
        self._connection.execute(
            "INSERT OR REPLACE INTO sources VALUES (?, ?, ?, ?)",
            (pack.digest, pack.SerializeToString(), source.timeline, source.segment),
        )

    def add_merge(self, digest: bytes, parts: Sequence[bytes]) -> None:
        """Records that the pack `digest` was merged from the packs `parts`, unless it is already
        indexed or a part is not.

        These conditions keep a cycle from forming.
        """
        if not self._knows(digest) and all(map(self._knows, parts)):
            self._connection.execute("INSERT INTO merges VALUES (?, ?)", (digest, b"".join(parts)))

    def sources(self, digest: bytes) -> list[Source]:
        """Returns where the archive has a pack: the pack itself, or the packs that it was merged
        from; empty if unknown.
        """
        found, seen, waiting = [], {digest}, [digest]
        while waiting:
            if source := self._source(one := waiting.pop()):
                found.append(source)
            else:
                parts = [part for part in self._parts(one) if part not in seen]
                seen.update(parts)
                waiting += parts
        return found

    def __iter__(self) -> Iterator[Source]:
        rows = self._connection.execute("SELECT pack, timeline, segment FROM sources")
        return (_source_of(*row) for row in rows)

    def _knows(self, digest: bytes) -> bool:
        return bool(self._source(digest) or self._parts(digest))

    def _source(self, digest: bytes) -> Source | None:
        query = "SELECT pack, timeline, segment FROM sources WHERE digest = ?"
        row = self._connection.execute(query, (digest,)).fetchone()
        return None if row is None else _source_of(*row)

    def _parts(self, digest: bytes) -> list[bytes]:
        query = "SELECT parts FROM merges WHERE digest = ?"
        (parts,) = self._connection.execute(query, (digest,)).fetchone() or (b"",)
        return [parts[at : at + DIGEST_BYTES] for at in range(0, len(parts), DIGEST_BYTES)]


def _source_of(pack: bytes, timeline: int, segment: int) -> Source:
    return Source(log_pb2.PackAddition.FromString(pack), timeline, segment)
