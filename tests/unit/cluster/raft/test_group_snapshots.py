"""While a replica's state is switched to a snapshot: nothing is taken, nothing handed over.

The simulator hardly ever meets a leader whose log reaches back in that short time, so these two are
pinned here (simulation/mutations.py, NARROW).
"""

from collections.abc import Sequence

import pytest
from support.raft.raft_cluster import Cluster, Node

from quorepo.cluster.raft.interface import Entry, Outcome


class Recorder:
    """ApplySink."""

    def __init__(self) -> None:
        self.indexes: list[int] = []

    def submit(self, group: int, entries: Sequence[Entry]) -> None:
        self.indexes += [entry.index for entry in entries]


def follower_that_switches(cluster: Cluster) -> tuple[Node, Node]:
    """The leader, and a follower that has begun to put a later snapshot into force."""
    leader = cluster.wait_for_leader()
    assert cluster.apply(leader, "before").outcome is Outcome.APPLIED
    cluster.run(1.0)
    follower = next(node for node in cluster.alive() if node is not leader)
    raft = follower.group()
    assert raft.snapshots.begin_install(raft.engine.commit_index + 100, raft.engine.current_term)
    return leader, follower


def test_entries_are_not_appended_while_a_snapshot_is_installed() -> None:
    cluster = Cluster(1)
    leader, follower = follower_that_switches(cluster)
    last_index = follower.group().log.last_index
    assert cluster.apply(leader, "meanwhile").outcome is Outcome.APPLIED  # by the others
    cluster.run(2.0)
    assert follower.group().log.last_index == last_index
    assert cluster.leader() is leader  # it was heard all the time
    follower.group().engine.installing = False
    cluster.run(2.0)
    cluster.check_at_rest()


def test_follower_adopts_a_snapshots_later_term_when_it_begins_to_install_it() -> None:
    """A replica that heard of the term by the snapshot alone was refused at its next start: its log
    began in a later term than its vote file knew."""
    cluster = Cluster(3)
    leader = cluster.wait_for_leader()
    follower = next(node for node in cluster.alive() if node is not leader)
    raft = follower.group()
    term = raft.engine.current_term + 1
    assert raft.snapshots.begin_install(raft.engine.commit_index + 100, term)
    assert raft.engine.current_term == term


def test_entries_are_not_applied_while_a_snapshot_is_installed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster(2)
    _, follower = follower_that_switches(cluster)
    raft, sink = follower.group(), Recorder()
    monkeypatch.setattr(raft.commands, "sink", sink)
    raft.engine.handed_over = raft.engine.commit_index - 1  # as with an apply that is slow
    raft.commands.submit_committed()
    raft.engine.now += 1.0  # longer than it waits for more
    raft.commands.submit_committed()
    assert sink.indexes == []
    raft.engine.installing = False
    raft.commands.submit_committed()
    raft.engine.now += 1.0  # nobody waits for it: it may wait for more for a moment
    raft.commands.submit_committed()
    assert sink.indexes == [raft.engine.commit_index]
