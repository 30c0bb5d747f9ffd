"""The writer's side of a group's state: opening it, applying batches, syncing it, copying it.

Owns the one writing connection and the order of the edges between SQLite and the files:

    BEGIN IMMEDIATE, apply all entries of the batch
    promote packs          before the commit: no committed ref may point into quarantine
    store packs            those whose bytes are in the entry: written, and durable before a sync
    COMMIT                 entries, applied index, term, log time, configuration: all or nothing
    make the commit durable, then
    retire repositories    and removed packs; after: a power loss may take SQLite back to an
                           earlier entry, and what is replayed from there must still find the
                           packs in place

A crash anywhere leaves the state after some earlier batch, and files that the replay of the journal
finds done already. A crash between a deletion's commit and its retirement is repaired by the code
that opens the store, with `deleted_among` and `removed_among`. Damage raises DamagedState. Any
other failure ends the process as a FatalError; the store refuses to continue afterwards.

apply.py decides what an entry means, and storage/disk/layout.py how files are moved.
"""

import contextlib
import hashlib
import itertools
import logging
import sqlite3
import threading
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.state.database import (
    add_missing_tables,
    check_format,
    connect_reader,
    connect_writer,
    copy_checked,
    fatal_from_os,
    fatal_from_sqlite,
    finding_damage,
)
from quorepo.cluster.state.failing_entry import attributing_bugs_to, may_be_a_bug
from quorepo.cluster.state.generations import (
    Origin,
    create_first,
    current_generation,
    forget_origin,
    read_origin,
    refuse_out_of_service,
    remove_stale,
    state_path,
)
from quorepo.cluster.state.machine.apply import Position, apply_entries, load_position
from quorepo.cluster.state.machine.effects import Applied
from quorepo.cluster.state.machine.export import export_lines
from quorepo.cluster.state.machine.lookups.pack_table import has_pack, is_deleted, pack_holders
from quorepo.cluster.state.machine.lookups.tier import stored_among
from quorepo.cluster.state.machine.schema import local_indexes
from quorepo.cluster.state.machine.schema.recovery import repository_cut
from quorepo.cluster.state.sums.checks import check_everything, check_head, total_of_rows
from quorepo.cluster.state.sums.connection import StateConnection
from quorepo.cluster.state.sums.head import Trust
from quorepo.cluster.state.sums.writer import SumsWriter
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.disk_space import reclaim_space
from quorepo.storage.disk.fork_folders import Fork
from quorepo.storage.disk.layout import GroupLayout, fsync_dir, fsync_file
from quorepo.storage.disk.lfs_files import lfs_name
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import DamagedState, FatalError, Unavailable
from quorepo.storage.failpoints import failpoint
from quorepo.storage.objectformat import ObjectFormat

log = logging.getLogger(__name__)

_BUSY_TIMEOUT_S = 5.0
_TOTALS_KEPT = 4096  # batches: many seconds under full load

_NO_SIGN_OF_DAMAGE = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_BUSY)


class FileActions(Protocol):
    """The interface through which applying a log entry links, moves and stores pack files.

    All are idempotent, and are repeated after a crash.
    """

    def evicted(self, stored: Fork) -> set[bytes]:
        """Returns the digests of the packs that a repository gains in the log entry being applied,
        but that are only in the tier and not on this disk.

        They stay absent. The source's id is empty except in a fork.
        """

    def fork(self, forks: Sequence[Fork]) -> set[str]:
        """Gives new forks their source's packs, durably, before the SQLite commit.

        Returns the ids of the forks that need no `promote`.
        """

    def begin_batch(self, receivers: Mapping[str, ObjectFormat]) -> None:
        """Creates the folders of the repositories that get packs in the next batch of log entries,
        sharing the fsyncs among them.
        """

    def finish_batch(self) -> None:
        """Makes this batch's moves of packs from quarantine into repositories durable, before the
        SQLite commit.
        """

    def promote(
        self,
        repository_id: str,
        digest: bytes,
        object_format: ObjectFormat,
        holders: Iterable[str],
    ) -> None:
        """Moves a pack from quarantine into the repository; the move is durable once the batch of
        log entries is finished (`finish_batch`).

        `holders` are the repositories that should have the pack if it is not in quarantine, the
        likeliest first. They are looked up lazily, and must not be read after the call.
        """

    def store(
        self, repository_id: str, pack: log_pb2.PackAddition, object_format: ObjectFormat
    ) -> None:
        """Writes a pack that is inline in the log entry into the repository, before the commit.

        It is durable after the next `sync`; until then the journal keeps the entry.
        """

    def sync(self) -> None:
        """Syncs the files written for packs that arrived inside log entries.

        Any thread may call it.
        """

    def retire(self, *repository_ids: str) -> None:
        """Moves the files of deleted repositories to `retired/`, after the commit is durable."""

    def retire_packs(self, packs: Sequence[tuple[str, bytes]]) -> None:
        """Moves removed packs (repository id, digest) to `retired/`, once the commit is durable."""


