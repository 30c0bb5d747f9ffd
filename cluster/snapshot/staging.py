"""Stages, verifies and installs the files of an incoming snapshot, and recovers after a crash.

    groups/<group>/snapshot.tmp/
      manifest            what is being received; durable before the first byte
      database.part       the state file as far as it came
      database.sqlite3    the state file, complete, hashed and synced
      SWITCH              the manifest once more: putting it into force has begun

Packs are staged in quarantine like any others, and are found there after a restart.

The order of the switch: SWITCH, packs into their repositories, the state file as the next
generation (generations.py), then the journal restarts after the snapshot (the engine does), then
the folder is removed. A crash before the new generation is in effect leaves the old state and the
old log; `finish_interrupted` then only forgets that the switch began. A crash after it leaves the
new state and a log that may not reach it; `finish_interrupted` restarts the log, before the engine
looks at it. Blocking code.
"""

import contextlib
import hashlib
import itertools
import os
import shutil
import sqlite3
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from pathlib import Path

from google.protobuf.message import DecodeError

from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.state.database import begin_reading, check_file, check_format, connect_reader
from quorepo.cluster.state.generations import Origin, install
from quorepo.cluster.state.lookups.stored_files import outside_tier, stored_files
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.lookups.pack_table import PackLocation, is_deleted, live_packs
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import peer_pb2
from quorepo.storage.certainty import NOTHING_CHANGED
from quorepo.storage.disk.layout import (
    GroupLayout,
    fsync_dir,
    fsync_file,
    write_durably,
)
from quorepo.storage.disk.placing import RepositoryPacks, place_packs
from quorepo.storage.disk.presence import exists
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import CorruptPack, DamagedState, FatalError, InvalidArgument
from quorepo.storage.failpoints import failpoint

# The format of the manifest and of the files that it describes; a newer format is refused.
FORMAT_VERSION = 1

_BUSY_TIMEOUT_S = 5.0


class StagedSnapshot:
    """The files of a snapshot that is being received, in a group's folder `snapshot.tmp`.

    Only one thread may use it at a time.
    """

    def __init__(self, layout: GroupLayout, manifest: peer_pb2.SnapshotManifest) -> None:
        """Only sets the paths; callers use `begin`."""
        self._layout = layout
        self._folder = _folder(layout)
        self._part = self._folder / "database.part"
        self.database = self._folder / "database.sqlite3"
        self.manifest = manifest

    @classmethod
    def begin(cls, layout: GroupLayout, manifest: peer_pb2.SnapshotManifest) -> StagedSnapshot:
        """Resumes the partly downloaded snapshot on disk if it has the same manifest, or else
        starts a new download folder.
        """
        staged = cls(layout, manifest)
        if _read_manifest(staged._folder / "manifest") != manifest:
            staged.discard()
            staged._folder.mkdir(mode=0o700)
            fsync_dir(layout.state_dir)
            failpoint("snapshot.stage.before_manifest")
            write_durably(staged._folder / "manifest", manifest.SerializeToString())
        return staged

    @classmethod
    def resume(cls, layout: GroupLayout) -> StagedSnapshot | None:
        """Returns the snapshot that an earlier process received, if it is complete and intact."""
        if (manifest := _read_manifest(_folder(layout) / "manifest")) is None:
            return None
        staged = cls(layout, manifest)
        if not staged.complete:
            return None

        with open(staged.database, "rb") as file:
            is_intact = hashlib.file_digest(file, "sha256").digest() == manifest.database_digest
        if is_intact and staged._position() == (manifest.index, manifest.term):
            return staged
        staged.discard()
        return None

    @property
    def received_bytes(self) -> int:
        """The number of bytes of the snapshot's database that have been downloaded."""
        if exists(self.database, on_error=False):
            return self.manifest.database_bytes
        return self._part.stat().st_size if exists(self._part, on_error=False) else 0

    @property
    def complete(self) -> bool:
        """Whether the snapshot's state database is fully downloaded and verified."""
        return exists(self.database, on_error=False)

    def write(self, chunks: Sequence[bytes]) -> None:
        """Appends downloaded chunks to the snapshot's partial database file. Raises OSError."""
        failpoint("snapshot.stage.before_write")
        with open(self._part, "ab") as file:
            for chunk in chunks:
                file.write(chunk)

    def verify(self) -> None:
        """Verifies the downloaded database against the manifest's size and digest, and syncs it.

        Raises CorruptPack when it is something else; nothing is kept of it then. InvalidArgument:
        it is a state of a newer format.
        """
        if self.complete:
            return
        with open(self._part, "rb") as file:
            digest = hashlib.file_digest(file, "sha256")
            size = file.tell()
        manifest = self.manifest
        if size != manifest.database_bytes or digest.digest() != manifest.database_digest:
            self.discard()
            raise CorruptPack(
                f"snapshot of group {manifest.group} at {manifest.index}: {size} bytes arrived "
                f"with SHA-256 {digest.hexdigest()}, announced were {manifest.database_bytes} with "
                f"{manifest.database_digest.hex()}"
            )
        fsync_file(self._part)
        failpoint("snapshot.stage.before_rename")
        os.rename(self._part, self.database)
        fsync_dir(self._folder)
        try:
            position = self._position()
            check_file(self.database)  # the sender's disk may have damaged its checked copy
        except DamagedState as error:
            self.discard()
            raise CorruptPack(f"the sender's state is damaged: {error.finding}") from error
        except sqlite3.Error as error:
            self.discard()
            raise CorruptPack(f"the snapshot is not a valid state file: {error}") from error
        if position != (manifest.index, manifest.term):
            self.discard()
            raise CorruptPack(
                f"the snapshot holds entry {position[0]} of term {position[1]}, announced was "
                f"{manifest.index} of {manifest.term}"
            )

    @contextlib.contextmanager
    def _reading(self) -> Iterator[sqlite3.Connection]:
        """Opens the received database. Raises InvalidArgument if this program cannot use it.

        A newer one stays staged, so that it is not fetched again and again while it waits for the
        newer program. Once in effect it would keep this node from starting.
        """
        connection = connect_reader(self.database, _BUSY_TIMEOUT_S)
        try:
            check_format(connection, self.database, self._layout.group)
            begin_reading(connection)
            yield connection
        except FatalError as error:
            raise InvalidArgument(
                f"the snapshot cannot be used, and {NOTHING_CHANGED}: {error}",
                next_step="bring all nodes to one version of quorepo",
            ) from error
        finally:
            connection.close()

    def _position(self) -> tuple[int, int]:
        with self._reading() as connection:
            position = load_position(connection)
        return position.applied_index, position.applied_term

    def packs(self) -> Iterator[PackLocation]:
        """Yields the packs needed to install the snapshot: those that its repositories use and that
        are not stored in the tier.

        Raises CorruptPack, and InvalidArgument for a state that this program doesn't know.
        """
        return self._read(live_packs)

    def distinct_packs(self) -> list[PackLocation]:
        """Returns the packs, then the LFS files, that the snapshot needs on this disk, each once.
        One copy of a pack serves all forks, and a fetch puts an LFS file in its final place."""
        return list({pack.digest: pack for pack in self._read(stored_files)}.values())

    def _read(
        self, locations: Callable[[sqlite3.Connection], Iterator[PackLocation]]
    ) -> Iterator[PackLocation]:
        try:
            with self._reading() as connection:
                yield from outside_tier(connection, locations(connection))
        except sqlite3.Error as error:
            self.discard()
            raise CorruptPack(f"the snapshot's pack table cannot be read: {error}") from error

    def activate(self, lost: Container[bytes] = ()) -> None:
        """Installs the downloaded snapshot: moves its packs into their repositories, and makes its
        database the group's active state file (the next generation).

        Nothing is applied meanwhile, and the store of the generation before is closed. `lost`:
        packs that no node has.

        Raises OSError or FatalError; the process has to end then.
        """
        failpoint("snapshot.switch.before_record")
        write_durably(self._folder / "SWITCH", self.manifest.SerializeToString())
        self._promote(self.packs(), lost)
        failpoint("snapshot.switch.before_install")
        install(self._layout, self._layout.group, self.database, Origin.COPIED)
        failpoint("snapshot.switch.after_install")

    def _promote(self, packs: Iterable[PackLocation], lost: Container[bytes]) -> None:
        def repositories(state: sqlite3.Connection) -> Iterator[RepositoryPacks]:
            grouped = itertools.groupby(packs, lambda p: (p.repository_id, p.object_format))
            for (key, object_format), own in grouped:
                digests = {pack.digest for pack in own if pack.digest not in lost}
                yield RepositoryPacks(key, object_format, digests, is_deleted(state, key))

        failpoint("snapshot.switch.before_promote")
        with self._reading() as connection:
            place_packs(self._layout, repositories(connection))

    def discard(self) -> None:
        """Deletes the staged files; the snapshot's packs stay in quarantine until the sweep removes
        them.
        """
        failpoint("snapshot.discard.before_remove")
        _remove(self._layout)


