"""Appends committed entries to an archived log: first their packs, then the segment.

Any number of writers may run at once. They hold the same entries, and only one of them can create
the next segment; the others read that segment and continue after it.
"""

from collections.abc import Sequence

from quorepo.cluster.backup.archive.archived_log import (
    SEGMENT_ENTRIES_MAX,
    ArchivedLog,
    segment_digest,
)
from quorepo.cluster.backup.archive.blob_copies import PackLocator, upload_packs
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.archive.needed_files import lfs_addition
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.state.machine.commands import command_scope, decode_command
from quorepo.cluster.state.machine.packs import pack_problem
from quorepo.cluster.state.machine.shared_entries import commands_in
from quorepo.internal.v1 import archive_pb2, log_pb2
from quorepo.storage.failpoints import failpoint


def is_blob(archived: archive_pb2.ArchivedPack) -> bool:
    """Returns whether the pack is stored as its own object, and not inline in a log segment."""
    return not archived.parts and archived.pack.encoding != log_pb2.PACK_ENCODING_INLINE


class Chain:
    """Appends segments to an archived log, and tracks where this writer last saw the log end.

    Call `find_end` first.
    """

    def __init__(self, log: ArchivedLog, places: PackLocator) -> None:
        self.log = log
        self._places = places
        self.last_index = 0
        self.last_segment = 0  # its first index
        self.last_entry: tuple[int, int] | None = None  # its term and time; None after a gap
        self._digest = b""

    def find_end(self) -> None:
        """Advances this writer's position to the archive's newest segment.

        Raises ArchiveDamaged; the caller can then continue with `begin_after`.
        """
        for first in reversed(self.log.segment_indexes(self.last_index)):
            if segment := self.log.segment(first):
                self._note(segment)
                break
        while segment := self.log.segment(self.last_index + 1):
            self._note(segment)

    def begin_after(self, index: int) -> None:
        """Makes archiving continue after the log entry `index` when that entry's segment is
        unreadable; the next segment then refers to no predecessor's digest.

        A base must follow.
        """
        self.last_index, self.last_segment, self._digest = index, 0, b""
        self.last_entry = None

    def skip_to(self, index: int) -> None:
        """Records a gap: the entries up to `index` will never be archived.

        A state snapshot (a base) must follow.
        """
        while self.last_index < index:
            self._write(archive_pb2.Segment(last_index=index))

    def append(self, entries: Sequence[Entry]) -> list[bytes]:
        """Archives entries as one segment, unless another writer created it first. `last_index`
        then shows how far the log goes.

        Returns the digests of the packs that this disk lost. The next base tries them again.
        """
        assert entries[0].index == self.last_index + 1
        segment = _segment_of(entries[:SEGMENT_ENTRIES_MAX])
        blobs = {p.pack.digest: (p.repository_id, p.pack) for p in segment.packs if is_blob(p)}
        lost = upload_packs(self.log.archive, list(blobs.values()), self._places)
        failpoint("archive.segment.after_packs")
        self._write(segment)
        return [digest for _, digest in lost]

    def _write(self, segment: archive_pb2.Segment) -> None:
        segment.first_index, segment.previous_digest = self.last_index + 1, self._digest
        name = self.log.segment_name(segment.first_index)
        if self.log.archive.create(name, segment.SerializeToString()):
            self._note(segment)
        elif rivals := self.log.segment(segment.first_index):
            self._note(rivals)
        else:
            raise ArchiveDamaged(f"{name} is missing")

    def _note(self, segment: archive_pb2.Segment) -> None:
        self.last_index, self.last_segment = segment.last_index, segment.first_index
        self._digest = segment_digest(segment)
        self.last_entry = next(((one.term, one.time_ms) for one in segment.entries[-1:]), None)


def _segment_of(entries: Sequence[Entry]) -> archive_pb2.Segment:
    segment = archive_pb2.Segment(last_index=entries[-1].index)
    for entry in entries:
        data = _move_packs(entry.data, segment) if entry.kind == "command" else entry.data
        segment.entries.add(term=entry.term, time_ms=entry.time_ms, kind=entry.kind, data=data)
    return segment


def _move_packs(data: bytes, segment: archive_pb2.Segment) -> bytes:
    """Adds the command's packs to the segment. Returns the command without their bytes, which
    gives the same rows when it is applied."""
    command = decode_command(data)
    merge = command.replace_packs
    pushed = [one.transaction.packs_added for one in commands_in(command)]
    lists = [(one, True) for one in (command.shared_entry.packs_added, *pushed)]
    lists += [(merge.added, False), (command.prune.added, False)]
    # Apply checks each list by itself, and must refuse a faulty list again.
    packs = [pack for one, inline in lists if not pack_problem(one, inline=inline) for pack in one]
    packs += [lfs_addition(file.oid, file.size) for file in command.add_lfs_files.files]
    if not packs:
        return data
    # Only a single result holds exactly the objects of its parts.
    parts = merge.removed if len(merge.added) == 1 else ()
    for pack in packs:
        segment.packs.add(pack=pack, repository_id=command_scope(command), parts=parts)
        pack.encoding, pack.pack, pack.index = log_pb2.PACK_ENCODING_FILE, b"", b""
    return command.SerializeToString(deterministic=True)
