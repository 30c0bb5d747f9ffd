"""Takes a proposal through the queue, forwarding, the leader's append and apply, to its result.

Owns this replica's open attempts and decides their outcomes.

An attempt becomes at most one entry, (index, term). The proposer waits for this replica's own
state, and may conclude the following:

    applied with that term at that index             APPLIED, with the result
    a later term is committed at or below that index  NOT_APPLIED: no log will ever hold it again
    refused before it was appended                   NOT_APPLIED
    anything else when the wait ends                 UNKNOWN
"""

import bisect
import collections
import dataclasses
import logging
import math
import queue
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from quorepo.cluster.client_request import requests_in
from quorepo.cluster.raft.deadlines import Wait
from quorepo.cluster.raft.engine import Engine, Forwarder, Node
from quorepo.cluster.raft.entries import (
    COMMAND,
    CONFIGURATION,
    decode_entry,
    encode_entry,
)
from quorepo.cluster.raft.interface import ApplySink, Outcome, Proposal
from quorepo.cluster.raft.journal import index_of
from quorepo.cluster.raft.log_time import LogTime
from quorepo.cluster.raft.messages import Forward, ForwardReply, Refusal
from quorepo.cluster.raft.read_index import ReadIndex
from quorepo.cluster.raft.reconfiguration import Membership
from quorepo.cluster.raft.replication import Replication
from quorepo.storage.errors import FatalError

log = logging.getLogger(__name__)

# Limits for one turn of the Raft thread. One fdatasync covers all appends of a turn.
_COMMANDS_PER_TURN_MAX = 1024
_HANDED_OVER_BYTES_PER_TURN_MAX = 4 * 1024 * 1024

# If no request waits, a replica collects entries for this long and applies them together, because
# an SQLite transaction costs as much as many entries in it.
_UNAWAITED_S = 0.15
_UNAWAITED_ENTRIES_MAX = 64


class _TermRun(NamedTuple):
    """Consecutive entries of one term."""

    first_index: int
    term: int


class Attempt(Wait[Proposal]):
    """One pending attempt to commit a command.

    The instance is also the callback through which pysyncobj reports a refused command.
    """

    def __init__(
        self, deadline: float, payload_bytes: int, on_end: Callable[[Attempt], None]
    ) -> None:
        super().__init__(deadline)
        self.payload_bytes = payload_bytes
        self.sent = False  # it left the queue, so it may reach a log
        self.forward_id: int | None = None
        self.index: int | None = None
        self._on_end = on_end

    def __call__(self, _result: object, reason: int) -> None:
        """Ends the attempt as not applied. pysyncobj calls this for a command not appended."""
        self.end(Outcome.NOT_APPLIED, Refusal(reason).reason)

    def expire(self) -> None:
        """Completes the attempt at its deadline; its outcome is unknown if it was sent."""
        self.end(Outcome.UNKNOWN if self.sent else Outcome.NOT_APPLIED, "timeout")

    def stop(self) -> None:
        """Completes the attempt at shutdown; its outcome is unknown if it was sent."""
        self.end(Outcome.UNKNOWN if self.sent else Outcome.NOT_APPLIED, "stopped")

    def end(
        self, outcome: Outcome, reason: str, index: int = 0, term: int = 0, result: Any = None
    ) -> None:
        """Resolves the attempt's future with this outcome; only the first call counts."""
        if not self.done:
            self._on_end(self)
            self.future.set_result(Proposal(outcome, index, term, result, reason))


