"""Who is right when replicas differ, and when a replica may be repaired or stopped."""

import pytest

from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.repair.peers import Peers
from quorepo.cluster.repair.recount import verdicts
from quorepo.cluster.repair.verdicts import Peer, compare, healthy_peers, may_stop_node
from quorepo.cluster.state.sums.tables import SUMS_VERSION
from quorepo.internal.v1.core_pb2 import CoreState, CoreStatus, Recount

THREE, FIVE = "abc", "abcde"  # voters; the replica itself is `a`
OWN = {5: b"old", 6: b"mine", 7: b"mine too"}


def peer(name, voters=THREE, version="1", phase="serving", **state):
    status = CoreStatus(node=name, cluster_id="ours", version=version, phase=phase)
    status.groups.add(group=1, replicas=[{"node": one, "votes": True} for one in voters])
    status.condition.states.add(group=1, **{"confirmed": True, **state})
    return Peer(PeerAddress(name, ""), status)


@pytest.mark.parametrize(
    ("peers", "voters", "is_confirmed", "outvoted_by"),
    [
        ({}, "a", True, ""),
        ({}, THREE, False, ""),
        ({"b": {6: b"mine"}, "c": {6: b"x"}}, THREE, True, ""),
        ({"b": {5: b"old", 6: b"x"}, "c": {6: b"x", 7: b"y"}}, THREE, False, "bc"),
        ({"b": {6: b"x"}}, THREE, False, ""),  # the third is down
        ({"b": {6: b"x"}, "c": {5: b"old"}}, THREE, False, ""),  # or it agrees with both
        ({"b": {5: b"old", 6: b"x"}, "c": {5: b"old"}}, THREE, False, ""),
        ({"b": {6: b"x", 7: b"y"}, "c": {6: b"mine"}}, THREE, True, ""),
        ({"b": {6: b"x"}, "c": {6: b"y"}}, THREE, False, ""),
        ({"b": {6: b"x"}, "c": {7: b"x"}}, THREE, False, ""),  # not at one index
        ({"b": {9: b"x"}, "c": {9: b"x"}}, THREE, False, ""),  # only ahead
        ({"b": {6: b"x"}, "c": {6: b"x"}}, FIVE, False, ""),
        ({"b": {6: b"x"}, "learner": {6: b"x"}}, THREE, False, ""),
        ({"learner": {6: b"mine"}}, THREE, False, ""),
        ({"b": {6: b"x"}}, "b", False, "b"),  # a learner against the only voter
    ],
)
def test_state_is_confirmed_or_overruled_only_by_a_majority_of_all_voters(
    peers, voters, is_confirmed, outvoted_by
):
    states = {
        name: CoreState(sums_version=SUMS_VERSION, totals=totals)
        for name, totals in {"a": OWN, **peers}.items()
    }
    found = compare("a", states, set(voters))
    assert (found.is_confirmed, "".join(found.outvoted_by)) == (is_confirmed, outvoted_by)


def state(words):
    """Returns a report from its total, followed by its flags."""
    total, *flags = words.split()
    report = CoreState(sums_version=SUMS_VERSION, totals={6: total.encode()})
    for flag in flags:
        setattr(report, flag, "rows" if flag == "damage" else True)
    return report


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        (("x confirmed", "y", "y copied"), "disputed"),
        (("x confirmed", "y confirmed", "y confirmed copied"), "disputed"),
        (("x confirmed", "y", "y accepted"), "disputed"),
        (("x", "y", "y copied"), "disputed"),
        (("x", "y confirmed", "y confirmed copied"), "outvoted"),
        (("x copied", "y", "y"), "outvoted"),
        (("x", "x copied"), "open"),
        (("x copied", "x"), "open"),
        (("x", "x confirmed copied"), "confirmed"),
        (("x confirmed", "x confirmed copied", "y confirmed"), "disputed"),
        (("x copied", "x", "x"), "confirmed"),
        (("x copied", "x copied", "x"), "confirmed"),
        (("x", "y damage", "y damage"), "open"),
        (("x accepted", "y damage"), "open"),
        (("x accepted", "y damage", "y damage"), "confirmed"),
        (("x accepted", "x copied", "y damage"), "confirmed"),
        (("x accepted", "y damage", "y"), "disputed"),
        (("x accepted", "y damage", "y confirmed"), "disputed"),
        (("x accepted", "y damage", "y damage", "y confirmed"), "open"),  # the last is a learner
    ],
)
def test_checksum_majority_needs_independent_states_unless_the_operator_accepted_one(
    reports, expected
):
    found = compare("a", dict(zip("abcd", map(state, reports), strict=False)), set(THREE))

    verdicts = {
        "confirmed": found.is_confirmed,
        "outvoted": found.outvoted_by,
        "disputed": found.opponents,
    }
    assert ([name for name, holds in verdicts.items() if holds] or ["open"]) == [expected]