class _Committed(NamedTuple):
    """The effects of a committed batch, and the repositories and packs to retire after it."""

    effects: list[Applied]
    retired: list[str]
    packs: list[tuple[str, bytes]]


def _receivers(
    effects: Iterable[Applied], evicted: Container[tuple[str, bytes]]
) -> dict[str, ObjectFormat]:
    """Returns the repositories that get a pack's files, other than by being forked."""
    receivers = {}
    for effect in effects:
        for repository_id, _, object_format in effect.store:
            receivers[repository_id] = object_format
        for repository_id, digest, object_format in effect.promote:
            if not effect.source and (repository_id, digest) not in evicted:
                receivers[repository_id] = object_format
    return receivers


def _fork_of(effect: Applied, evicted: Container[tuple[str, bytes]]) -> Fork:
    repository_id, _, object_format = effect.promote[0]
    digests = tuple(one for _, one, _ in effect.promote if (repository_id, one) not in evicted)
    return Fork(repository_id, effect.source, object_format, digests)


def _create_indexes(connection: sqlite3.Connection) -> None:
    """Creates the local indexes. A node with a full disk starts without them."""
    try:
        local_indexes.create_missing(connection)
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_FULL:
            raise
        log.warning("no disk space to index the state; some lookups are slow until the next start")