@dataclasses.dataclass(eq=False, repr=False)
class Commands:
    """Appends a group's proposals or forwards them to the leader, and reports their outcomes."""

    engine: Engine
    log_time: LogTime
    replication: Replication
    membership: Membership
    reads: ReadIndex
    sink: ApplySink

    def __post_init__(self) -> None:
        self.has_more_commands = False
        self.leaving = False  # the leadership is being transferred: nothing new is appended
        self._forwarded: dict[int, Attempt] = {}
        self._waiting: dict[int, list[tuple[int, Attempt]]] = collections.defaultdict(list)
        self._terms: list[_TermRun] = []  # of the entries that were handed over
        self._handed: collections.deque[tuple[int, int]] = collections.deque()  # index, bytes
        self._handed_bytes = 0
        self.hand_over_at = math.inf  # when collected entries are handed over
        self._due_index = 0  # the entries up to here are not collected any longer

    # ---- taking commands

    def submit(self, attempt: Attempt, payload: bytes, *, configuration: bool = False) -> None:
        """Queues a command or configuration change that this node proposes; `attempt` receives the
        outcome.
        """
        self.engine.deadlines.add(attempt)
        self.engine.queue_command(CONFIGURATION if configuration else COMMAND, payload, attempt)

    def take_commands(self) -> None:
        """Appends each queued proposal to the log, forwards it to the leader or refuses it, up to a
        limit per call.
        """
        self.has_more_commands = False
        if not self.engine.has_commands():
            return
        for _ in range(_COMMANDS_PER_TURN_MAX):
            try:
                command, callback = self.engine.next_command()
            except queue.Empty:
                return
            if not (isinstance(callback, Attempt) and callback.done):
                self._take_command(command[0], command[1:], callback)
        self.has_more_commands = True

    def _take_command(self, kind: int, payload: bytes, callback: Attempt | Forwarder) -> None:
        engine = self.engine
        if engine.is_leader:
            refusal = self._refusal(kind, payload)
            if refusal is None:
                self._append(kind, payload, callback)
                return
        elif kind == CONFIGURATION or not isinstance(callback, Attempt):
            refusal = Refusal.NOT_LEADER  # only commands of this node are forwarded, and only once
        elif engine.leader is None or engine.leader not in engine.connected:
            refusal = Refusal.NO_LEADER
        else:
            self._forward(engine.leader, payload, callback)
            return
        engine.refuse_command(callback, refusal)

    def _refusal(self, kind: int, payload: bytes) -> Refusal | None:
        """Why a leader does not append the command; None when it does."""
        engine = self.engine
        if self.leaving:
            return Refusal.LEADER_LEAVING
        if kind == COMMAND and self._cannot_store():
            return Refusal.DISK_FULL
        if engine.log.last_index - engine.commit_index >= engine.config.proposal_queue_max:
            return Refusal.QUEUE_FULL
        if kind == CONFIGURATION:
            if why := self.membership.why_denied(payload):
                log.info(
                    "configuration denied", extra={"fields": {"group": engine.group, "why": why}}
                )
                return Refusal.DENIED
            return None
        if len(payload) > engine.config.command_bytes_max:
            return Refusal.DENIED
        try:
            if engine.space.low() and not engine.gate.may_use_reserve(payload):
                return Refusal.DISK_FULL
            missing = engine.gate.missing(engine.group, payload)
        except (DecodeError, ValueError, FatalError) as error:
            # In the log, this command would end every replica. The proposer has a bug or a newer
            # version. Nothing is written yet, so refusing is enough.
            log.error(
                "a command does not parse",
                extra={"fields": {"group": engine.group, "error": str(error)}},
            )
            return Refusal.DENIED
        return Refusal.PACKS_MISSING if missing else None

    def _cannot_store(self) -> bool:
        """Whether this disk is full, or so many others are that no majority could take an entry."""
        engine = self.engine
        if engine.space.full():
            return True
        able = {
            node
            for node in engine.other_voters
            if not (p := self.replication.progress.get(node)) or not p.disk_full
        }
        return not engine.is_majority(able | {engine.me})

    def _append(self, kind: int, payload: bytes, callback: Attempt | Forwarder) -> None:
        engine = self.engine
        index, term = engine.log.last_index + 1, engine.current_term
        engine.log.append(encode_entry(kind, self.log_time.entry_time_ms(), payload), index, term)
        if kind == CONFIGURATION:
            self.membership.append_configuration(index, payload)
        elif log.isEnabledFor(logging.DEBUG):
            what = {"group": engine.group, "index": index, "term": term}
            for request in requests_in(payload):
                log.debug("appended", extra={"fields": {**what, "request": request}})
        if isinstance(callback, Attempt):
            self._wait_for(callback, index, term)
        else:
            node, forward_id = callback
            self.replication.note_awaited(node, index)
            reply: ForwardReply = {
                "type": "forward_reply",
                "term": engine.current_term,
                "forward_id": forward_id,
                "error": None,
                "log_index": index,
                "log_term": term,
            }
            engine.send(node, reply)

    # ---- forwarding

    def _forward(self, leader: Node, payload: bytes, attempt: Attempt) -> None:
        """Forwards a command to the leader. The forward id is random, because pysyncobj's counter
        matched stale answers after a restart (S6)."""
        engine = self.engine
        if log.isEnabledFor(logging.DEBUG):
            for request in requests_in(payload):
                what = {"group": engine.group, "to": leader.id, "request": request}
                log.debug("forwarded to the leader", extra={"fields": what})
        attempt.sent = True
        attempt.forward_id = engine.rng.getrandbits(64)
        self._forwarded[attempt.forward_id] = attempt
        forward: Forward = {
            "type": "forward",
            "term": engine.current_term,
            "forward_id": attempt.forward_id,
            "data": payload,
        }
        engine.send(leader, forward)

    def on_forward(self, node: Node, message: Forward) -> None:
        """Queues a command that a follower forwarded; the answer goes back to that follower."""
        self.engine.queue_command(COMMAND, message["data"], (node, message["forward_id"]))

    def on_forward_reply(self, node: Node, message: ForwardReply) -> None:
        """Handles the leader's reply to a forwarded proposal: fails the proposal, or waits for its
        entry to be applied.
        """
        attempt = self._forwarded.pop(message["forward_id"], None)
        if attempt is None:
            return
        attempt.forward_id = None
        if message["error"]:
            attempt.end(Outcome.NOT_APPLIED, message["error"].reason)
            return
        self._wait_for(attempt, message["log_index"], message["log_term"])

    def _wait_for(self, attempt: Attempt, index: int, term: int) -> None:
        """Notes that the attempt became entry (index, term); applying that index decides it."""
        attempt.sent = True
        if index <= self.engine.applied_index:
            # The index was applied before the leader's answer arrived (a connection broke in
            # between), so the result is gone.
            other = (
                bool(self._terms)
                and index >= self._terms[0].first_index
                and self._term_of(index) != term
            )
            if other:
                attempt.end(Outcome.NOT_APPLIED, "leader-changed")
            else:
                attempt.end(Outcome.UNKNOWN, "answer-late", index, term)
            return
        attempt.index = index
        self._waiting[index].append((term, attempt))

    def forget_attempt(self, attempt: Attempt) -> None:
        """Stops tracking a proposal whose outcome has been reported."""
        if attempt.forward_id is not None:
            self._forwarded.pop(attempt.forward_id, None)
        if attempt.index is not None and attempt.index in self._waiting:
            waiting = self._waiting[attempt.index]
            left = [(term, other) for term, other in waiting if other is not attempt]
            if left:
                self._waiting[attempt.index] = left
            else:
                del self._waiting[attempt.index]

    def abort_forwarded(self) -> None:
        """Fails the forwarded proposals with an unknown outcome, because the leader changed or its
        connection broke.
        """
        for attempt in list(self._forwarded.values()):
            attempt.end(Outcome.UNKNOWN, "leader-changed")

    # ---- apply

    def submit_committed(self) -> None:
        """Submits the committed, synced entries to the apply thread in order, until its queue is
        full.

        An entry is handed over once (S5): any exception here ends the process.
        """
        engine = self.engine
        nothing = engine.installing or engine.handed_over >= engine.commit_index
        if not nothing and self._may_collect():
            return
        self.hand_over_at = math.inf
        if nothing:
            return

        # A majority may commit an entry before this disk has it. Applying it then could leave the
        # state ahead of the log after a crash.
        end = min(engine.commit_index, engine.log.durable_index)
        self._due_index = end
        bytes_left = _HANDED_OVER_BYTES_PER_TURN_MAX
        while engine.handed_over < end and bytes_left > 0:
            free_entries = engine.config.apply_backlog_max - len(self._handed)
            free_bytes = engine.config.apply_backlog_bytes_max - self._handed_bytes
            if free_entries <= 0 or free_bytes <= 0:
                return  # continues when apply has reduced the backlog

            start = engine.handed_over + 1
            last = min(end, engine.handed_over + free_entries)
            records = engine.log.read(start, last + 1, min(bytes_left, free_bytes))
            if not records:
                raise FatalError(f"group {engine.group}: committed entry {start} is not in the log")

            entries = []
            for data, index, term in records:
                try:
                    entries.append(decode_entry(engine.group, index, term, data))
                except ValueError as error:
                    raise FatalError(f"group {engine.group}: {error}") from error
                if not self._terms or self._terms[-1].term != term:
                    self._terms.append(_TermRun(index, term))
                self._handed.append((index, len(data)))
                self._handed_bytes += len(data)
                bytes_left -= len(data) + 1

            engine.handed_over = index_of(records[-1])
            self.sink.submit(engine.group, entries)

    def _may_collect(self) -> bool:
        """Whether committed entries may wait to be applied together with later entries."""
        engine = self.engine
        awaited = self._waiting or self._forwarded or self.reads.has_reads()
        if awaited or engine.commit_index - engine.handed_over > _UNAWAITED_ENTRIES_MAX:
            return False
        if engine.handed_over < self._due_index:  # a full backlog has delayed them already
            return False
        if self.hand_over_at == math.inf:
            self.hand_over_at = engine.now + _UNAWAITED_S
        return engine.now < self.hand_over_at

    def has_more_to_submit(self) -> bool:
        """Returns whether more committed entries could be submitted for apply right now."""
        engine = self.engine
        if engine.handed_over >= engine.commit_index or engine.now < self.hand_over_at < math.inf:
            return False
        return (
            len(self._handed) < engine.config.apply_backlog_max
            and self._handed_bytes < engine.config.apply_backlog_bytes_max
            and not engine.installing
            and engine.handed_over < min(engine.commit_index, engine.log.durable_index)
        )

    def note_applied(self, up_to_index: int, results: Mapping[int, Any]) -> None:
        """Records that the entries up to `up_to_index` are applied; resolves their proposals."""
        engine = self.engine
        if up_to_index > engine.handed_over:
            raise FatalError(
                f"group {engine.group}: entry {up_to_index} was applied, but only entries up to "
                f"{engine.handed_over} were handed over"
            )
        first = engine.applied_index + 1
        if up_to_index < first:
            return

        term_before = 0
        if self._terms and first > self._terms[0].first_index:
            term_before = self._term_of(first - 1)

        engine.applied_index = up_to_index
        while self._handed:
            index, data_bytes = self._handed[0]
            if index > up_to_index:
                break
            self._handed.popleft()
            self._handed_bytes -= data_bytes

        # Index and term identify an entry. If the term differs, another leader's entry has taken
        # the place of the proposal.
        for index in range(first, up_to_index + 1):
            for term, attempt in self._waiting.pop(index, ()):
                attempt.index = None
                if term == self._term_of(index):
                    attempt.end(Outcome.APPLIED, "", index, term, results.get(index))
                else:
                    attempt.end(Outcome.NOT_APPLIED, "leader-changed")

        if self._term_of(up_to_index) != term_before:
            self._refuse_overtaken(self._term_of(up_to_index))
        self._forget_old_terms()

    def note_installed(self, index: int, term: int) -> None:
        """Resets the applied index after a snapshot at `index` was installed.

        The results of the entries in it are unknown.
        """
        self.engine.applied_index = index
        self.engine.handed_over = index
        self._terms = [_TermRun(index, term)]
        self._handed.clear()
        self._handed_bytes = 0
        for passed in sorted(at for at in self._waiting if at <= index):
            for attempt_term, attempt in self._waiting.pop(passed):
                attempt.index = None
                attempt.end(Outcome.UNKNOWN, "answer-late", passed, attempt_term)
        self._refuse_overtaken(term)

    def _term_of(self, index: int) -> int:
        """The term of an entry that this process has submitted for apply."""
        return self._terms[bisect.bisect_right(self._terms, (index, 1 << 64)) - 1].term

    def _refuse_overtaken(self, term: int) -> None:
        """Refuses the waiting attempts of older terms, once an entry of `term` is committed.

        Every later leader has that entry, and terms never fall within a log. So no later leader can
        have an entry of an older term after it.
        """
        for attempts in list(self._waiting.values()):
            for attempt_term, attempt in list(attempts):
                if attempt_term < term:
                    attempt.end(Outcome.NOT_APPLIED, "leader-changed")

    def _forget_old_terms(self) -> None:
        before = bisect.bisect_right(self._terms, (self.engine.applied_index, 1 << 64)) - 1
        if before > 512:
            del self._terms[:before]
