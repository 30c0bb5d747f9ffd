"""A machine that is reverted with its memory stops, and nothing else looks like a revert."""

import logging

import pytest
from support.raft.raft_cluster import Cluster, Node

from quorepo.cluster.raft.interface import Outcome
from quorepo.cluster.raft.reverts import DivergedLog, Reverted
from quorepo.internal.v1 import peer_pb2

KEPT_INDEX = 3  # the first entry, the leader's no-op, and one command


class RevertingCluster(Cluster):
    """Records all messages. Those of the `older` nodes, and to them, lack the fields of 0.14.0."""

    def __init__(self, voters=3):
        super().__init__(3, voters=voters)
        self.sent = []
        self.older = set()
        self.drops_appends = False
        self.first = self.wait_for_leader()
        self.others = [node for node in self.alive() if node is not self.first]
        assert self.apply(self.first, "kept").index == KEPT_INDEX

    def carry(self, sender, to_replica, messages):
        if self.drops_appends:
            messages = [one for one in messages if not one.HasField("append_entries")]
        for message in messages:
            if self.older & {sender.replica_id, to_replica}:
                message.last_index = message.last_term = message.last_checksum = 0
                if message.HasField("append_entries"):
                    message.append_entries.prev_checksum = 0
                if message.HasField("term_notice"):
                    message.term_notice.ClearField("reminder")
            self.sent.append((sender.replica_id, to_replica, message))
        super().carry(sender, to_replica, messages)

    def _check_match_indexes(self, node, group):
        """Accepts that a follower has less than it acknowledged."""

    def write(self, *names):
        for name in names:
            assert self.apply(self.first, name).outcome is Outcome.APPLIED
        self.run(0.3)

    def write_to_minority(self, follower, *names):
        """Lets only `follower` acknowledge the commands. The others stay among themselves."""
        rest = [node for node in self.others if node is not follower]
        self.partition([self.first, follower], rest)
        self.run(0.01)
        for name in names:
            self.propose(self.first, name)
        self.run(0.1)
        assert self.commands_of(follower) == ["kept", *names]

    def revert(self, node: Node, *, grows_by=0):
        """Cuts all links, and takes the running node back to the time of the command "kept"."""
        self.partition()
        self.run(0.01)
        raft = node.group()
        engine = raft.engine
        raft.log.truncate_from(KEPT_INDEX + 1, 0)
        node.journal.sync()
        del node.disk.state[1][KEPT_INDEX:]
        engine.commit_index = engine.handed_over = engine.applied_index = KEPT_INDEX
        for peer in engine.match_index:
            engine.match_index[peer], engine.next_index[peer] = KEPT_INDEX, KEPT_INDEX + 1

        proposed = [self.propose(node, f"later {number}") for number in range(grows_by)]
        self.run(0.01)
        assert raft.log.last_index == KEPT_INDEX + grows_by
        return proposed

    def commands_of(self, node):
        return [data[9:].decode() for data, _, _ in node.journal.log(1) if data[0] == 0]


@pytest.fixture
def cluster():
    return RevertingCluster()


def deliver(node, sender, message):
    node.host.deliver(sender, [message])
    node.host.step()


@pytest.mark.parametrize("grows_by", [0, 1, 2, 5])
@pytest.mark.parametrize("has_stepped_down", [False, True])
def test_leader_reverted_to_a_vm_snapshot_stops_before_it_commits_or_reads(
    cluster, grows_by, has_stepped_down
):
    leader = cluster.first
    cluster.write("forgotten 1", "forgotten 2")
    proposed = cluster.revert(leader, grows_by=grows_by)
    if has_stepped_down:
        cluster.run_until(lambda: not leader.group().engine.is_leader)
    read = cluster.read(leader)

    cluster.heal()
    with pytest.raises(Reverted, match="forgotten entry 5 of group 1"):
        cluster.run(5)
    assert not read.done()
    assert not any(one.verdict for one in proposed)
    for other in cluster.others:
        assert cluster.commands_of(other) == ["kept", "forgotten 1", "forgotten 2"]


