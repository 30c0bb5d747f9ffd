"""The replicated state machine: applies log entries to the state, with the same result on every
replica and in every release.

`apply_entries` is a pure function of the state in the connection's database and the entries: no
clock, no randomness, no environment, no iteration over sets, no state of the process
(tests/unit/cluster/state/test_machine_is_pure.py reads these modules for it). It runs inside a
transaction that the caller opened, and touches no file: what has to happen on disk is returned, in
order, as `Applied`.

Only typed rejections are results. Any exception means that this replica can't continue: the caller
rolls back and ends the process, and the entry is applied again after the restart
(cluster/DESIGN.md, invariant 3).

Exactly-once. Every command carries a request id and the time a node first saw the request. The
answer is kept under (request id, repository) until log time has passed `REQUEST_WINDOW_MS` beyond
both the log time at which it was applied and its first-seen time; a retry gets the kept answer. A
request that is not known and was first seen before the window may have been applied and forgotten:
it is answered REQUEST_EXPIRED, which means *unknown*, and so is one that claims to come from more
than `FIRST_SEEN_AHEAD_MS_MAX` in the future, because its answer would have to be kept that long.
The window is two hours, not one, so that a node whose clock is an hour off can still write. Four
answers are not kept: REQUEST_EXPIRED, TOMBSTONE, TURN_TAKEN and REVERIFY. So a push whose objects
were checked again can be proposed again under its request id; a late duplicate of the first attempt
only meets REVERIFY again, because prune epochs never come back.

No command deletes expired answers: each entry deletes a few of the oldest (`_advance`). A retry
gets an expired answer for as long as it is there, and REQUEST_EXPIRED afterwards.

A kept answer names its asker from level 7 on. No other actor gets it.

The members of a shared entry pass through all of this one by one; the entry itself keeps no answer.

Log time is max(previous, the entry's): retention and expiry use nothing else. Only `RewindTime`
sets it back.
"""

import dataclasses
import sqlite3
from collections.abc import Iterable

from google.protobuf.message import DecodeError

from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.state.machine import (
    access,
    copies,
    directory,
    erasure,
    join,
    level,
    lfs,
    locks,
    membership,
    purging,
    repositories,
    rewind,
    settings,
    tier,
    timelines,
    tombstones,
)
from quorepo.cluster.state.machine.actor_labels import record_token
from quorepo.cluster.state.machine.batch import Batch
from quorepo.cluster.state.machine.commands import (
    FIRST_SEEN_AHEAD_MS_MAX,
    REQUEST_WINDOW_MS,
    CommandKind,
    command_kind,
    command_scope,
    decode_command,
    is_foreign,
    malformed,
    rejection,
)
from quorepo.cluster.state.machine.effects import Applied, Context
from quorepo.cluster.state.machine.packs import pack_problem, prune, replace_packs
from quorepo.cluster.state.machine.rewind_records import CLOCKS_AGREE_MS
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.cluster.state.machine.transactions import NO_PACKS, SharedPacks, transact
from quorepo.cluster.state.machine.turns import take_turn
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import FatalError

# Expired answers that an entry deletes for each of its requests. The limit bounds the entry's work.
# A request adds at most one answer, so a backlog shrinks.
_FORGOTTEN_PER_REQUEST_MAX = 8
# If a younger request has an answer, that has just been written, so its row is read unchecked.
_FRESH_REQUEST_MS = 1000

_NOTHING = Applied()
_NOT_KEPT = (
    log_pb2.REJECTION_REASON_REQUEST_EXPIRED,
    log_pb2.REJECTION_REASON_REVERIFY,
    log_pb2.REJECTION_REASON_TOMBSTONE,
    log_pb2.REJECTION_REASON_TURN_TAKEN,
)


@dataclasses.dataclass(frozen=True, slots=True)
class Position:
    """The last log entry that a state has applied, with the log time and configuration there."""

    group: int
    applied_index: int
    applied_term: int
    log_time_ms: int
    configuration: bytes | None  # newest Configuration at or below applied_index
    configuration_index: int


