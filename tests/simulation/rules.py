"""What must never happen, checked while it happens, from outside the engine wherever possible.

Owns the record of the whole cluster: every entry appended, every commit, and every answer. Each
check names its promise and raises Violation. Callbacks of futures swallow exceptions, so there the
violation is kept in `broken` and raised at the next step.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from quorepo.cluster.raft.configuration import voters_of
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.raft.messages import Message
from quorepo.cluster.state.machine.apply import Position
from quorepo.cluster.state.machine.commands import command_scope
from quorepo.cluster.state.machine.rewind_records import CLOCKS_AGREE_MS
from quorepo.cluster.state.machine.shared_entries import commands_in, results_in
from quorepo.internal.v1 import log_pb2
from simulation.events import Violation

if TYPE_CHECKING:
    from simulation.client import Attempt
    from simulation.node import Node


_EXPIRED = log_pb2.REJECTION_REASON_REQUEST_EXPIRED
_CLOCKS_AGREE_MS = 1001  # raft/log_time.py, and what rounding adds


def _lasting(answer: log_pb2.Result) -> log_pb2.Result:
    """The state keeps no REVERIFY, so a repeat may get other words."""
    if answer.rejection.reason == log_pb2.REJECTION_REASON_REVERIFY:
        return log_pb2.Result(rejection=log_pb2.Rejection(reason=answer.rejection.reason))
    return answer


class Rules:
    """The promises, over one schedule."""

    def __init__(self, groups: Sequence[int]) -> None:
        self.groups = groups
        self.nodes: dict[str, Node] = {}
        self.broken: list[str] = []
        self.entries: dict[tuple[int, int, int], tuple[bytes, int]] = {}
        self.second_entries: dict[tuple[int, int, int], tuple[bytes, int]] = {}  # after a revert
        self.committed: dict[tuple[int, int], Entry] = {}
        self.attempts: dict[tuple[int, bytes], list[Attempt]] = {}  # several: a shared entry
        self.commit_terms: dict[tuple[int, int], int] = {}  # of the leader that committed it
        self.committed_attempts: dict[tuple[int, bytes], int] = {}
        self.first_index: dict[tuple[int, bytes], int] = {}  # of each request id
        self.requests_of: dict[tuple[int, int], list[bytes]] = {}
        self.results: dict[tuple[int, int], bytes] = {}
        self.answers: dict[tuple[int, int], dict[bytes, log_pb2.Result]] = {}  # by request id
        self.late_answers: dict[tuple[int, bytes], log_pb2.Result] = {}
        self.counted_requests: set[tuple[int, bytes]] = set()
        self.revisions: dict[tuple[int, str], int] = {}
        self.counted = dict.fromkeys(groups, 1)  # up to where revisions were counted
        self.digests: dict[tuple[int, int], bytes] = {}
        self.leaders: dict[tuple[int, int], str] = {}
        self.votes: dict[tuple[int, int, str], str] = {}
        self.electors: dict[tuple[int, int], frozenset[str]] = {}  # the voters when a term began
        self.commits: dict[tuple[int, str], tuple[int, int, frozenset[str]]] = {}
        self.acknowledged = dict.fromkeys(groups, 0)  # highest index that a client was told
        self.seen = dict.fromkeys(groups, 0)  # highest applied index that a read was served from
        self._known_voters: dict[int, tuple[log_pb2.Configuration, frozenset[str]]] = {}
        self.reads = 0
        self.may_expire = False  # clocks are stepped by more than the exactly-once window

    def fail(self, what: str) -> None:
        self.broken.append(what)

    def raise_broken(self) -> None:
        if self.broken:
            raise Violation(self.broken[0])

    # ---- logs

    def check_append(
        self, node: Node, group: int, record: tuple[bytes, int, int], before: int
    ) -> None:
        """Log matching: (index, term) decides the entry and everything before it (Raft 5.3)."""
        data, index, term = record
        if index > 1 and (group, index, term) not in self.entries:  # the first is in every log
            self._check_time(node, (group, term), index, data)
        known = self.entries.setdefault((group, index, term), (data, before))
        if known != (data, before) and node.is_reverted and node.raft(group).engine.is_leader:
            # It cannot know yet that it has used this index. No other node may take the entry.
            self.second_entries[group, index, term] = (data, before)
        elif known != (data, before):
            raise Violation(f"log matching: {node} has another entry {index} of term {term}")
        if data[0] == 0 and index > 1 and (missing := node.missing(group, data[9:])):
            raise Violation(f"packs: {node} has entry {index} without {len(missing)} packs")

    def _check_time(self, node: Node, led: tuple[int, int], index: int, data: bytes) -> None:
        """Checks that an entry's time is not later than a majority's clocks have ever shown:
        virtual time plus each clock's largest step. The majority may be of the current voters or of
        the leader's electors, since it may not have heard the current voters yet."""
        if led not in self.electors:  # its first entry comes with the term
            self.electors[led] = voters_of(node.raft(led[0]).engine.history.current)
        ahead_ms = int.from_bytes(data[1:9], "big") - node.true_ms() - _CLOCKS_AGREE_MS
        if ahead_ms <= 0:
            return
        voters = voters_of(node.raft(led[0]).engine.history.current)
        if ahead_ms > max(map(self._furthest_step_ms, (voters, self.electors[led]))):
            raise Violation(f"clocks: {node} dates entry {index} {ahead_ms} ms ahead")

    def _furthest_step_ms(self, voters: frozenset[str]) -> int:
        """That a majority of them took, at least."""
        steps = sorted((self.nodes[voter].furthest_step_ms for voter in voters), reverse=True)
        return steps[len(steps) // 2]

    def check_truncate(self, node: Node, group: int, index: int) -> None:
        """Checks that no leader removes a committed entry that it must have. A leader of a term
        before the commit is exempt, since its messages may arrive late (seed 453327890061)."""
        entry = self.committed.get((group, index))
        has_to = node.raft(group).engine.current_term >= self.commit_terms.get((group, index), 0)
        if entry is not None and has_to and node.journal.term_at(group, index) == entry.term:
            raise Violation(f"truncation: {node} removes entry {index}, which is committed")

    def check_restart(self, node: Node, group: int, index: int, term: int) -> None:
        """A log begins anew behind a committed entry, whose state is in force on this replica."""
        entry = self.committed.get((group, index))
        if entry is None or entry.term != term:
            raise Violation(f"snapshots: {node} begins at {index} of term {term}: {entry}")
        if node.journal.term_at(group, index) == term:
            raise Violation(f"snapshots: {node} drops a log that has entry {index} of term {term}")
        if index < node.first(group):
            raise Violation(f"snapshots: {node} drops a log that begins after entry {index}")
        if node.states[group].position.applied_index < index:
            raise Violation(f"snapshots: {node} begins its log at {index} before it has the state")

    def note_committed(self, node: Node, entry: Entry) -> None:
        """A node hands an entry over to apply."""
        group, index = key = (entry.group, entry.index)
        if node.durable[group].get(index) != entry.term:
            raise Violation(f"durability: {node} applies entry {index}, which its disk lacks")
        known = self.committed.get(key)
        if known is not None:
            if known != entry:
                raise Violation(f"agreement: {node} committed {entry}, another {known}")
            return
        self.committed[key] = entry
        if entry.kind != "command":
            return
        attempts = self.attempts.get((group, entry.data))
        if attempts is None:
            raise Violation(f"invention: {entry} was never proposed")
        before = self.committed_attempts.setdefault((group, entry.data), index)
        if before != index:
            raise Violation(f"exactly once: {attempts[0]} is entry {before} and {index}")
        for attempt in attempts:
            if attempt.verdict == "not applied":
                raise Violation(f"verdicts: {attempt} was refused and is committed as {index}")
            self.first_index.setdefault((group, attempt.request.id), index)
        self.requests_of[key] = [attempt.request.id for attempt in attempts]

    # ---- state

    def note_results(
        self, group: int, first: int, results: Sequence[log_pb2.Result | None]
    ) -> None:
        """Every replica gets the same result, a repeated request the one it had."""
        for index, result in enumerate(results, first):
            if result is None:
                continue
            data = result.SerializeToString(deterministic=True)
            known = self.results.get((group, index))
            if known is not None:
                if known != data:
                    raise Violation(f"state: two replicas have different results of {index}")
                continue
            self.results[group, index] = data
            ids = self.requests_of[group, index]
            self.answers[group, index] = dict(
                zip(ids, map(_lasting, results_in(result)), strict=True)
            )
            for request_id, answer in self.answers[group, index].items():
                self._check_answer(group, index, request_id, answer)
        self._check_revisions(group)

    def check_log_time(self, node: Node, before: Position, after: Position) -> None:
        """Log time goes back only by the admin's command, and only to a majority's time."""
        if after.log_time_ms >= before.log_time_ms:
            return
        group, last = after.group, after.applied_index
        if not any(self._rewinds(group, at) for at in range(before.applied_index + 1, last + 1)):
            raise Violation(f"clocks: log time of {node} goes back at {after}")
        if after.log_time_ms < self.committed[group, last].time_ms - CLOCKS_AGREE_MS:
            raise Violation(f"clocks: log time of {node} is behind a majority's at {after}")

    def _rewinds(self, group: int, index: int) -> bool:
        entry = self.committed[group, index]
        is_command = entry.kind == "command"
        return is_command and log_pb2.Command.FromString(entry.data).HasField("rewind_time")

    def first_answer(self, group: int, request_id: bytes) -> log_pb2.Result | None:
        """What the first entry with this request gave it, if any replica has told of that."""
        return self.answers.get((group, self.first_index[group, request_id]), {}).get(request_id)

    def _check_answer(
        self, group: int, index: int, request_id: bytes, answer: log_pb2.Result
    ) -> None:
        if answer.rejection.reason == _EXPIRED:
            if not self.may_expire:
                raise Violation(f"clocks: entry {index} was refused as expired")
            return
        first = self.first_answer(group, request_id) or answer
        if first.rejection.reason == _EXPIRED:  # it may come inside the window later
            first = self.late_answers.setdefault((group, request_id), answer)
        if first != answer and not self._rewinds(group, index):
            original = self.first_index[group, request_id]
            raise Violation(f"exactly once: entry {index} repeats {original}, otherwise")

    def _check_revisions(self, group: int) -> None:
        """In the order of the log. What a replica applied right before its end, and no other one
        ever told of, has no result here: then the rest can't be counted (60861141849)."""
        index = self.counted[group]
        while (entry := self.committed.get((group, index + 1))) is not None:
            index += 1
            if entry.kind != "command":
                continue
            answers = self.answers.get((group, index))
            if answers is None:
                return
            for command in commands_in(log_pb2.Command.FromString(entry.data)):
                key, answer = (group, command.request_id), answers[command.request_id]
                if key not in self.counted_requests and answer.rejection.reason != _EXPIRED:
                    self.counted_requests.add(key)
                    self._note_revision(group, index, command, answer)
            self.counted[group] = index

    def _note_revision(
        self, group: int, index: int, command: log_pb2.Command, result: log_pb2.Result
    ) -> None:
        """A repository's revision advances by one with every effective transaction."""
        if result.WhichOneof("kind") == "repository":
            repository, revision = command.replace_packs.repository_id, result.repository.revision
            effective = True
        elif result.WhichOneof("kind") == "transaction":
            repository, revision = command.transaction.repository_id, result.transaction.revision
            effective = any(ref.status == log_pb2.REF_STATUS_OK for ref in result.transaction.refs)
        else:
            return
        expected = self.revisions.get((group, repository), 0) + effective
        if effective and revision.counter != expected:
            raise Violation(
                f"exactly once: entry {index} made revision {revision.counter} "
                f"of {repository}, {expected} was next"
            )
        self.revisions[group, repository] = expected

    def note_digest(self, node: Node, group: int, index: int, digest: bytes) -> None:
        """Equal state at equal index."""
        if self.digests.setdefault((group, index), digest) != digest:
            raise Violation(f"state: {node} differs from another replica at {index}")

    # ---- what is said

    def check_message(self, node: Node, to: str, group: int, message: Message) -> None:
        """What a replica says is on its disk before it says so, and is not taken back."""
        kind = message["type"]
        if kind == "append_reply":
            index = message["next_index"] - 1
            if (
                message["success"]
                and index not in node.durable[group]
                and index >= node.first(group)
            ):
                raise Violation(f"durability: {node} acknowledges {index}, which its disk lacks")
        elif kind == "vote_granted":
            key = (group, message["term"], node.replica_id)
            if self.votes.setdefault(key, to) != to:
                raise Violation(f"votes: {node} votes for {self.votes[key]} and {to} in {key}")
            if node.durable_vote(group) != (message["term"], to):
                raise Violation(f"votes: {node} votes before its vote is durable")
        elif kind == "append_entries":
            if node.durable_vote(group)[0] < message["term"]:
                raise Violation(f"votes: {node} leads a term that its disk does not have")
            index = message["commit_index"]
            if index not in node.durable[group] and index >= node.first(group):
                raise Violation(f"durability: {node} says {index} is committed, its disk lacks it")

    # ---- after every step of a node

    def check_step(self, node: Node) -> None:
        self.raise_broken()
        for group in self.groups:
            raft = node.raft(group)
            before = node.commit_seen[group]
            if raft.engine.commit_index < before:
                raise Violation(
                    f"commit: {node} goes back from {before} to {raft.engine.commit_index}"
                )
            node.commit_seen[group] = raft.engine.commit_index
            if raft.engine.is_leader:
                self._check_leader(node, group, raft)

    def _check_leader(self, node: Node, group: int, raft: Any) -> None:
        term = raft.engine.current_term
        key = (group, term)
        leader = self.leaders.get(key)
        if leader is None:
            self.leaders[key] = node.replica_id
            voters = voters_of(raft.engine.history.current)
            votes = {v for v in voters if self.votes.get((*key, v)) == node.replica_id}
            if 2 * len(votes | {node.replica_id} & voters) <= len(voters):
                raise Violation(f"votes: {node} leads term {term} with votes of {sorted(votes)}")
        elif leader != node.replica_id:
            raise Violation(f"one leader: {leader} and {node} lead term {term} of group {group}")
        self._check_commit(node, group, raft)
        self._check_changes(node, group, raft)
        self._check_match(node, group, raft, term)

    def _check_commit(self, node: Node, group: int, raft: Any) -> None:
        """A majority of its voters has durably what a leader commits, and it commits its own."""
        index, term = raft.engine.commit_index, raft.engine.current_term
        voters = self._voters(raft.engine.history.current)
        place = (group, node.replica_id)
        before = self.commits.get(place)
        self.commits[place] = (term, index, voters)
        if before is None or before[0] != term or index <= before[1]:
            return
        no_op = raft.engine.no_op_index
        if no_op is None or index < no_op:
            raise Violation(f"commit: {node} counts entry {index} of an older term (Raft 5.4.2)")
        for committed in range(before[1] + 1, index + 1):
            self.commit_terms.setdefault((group, committed), term)
        entry_term = node.journal.term_at(group, index)
        holders = {
            other.replica_id
            for other in self.nodes.values()
            if other.durable[group].get(index) == entry_term or index < other.installed[group]
        }
        # The members may have changed in the same turn, after the commit.
        if not any(2 * len(holders & those) > len(those) for those in (voters, before[2])):
            raise Violation(f"commit: {node} commits {index}, which only {sorted(holders)} store")

    def _voters(self, configuration: log_pb2.Configuration) -> frozenset[str]:
        """`voters_of`, of each configuration once: no id twice, none that was ever removed."""
        known = self._known_voters.get(id(configuration))
        if known is None or known[0] is not configuration:
            ids = [replica.replica_id for replica in configuration.replicas]
            if len(set(ids)) < len(ids) or set(ids) & set(configuration.removed_replica_ids):
                raise Violation(f"membership: an id counts twice or came back: {configuration}")
            known = (configuration, voters_of(configuration))
            self._known_voters[id(configuration)] = known
        return known[1]

    def _check_match(self, node: Node, group: int, raft: Any, term: int) -> None:
        """What a leader believes to be on a follower's disk is there, while the follower is in
        its term: afterwards another leader may have changed it."""
        for peer, index in raft.engine.match_index.items():
            other = self.nodes[peer.id]
            if index < 2 or other.wiped or other.is_reverted:
                continue
            if other.durable_vote(group)[0] != term:
                continue
            if index < max(node.first(group), other.first(group)):
                continue
            if other.durable[group].get(index) != node.journal.term_at(group, index):
                raise Violation(f"replication: {node} believes that {other} stores entry {index}")

    def _check_changes(self, node: Node, group: int, raft: Any) -> None:
        """One uncommitted change at a time, none before the leader knows what is committed."""
        own = [
            index for index, term in node.changes[group].items() if term == raft.engine.current_term
        ]
        uncommitted = [index for index in own if index > raft.engine.commit_index]
        if len(uncommitted) > 1:
            raise Violation(f"membership: {node} has two changes under way: {uncommitted}")
        if own and raft.engine.commit_index < (raft.engine.no_op_index or 0):
            raise Violation(f"membership: {node} changes members before its no-op is committed")

    def check_configuration(self, node: Node, group: int) -> None:
        """In force is the newest configuration of the log, committed or not."""
        raft = node.raft(group)
        newest = max(node.changes[group], default=0)
        if newest > raft.engine.history.current_index:
            raise Violation(f"membership: {node} ignores the configuration at {newest}")

    # ---- reads

    def begin_read(self, group: int) -> tuple[int, int]:
        return self.acknowledged[group], self.seen[group]

    def end_read(self, node: Node, group: int, began: tuple[int, int], index: int, lag) -> None:
        """A read sees what was acknowledged, and what other reads had seen, before it began.

        A partial read may miss entries of the repositories that its `lag` names.
        """
        applied = node.states[group].position.applied_index
        self.reads += 1
        misses = applied < max(index, *began)
        if lag is not None:
            entries = (
                self.committed.get((group, i + 1)) for i in range(applied, max(index, *began))
            )
            commands = (
                log_pb2.Command.FromString(e.data) for e in entries if e and e.kind == "command"
            )
            misses = "*" not in lag.scopes and bool(
                set(map(command_scope, commands)) - lag.scopes - {""}
            )
        if misses or index < began[0]:
            self.fail(
                f"linearizability: a read at {node} got index {index} and state {applied}; "
                f"acknowledged before {began[0]}, seen by reads before {began[1]}"
            )
        self.seen[group] = max(self.seen[group], applied)
