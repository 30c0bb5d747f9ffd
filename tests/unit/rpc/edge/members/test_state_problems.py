"""Health's advice for a damaged or disputed state depends on who runs, and can be followed."""

import pytest

from quorepo.internal.v1.core_pb2 import CoreStatus
from quorepo.rpc.edge.health.assessment import assess
from quorepo.rpc.edge.health.link_problems import broken_links
from quorepo.rpc.edge.members.member_views import add_member_details
from quorepo.v1.cluster_pb2 import GetStatusResponse

VOTERS = [{"node": name, "votes": True} for name in ("n1", "n2", "n3")]
STUCK = {"damage": "rows", "lacks_source": True}
PASSED_AGAIN = {"passed_again": True, "repaired_ms": 1, "repaired_damage": "rows"}
BEHIND = {"confirmed": True, "snapshot_error": "refused"}


def problems(*states):
    """Returns health's problems for the reports of the first nodes; the others are down."""
    status = CoreStatus(groups=[{"group": 1, "replicas": VOTERS}])
    for voter, state in zip(VOTERS, states, strict=False):
        view = status.views.add(node=voter["node"], phase="serving", groups=[{"group": 1}])
        view.condition.states.add(**{"group": 1, "sums_version": 1, **state})
    nodes = []
    add_member_details(nodes, status, ())

    replicas = [
        {**voter, "reachable": True, "connected": True, "match_index": index}
        for voter, index in zip(VOTERS, (10**6, 10**6, 1), strict=True)
    ]
    nodes[2].condition.lag_ms = 10**6
    group = {"group": 1, "leader": "n1", "commit_index": 10**6, "replicas": replicas}
    found = assess(GetStatusResponse(answered_by="n1", nodes=nodes, groups=[group])).problems
    return {problem.kind: problem for problem in reversed(found)}


@pytest.mark.parametrize(
    ("states", "kind", "words"),
    [
        ((STUCK, STUCK), "state_damaged", "start n3;"),
        ((STUCK, STUCK, {"sums_version": 0}), "state_damaged", "n3 cannot show"),
        ((STUCK, STUCK, {"confirmed": True}), "state_damaged", "wait until the state of n3"),
        ((STUCK, STUCK, {}), "state_damaged", "stop n3 and run there"),
        ((STUCK, {**STUCK, "applied_index": 9}, BEHIND), "state_damaged", "stop n2 and run there"),
        ((STUCK, STUCK, STUCK), "state_damaged", "compare them with those of n2, n3"),
        (({"differs_from": ["n2"]}, {"differs_from": ["n1"]}), "state_differs", "start n3;"),
        ((PASSED_AGAIN, {}, {}), "state_repaired", "check the disk and memory of n1"),
        (({}, {}, BEHIND), "snapshot_failing", "check the log"),
        (({}, {}, BEHIND), "next_failure", "do not stop another voter"),
    ],
)
def test_advice_for_a_damaged_or_diverged_state_depends_on_the_other_nodes_states(
    states, kind, words
):
    assert words in problems(*states)[kind].next_step


def test_advice_for_diverged_states_does_not_forbid_the_stop_that_fixes_them():
    found = problems({"differs_from": ["n2"]}, {"differs_from": ["n1"]}, BEHIND)

    assert "on n1, n2, and choose" in found["state_differs"].next_step
    assert "solve that problem first" in found["snapshot_failing"].next_step
    assert "do not stop" not in found["next_failure"].next_step


@pytest.mark.parametrize(
    ("is_ready", "start"),
    [(False, "wait a minute, in case n2"), (True, "check that the firewalls")],
)
def test_the_restart_that_ends_a_repair_is_not_blamed_on_a_firewall(is_ready, start):
    repaired = {"state_problems": [{"kind": "state_repaired"}]}
    nodes = [
        {"name": "n1", "ready": True, "condition": {"silent_peers": ["n2"]}},
        {"name": "n2", "ready": is_ready, "condition": repaired},
    ]
    replicas = [{"node": name, "reachable": True, "connected": True} for name in ("n1", "n2")]
    status = GetStatusResponse(answered_by="n1", nodes=nodes, groups=[{"replicas": replicas}])

    [problem] = broken_links(status)

    assert problem.next_step.startswith(start)


def test_diverged_log_histories_are_critical_and_advise_keeping_every_disk():
    status = CoreStatus(groups=[{"group": 1, "replicas": VOTERS}])
    for node, other, histories in (("n2", "n3", []), ("n3", "n2", ["n2"])):
        groups = [{"group": 1, "other_histories": histories}]
        view = status.views.add(node=node, phase="serving", groups=groups)
        view.condition.states.add(group=1, sums_version=1, differs_from=[other])
    nodes = []
    add_member_details(nodes, status, ())

    [problem] = [problem for node in nodes for problem in node.condition.state_problems]
    assert (problem.kind, problem.severity) == ("state_differs", "critical")
    assert "n3's log of group 1 has another history than that of n2" in problem.what
    assert "keep every disk" in problem.next_step