def load_position(connection: sqlite3.Connection) -> Position:
    """Reads the state's last applied index and term, with the log time and Raft configuration
    there.
    """
    row = connection.execute(
        "SELECT group_id, applied_index, applied_term, log_time_ms, configuration,"
        " configuration_index FROM position"
    ).fetchone()
    return Position(*row)


def _save_position(connection: sqlite3.Connection, position: Position) -> None:
    connection.execute(
        "UPDATE position SET applied_index = ?, applied_term = ?, log_time_ms = ?,"
        " configuration = ?, configuration_index = ?",
        (
            position.applied_index,
            position.applied_term,
            position.log_time_ms,
            position.configuration,
            position.configuration_index,
        ),
    )


def apply_entry(connection: sqlite3.Connection, entry: Entry) -> Applied:
    """Applies one entry in the caller's transaction; see `apply_entries`."""
    return apply_entries(connection, [entry])[0]


def apply_entries(connection: sqlite3.Connection, entries: Iterable[Entry]) -> list[Applied]:
    """Applies contiguous entries in the caller's transaction; the state moves to the last one.

    Entries at or below the applied index were applied before: they are skipped and give an empty
    `Applied`. Raises FatalError on a gap, a term that goes back, another group's entry, or a
    command that this program can't know.
    """
    check_rows(connection, "position")
    position = load_position(connection)
    batch = Batch(connection)
    effects = []
    for entry in entries:
        if _is_applied(position, entry):
            effects.append(_NOTHING)
            continue
        position, applied = _advance(connection, batch, position, entry)
        effects.append(applied)
    batch.flush()
    _save_position(connection, position)
    return effects


def _is_applied(position: Position, entry: Entry) -> bool:
    """Whether the entry was applied before; refuses one that can't follow on `position`."""
    if (
        entry.index == position.applied_index + 1
        and entry.term >= position.applied_term
        and entry.group == position.group
    ):
        return False  # as almost always
    where = f"entry {entry.index} of term {entry.term} in group {entry.group}"
    at = f"applied index {position.applied_index} of term {position.applied_term}"
    if entry.group != position.group:
        raise FatalError(f"{where} was given to the state of group {position.group}")
    if entry.index == position.applied_index and entry.term != position.applied_term:
        raise FatalError(f"{where} differs from what was applied: {at}")
    if entry.index <= position.applied_index:
        return True
    if entry.index != position.applied_index + 1:
        raise FatalError(f"{where} leaves a gap after {at}")
    raise FatalError(f"{where} follows {at}: terms never go back")


def _advance(
    connection: sqlite3.Connection, batch: Batch, position: Position, entry: Entry
) -> tuple[Position, Applied]:
    """Applies the next entry, of any kind, and then deletes some expired answers."""
    position = Position(
        position.group,
        entry.index,
        entry.term,
        max(position.log_time_ms, entry.time_ms),
        position.configuration,
        position.configuration_index,
    )
    applied = _NOTHING
    if entry.kind == "command":
        command = decode_command(entry.data)
        if command.HasField("rewind_time"):
            position, applied = _rewind(connection, batch, position, command, entry.time_ms)
        else:
            applied = _apply_command(connection, batch, position, command)
    elif entry.kind == "configuration":
        _check_configuration(entry)
        batch.flush()
        membership.keep_configuration(
            Context(
                connection=connection,
                batch=batch,
                log_index=entry.index,
                time_ms=position.log_time_ms,
                actor="",
                request_id=b"",
            ),
            entry.data,
        )
        position = dataclasses.replace(
            position, configuration=entry.data, configuration_index=entry.index
        )
    elif entry.kind != "noop":
        raise FatalError(f"entry {entry.index} in group {entry.group} is of kind {entry.kind!r}")

    # A shared entry has one request for each member. Any other entry counts as one, even a no-op.
    request_count = 1 if applied.result is None else len(applied.result.shared_entry.results) or 1
    batch.delete_old_results(
        before_ms=position.log_time_ms - REQUEST_WINDOW_MS,
        count_max=request_count * _FORGOTTEN_PER_REQUEST_MAX,
    )
    return position, applied