class StateStore:
    """Applies log entries to one group's SQLite state, as its only writer. Make one with `open`.

    Its methods may be called from any thread; batches exclude each other.
    """

    def __init__(
        self, layout: GroupLayout, group: int, generation: int, connection: StateConnection
    ) -> None:
        self._layout = layout
        self._group = group
        self._generation = generation
        self._connection = connection
        self._lock = threading.Lock()
        self._is_closed = False
        self._ended_by: BaseException | None = None  # the failure that ended all writes
        self._pack_writer: FileActions | None = None  # once an entry has held a pack
        # Called for a repository that is not as on the node that proposed a change of it.
        self.on_difference: Callable[[str], None] = lambda repository_id: None
        # Called with the LFS files that a committed entry has added, unless a tier has them.
        self.on_lfs_files: Callable[[Sequence[bytes]], None] = lambda oids: None
        self._position = load_position(connection)
        self._sums = SumsWriter(connection)
        self._totals: list[tuple[int, bytes]] = []  # not a deque: other threads take slices
        self.origin: Origin | None = None
        connection.state_dir = layout.state_dir

    @classmethod
    def open(cls, layout: GroupLayout) -> StateStore:
        """Opens a group's active state file for writing, or creates the empty state of a new group.

        Everything in it is durable when this returns. Raises DamagedState, and FatalError: an I/O
        error, another writer, a newer format, another group's state.
        """
        group = layout.group
        try:
            # CURRENT may have been renamed into place by a process that died before its sync.
            fsync_dir(layout.state_dir)
            generation = current_generation(layout) or create_first(layout, group)
            with finding_damage():
                store = cls._open_file(layout, generation)
        except sqlite3.Error as error:
            doing = f"opening the state of group {group}"
            raise fatal_from_sqlite(error, doing, layout.state_dir) from error
        except OSError as error:
            raise fatal_from_os(error, f"opening the state of group {group}") from error
        return store

    @classmethod
    def _open_file(cls, layout: GroupLayout, generation: int) -> StateStore:
        path = state_path(layout, generation)
        # SQLite takes a file of one byte for an empty one.
        if not exists(path, on_error=False) or path.stat().st_size <= 1:
            raise DamagedState(f"{path.name} is unreadable, missing or empty")

        connection = connect_writer(path)
        try:
            check_head(connection)  # first, or a flipped bit could look like a newer format
            check_format(connection, path, layout.group)
            store = cls(layout, layout.group, generation, connection)
            store.origin = read_origin(path)
            store.sync()
            remove_stale(layout, generation)
            store._retry_if_disk_full(lambda: add_missing_tables(connection))
            _create_indexes(connection)
            store._open_sums()
        except BaseException:
            connection.close()
            raise
        return store

    # ---- where it is

    @property
    def group(self) -> int:
        """The number of the Raft group whose state this is."""
        return self._group

    @property
    def generation(self) -> int:
        """The sequence number of the state file in use, which rises when a snapshot replaces it."""
        return self._generation

    @property
    def position(self) -> Position:
        """The last applied log entry, with its log time and Raft configuration, as of the last
        SQLite commit.
        """
        return self._position

    @property
    def applied_index(self) -> int:
        """The index of the last applied log entry."""
        return self._position.applied_index

    @property
    def applied_term(self) -> int:
        """The Raft term of the last applied log entry."""
        return self._position.applied_term

    @property
    def log_time_ms(self) -> int:
        """The log time of the last applied entry, in Unix ms."""
        return self._position.log_time_ms

    @property
    def configuration(self) -> bytes | None:
        """The newest applied Raft configuration, serialized; None if it has not changed since the
        cluster was founded.
        """
        return self._position.configuration

    # ---- apply

    def apply_batch(
        self, entries: Sequence[Entry], files: FileActions
    ) -> list[log_pb2.Result | None]:
        """Applies contiguous entries in one transaction; one result, or None, per entry.

        All batches need the same `files`, which keeps track of the packs that are not synced yet.
        Entries at or below the applied index are skipped and have no result. Raises DamagedState or
        FatalError for everything that is not a typed rejection; the state is then as before. The
        FatalError is a FailingEntry if one entry makes the state machine raise.
        """
        with self._lock:
            with self._ending_on_failure("applying to"):
                with self._blaming_an_entry(entries), self._blaming_damage():
                    effects, retired, packs = self._retry_if_disk_full(
                        lambda: self._commit(entries, files)
                    )
                if retired or packs:
                    self._sync()
                    failpoint("state.apply.before_retire")
                    if packs:
                        files.retire_packs(packs)
                    if retired:
                        files.retire(*retired)
                for effect in effects:
                    if effect.differs:
                        self.on_difference(effect.differs)
                    if effect.lfs_oids:
                        self.on_lfs_files(self._unstored(effect.lfs_oids))
            return [effect.result for effect in effects]

    def _commit(self, entries: Sequence[Entry], files: FileActions) -> _Committed:
        with self._transaction():
            effects = apply_entries(self._connection, entries)
            position = load_position(self._connection)
            self._sums.finish_batch(position.applied_index)
            retired = self._still_deleted(r for effect in effects for r in effect.retire)
            packs = self._removed(pack for effect in effects for pack in effect.retire_packs)
            if any(effect.promote or effect.store for effect in effects):
                self._place_packs(effects, files)
            failpoint("state.apply.before_commit")
        failpoint("state.apply.after_commit")
        self._position = position
        self._note_total()
        return _Committed(effects, retired, packs)

    def _place_packs(self, effects: Sequence[Applied], files: FileActions) -> None:
        """Puts a batch's new packs into their repositories. Its entries share their syncs."""
        evicted = {pack for effect in effects for pack in self._evicted(effect, files)}
        forks = [_fork_of(one, evicted) for one in effects if one.source and one.promote]
        forked = files.fork(forks) if forks else set()

        receivers = _receivers(effects, evicted)
        files.begin_batch(receivers)
        for effect in effects:
            if effect.source in receivers and effect.promote:
                # The first attempt may have lacked a pack that the source has received by now.
                forked |= files.fork([_fork_of(effect, evicted)])
            for repository_id, digest, object_format in effect.promote:
                if effect.source and repository_id in forked:
                    continue
                if (repository_id, digest) in evicted:
                    continue
                failpoint("state.apply.before_promote")
                holders = self._holders(digest, effect.source, effects)
                files.promote(repository_id, digest, object_format, holders)
            for repository_id, pack, object_format in effect.store:
                failpoint("state.apply.before_store")
                self._pack_writer = files
                files.store(repository_id, pack, object_format)
        files.finish_batch()

    @contextlib.contextmanager
    def _blaming_damage(self) -> Iterator[None]:
        """Checks the whole state if apply fails unexpectedly. An unchecked row that does not parse,
        or a stale one that violates a key, would otherwise end every start like a bug."""
        try:
            yield
        except DamagedState, OSError:
            raise
        except Exception as error:
            if getattr(error, "sqlite_errorcode", 0) & 0xFF not in _NO_SIGN_OF_DAMAGE:
                check_everything(self._connection)
            raise

    @contextlib.contextmanager
    def _blaming_an_entry(self, entries: Sequence[Entry]) -> Iterator[None]:
        """Raises FailingEntry in place of a batch's error, if one of its entries fails alone."""
        try:
            yield
        except (Exception, FatalError) as error:
            if may_be_a_bug(error):
                with self._rolled_back():
                    for entry in entries:
                        with attributing_bugs_to(self._connection, entry):
                            apply_entries(self._connection, [entry])
            raise

    def _evicted(self, effect: Applied, files: FileActions) -> Iterator[tuple[str, bytes]]:
        """Yields (repository id, digest) for the packs to promote that must come from the tier."""
        for (repository_id, object_format), packs in itertools.groupby(
            effect.promote, lambda pack: (pack[0], pack[2])
        ):
            if stored := stored_among(self._connection, (digest for _, digest, _ in packs)):
                digests = tuple(file.digest for file in stored)
                absent = files.evicted(Fork(repository_id, effect.source, object_format, digests))
                yield from ((repository_id, digest) for digest in absent)

    def _unstored(self, oids: Sequence[bytes]) -> list[bytes]:
        stored = {file.digest for file in stored_among(self._connection, map(lfs_name, oids))}
        return [oid for oid in oids if lfs_name(oid) not in stored]

    def _holders(self, digest: bytes, source: str, effects: Iterable[Applied]) -> Iterator[str]:
        """Repositories whose folders should have the pack while this batch is not committed."""
        if source:
            yield source
        yield from pack_holders(self._connection, digest)
        for effect in effects:
            # Out of the set, and moved after the commit.
            yield from (where for where, removed in effect.retire_packs if removed == digest)

    def _removed(self, packs: Iterable[tuple[str, bytes]]) -> list[tuple[str, bytes]]:
        """Returns the removed packs that no later entry of the same batch has added again."""
        return [pack for pack in packs if not has_pack(self._connection, *pack)]

    def _still_deleted(self, repository_ids: Iterable[str]) -> list[str]:
        """Returns the deleted repositories that no later entry of the same batch has undeleted."""
        return [key for key in repository_ids if is_deleted(self._connection, key)]

    def sync(self) -> int:
        """Makes all committed batches durable, and returns the index up to which the log may be
        compacted.
        """
        with self._lock, self._ending_on_failure("syncing"):
            self._sync()
            return self._position.applied_index

    def sync_files(self) -> None:
        """Makes the packs that came in applied entries durable. Raises OSError.

        They must be durable before the state is, because the journal with their only other copy may
        then be compacted.
        """
        if self._pack_writer is not None:
            self._pack_writer.sync()

    def _sync(self) -> None:
        self.sync_files()
        # A commit with synchronous=FULL fsyncs the write-ahead log, and with it every commit
        # before. It has to change a page: SQLite skips the write of a row that stays the same.
        self._connection.execute("PRAGMA synchronous=FULL")
        try:
            self._retry_if_disk_full(self._count_sync)
        finally:
            self._connection.execute("PRAGMA synchronous=NORMAL")

    def _count_sync(self) -> None:
        with self._transaction():
            # The journal is compacted up to this index. It may be the only copy of lost entries.
            if load_position(self._connection).applied_index < self.applied_index:
                raise FatalError("it has lost entries, which a restart applies again")

            # No sum covers this row, and without a change the commit would sync nothing.
            count = "UPDATE local SET syncs = syncs + 1 WHERE typeof(syncs) = 'integer'"
            if not self._connection.execute(count).rowcount:
                raise DamagedState("its counter of syncs is missing or malformed")
            failpoint("state.sync.before_commit")

    def _retry_if_disk_full[T](self, transaction: Callable[[], T]) -> T:
        """Runs a transaction. If a full disk rolls it back, frees spare space and retries while
        there is any. Its file operations are safe to repeat."""
        while True:
            try:
                return transaction()
            except sqlite3.Error as error:
                if not reclaim_space(error):
                    raise

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[None]:
        self._connection.execute("BEGIN IMMEDIATE")
        try:
            yield
            self._connection.execute("COMMIT")
        except BaseException:
            # After a full disk SQLite has rolled back by itself already.
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
            self._sums.reload()
            raise

    @contextlib.contextmanager
    def _ending_on_failure(self, doing: str) -> Iterator[None]:
        """Turns every failure but damage into a FatalError, which ends all use of the store."""
        what = (
            f"{doing} the state of group {self._group} after index {self._position.applied_index}"
        )
        if self._is_closed:
            raise FatalError(f"{what}: the store is closed")
        if (first := self._ended_by) is not None:
            # This thread may end the process before the one that failed. A disk error must then
            # still be recorded, and prevent a restart.
            raise FatalError(
                f"{what}: refused, it failed before: {first}",
                exit_code=FatalError.exit_code_of(first),
            ) from first

        try:
            with finding_damage(self._layout.state_dir):
                yield
        except DamagedState:
            raise
        except Exception as error:
            self._ended_by = _as_fatal(error, what)
            raise self._ended_by from error
        except BaseException as error:
            self._ended_by = error
            raise

    # ---- the sums

    @property
    def trust(self) -> int | None:
        """Whether peers have confirmed the state's checksums, as a `Trust`; None if it has no
        checksums.
        """
        return None if (head := self._sums.head) is None else head.trust

    def totals(self, count: int = _TOTALS_KEPT) -> list[tuple[int, bytes]]:
        """Returns (applied index, checksum of the whole state) for the last `count` batches, oldest
        first.

        `count` must be positive. A state without sums has no totals.
        """
        return self._totals[-count:]

    def set_trust(self, trust: Trust) -> None:
        """Records the result of comparing the state's checksum with those of the peers."""
        self._change_sums(lambda: self._sums.set_trust(trust))
        if self.trust == Trust.CONFIRMED:
            forget_origin(self.path)
            self.origin = None

    def rebuild_sums(self, trust: Trust) -> None:
        """Recomputes all checksums from the current rows, which hides any existing damage."""
        self._change_sums(lambda: self._sums.rebuild(trust))

    def drop_sums(self) -> None:
        """Deletes the checksums, so that no row is verified until the store is opened again."""
        self._change_sums(self._sums.drop)

    def try_entries(self, entries: Callable[[Position], Sequence[Entry]]) -> None:
        """Applies the next entries as a dry run; raises DamagedState if they hit damaged rows."""
        with self._trial():
            apply_entries(self._connection, entries(self._position))
            self._sums.finish_batch(self.applied_index)

    def total_at(self, index: int, batches: Iterable[Sequence[Entry]]) -> bytes:
        """Applies `batches` as a dry run up to the log index `index`, and returns the checksum of
        the whole state there, recomputed from its rows.

        Raises Unavailable if the state is beyond that index.
        """
        with self._trial():
            self._sums.detach()
            self._connection.is_checking = False
            for entries in batches:
                apply_entries(self._connection, entries)
            if load_position(self._connection).applied_index == index:
                return total_of_rows(self._connection)
        raise Unavailable(f"the state of group {self._group} is not at index {index}")

    @contextlib.contextmanager
    def _trial(self) -> Iterator[None]:
        """Runs a transaction that is always rolled back, between two batches."""
        with (
            self._lock,
            self._ending_on_failure("trying entries on"),
            self._blaming_damage(),
            self._rolled_back(),
        ):
            yield

    @contextlib.contextmanager
    def _rolled_back(self) -> Iterator[None]:
        self._connection.execute("BEGIN IMMEDIATE")
        try:
            yield
        finally:
            self._connection.rollback()
            self._connection.is_checking = True
            self._sums.reload()

    def _open_sums(self) -> None:
        self._sums.reload()
        if self._sums.head is None:
            # All empty states are equal.
            self.rebuild_sums(Trust.UNCONFIRMED if self.applied_index else Trust.CONFIRMED)
        else:
            self._sums.attach()
            self._note_total()

    def _change_sums(self, change: Callable[[], None]) -> None:
        with self._lock, self._ending_on_failure("summing"):
            try:
                with self._transaction():
                    change()
            except sqlite3.OperationalError as error:
                if getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_FULL:
                    raise
                log.warning("no disk space for the checksums of the state")

            head = self._sums.head
            if head is None or (head.applied_index, head.total) not in self._totals:
                self._totals.clear()
                self._note_total()

    def _note_total(self) -> None:
        if (head := self._sums.head) is not None:
            self._totals.append((head.applied_index, head.total))
            del self._totals[:-_TOTALS_KEPT]

    # ---- reading and copying; on connections of their own, so that apply continues

    @contextlib.contextmanager
    def _reading(self, doing: str) -> Iterator[sqlite3.Connection]:
        what = f"{doing} the state of group {self._group}"
        refuse_out_of_service(self._layout)
        try:
            with (
                finding_damage(self._layout.state_dir),
                contextlib.closing(connect_reader(self.path, _BUSY_TIMEOUT_S)) as connection,
            ):
                connection.execute("BEGIN")
                yield connection
        except sqlite3.Error as error:
            raise fatal_from_sqlite(error, what) from error

    def read[T](self, doing: str, function: Callable[[sqlite3.Connection], T]) -> T:
        """Runs `function` in one read transaction.

        Raises DamagedState, or FatalError with `doing` in its text.
        """
        with self._reading(doing) as connection:
            return function(connection)

    @property
    def path(self) -> Path:
        """The state file in use. Only SQLite may open it."""
        return state_path(self._layout, self._generation)

    def deleted_among(self, repository_ids: Iterable[str]) -> list[str]:
        """Returns which of these repositories are deleted, so that their files can be retired at
        startup.
        """
        with self._reading("looking for deleted repositories in") as connection:
            return [key for key in repository_ids if is_deleted(connection, key)]

    def removed_among(self, packs: Iterable[tuple[str, bytes]]) -> list[tuple[str, bytes]]:
        """Returns those of the packs, given as (repository id, digest), that were removed from
        their repository, so that their files can be retired at startup.

        If the history was trimmed, that is every pack outside the set. If a later entry adds such
        a pack, apply finds it in retired/.
        """
        with self._reading("looking for removed packs in") as connection:

            def has(table: str, pack: tuple[str, bytes]) -> bool:
                query = f"SELECT 1 FROM {table} WHERE repository_id = ? AND digest = ?"  # noqa: S608
                return connection.execute(query, pack).fetchone() is not None

            return [
                pack
                for pack in packs
                if not has("packs", pack)
                and (has("removed_packs", pack) or repository_cut(connection, pack[0]))
            ]

    def export(self) -> bytes:
        """Returns a canonical dump of all rows, equal on all replicas at the same applied index.

        See export.py.
        """
        with self._reading("exporting") as connection:
            return b"".join(export_lines(connection))

    def export_digest(self) -> bytes:
        """Returns the SHA-256 of the canonical dump of all rows (`export`), computed in bounded
        memory.
        """
        digest = hashlib.sha256()
        with self._reading("exporting") as connection:
            for line in export_lines(connection):
                digest.update(line)
        return digest.digest()

    def copy_to(self, path: Path) -> Position:
        """Writes a compact, checked, durable copy of the state to `path`, which must not exist.

        The copy is a complete state file for `generations.install`; its bytes may be hashed and
        sent, unlike the live file's. Returns the position that it holds.

        Raises DamagedState, FatalError.
        """
        what = f"copying the state of group {self._group} to {path}"
        try:
            with self._reading("copying") as source:
                source.rollback()
                copy_checked(source, path)
            copy = connect_reader(path, _BUSY_TIMEOUT_S)
            try:
                position = load_position(copy)
            finally:
                copy.close()
            fsync_file(path)
        except sqlite3.Error as error:
            raise fatal_from_sqlite(error, what) from error
        except OSError as error:
            raise fatal_from_os(error, what) from error
        return position

    def close(self) -> None:
        """Closes the writer's connection, after any batch in progress. Readers may continue."""
        with self._lock:
            self._is_closed = True
            self._connection.close()


def _as_fatal(error: Exception, what: str) -> FatalError:
    """Converts an exception into a FatalError whose message begins with `what`."""
    if isinstance(error, sqlite3.Error):
        return fatal_from_sqlite(error, what)
    if isinstance(error, OSError):
        return fatal_from_os(error, what)
    return FatalError(f"{what}: {type(error).__name__}: {error}")
