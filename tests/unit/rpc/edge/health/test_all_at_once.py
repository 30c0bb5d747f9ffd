"""Three voters in every combination of troubles: health's verdict is true, and its advice is safe.

The model knows what each node really does. Health sees only what n1 can learn of that.
"""

import itertools
import re

import pytest

from quorepo.cluster.last_failure import Failure
from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.wrong_disk import WrongDisk
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.health.assessment import assess
from quorepo.rpc.edge.members.state_problems import state_problems
from quorepo.v1 import cluster_pb2

VOTERS = ("n1", "n2", "n3")
STORES = {"sound", "drained", "low", "slow entry", "slow disk", "edge down"}
IN_RAFT = STORES | {"full", "hung"}
WITHOUT_CORE = {"stopped", "core exited"}
STATES = sorted(IN_RAFT | WITHOUT_CORE | {"wrong", "wrong, 0.13", "empty", "core restarting"})

EMPTIES = re.compile(r"then empty|node replace")
NEEDS_MAJORITY = re.compile(r"quorepo (repo|node (?!export)|cluster transfer-leader)")
ADVICE_OF_0_13 = "stop n, run quorepo node export, then empty it; quorepo node replace n"


def node_of(name, state):
    """Returns a node as n1 sees it."""
    node = cluster_pb2.NodeStatus(name=name, member="voter", grpc_address=f"{name}:7421")
    node.reachable = state not in ("stopped", "edge down")
    node.ready = state in IN_RAFT - {"drained", "edge down"}
    node.phase = NodePhase.SERVING if state in IN_RAFT else ""
    condition = node.condition
    if state not in WITHOUT_CORE:
        condition.disk_free_bytes = 10**6

    if state == "drained":
        node.draining, node.phase = True, NodePhase.DRAINED
    elif state in ("low", "full"):
        condition.disk_lacks, condition.disk_full = "bytes", state == "full"
    elif state == "hung":
        condition.write_stalled_ms = 20_000
    elif state in ("slow entry", "slow disk"):
        condition.unfit.append("apply_stalled" if state == "slow entry" else "disk_slow")
    elif state == "empty":
        node.phase = NodePhase.WAITS_FOR_REPLACE
    elif state.startswith("wrong"):
        node.phase = NodePhase.WRONG_DISK
        node.problem = WrongDisk("forgotten", "it forgot; it is a copy", "n3", 0).text(name)
        if state == "wrong, 0.13":
            node.problem = f"it is a copy (said by n3); {ADVICE_OF_0_13}"
    elif state == "core exited" and name != "n1":
        node.phase = NodePhase.NOT_SERVING
    elif state.startswith("core"):
        node.phase = NodePhase.NO_CORE if state == "core exited" else NodePhase.CATCHING_UP
        failure = Failure("entry", "entry 7 cannot be applied", "c1", "1.0", 0, 1, 7).message()
        core = core_pb2.CoreStatus(node=name, phase=node.phase, condition={"failure": failure})
        condition.state_problems.extend(state_problems(core, core))
    return node


def status_of(states):
    status = cluster_pb2.GetStatusResponse(cluster_id="c1", answered_by="n1")
    status.nodes.extend(itertools.starmap(node_of, states.items()))
    in_raft = [name for name in VOTERS if states[name] in IN_RAFT | {"core restarting"}]
    if "n1" not in in_raft:
        del status.nodes[1:]
        return status

    by_merit = sorted(in_raft, key=lambda name: states[name] in ("low", "full", "hung", "drained"))
    group = status.groups.add(group=1, leader=by_merit[0] if len(in_raft) > 1 else "")
    for node in status.nodes:
        node.ready &= bool(group.leader)
        is_heard = node.name in in_raft
        group.replicas.add(node=node.name, votes=True, connected=is_heard, reachable=is_heard)
    return status


def all_cases(first):
    for others in itertools.product(STATES, repeat=2):
        states = dict(zip(VOTERS, (first, *others), strict=True))
        print(states)
        yield states, assess(status_of(states))


