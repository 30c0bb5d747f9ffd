"""What must never happen in a simulated Raft cluster; checked all the time.

One leader per term, elected by votes of a majority. A majority stores what is committed, and a disk
what its replica says of it. One change of members at a time. At rest equal states, and every
verdict true. raft_cluster.py decides what happens when.
"""

import collections
from collections.abc import Sequence
from typing import TYPE_CHECKING

from quorepo.cluster.raft.configuration import voters_of
from quorepo.cluster.raft.interface import Entry, Outcome
from quorepo.cluster.raft.journal import term_of
from quorepo.internal.v1 import log_pb2, peer_pb2
from support.raft.raft_disk import Violation

if TYPE_CHECKING:
    from support.raft.raft_cluster import Node, Proposed


class Rules:
    """The part of a cluster that watches it."""

    nodes: dict[str, Node]
    groups: tuple[int, ...]
    founding: log_pb2.Configuration
    proposed: list[Proposed]

    def __init__(self) -> None:
        self.majority_is_founders = True  # False: members change, or a test speaks for them
        self.leaders: dict[tuple[int, int], str] = {}  # by group and term
        self.last_commit: dict[tuple[int, int], tuple[int, frozenset[str]]] = {}
        self.first_commit: dict[tuple[int, int], int] = {}  # of each leader
        self.votes: dict[tuple[int, int, str], str] = {}  # by group, term and voter
        self.committed: dict[tuple[int, int], Entry] = {}

    def alive(self) -> list[Node]:
        """The nodes that run."""
        raise NotImplementedError

    def note_committed(self, node: Node, entry: Entry) -> None:
        key = (entry.group, entry.index)
        if key not in self.committed:
            self._check_stored_by_majority(entry)
        known = self.committed.setdefault(key, entry)
        if known != entry:
            raise Violation(f"{node} has {entry} committed where another has {known}")

    def _check_promise(self, sender: Node, to_replica: str, message: peer_pb2.GroupMessage) -> None:
        """What a replica says must be on its disk before it says so, and must not be taken back."""
        durable = sender.disk.entries.get(message.group, [])
        kind = message.WhichOneof("kind")
        if kind == "vote_granted":
            key = (message.group, message.term, sender.replica_id)
            if self.votes.setdefault(key, to_replica) != to_replica:
                raise Violation(f"{sender} votes for {self.votes[key]} and {to_replica} in {key}")
            term, voted_for = sender.disk.votes.get(message.group, (0, None))
            if term < message.term or (term == message.term and voted_for != to_replica):
                raise Violation(f"{sender} votes before its vote is durable")
        elif kind == "append_reply" and message.append_reply.success:
            if message.append_reply.next_index - 1 > len(durable):
                raise Violation(f"{sender} acknowledges what its disk does not have: {message}")
        elif kind == "append_entries" and message.append_entries.commit_index > len(durable):
            raise Violation(f"{sender} commits what its disk does not have: {message}")
        if message.term > sender.disk.votes.get(message.group, (0, None))[0] and kind not in (
            "pre_vote_granted",
        ):
            raise Violation(f"{sender} speaks in a term that its disk does not have: {message}")

    def _check_stored_by_majority(self, entry: Entry) -> None:
        """At the moment an entry is first known as committed, a majority has it durably."""
        if not self.majority_is_founders:
            return
        holders = 0
        for replica in self.founding.replicas:
            log = self.nodes[replica.replica_id].disk.entries.get(entry.group, [])
            holders += len(log) >= entry.index and term_of(log[entry.index - 1]) == entry.term
        if 2 * holders <= len(self.founding.replicas):
            raise Violation(f"{entry} is committed and on {holders} disks only")

    def _check_leaders(self, node: Node) -> None:
        for number in self.groups:
            group = node.group(number)
            if not group.engine.is_leader:
                continue
            key = (number, group.engine.current_term)
            if key not in self.leaders:
                self._check_elected_by_majority(node, key)
            if self.leaders.setdefault(key, node.replica_id) != node.replica_id:
                raise Violation(f"two leaders in term {key}: {self.leaders[key]} and {node}")
            # Raft 5.4.2: only entries of its own term are committed by counting.
            known = self.first_commit.setdefault(key, group.engine.commit_index)
            if known < group.engine.commit_index < (group.engine.no_op_index or 0):
                raise Violation(f"{node} committed {group.engine.commit_index} of an older term")
            self._check_match_indexes(node, number)
            self._check_commit(node, number)
            self._check_changes(node, number)

    def _check_changes(self, node: Node, group: int) -> None:
        """One uncommitted change at a time, none before the leader knows what is committed."""
        if self.majority_is_founders:
            return
        raft = node.group(group)
        changes = [
            (index, term, data) for data, index, term in node.journal.log(group) if data[0] == 2
        ]
        open_terms = [term for index, term, _ in changes if index > raft.engine.commit_index]
        if len(open_terms) > 1 and raft.engine.current_term in open_terms:
            # Two of older terms are possible: the first was committed, this leader was not told.
            raise Violation(f"{node} has two changes under way")
        own = any(term == raft.engine.current_term for _, term, _ in changes)
        if own and raft.engine.commit_index < (raft.engine.no_op_index or 0):
            raise Violation(f"{node} changed members before it knew what is committed")

    def _check_configuration(self, node: Node) -> None:
        if self.majority_is_founders:
            return
        for group in self.groups:
            changes = [data for data, _, _ in node.journal.log(group) if data[0] == 2]
            newest = changes[-1][9:] if changes else self.founding.SerializeToString()
            in_force = node.group(group).engine.history.current
            if in_force != log_pb2.Configuration.FromString(newest):
                raise Violation(f"{node} has another configuration in force than its log")

    def _check_elected_by_majority(self, node: Node, key: tuple[int, int]) -> None:
        if not self.majority_is_founders:
            return
        votes = 1
        for replica in self.founding.replicas:
            if replica.replica_id != node.replica_id:
                votes += self.votes.get((*key, replica.replica_id)) == node.replica_id
        if 2 * votes <= len(self.founding.replicas):
            raise Violation(f"{node} leads {key} with {votes} votes")

    def _check_commit(self, node: Node, group: int) -> None:
        """When a leader's commit index moves, a majority of its voters has the entry durably."""
        raft = node.group(group)
        index, voters = raft.engine.commit_index, voters_of(raft.engine.history.current)
        key = (group, raft.engine.current_term)
        before, voters_before = self.last_commit.get(key, (index, voters))
        self.last_commit[key] = (index, voters)
        if index <= max(before, 1):
            return
        entry = node.journal.log(group)[index - 1]
        holders = {
            other.replica_id
            for other in self.nodes.values()
            if entry in other.disk.entries.get(group, [])[index - 1 : index]
        }
        # The members may have changed in the same turn, after the commit.
        if not any(2 * len(holders & those) > len(those) for those in (voters, voters_before)):
            raise Violation(f"{node} committed entry {index}, stored by {sorted(holders)} only")

    def _check_match_indexes(self, node: Node, group: int) -> None:
        """What a leader believes to be on a follower's disk is there, while the follower is in its
        term: afterwards another leader may have changed it."""
        raft = node.group(group)
        log = node.journal.log(group)
        for peer, index in raft.engine.match_index.items():
            if index == 0:
                continue
            disk = self.nodes[peer.id].disk
            if disk.votes.get(group, (0, None))[0] != raft.engine.current_term:
                continue
            stored = disk.entries.get(group, [])
            if len(stored) < index or stored[index - 1] != log[index - 1]:
                raise Violation(f"{node} believes that {peer} stores entry {index}")

    def check_at_rest(self, group: int = 1, members: Sequence[Node] | None = None) -> None:
        """After healing: everybody has the same state, and every verdict was true."""
        members = members or list(self.nodes.values())
        states = {node.replica_id: node.disk.state[group] for node in members}
        longest = max(states.values(), key=len)
        for replica_id, state in states.items():
            if state != longest:
                raise Violation(f"{replica_id} has applied {len(state)} of {len(longest)}")
        names = collections.Counter(e.data for e in longest if e.kind == "command")
        for proposed in self.proposed:
            if proposed.group != group:
                continue
            times = names[proposed.command.encode()]
            if times > 1:
                raise Violation(f"{proposed} was applied {times} times")
            if proposed.verdict is None:
                continue
            outcome = proposed.verdict.outcome
            if outcome is Outcome.APPLIED and times != 1:
                raise Violation(f"acknowledged {proposed} was applied {times} times")
            if outcome is Outcome.NOT_APPLIED and times:
                raise Violation(f"refused {proposed} was applied")
        for node in self.alive():
            self.check_packs(node)

    def check_packs(self, node: Node) -> None:
        """Whoever has the log has the packs."""
        for group in self.groups:
            for data, index, _ in node.journal.log(group):
                if data[0] == 0 and node.missing(group, data[9:]):
                    raise Violation(f"{node} has entry {index} without its packs")