@pytest.mark.parametrize(
    "answer",
    [
        {"append_reply": {"success": True, "next_index": 5, "prev_log_index": 3}},
        {"leadership_pong": {"round": 1}},
        {"read_index_request": {"read_id": 1}},
        {"forward": {"forward_id": 1, "data": b"forwarded"}},
        {"vote_granted": {}},
    ],
    ids=lambda answer: next(iter(answer)),
)
def test_reverted_leader_does_not_count_a_reply_from_before_the_revert(cluster, answer):
    """A follower's stream survives the revert if nothing on it had arrived since the snapshot."""
    leader, follower = cluster.first, cluster.others[0]
    cluster.write("forgotten")
    last = next(message for sender, _, message in cluster.sent[::-1] if sender == str(follower))
    message = peer_pb2.GroupMessage(**answer)
    for name in ("group", "term", "last_index", "last_term", "last_checksum"):
        setattr(message, name, getattr(last, name))

    cluster.revert(leader, grows_by=1)
    with pytest.raises(Reverted):
        deliver(leader, follower.replica_id, message)
    assert leader.group().engine.commit_index == KEPT_INDEX


@pytest.mark.parametrize("has_previous_entry", [False, True])
def test_follower_appends_nothing_after_an_entry_that_the_reverted_leader_lost(
    cluster, has_previous_entry
):
    leader, follower = cluster.first, cluster.others[0]
    cluster.write("forgotten")
    cluster.revert(leader, grows_by=2)
    log = leader.group().log
    prev = KEPT_INDEX + has_previous_entry
    append = peer_pb2.AppendEntries(
        prev_log_index=prev, prev_log_term=log.last_term, prev_checksum=log.checksum_at(prev)
    )
    for data, index, term in leader.journal.log(1)[prev:]:
        append.entries.add(data=data, index=index, term=term)

    message = peer_pb2.GroupMessage(group=1, term=log.last_term, append_entries=append)
    deliver(follower, leader.replica_id, message)
    assert cluster.commands_of(follower) == ["kept", "forgotten"]


@pytest.mark.parametrize("grows_by", [0, 3])
def test_a_reverted_leader_stops_when_it_meets_its_successor(cluster, grows_by):
    cluster.write("forgotten")
    cluster.revert(cluster.first, grows_by=grows_by)
    cluster.partition(cluster.others)
    cluster.run_until(lambda: cluster.leader() in cluster.others)
    assert cluster.apply(cluster.leader(), "goes on").outcome is Outcome.APPLIED

    cluster.heal()
    with pytest.raises(Reverted):
        cluster.run(5)


def test_a_reverted_leader_stops_when_it_is_sent_an_entry_that_it_wrote(cluster):
    leader, successor = cluster.first, cluster.others[0]
    cluster.write("forgotten")
    cluster.revert(leader)
    log = successor.group().log
    append = peer_pb2.AppendEntries(
        prev_log_index=KEPT_INDEX,
        prev_log_term=log.last_term,
        prev_checksum=log.checksum_at(KEPT_INDEX),
    )
    data, index, term = successor.journal.log(1)[KEPT_INDEX]
    append.entries.add(data=data, index=index, term=term)

    message = peer_pb2.GroupMessage(group=1, term=term + 1, append_entries=append)
    with pytest.raises(Reverted):
        deliver(leader, successor.replica_id, message)


def test_a_reverted_and_restarted_leader_gets_no_vote_with_its_longer_log(cluster, caplog):
    """It no longer knows that it wrote both entries."""
    leader = cluster.first
    cluster.write("forgotten")
    cluster.revert(leader, grows_by=3)
    cluster.crash(leader, power=False)
    cluster.restart(leader)
    term = leader.group().engine.current_term

    cluster.partition([leader, cluster.others[0]])
    cluster.run(20)
    assert leader.group().engine.current_term == term
    assert caplog.text.count("another history") == 1
    assert leader.host.status(1).other_histories == (cluster.others[0].replica_id,)

    cluster.heal()
    with pytest.raises(DivergedLog, match="another entry 4") as stopped:
        cluster.run(5)
    assert stopped.value.peer == cluster.leader().replica_id
    assert cluster.commands_of(leader) == ["kept", "later 0", "later 1", "later 2"]