def _rewind(
    connection: sqlite3.Connection,
    batch: Batch,
    at: Position,
    command: log_pb2.Command,
    entry_ms: int,
) -> tuple[Position, Applied]:
    context = Context(
        connection, batch, at.applied_index, at.log_time_ms, command.actor, command.request_id
    )
    batch.defer(on=True)  # writes the buffered rows, and drops the cached ones
    time_ms, applied = rewind.rewind(context, command.rewind_time, entry_ms)
    batch.read_window()
    return dataclasses.replace(at, log_time_ms=time_ms), applied


def _check_configuration(entry: Entry) -> None:
    try:
        log_pb2.Configuration.FromString(entry.data)
    except DecodeError as error:
        raise FatalError(
            f"entry {entry.index} in group {entry.group} holds no configuration: {error}"
        ) from error


def _apply_command(
    connection: sqlite3.Connection, batch: Batch, position: Position, command: log_pb2.Command
) -> Applied:
    problem = malformed(command, position.group)
    if problem is not None:
        return Applied(result=rejection(log_pb2.REJECTION_REASON_INVALID, problem))
    if command.HasField("shared_entry"):
        return _apply_shared(connection, batch, position, command.shared_entry)
    return _apply_once(connection, batch, position, command)


def _apply_shared(
    connection: sqlite3.Connection, batch: Batch, position: Position, shared: log_pb2.SharedEntry
) -> Applied:
    packs = SharedPacks(shared.packs_added, pack_problem(shared.packs_added, inline=True))
    effects = []
    for member in shared.members:
        offered = packs if member.in_packs else NO_PACKS
        applied = _apply_once(connection, batch, position, member.command, offered)
        if member.in_packs and (applied.store or applied.promote):
            packs = NO_PACKS  # the repository has them now
        effects.append(applied)
    result = log_pb2.Result()
    result.shared_entry.results.extend(one.result for one in effects if one.result is not None)
    return Applied(
        result,
        promote=tuple(pack for one in effects for pack in one.promote),
        store=tuple(pack for one in effects for pack in one.store),
        differs=max(one.differs for one in effects),
    )


def _apply_once(
    connection: sqlite3.Connection,
    batch: Batch,
    position: Position,
    command: log_pb2.Command,
    shared: SharedPacks = NO_PACKS,
) -> Applied:
    """Applies one request, or gives the answer that was kept for it."""
    scope = command_scope(command)
    if command.first_seen_ms < position.log_time_ms - _FRESH_REQUEST_MS:
        check_rows(connection, "requests", command.request_id, scope)
    known = batch.result(command.request_id, scope)
    if known is not None:
        first = log_pb2.Result.FromString(known)
        if is_foreign(first, command.actor):
            problem = "the request id is that of another caller's request"
            return Applied(result=rejection(log_pb2.REJECTION_REASON_FOREIGN_REQUEST, problem))
        return Applied(result=first)
    if (expired := _outside_window(command, position.log_time_ms, batch.rewind)) is not None:
        return Applied(result=rejection(log_pb2.REJECTION_REASON_REQUEST_EXPIRED, expired))
    if command.HasField("after_large_entry") and not take_turn(
        connection, position.applied_index, command.after_large_entry
    ):
        problem = "another large entry came first"
        return Applied(result=rejection(log_pb2.REJECTION_REASON_TURN_TAKEN, problem))

    context = Context(
        connection=connection,
        batch=batch,
        log_index=position.applied_index,
        time_ms=position.log_time_ms,
        actor=command.actor,
        request_id=command.request_id,
        actor_label=command.actor_label,
    )
    kind = command_kind(command)
    if kind == "transaction":
        applied = transact(context, command.transaction, shared)
    else:
        batch.defer(on=False)
        applied = _dispatch(context, kind, command)
        batch.defer(on=True)
    assert applied.result is not None
    is_recorded = not (applied.result.HasField("rejection") or applied.result.access.is_unrecorded)
    if command.token_id and is_recorded:
        record_token(context, command.token_id)
    if applied.result.rejection.reason not in _NOT_KEPT:
        if command.request_digest:
            applied.result.asker.actor = command.actor
            applied.result.asker.request_digest = command.request_digest
        # The answer must stay for as long as `_outside_window` would let a retry through.
        window_start_ms = max(position.log_time_ms, command.first_seen_ms)
        kept = applied.result.SerializeToString(deterministic=True)
        batch.store_result(command.request_id, scope, position.applied_index, window_start_ms, kept)
    return applied


