"""Small packs whose bytes travel in the log entry that adds them.

One sync of the journal makes such a pack and its entry durable, on each replica at the same time;
apply writes the files without waiting for the disk. Until the files are synced, only the journal's
copy survives a power cut. So the journal is never compacted before that (`StateStore.sync_files`),
and a start rewrites the packs that came since the last sync.

    groups/<group>/synced-packs     index of an entry: the files of all packs up to it are durable

Owns that record, that start, and the other way round: taking the packs out of a command that is too
large for one entry.
"""

import contextlib
import errno
import functools
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from quorepo.cluster.packs.gate import inline_packs_of
from quorepo.cluster.raft.entries import is_command, payload_of
from quorepo.cluster.raft.journal import Journal, index_of
from quorepo.cluster.state.database import fatal_from_os
from quorepo.cluster.state.machine.commands import command_scope
from quorepo.cluster.state.machine.lookups.pack_table import has_pack
from quorepo.cluster.state.machine.packs import pack_problem
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout, write_durably
from quorepo.storage.disk.presence import exists, is_dir
from quorepo.storage.disk.unsynced_packs import store_pack, sync_packs
from quorepo.storage.errors import DamagedState

_READ_BYTES = 1024 * 1024
_ENTRY_BYTES_MIN = 1024  # a smaller one holds no index: that begins with 256 numbers


def sync_packs_now(layout: GroupLayout, store: StateStore) -> None:
    """Syncs the files of the packs that arrived inside applied log entries (inline packs), and
    records the log index that this covers.

    Blocks.

    Raises FatalError.
    """
    index = store.applied_index  # before: apply continues meanwhile
    with _ending_on_failure(f"syncing packs of group {store.group}"):
        store.sync_files()
        if index > _synced_index(layout):
            try:
                write_durably(_record(layout), b"%d\n" % index)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                # The record from before is still true, and there is nothing to lose by it.


def restore_packs(layout: GroupLayout, store: StateStore, journal: Journal) -> set[bytes]:
    """Rewrites and syncs, from the journal, the inline packs that a crash may have lost or torn.

    Those are the packs of the entries since the last sync, if the state refers to them or some of
    their files exist. Runs at a start, before any other code reads the folders. Blocks.

    Files are written again without being checked: after a sync that failed, a lost page still reads
    well until the power goes. The files of entries that the state does not have yet count too: the
    log may be replaced by a snapshot, which trusts every pack that exists.

    Returns the digests that come with entries which the state does not have yet.

    Raises FatalError.
    """
    group, applied = store.group, store.applied_index
    coming: set[bytes] = set()
    written: dict[tuple[str, bytes], None] = {}
    synced = _synced_index(layout)
    # What is applied a second time is written a second time.
    index = max(1, journal.first_index(group), min(synced, applied) + 1)
    with _ending_on_failure(f"restoring packs of group {group}"):
        while records := journal.read(group, index, journal.last_index(group) + 1, _READ_BYTES):
            packs = [(at, *brought) for data, at, _term in records for brought in _packs_of(data)]
            keys = [(repository_id, pack.digest) for _, repository_id, pack in packs]
            try:
                in_state = store.read("reading packs of", functools.partial(_in_state, keys))
            except DamagedState:
                # The node must start: it has to vote, and only running nodes settle a false alarm.
                in_state = {(key, pack.digest) for at, key, pack in packs if at <= applied}
            for at, repository_id, pack in packs:
                if at > applied:
                    coming.add(pack.digest)
                known = repository_id, pack.digest
                named = known in in_state
                if known not in written and _restore(layout, repository_id, pack, named=named):
                    written[known] = None
            index = index_of(records[-1]) + 1
        if written:
            sync_packs(layout, list(written))
        if synced != applied:
            write_durably(_record(layout), b"%d\n" % applied)
    return coming


def restore_written_packs(layout: GroupLayout, journal: Journal) -> None:
    """Rewrites and syncs the existing but unsynced files of packs that arrived inside log entries,
    using only the journal and not the state.

    A repair's snapshot would otherwise link a file that a power cut has torn into other
    repositories. Blocks.

    Raises FatalError.
    """
    group = layout.group
    written: dict[tuple[str, bytes], None] = {}
    index = max(journal.first_index(group), _synced_index(layout) + 1)
    with _ending_on_failure(f"restoring packs of group {group}"):
        while records := journal.read(group, index, journal.last_index(group) + 1, _READ_BYTES):
            for repository_id, pack in (one for data, _, _ in records for one in _packs_of(data)):
                if _restore(layout, repository_id, pack, named=False):
                    written[repository_id, pack.digest] = None
            index = index_of(records[-1]) + 1
        if written:
            sync_packs(layout, list(written))


def _in_state(
    packs: Iterable[tuple[str, bytes]], connection: sqlite3.Connection
) -> set[tuple[str, bytes]]:
    return {pack for pack in packs if has_pack(connection, *pack)}


def _packs_of(data: bytes) -> Iterator[tuple[str, log_pb2.PackAddition]]:
    """The packs that an entry brings, with their repository."""
    if len(data) >= _ENTRY_BYTES_MIN and is_command(data):
        command = log_pb2.Command.FromString(payload_of(data))
        for pack in inline_packs_of(command):
            yield command_scope(command), pack


def _restore(
    layout: GroupLayout, repository_id: str, pack: log_pb2.PackAddition, *, named: bool
) -> bool:
    """Rewrites an inline pack in its repository's folder; returns whether it did. Skips it if the
    folder was retired, which is durable, or if apply refuses the pack or never wrote it."""
    paths = layout.pack_paths(repository_id, pack.digest)
    was_written = named or any(exists(path, on_error=False) for path in paths)
    if not was_written or not is_dir(paths[0].parent):
        return False
    if pack_problem([pack], inline=True):
        return False
    store_pack(layout, repository_id, pack.digest, pack.pack, pack.index)
    return True


def _record(layout: GroupLayout) -> Path:
    return layout.state_dir / "synced-packs"


def _synced_index(layout: GroupLayout) -> int:
    """Returns the log index up to which inline packs are synced; 0 if unknown, to rewrite all."""
    try:
        text = _record(layout).read_bytes().strip()
    except OSError:  # missing or unreadable
        return 0
    return int(text) if text.isdigit() else 0


@contextlib.contextmanager
def _ending_on_failure(doing: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise fatal_from_os(error, doing) from error


def split_inline_packs(command: log_pb2.Command) -> tuple[log_pb2.Command, Mapping[bytes, bytes]]:
    """Returns a copy of the command without its packs' bytes, and those bytes by digest. Each value
    is a pack followed by its index."""
    plain = log_pb2.Command()
    plain.CopyFrom(command)
    taken = {}
    for pack in inline_packs_of(plain):
        taken[pack.digest] = pack.pack + pack.index
        pack.encoding = log_pb2.PACK_ENCODING_FILE
        pack.ClearField("pack")
        pack.ClearField("index")
    return plain, taken
