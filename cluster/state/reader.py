"""Reads a group's state, as of the last committed batch, from any process or thread.

A reader opens the state file read-only and takes a short transaction per call; nothing is held
while its caller streams an answer. It checks CURRENT before each call and follows it to another
generation, so a caller that was told "applied up to N of generation G" reads at least that. The
caller decides whether a read has to wait for an index.

Lists are pages by key (`after`, `limit`): a write between two pages moves nothing that was or will
be listed. Refs and packs of a deleted repository are not shown, though the database keeps them.
"""

import contextlib
import sqlite3
import threading
from collections.abc import Callable, Iterator

from quorepo.cluster.state.changes import Changes
from quorepo.cluster.state.database import (
    begin_reading,
    check_format,
    connect_reader,
    finding_damage,
    reader_error,
)
from quorepo.cluster.state.generations import current_generation, refuse_out_of_service, state_path
from quorepo.cluster.state.lookups.by_key import (
    LIVE,
    applied_index_in,
    changes_in,
    packs_in,
    packs_now,
    path_in,
    paths_alike_in,
    refs_in,
    repository_in,
    result_in,
    snapshot_in,
)
from quorepo.cluster.state.lookups.forks import counter_at
from quorepo.cluster.state.lookups.undo import log_time_ms
from quorepo.cluster.state.machine.schema.recovery import repository_cut, whole_entries
from quorepo.cluster.state.machine.schema.row_checks import (
    check_history,
    check_indexed,
    check_rows,
    check_span,
)
from quorepo.cluster.state.rows import (
    KnownPacks,
    NodeRow,
    PackRow,
    PathRow,
    PruneChanges,
    PruneRoots,
    RefChangeRow,
    RefRow,
    RepositoryChanges,
    RepositoryRow,
    RepositorySnapshot,
)
from quorepo.cluster.state.sums.checks import check_applied, check_head
from quorepo.cluster.state.sums.connection import (
    StateConnection,
    damage_of,
    is_damage,
    report_suspect,
)
from quorepo.cluster.wrong_disk import refuse_wrong_disk
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import DamagedState, FatalError, NotFound, Unavailable

_IDLE_CONNECTIONS_MAX = 8