def test_replica_is_reported_as_diverged_until_its_log_checksum_matches(cluster):
    node, peer = cluster.others
    own = node.group().log.last_entry
    reported = []
    for checksum in (own.checksum ^ 1, own.checksum):
        message = peer_pb2.GroupMessage(
            group=1,
            term=own.term,
            last_index=own.index,
            last_term=own.term,
            last_checksum=checksum,
            term_notice={},
        )
        deliver(node, peer.replica_id, message)
        cluster.run(0.3)  # until the status is published
        reported.append(node.host.status(1).other_histories)

    assert reported == [(peer.replica_id,), ()]


def test_a_reverted_follower_stops_as_soon_as_it_is_connected(cluster):
    follower = cluster.others[0]
    cluster.write("forgotten")
    cluster.revert(follower)
    cluster.sent.clear()

    cluster.heal()
    with pytest.raises(Reverted, match="it acknowledged entry 4, and its log ends at 3"):
        cluster.run(5)
    assert not any(message.HasField("append_reply") for sender, _, message in cluster.sent
                   if sender == follower.replica_id)  # fmt: skip


def test_a_follower_that_forgot_an_uncommitted_entry_stops():
    """The leader still counts its acknowledgement towards a majority."""
    cluster = RevertingCluster(voters=5)
    follower = cluster.others[0]
    cluster.write_to_minority(follower, "forgotten")
    cluster.revert(follower)

    cluster.partition([cluster.first, follower])
    with pytest.raises(Reverted):
        cluster.run(5)


def replace_first_leader(cluster):
    """Returns the first leader's uncommitted entries, after a later leader has replaced them."""
    cluster.partition(cluster.others)
    cluster.run(0.01)
    for number in range(6):
        cluster.propose(cluster.first, f"replaced {number}")
    cluster.run_until(lambda: cluster.leader() in cluster.others)
    return cluster.first.journal.log(1)[KEPT_INDEX:]


def revert_to_longer_log(cluster, entries):
    """Gives the first leader its replaced entries back. It has heard of the new term again."""
    cluster.revert(cluster.first)
    for entry in entries:
        cluster.first.group().log.append(*entry)
    cluster.first.journal.sync()


@pytest.mark.parametrize("has_later_term", [False, True])
def test_reverted_replica_that_lost_a_committed_entry_stops_although_its_log_is_longer(
    cluster, has_later_term
):
    replaced = replace_first_leader(cluster)
    leader = cluster.leader()
    cluster.heal()
    assert cluster.apply(leader, "forgotten").index == 5
    cluster.run(1)

    revert_to_longer_log(cluster, replaced)
    if has_later_term:
        for node in (leader, cluster.first):
            node.group().elections.step_down(3)
    cluster.heal()
    with pytest.raises(Reverted, match="acknowledged entry 5 of term 2, and has one of term 1"):
        cluster.run(5)


def test_reverted_replica_that_lost_an_uncommitted_entry_stops_although_its_log_is_longer():
    cluster = RevertingCluster(voters=5)
    cluster.run(0.3)
    cluster.drops_appends = True  # so that the next leader's no-op gets no majority
    replaced = replace_first_leader(cluster)
    leader = cluster.leader()
    cluster.partition([leader, cluster.first])
    cluster.drops_appends = False
    cluster.run_until(lambda: leader.group().promises_of(str(cluster.first)).acked == (2, 4))
    assert leader.group().engine.commit_index < 4

    revert_to_longer_log(cluster, replaced)
    cluster.partition([leader, cluster.first])
    with pytest.raises(Reverted, match="acknowledged entry 4 of term 2, and has one of term 1"):
        cluster.run(5)


