"""Clients of all nodes create, rename, delete and take back repositories at the same few paths,
and move the same few refs of a repository."""

import dataclasses
import math
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree
from support.load import one_order, ref_rivals
from support.load.one_order import KINDS, Call, NoVerdict, explained, is_explained, told
from support.load.rivals import PathRival, linearizable
from support.nodes.mishaps import Mishaps
from support.waiting import eventually

pytestmark = [pytest.mark.system, pytest.mark.any_cluster]


def check(rivals: list[PathRival], folder: Path) -> None:
    calls = [call for rival in rivals for call in rival.finish()]
    (folder / "calls.txt").write_text("\n".join(map(repr, calls)))  # outlasts a killed search
    # Texts that nobody read are all alike. Otherwise each pair of concurrent writes would double
    # the states to search.
    read = {call.answer.partition(" ")[2] for call in calls if call.kind == "read"}
    for number, call in enumerate(calls):
        if call.kind == "write" and call.detail not in read:
            calls[number] = dataclasses.replace(call, detail="unread")
    # No answer depends on a write that was neither answered nor read.
    calls = [call for call in calls if (call.detail, call.ended) != ("unread", math.inf)]
    assert is_explained(calls), told(calls)


def start(demo: Demo, name: str, count: int, kinds: dict[str, int]) -> list[PathRival]:
    paths = [f"{name}/p{number}" for number in range(3)]
    return [PathRival(linearizable(demo), paths, f"{name} {n}", count, kinds) for n in range(4)]


def suffer(rivals, mishaps):
    """Mishaps come in pairs, and some calls must be answered after each pair. Without that wait, a
    slow machine has its nodes killed faster than they start."""

    def answers():
        is_over = not any(rival.works for rival in rivals)
        return math.inf if is_over else sum(len(rival.calls) for rival in rivals)

    while answers() < math.inf:
        mishaps.happen()
        mishaps.happen()
        due = answers() + 100
        eventually(lambda due=due: answers() >= due, what="answers")


def test_linearizability_search_is_bounded_when_many_responses_were_lost(monkeypatch):
    monkeypatch.setattr(one_order, "STATES_MAX", 1000)
    calls = [
        Call("create", "a", "", "A", 0, 1),
        Call("create", "b", "", "B", 0, 1),
        Call("write", "a", "first", "ok", 2, 4),
        Call("write", "a", "second", "ok", 3, 5),
        *(Call("write", "b", f"lost {n}", "", 6, math.inf) for n in range(10)),
    ]
    assert explained([*calls, Call("read", "a", "", "A second", 7, 8)]) == (15, [])

    overtaken = [*calls, Call("read", "a", "", "A first", 7, 8)]
    with pytest.raises(NoVerdict):
        explained(overtaken)
    assert is_explained(overtaken)

    stale = Call("read", "a", "", "A ", 7, 8)
    assert explained([*calls[:4], stale]) == (4, [stale])
    with pytest.raises(NoVerdict):
        is_explained([*calls, stale])


def test_concurrent_repository_operations_are_linearizable(cluster: Demo, tmp_path: Path) -> None:
    for number in range(3):
        check(start(cluster, f"rivals{number}", 60, KINDS), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_repository_operations_are_linearizable_while_nodes_die(
    own_cluster: Demo, seed: int, tmp_path: Path
) -> None:
    """Without forks: what is not known to be made has no name to look for."""
    kinds = {kind: weight for kind, weight in KINDS.items() if kind != "fork"}
    mishaps = Mishaps(own_cluster, seed, disks=False)
    for number in range(12):
        rivals = start(own_cluster, f"rivals{seed}-{number}", 100, kinds)
        suffer(rivals, mishaps)
        check(rivals, tmp_path)
        own_cluster.wait_until_whole()


def test_concurrent_ref_updates_are_linearizable(cluster: Demo, work: WorkTree) -> None:
    calls = ref_rivals.check(ref_rivals.start(cluster, work, "rivals/refs", 200))

    # Two more writes, and then a read. It is stale if it gets the value of the first write.
    name, last = "refs/heads/planted", max(call.ended for call in calls)
    for seen, verdict in (("second", "Ok"), ("first", "Illegal")):
        planted = [
            ref_rivals.RefCall(((name, "", "first"),), (), last + 1, last + 2),
            ref_rivals.RefCall(((name, "first", "second"),), (), last + 3, last + 4),
            ref_rivals.RefCall((), ((name, seen),), last + 5, last + 6),
        ]
        assert ref_rivals.porcupine_says([*calls, *planted]) == verdict


@pytest.mark.slow
def test_ref_updates_are_linearizable_while_nodes_die(own_cluster: Demo, work: WorkTree) -> None:
    mishaps = Mishaps(own_cluster, seed=1, disks=False)
    for number in range(4):
        rivals = ref_rivals.start(own_cluster, work, f"rivals/refs{number}", 500)
        suffer(rivals, mishaps)
        ref_rivals.check(rivals)
        own_cluster.wait_until_whole()