class StateReader:
    """Read access to the state of one group. Thread-safe; every call reads one committed snapshot.

    Every method raises Unavailable when this node has no state of the group (yet) or SQLite is
    busy for longer than the timeout, DamagedState when the rows fail their check, and FatalError
    after an I/O error.
    """

    def __init__(
        self, layout: GroupLayout, changes: Changes | None = None, *, busy_timeout_s: float = 5.0
    ) -> None:
        """With the core's `changes`, it also refuses a state that has gone back in time."""
        self._layout = layout
        self._changes = changes
        self._busy_timeout_s = busy_timeout_s
        self._lock = threading.Lock()
        self._idle: list[tuple[int, StateConnection]] = []
        self._closed = False

    def close(self) -> None:
        """Closes idle connections; a connection in use is closed by its user."""
        with self._lock:
            self._closed = True
            idle, self._idle = self._idle, []
        for _, connection in idle:
            connection.close()

    # ---- storage groups

    def repository(self, repository_id: str) -> RepositoryRow | None:
        """Returns the repository's row, also of a deleted one; None for an unknown id."""
        with self._reading() as (_, connection):
            return repository_in(connection, repository_id)

    def refs(
        self,
        repository_id: str,
        prefix: bytes = b"",
        after: bytes = b"",
        limit: int | None = None,
    ) -> list[RefRow]:
        """Returns the refs whose names start with `prefix` and follow `after`, sorted by name."""
        with self._reading() as (_, connection):
            return refs_in(connection, repository_id, prefix, after, limit)

    def ref(self, repository_id: str, name: bytes) -> RefRow | None:
        """Returns one ref by its full name."""
        with self._reading() as (_, connection):
            check_rows(connection, "repositories", repository_id)
            check_rows(connection, "refs", repository_id, name)

            row = connection.execute(
                f"SELECT name, oid FROM refs WHERE repository_id = ? AND name = ? AND {LIVE}",  # noqa: S608
                (repository_id, name, repository_id),
            ).fetchone()
        return None if row is None else RefRow._make(row)

    def packs(self, repository_id: str, known: KnownPacks | None = None) -> list[PackRow]:
        """Returns the packs whose objects the repository has, the oldest first."""
        with self._reading() as (generation, connection):
            row = repository_in(connection, repository_id)
            return [] if row is None else packs_now(connection, row, generation, known)

    def snapshot(self, repository_id: str, known: KnownPacks | None = None) -> RepositorySnapshot:
        """Returns a consistent view of a repository's row, refs and packs.

        Raises NotFound: unknown or deleted repository.
        """
        found = self.snapshot_within(repository_id, None, known)
        if found is not None:
            return found
        raise NotFound(f"repository {repository_id!r} not found")

    def snapshot_within(
        self, repository_id: str, refs_max: int | None, known: KnownPacks | None
    ) -> RepositorySnapshot | None:
        """Returns a consistent view of a repository's row, refs and packs; None if it is gone, or
        has more than `refs_max` refs.
        """
        with self._reading() as (generation, connection):
            return snapshot_in(connection, repository_id, generation, refs_max, known)

    def changes_since(
        self,
        repository_id: str,
        revision: tuple[int, int],
        generation: int,
        changes_max: int,
        known: KnownPacks | None = None,
    ) -> RepositoryChanges | None:
        """Returns the ref changes and packs that bring a cached view of a repository up to date, if
        it was read at `revision` from the state file numbered `generation`.

        Returns None if the repository is gone, or if that snapshot is of another state file or
        incarnation, newer than this node's, over `changes_max` changes old, or older than the
        history.
        """
        with self._reading() as (found, connection):
            if found != generation:
                return None
            return changes_in(connection, repository_id, revision, generation, changes_max, known)

    def ref_changes(
        self, repository_id: str, after_counter: int = 0, limit: int = 1000
    ) -> list[RefChangeRow]:
        """Returns the ref changes after revision counter `after_counter`, in order.

        Also of deleted repositories. A page may end inside a transaction: continue from the last
        complete counter.
        """
        with self._reading() as (_, connection):
            rows = connection.execute(
                "SELECT c.counter, t.log_index, t.time_ms, t.actor, c.name, c.old_oid, c.new_oid"
                " FROM ref_changes AS c JOIN transactions AS t USING (repository_id, counter)"
                " WHERE c.repository_id = ? AND c.counter > ?"
                " ORDER BY c.counter, c.position LIMIT ?",
                (repository_id, after_counter, limit),
            ).fetchall()

            until = rows[-1][:1] if rows and len(rows) == limit else ()
            check_history(connection, "transactions", repository_id, after_counter, *until)
            check_history(connection, "ref_changes", repository_id, after_counter, *until)
        return [RefChangeRow._make(row) for row in rows]

    def creator(self, repository_id: str) -> str:
        """Returns the actor of a repository's first transaction; empty for an unknown id."""
        with self._reading() as (_, connection):
            if cut := repository_cut(connection, repository_id):
                return cut.creator
            check_span(connection, "transactions", (repository_id,), (repository_id, 1))
            row = connection.execute(
                "SELECT actor FROM transactions WHERE repository_id = ? ORDER BY counter LIMIT 1",
                (repository_id,),
            ).fetchone()
        return "" if row is None else str(row[0])

    # ---- the directory

    def path(self, path: str) -> PathRow | None:
        """Looks up the repository at a normalized path; None if there is none."""
        with self._reading() as (_, connection):
            return path_in(connection, path)

    def paths(self, after: str = "", limit: int = 1000, prefix: str = "") -> list[PathRow]:
        """Returns a page of the paths that start with `prefix`, sorted by UTF-8 bytes."""
        behind = after >= prefix
        # 0xff sorts behind every character of UTF-8.
        end = prefix.encode("utf-8") + b"\xff"
        with self._reading() as (_, connection):
            rows = connection.execute(
                "SELECT path, repository_id, group_id, created_ms FROM paths"  # noqa: S608
                f" WHERE path {'>' if behind else '>='} ? AND path < CAST(? AS TEXT)"
                " ORDER BY path LIMIT ?",
                (after if behind else prefix, end, limit),
            ).fetchall()
        return [PathRow._make(row) for row in rows]

    def paths_alike(self, path: str) -> list[str]:
        """Returns other paths that differ from this one in upper and lower case alone."""
        with self._reading() as (_, connection):
            return paths_alike_in(connection, path)

    def paths_of(self, repository_id: str) -> list[PathRow]:
        """Returns the paths that name a repository (at most one, today)."""
        with self._reading() as (_, connection):
            check_indexed(connection, "paths_by_repository", repository_id)
            rows = connection.execute(
                "SELECT path, repository_id, group_id, created_ms FROM paths"
                " WHERE repository_id = ? ORDER BY path",
                (repository_id,),
            ).fetchall()
        return [PathRow._make(row) for row in rows]

    def nodes(self) -> list[NodeRow]:
        """Returns the registered nodes by name."""
        with self._reading() as (_, connection):
            check_rows(connection, "nodes")
            rows = connection.execute(
                "SELECT name, replica_id, peer_address, http_url, grpc_address, metrics_url,"
                " version, registered_ms FROM nodes ORDER BY name"
            ).fetchall()
        return [NodeRow._make(row) for row in rows]

    def was_admitted(self, replica_id: str) -> bool:
        """Returns whether a replica was admitted to the cluster by redeeming a join token."""
        with self._reading() as (_, connection):
            check_rows(connection, "join_tokens_by_replica", replica_id)
            found = connection.execute(
                "SELECT 1 FROM join_tokens WHERE used_by = ? LIMIT 1", (replica_id,)
            ).fetchone()
        return found is not None

    # ---- any group

    def read[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Runs `function` in one read transaction, and returns its result."""
        with self._reading() as (_, connection):
            return function(connection)

    def result_of(
        self, request_id: bytes, repository_id: str | None = None
    ) -> log_pb2.Result | None:
        """Returns the stored result of a request, or None.

        `repository_id` limits the search to one repository, or with "" to the directory.
        """
        with self._reading() as (_, connection):
            return result_in(connection, request_id, repository_id)

    def log_time_ms(self) -> int:
        """Returns the log time of the last applied entry, in Unix ms."""
        with self._reading() as (_, connection):
            return log_time_ms(connection)

    def applied_index(self) -> int:
        """Returns the index of the last applied entry."""
        return self.applied()[1]

    def applied(self) -> tuple[int, int]:
        """Returns the sequence number (generation) of the active state file, and the index of its
        last applied entry.
        """
        with self._reading() as (generation, connection):
            return generation, applied_index_in(connection)

    def configuration(self) -> log_pb2.Configuration | None:
        """Returns the group's newest applied Raft configuration; None if it has not changed since
        the cluster was founded.
        """
        with self._reading() as (_, connection):
            check_rows(connection, "position")
            row = connection.execute("SELECT configuration FROM position").fetchone()
        return None if row[0] is None else log_pb2.Configuration.FromString(row[0])

    # ---- connections

    def changed_repositories(self, after_index: int, limit: int) -> tuple[set[str], int, bool]:
        """Returns the ids of the repositories changed by about the next `limit` transactions after
        the log index `after_index`.

        Returns: their ids, the log index up to which it has read, and whether more may follow.
        The rows are not checked, so they may only tell a background job where to look.
        """
        with self._reading() as (_, connection):
            rows = whole_entries(connection, "transactions", after_index + 1, limit).fetchall()
            applied_index = applied_index_in(connection)

        # A damaged row may have any value. It must neither fail the job nor keep it in a loop.
        ids = {row[0] for row in rows if isinstance(row[0], str)}
        last_index = rows[-1][3] if len(rows) >= limit else None
        if isinstance(last_index, int) and after_index < last_index < applied_index:
            return ids, last_index, True
        return ids, applied_index, False

    def prune_roots(self, repository_id: str, since_ms: int) -> PruneRoots | None:
        """Returns the objects that a prune must keep; None for an unknown repository.

        These are the refs' present values, and the values that they had at log time `since_ms` or
        later.
        """
        with self._reading() as (_, connection):
            row = repository_in(connection, repository_id)
            if row is None:
                return None
            check_rows(connection, "refs", repository_id)
            before = counter_at(connection, repository_id, since_ms - 1)
            check_history(connection, "ref_changes", repository_id, before)

            recent = connection.execute(
                "SELECT DISTINCT c.old_oid FROM transactions AS t"
                " JOIN ref_changes AS c USING (repository_id, counter)"
                " WHERE t.repository_id = ? AND t.time_ms >= ? AND c.old_oid IS NOT NULL"
                " ORDER BY c.old_oid",
                (repository_id, since_ms),
            ).fetchall()
            # SQLite sorts them: `sorted` of a million holds up every thread, Raft's too.
            tips = connection.execute(
                "SELECT oid FROM refs WHERE repository_id = ?1"
                " UNION SELECT ?2 WHERE ?2 IS NOT NULL ORDER BY 1",
                (repository_id, row.detached_head),
            ).fetchall()
            return PruneRoots(
                counter=row.counter,
                prune_epoch=row.prune_epoch,
                deleted=row.deleted,
                tips=tuple(oid for (oid,) in tips),
                recent=tuple(oid for (oid,) in recent),
                packs=tuple(packs_in(connection, repository_id)),
            )

    def prune_changes(self, repository_id: str, after_counter: int) -> PruneChanges | None:
        """Returns a repository's current packs and the objects that its refs were set to after
        revision `after_counter`, to check that a prune prepared then is still safe.

        Since then, every ref and a detached HEAD has pointed only to its value of that revision or
        to one of `roots`. Returns None for an unknown id.
        """
        with self._reading() as (_, connection):
            row = repository_in(connection, repository_id)
            if row is None:
                return None
            check_history(connection, "ref_changes", repository_id, after_counter)
            roots = connection.execute(
                "SELECT DISTINCT new_oid FROM ref_changes WHERE repository_id = ? AND counter > ?"
                " AND new_oid IS NOT NULL ORDER BY new_oid",
                (repository_id, after_counter),
            ).fetchall()
            return PruneChanges(
                counter=row.counter,
                prune_epoch=row.prune_epoch,
                deleted=row.deleted,
                roots=tuple(oid for (oid,) in roots),
                packs=tuple(pack.digest for pack in packs_in(connection, repository_id)),
            )

    @contextlib.contextmanager
    def _reading(self) -> Iterator[tuple[int, sqlite3.Connection]]:
        """A connection to the current generation, inside a transaction."""
        try:
            refuse_wrong_disk(self._layout.data_dir)
            refuse_out_of_service(self._layout)
        except OSError as error:
            raise Unavailable(
                f"cannot tell whether this node is in service: {error.strerror}",
                next_step="ask another node, and check this node's disk",
            ) from error

        connection: StateConnection | None = None
        try:
            generation, connection = self._take()
            # First, because the transaction does not see what the core applies after its start.
            changes = self._changes
            index_min = changes.applied_index(self._layout.group, generation) if changes else 0
            begin_reading(connection)
            check_applied(connection, index_min)
            yield generation, connection
            connection.rollback()
        except BaseException as error:
            damage = _damage_behind(error, connection)
            if connection is not None:
                connection.close()
            if damage is not None:
                report_suspect(self._layout.state_dir)
                raise DamagedState(damage.finding) from error
            if isinstance(error, sqlite3.Error):
                doing = f"reading group {self._layout.group}"
                raise reader_error(error, doing, self._layout.state_dir) from error
            raise
        self._give_back(generation, connection)

    def _take(self) -> tuple[int, StateConnection]:
        generation = self._current()
        stale = []
        try:
            with self._lock:
                while self._idle:
                    found, connection = self._idle.pop()
                    if found == generation:
                        return generation, connection
                    stale.append(connection)
        finally:
            for connection in stale:
                connection.close()
        return self._connect(generation)

    def _connect(self, generation: int) -> tuple[int, StateConnection]:
        while True:
            path = state_path(self._layout, generation)
            try:
                connection = connect_reader(path, self._busy_timeout_s)
                break
            except sqlite3.OperationalError:
                # The file went away: CURRENT moved on in between, or else something is wrong.
                found = self._current()
                if found == generation and not exists(path, on_error=False):
                    raise DamagedState(f"{path.name} is missing or unreadable") from None
                if found == generation:
                    raise
                generation = found
        try:
            check_format(connection, path, self._layout.group)
        except BaseException as error:
            damage = _damage_behind(error, connection)
            connection.close()
            if damage is not None:
                raise damage from error
            raise
        return generation, connection

    def _current(self) -> int:
        generation = current_generation(self._layout)
        if generation is None:
            raise Unavailable(
                f"this node has no state of group {self._layout.group} yet", next_step="try again"
            )
        return generation

    def _give_back(self, generation: int, connection: StateConnection) -> None:
        with self._lock:
            if not self._closed and len(self._idle) < _IDLE_CONNECTIONS_MAX:
                self._idle.append((generation, connection))
                return
        connection.close()


def _damage_behind(
    error: BaseException, connection: sqlite3.Connection | None
) -> DamagedState | None:
    """Returns the damage that explains a failed read, if there is any.

    A damaged schema or header looks like a bug or a newer format, which would end the process.
    """
    if isinstance(error, DamagedState):
        return error
    if isinstance(error, sqlite3.Error) and is_damage(error):
        return damage_of(error)
    if connection is None or not isinstance(error, sqlite3.Error | FatalError | TypeError):
        return None

    try:
        with finding_damage():
            if not connection.in_transaction:
                connection.execute("BEGIN")
            if not connection.execute("PRAGMA page_count").fetchone()[0]:
                return DamagedState("its file is empty")
            check_head(connection)
    except DamagedState as damage:
        return damage
    except sqlite3.Error:
        return None  # the caller reports the first error
    return None