@pytest.mark.parametrize("replaced_on", ["leader", "follower"])
def test_uncommitted_entry_replaced_on_only_one_replica_is_not_taken_for_a_revert(replaced_on):
    cluster = RevertingCluster(voters=5)
    follower, *majority = cluster.others
    cluster.write_to_minority(follower, "replaced")
    moves_on = cluster.first if replaced_on == "leader" else follower
    cluster.run_until(lambda: cluster.leader() in majority)
    cluster.partition([moves_on, *majority])
    cluster.run_until(lambda: cluster.commands_of(moves_on) == ["kept"])

    cluster.partition([cluster.first, follower])
    cluster.run(1)
    cluster.heal()
    assert cluster.apply(cluster.wait_for_leader(), "goes on").outcome is Outcome.APPLIED


def test_compaction_of_an_acknowledged_entry_is_not_taken_for_a_revert(cluster, monkeypatch):
    follower = cluster.others[0]
    cluster.write("promised", "later")
    monkeypatch.setattr(follower.journal, "first_index", lambda group: 5)

    reminder = {"committed_index": 4, "committed_entry_term": 1}
    message = peer_pb2.GroupMessage(group=1, term=1, term_notice={"reminder": reminder})
    deliver(follower, cluster.first.replica_id, message)
    cluster.write("goes on")
    assert cluster.commands_of(follower)[-1] == "goes on"


def test_uncommitted_entries_that_a_later_leader_replaced_never_look_like_a_revert():
    cluster = RevertingCluster(voters=5)
    follower, *majority = cluster.others
    cluster.write_to_minority(follower, *(f"replaced {number}" for number in range(5)))
    cluster.run_until(lambda: cluster.leader() in majority)
    cluster.heal()  # the new leader meets longer logs than its own
    cluster.run(1)

    # The first leader learns the follower's new term from its campaign, and reminds it of that.
    for node in cluster.alive():
        node.group().elections.is_reluctant = node is not follower
    cluster.crash(cluster.leader())
    assert cluster.wait_for_leader() is follower
    cluster.partition()
    cluster.run(0.01)
    cluster.heal()
    cluster.run(1)

    assert cluster.apply(follower, "goes on").outcome is Outcome.APPLIED
    assert cluster.commands_of(follower) == ["kept", "goes on"]


def test_a_replica_that_forgot_its_vote_stops_when_it_meets_that_candidate(cluster):
    voter, candidate = cluster.others
    before = voter.disk.votes[1]
    cluster.crash(cluster.first)
    voter.group().elections.is_reluctant = True
    cluster.run_until(lambda: cluster.leader() is candidate)

    cluster.revert(voter)
    voter.group().promises._promised.clear()
    voter.disk.votes[1] = before
    voter.group().engine.current_term, voter.group().engine.voted_for = before
    cluster.heal()
    with pytest.raises(Reverted, match="it took part in term 2"):
        cluster.run(5)


def test_leader_warns_once_if_a_follower_of_an_older_release_forgot_acknowledged_entries(
    cluster, caplog
):
    caplog.set_level(logging.WARNING)
    follower = cluster.others[0]
    cluster.older = {follower.replica_id}
    cluster.write("forgotten")
    cluster.revert(follower)

    cluster.heal()
    cluster.run(5)
    assert caplog.text.count("rejects what it had acknowledged") == 1


@pytest.mark.parametrize("has_older_member", [False, True])
def test_late_and_repeated_messages_never_look_like_a_revert(cluster, has_older_member):
    if has_older_member:
        cluster.older = {cluster.others[0].replica_id}
    for number in range(4):  # each leader leaves entries that its successor replaces
        leader = cluster.wait_for_leader()
        assert cluster.apply(leader, f"committed {number}").outcome is Outcome.APPLIED
        rest = [node for node in cluster.alive() if node is not leader]
        cluster.partition(rest)
        cluster.run(0.01)
        cluster.propose(leader, f"replaced {number}")
        cluster.run_until(lambda rest=rest: cluster.leader() in rest)
        cluster.heal()
        cluster.run(1)

    again = [one for one in cluster.sent if not one[2].HasField("forward")]
    cluster.rng.shuffle(again)
    for sender, receiver, message in again:
        cluster.nodes[receiver].host.deliver(sender, [message])
        cluster.step(cluster.nodes[receiver])

    assert cluster.apply(cluster.wait_for_leader(), "goes on").outcome is Outcome.APPLIED
    cluster.run(1)
    cluster.check_at_rest()