def _dispatch(context: Context, kind: CommandKind, command: log_pb2.Command) -> Applied:
    match kind:
        case "create_repository":
            return repositories.create(context, command.create_repository)
        case "delete_repository":
            return repositories.delete(context, command.delete_repository)
        case "transaction" | "shared_entry" | "rewind_time":
            raise AssertionError(f"{kind} is applied by the caller")
        case "add_lfs_files":
            return lfs.add_files(context, command.add_lfs_files)
        case "lock_lfs_path":
            return locks.lock(context, command.lock_lfs_path)
        case "unlock_lfs_path":
            return locks.unlock(context, command.unlock_lfs_path)
        case "replace_packs":
            return replace_packs(context, command.replace_packs)
        case "prune":
            return prune(context, command.prune)
        case "set_head":
            return settings.set_head(context, command.set_head)
        case "update_repository":
            return settings.update(context, command.update_repository)
        case "set_end":
            return settings.set_end(context, command.set_end)
        case "undelete_repository":
            return copies.undelete(context, command.undelete_repository)
        case "fork_repository":
            return copies.fork(context, command.fork_repository)
        case "bury_repository":
            return repositories.bury(context, command.bury_repository)
        case "reserve_path":
            return directory.reserve_path(context, command.reserve_path)
        case "release_path":
            return directory.release_path(context, command.release_path)
        case "rename_path":
            return directory.rename_path(context, command.rename_path)
        case "register_node":
            return directory.register_node(context, command.register_node)
        case "add_join_token":
            return join.add_join_token(context, command.add_join_token)
        case "use_join_token":
            return join.use_join_token(context, command.use_join_token)
        case "revoke_join_token":
            return join.revoke_join_token(context, command.revoke_join_token)
        case "begin_membership_change":
            return membership.begin_change(context, command.begin_membership_change)
        case "end_membership_change":
            return membership.end_change(context, command.end_membership_change)
        case "set_node_draining":
            return membership.set_draining(context, command.set_node_draining)
        case "raise_level":
            return level.raise_level(context, command.raise_level)
        case "change_access":
            return access.change_access(context, command.change_access)
        case "begin_timeline":
            return timelines.begin_timeline(context, command.begin_timeline)
        case "end_retention":
            return erasure.end_retention(context, command.end_retention)
        case "purge_repository":
            return purging.purge(context, command.purge_repository)
        case "empty_tombstones":
            return tombstones.empty(context, command.empty_tombstones)
        case "enable_tier":
            return tier.enable(context, command.enable_tier)
        case "stored":
            return tier.note_stored(context, command.stored)
        case "release":
            return tier.release(context, command.release)
        case "cut_history":
            return erasure.cut_history(context, command.cut_history)


def _outside_window(command: log_pb2.Command, log_time_ms: int, last: log_pb2.Rewind) -> str | None:
    """Returns why a request without a kept answer must not be applied, or None if it may be.

    Its answer may have been deleted, or would have to be kept for too long. `last` records when log
    time was last set back; its `number` is 0 if that never happened.
    """
    # While log time was ahead, answers were deleted early: those of requests first seen before
    # `forgotten_ms`. Such a request is new only if it is dated between the rewind and now.
    seen_ms = command.first_seen_ms
    may_be_forgotten = last.number and seen_ms < last.forgotten_ms
    if may_be_forgotten and not last.to_ms <= seen_ms <= log_time_ms + CLOCKS_AGREE_MS:
        return f"request first seen at {seen_ms} ms may be from before log time was set back"
    if command.first_seen_ms < log_time_ms - REQUEST_WINDOW_MS:
        return (
            f"request first seen at {command.first_seen_ms} ms, before the window of"
            f" {REQUEST_WINDOW_MS} ms that ends at log time {log_time_ms} ms"
        )
    if command.first_seen_ms > log_time_ms + FIRST_SEEN_AHEAD_MS_MAX:
        return (
            f"request first seen at {command.first_seen_ms} ms, more than"
            f" {FIRST_SEEN_AHEAD_MS_MAX} ms after log time {log_time_ms} ms: check the clocks"
        )
    return None