def has_majority(states):
    return sum(state in STORES for state in states.values()) >= 2


ASKED = [state for state in STATES if state not in ("stopped", "edge down")]


@pytest.mark.parametrize("first", ASKED)
def test_the_verdict_is_unavailable_exactly_when_no_node_accepts_pushes(first):
    for states, found in all_cases(first):
        accepts = has_majority(states) and bool({"sound", "slow disk"} & {*states.values()})
        if {*states.values()} == {"drained"}:
            assert found.verdict == "healthy"
        elif not accepts:
            assert found.verdict == "unavailable"
            assert "continue" not in found.next_failure
        elif first in IN_RAFT:  # otherwise n1 cannot see the others
            assert found.verdict != "unavailable"


@pytest.mark.parametrize("first", ASKED)
def test_advice_without_a_majority_never_wipes_a_disk_or_needs_a_majority(first):
    for states, found in all_cases(first):
        if not has_majority(states):
            steps = " ".join(problem.next_step for problem in found.problems)
            assert not EMPTIES.search(steps)
            assert not NEEDS_MAJORITY.search(steps)
            if any(state.startswith("wrong") for state in states.values()):
                assert "cluster recover" not in steps  # that disk may have the newest pushes


@pytest.mark.parametrize("first", ASKED)
def test_advice_never_says_to_start_a_running_node(first):
    def named(verb, text):
        lists = re.findall(rf"\b{verb} (?:\d of )?(n\d(?:, n\d)*)", text)
        return {name for names in lists for name in names.split(", ")}

    for states, found in all_cases(first):
        for step in (problem.next_step for problem in found.problems):
            started = named("start", step) | set(re.findall(r"on (n\d): systemctl", step))
            assert {states[name] for name in started - named("stop", step)} <= {"stopped"}


@pytest.mark.parametrize(
    ("states", "kind", "cause", "step"),
    [
        (["core exited"] * 3, "entry_fails", "entry 7", "release without this bug on every node"),
        (["core restarting"] * 3, "entry_fails", "entry 7", "keep every disk"),
        (["low"] * 3, "no_pushes", "disk is full on n1, n2, n3", "quorepo repo purge"),
        (["full"] * 3, "no_majority", "disk is full on n1, n2, n3", "enlarge"),
        (["slow entry"] * 3, "slow_entry", "takes long to apply", "do not restart any node"),
        (["sound", "empty", "empty"], "no_majority", "empty on n2, n3", "check the mounts on n2"),
        (["sound", "wrong", "wrong"], "no_majority", "wrong on n2, n3", "restored from snapshots"),
        (["wrong"] * 3, "out_of_service", "it is a copy (said by n3)", "restored from snapshots"),
        (["empty"] * 3, "no_group", "waiting to be replaced", "check the mounts on n1"),
    ],
)
def test_cause_shared_by_all_nodes_is_listed_first_with_one_next_step(states, kind, cause, step):
    first, *rest = assess(status_of(dict(zip(VOTERS, states, strict=True)))).problems

    assert (first.kind, cause in first.what, step in first.next_step) == (kind, True, True)
    other_steps = " ".join(one.next_step for one in rest if one.kind != kind)
    assert not re.search(r"restart|election|firewall|port|quorepo \w", other_steps)


def test_advice_starts_stopped_nodes_once_a_fixed_release_is_installed():
    status = status_of({"n1": "core restarting", "n2": "stopped", "n3": "stopped"})
    steps = [one.next_step for one in assess(status).problems if one.kind == "node_silent"]
    assert [step.startswith("start it once") for step in steps] == [True, True]


@pytest.mark.parametrize("state", ["wrong", "wrong, 0.13", "empty", "hung"])
def test_one_bad_disk_with_a_healthy_majority_gets_replace_advice(state):
    problems = assess(status_of({"n1": "sound", "n2": "sound", "n3": state})).problems
    assert any("quorepo node replace n3" in problem.next_step for problem in problems)