def test_checksums_of_another_version_are_not_compared():
    other = CoreState(sums_version=SUMS_VERSION + 1, totals={6: b"y"})
    found = compare("a", {"a": state("x"), "b": other, "c": other}, set(THREE))
    assert (found.outvoted_by, found.opponents) == ([], [])


def test_state_without_checksums_does_not_wait_for_a_comparison():
    found = compare("a", {"a": CoreState(), "b": state("y")}, set(THREE))
    assert found.uncompared == []


def test_a_peers_report_on_one_group_says_nothing_about_another():
    assert healthy_peers([peer("b")], 0, []) == []


@pytest.mark.parametrize(
    ("totals", "voters", "expected"),
    [
        ({"a": b"x", "b": b"x", "c": b"x"}, THREE, dict.fromkeys("abc", Recount.STEP_REBUILD)),
        ({"a": b"x", "b": b"x"}, THREE, dict.fromkeys("ab", Recount.STEP_SUSPEND)),
        ({"a": b"x", "b": b"x", "c": b"y"}, THREE, dict.fromkeys("ab", Recount.STEP_SUSPEND)),
        ({"a": b"x", "b": b"y"}, THREE, {}),
        ({"a": b"x", "b": b"x"}, FIVE, {}),
        ({"a": b"x", "learner": b"x"}, "a", {}),
    ],
)
def test_failing_checksums_are_rebuilt_only_if_all_voters_have_equal_rows(totals, voters, expected):
    assert verdicts(totals, set(voters)) == expected


def test_only_a_confirmed_and_undisputed_peer_is_a_repair_source():
    peers = [
        peer("behind", applied_index=1),
        peer("ahead", applied_index=2),
        peer("rebuilt", confirmed=False),
        peer("damaged", damage="rows"),
        peer("disputed", differs_from=["x"]),
        Peer(PeerAddress("older", ""), CoreStatus(node="older")),
    ]
    assert [one.node for one in healthy_peers(peers, 1, [])] == ["ahead", "behind"]
    assert [one.node for one in healthy_peers(peers, 1, ["behind"])] == ["behind"]


@pytest.mark.parametrize(
    ("peers", "may_stop"),
    [
        ([peer("b"), peer("c")], True),
        ([], False),
        ([peer("b")], False),
        ([peer("b", voters="ab")], False),
        ([peer("b"), peer("c", damage="rows")], False),
        ([peer("b"), peer("c", version="2")], False),
        ([peer("b"), peer("c", phase="catching-up")], False),
        ([peer(name, FIVE) for name in "bcd"], False),
    ],
)
def test_recurring_damage_stops_a_node_only_if_all_others_are_healthy(peers, may_stop):
    assert may_stop_node("a", "1", peers) == may_stop


def test_node_with_recurring_damage_may_stop_itself_although_a_learner_is_absent():
    peers = [peer("b"), peer("c")]
    for one in peers:
        one.status.groups[0].replicas.add(node="learner")
    assert may_stop_node("a", "1", peers)


def test_peer_that_went_silent_during_its_repair_blocks_other_repairs_until_it_answers():
    peers = Peers("ours", None, list)
    story = [[peer("b", damage="x")], [peer("b", damage="x", repairing=True)], [], [peer("b")], []]
    waits = [peers.is_any_repairing(peers.among(answers)) for answers in story]
    assert waits == [False, True, True, False, False]