def finish_interrupted(layout: GroupLayout, store: StateStore, journal: Journal) -> None:
    """Completes or abandons a switch to a snapshot that a crash interrupted.

    Call it right after opening `store`, before the engine opens the group's log. Raises FatalError.
    """
    record = _folder(layout) / "SWITCH"
    if not exists(record):
        return
    manifest = _read_manifest(record)
    if manifest is None:
        raise FatalError(
            f"{record} is damaged; this node's copy of group {layout.group} can't be trusted: "
            f"{advice_to_empty(is_damaged=True)}, and let it join again",
            exit_code=FatalError.EXIT_IO_ERROR,
        )
    if store.applied_index < manifest.index:
        # The old state is in effect and the old log goes with it. A half-installed database is
        # gone.
        failpoint("snapshot.recover.before_forget")
        if exists(_folder(layout) / "database.sqlite3"):
            record.unlink()
            fsync_dir(record.parent)
        else:
            _remove(layout)
        return
    if store.applied_index == manifest.index:
        known = journal.term_at(layout.group, manifest.index)
        if known != manifest.term:
            failpoint("snapshot.recover.before_restart")
            begin = b"\x01" + bytes(8)  # says nothing; the log is known by its index and term only
            journal.restart_at(layout.group, manifest.index, manifest.term, begin)
    failpoint("snapshot.recover.before_remove")
    _remove(layout)


def _folder(layout: GroupLayout) -> Path:
    return layout.state_dir / "snapshot.tmp"


def _read_manifest(path: Path) -> peer_pb2.SnapshotManifest | None:
    try:
        return peer_pb2.SnapshotManifest.FromString(path.read_bytes())
    except FileNotFoundError, DecodeError:
        return None


def _remove(layout: GroupLayout) -> None:
    folder = _folder(layout)
    if exists(folder):
        # SWITCH last: as long as it is there, the rest is known to be left over.
        for path in sorted(folder.iterdir(), key=lambda path: path.name == "SWITCH"):
            path.unlink()
        shutil.rmtree(folder)
        fsync_dir(layout.state_dir)
