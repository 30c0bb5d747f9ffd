"""A stopped node with two small states and their journal, for the tests of `--accept-state`."""

import contextlib
import hashlib
import io
import sqlite3

from quorepo.cluster.raft import entries as raft_entries
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.repair import acceptance
from quorepo.cluster.state.generations import current_generation, state_path
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.internal.v1 import log_pb2 as pb
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.packindex import write_index
from support.state.state_log import Log, RecordingFiles, transaction, update

DIRECTORY, STORAGE = 0, 1
KINDS = {
    "command": raft_entries.COMMAND,
    "noop": raft_entries.NO_OP,
    "configuration": raft_entries.CONFIGURATION,
}


class Files(RecordingFiles):
    def evicted(self, stored):
        return set()


class StoppedNode:
    """A stopped node's data directory."""

    def __init__(self, folder):
        self.folder = folder
        self.logs = {group: Log(group) for group in (DIRECTORY, STORAGE)}
        self.layouts = {group: GroupLayout(folder, group) for group in self.logs}
        self.directory, self.storage = self.logs[DIRECTORY].command, self.logs[STORAGE].command
        for layout in self.layouts.values():
            layout.create()

    def pack(self, key, number, *, is_deleted=False):
        """Writes a pack into a repository's folder, and returns its addition."""
        data = b"PACK %d" % number
        trailer = ObjectFormat.SHA1.new_hash()
        trailer.update(data)
        data += trailer.digest()
        index = io.BytesIO()
        size, index_digest = write_index(
            index, {bytes([number]) * 20: 0}, [12], [0], trailer.digest(), ObjectFormat.SHA1
        )

        digest, layout = hashlib.sha256(data).digest(), self.layouts[STORAGE]
        paths = (layout.deleted_pack_paths if is_deleted else layout.pack_paths)(key, digest)
        paths[0].parent.mkdir(parents=True, exist_ok=True)
        for path, content in zip(paths, (data, index.getvalue()), strict=True):
            path.write_bytes(content)
        return pb.PackAddition(
            digest=digest,
            index_digest=index_digest,
            pack_bytes=len(data),
            index_bytes=size,
            object_count=1,
            encoding=pb.PACK_ENCODING_FILE,
        )

    def push(self, key, number, *, prune_epoch=0, **where):
        pack, ref = self.pack(key, number, **where), update(f"refs/heads/b{number}", number)
        self.storage(transaction(ref, packs=[pack], repository_id=key, prune_epoch=prune_epoch))
        return pack

    def apply(self):
        for group, log in self.logs.items():
            with contextlib.closing(StateStore.open(self.layouts[group])) as store:
                store.apply_batch(log.entries, Files())
                store.read("checking", check_everything)

    def path(self, group):
        return state_path(self.layouts[group], current_generation(self.layouts[group]))

    def rows(self, group, query):
        with contextlib.closing(sqlite3.connect(self.path(group))) as state:
            return {*state.execute(query)}

    def write_journal(self):
        """Appends the entries that the journal lacks."""
        with Journal.open(self.folder / "journal") as journal:
            for one in (entry for log in self.logs.values() for entry in log.entries):
                if one.index > journal.last_index(one.group):
                    data = raft_entries.encode_entry(KINDS[one.kind], one.time_ms, one.data)
                    journal.append(one.group, one.index, one.term, data)
            journal.sync()

    def accept(self):
        """Accepts the states, applies the rest of the journal, and returns the fixes' lines."""
        self.write_journal()
        with acceptance.salvaged_states(self.folder) as drafts:
            acceptance.accept(self.folder, drafts)
        self.apply()
        return "\n".join(str(fix) for draft in drafts for fix in draft.fixes)
