"""The arithmetic of a membership step, and what is refused: of pictures of a cluster."""

import pytest

from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.members.membership_plan import (
    add_plan,
    drain_plan,
    forget_plan,
    remove_plan,
    replace_plan,
    transfer_plan,
    vote_plan,
)

PACK, OTHER_PACK = b"p" * 32, b"q" * 32


def picture(
    *nodes: str,
    dead: tuple[str, ...] = (),
    learners: tuple[str, ...] = (),
    behind: tuple[str, ...] = (),
    missing: dict[str, list[bytes]] | None = None,
    drained: tuple[str, ...] = (),
) -> core_pb2.CoreStatus:
    """One group, led by n1; every living node tells of itself."""
    group = core_pb2.CoreGroupStatus(group=1, leader="n1", commit_index=1000)
    status = core_pb2.CoreStatus(cluster_id="c")
    for name in nodes:
        group.replicas.add(
            node=name,
            replica_id=f"{name}@a",
            votes=name not in learners,
            reachable=name not in dead,
            may_lead=name not in learners and name not in drained,
            role="leader" if name == "n1" else "voter",
            match_index=100 if name in behind else 1000,
        )
        if name not in dead:
            view = core_pb2.CoreNodeView(node=name, replica_id=f"{name}@a")
            own = view.groups.add(group=1)
            own.missing_digests.extend((missing or {}).get(name, []))
            own.packs_missing = len(own.missing_digests)
            status.views.append(view)
    status.groups.append(group)
    return status


def test_plan_shows_voters_majority_and_tolerated_failures() -> None:
    plan = remove_plan(picture("n1", "n2", "n3", dead=("n3",)), "n3")
    assert plan.groups[0].arithmetic == (
        "3 voters, 2 reachable, majority 2; after removal 2 voters, majority 2, tolerates 0 "
        "failures"
    )
    assert list(plan.refusals) == []
    assert add_plan(picture("n1", "n2", "n3"), "n4", "n4@a", keep_learner=False).groups[
        0
    ].arithmetic == (
        "3 voters, 3 reachable, majority 2; after promotion 4 voters, majority 3, tolerates 1 "
        "failure"
    )


@pytest.mark.parametrize(
    ("nodes", "dead", "goes", "refused"),
    [
        (("n1", "n2", "n3"), ("n3",), "n2", True),
        (("n1", "n2", "n3"), (), "n2", False),
        (("n1", "n2"), ("n2",), "n2", None),  # there is no majority to decide on anything
        (("n1", "n2"), (), "n2", False),
        (("n1", "n2", "n3", "n4"), ("n4",), "n3", False),
        (("n1", "n2", "n3", "n4", "n5"), ("n4", "n5"), "n3", True),
        (("n1", "n2", "n3", "n4", "n5"), ("n4", "n5"), "n5", False),
    ],
)
def test_removal_that_would_lose_the_majority_is_refused(
    nodes: tuple[str, ...], dead: tuple[str, ...], goes: str, refused: bool | None
) -> None:
    plan = remove_plan(picture(*nodes, dead=dead), goes)
    if refused is None:
        assert "has no majority now" in plan.impossible[0]
    else:
        assert bool(plan.refusals) is refused
        assert not plan.impossible
        assert ("would lose its majority" in " ".join(plan.refusals)) is refused


def test_last_node_cannot_be_removed() -> None:
    plan = remove_plan(picture("n1"), "n1")
    assert list(plan.impossible) == ["group 1: nobody would be left"]


@pytest.mark.parametrize("plan_of", ["remove", "replace"])
def test_change_that_would_lose_the_last_copy_of_a_pack_is_refused(plan_of: str) -> None:
    def lost(status: core_pb2.CoreStatus) -> list[str]:
        plan = (
            remove_plan(status, "n3")
            if plan_of == "remove"
            else replace_plan(status, "n3", "n3@new")
        )
        return list(plan.refusals)

    three = ("n1", "n2", "n3")
    last = ["group 1: the last full copy of 1 packs would be lost"]
    # Everybody who stays lacks it.
    assert lost(picture(*three, missing={"n1": [PACK], "n2": [PACK]})) == last
    # One who stays has it; each lacks another.
    assert lost(picture(*three, missing={"n1": [PACK]})) == []
    assert lost(picture(*three, missing={"n1": [PACK], "n2": [OTHER_PACK]})) == []
    # Who might have it is not here, or has not come that far: not counted on.
    assert last[0] in lost(picture(*three, dead=("n2",), missing={"n1": [PACK]}))
    assert lost(picture(*three, behind=("n2",), missing={"n1": [PACK]})) == last


def test_node_with_a_truncated_list_of_missing_packs_is_not_counted_as_a_copy() -> None:
    """It names a thousand at most: that it did not name one was taken for having it."""
    status = picture("n1", "n2", "n3", missing={"n1": [PACK], "n2": [OTHER_PACK]})
    status.views[1].groups[0].packs_missing = 2000
    assert "the last full copy" in remove_plan(status, "n3").refusals[0]


def test_plan_for_an_unknown_node_or_an_existing_member_is_impossible() -> None:
    three = picture("n1", "n2", "n3")
    assert "is already a member" in add_plan(three, "n2", "n2@b", keep_learner=False).impossible[0]
    assert "there is no node 'n9'" in remove_plan(three, "n9").impossible[0]
    assert "there is no node 'n9'" in vote_plan(three, "n9", votes=True).impossible[0]
    assert "is already a voter" in vote_plan(three, "n2", votes=True).impossible[0]
    assert "nothing to replace" in replace_plan(three, "n2", "n2@a").impossible[0]
    assert "there is no node 'n9'" in replace_plan(three, "n9", "n9@a").impossible[0]
    assert "there is no node 'n9'" in drain_plan(three, "n9", draining=True).impossible[0]
    learner = picture("n1", "n2", "n3", "n4", learners=("n4",))
    promotion = vote_plan(learner, "n4", votes=True)
    assert not promotion.impossible
    assert "after promotion 4 voters, majority 3" in promotion.groups[0].arithmetic


def test_promoting_a_dead_learner_is_refused_if_it_would_lose_the_majority() -> None:
    status = picture("n1", "n2", "n3", "n4", dead=("n3", "n4"), learners=("n4",))
    assert "would lose its majority" in vote_plan(status, "n4", votes=True).refusals[0]


def test_change_that_leaves_no_eligible_leader_is_refused() -> None:
    drained = picture("n1", "n2", "n3", drained=("n2", "n3"))
    assert "nobody would be left who may lead" in remove_plan(drained, "n1").refusals[0]
    assert "no other node" in drain_plan(drained, "n1", draining=True).impossible[0]
    assert not drain_plan(picture("n1", "n2", "n3"), "n1", draining=True).impossible


def test_leadership_transfer_needs_an_eligible_voter() -> None:
    status = picture("n1", "n2", "n3", "n4", dead=("n3",), learners=("n4",), drained=("n2",))
    assert list(transfer_plan(status, (1,), "n9").impossible) == [
        "there is no node 'n9'; see: quorepo node list"
    ]
    for name in ("n2", "n3", "n4"):
        assert "no voter that may lead" in transfer_plan(status, (1,), name).impossible[0]
    assert "no other node can lead" in transfer_plan(status, (1,), "").impossible[0]
    assert not transfer_plan(picture("n1", "n2"), (1,), "n2").impossible


def test_a_leader_does_not_hand_over_to_itself() -> None:
    status = picture("n1", "n2")
    assert list(transfer_plan(status, (1,), "n1").steps) == ["group 1: n1 already leads"]
    assert list(transfer_plan(status, (1,), "n2").steps) == ["group 1: n1 hands over to n2"]


def test_plan_warns_if_no_failure_would_be_tolerated_afterwards() -> None:
    plan = remove_plan(picture("n1", "n2", "n3"), "n3")
    assert list(plan.warnings) == ["group 1 would tolerate no failure"]
    assert "n1 transfers its leadership" in list(remove_plan(picture("n1", "n2"), "n1").steps)


@pytest.mark.parametrize(("serves", "refused"), [("", False), ("c", False), ("other", True)])
def test_forgetting_a_node_is_refused_while_it_serves_another_cluster(
    serves: str, refused: bool
) -> None:
    found = core_pb2.IdentifyNodeResponse(cluster_id=serves)
    plan = forget_plan(picture("n1", "n2"), "n3", found)
    assert plan.groups[0].before == plan.groups[0].after
    assert not plan.impossible
    assert ["stop it first" in refusal for refusal in plan.refusals] == [True] * refused


def test_lagging_voter_does_not_count_toward_the_majority() -> None:
    status = picture("n1", "n2", "n3", behind=("n3",))
    assert not drain_plan(status, "n1", draining=True).warnings
    status.views[2].condition.lag_ms = 64_000
    drain = drain_plan(status, "n1", draining=True)
    assert drain.groups[0].arithmetic.endswith("tolerates 0 failures")
    assert "n3 is behind" in drain.warnings[0]
    for plan in (remove_plan(status, "n1"), vote_plan(status, "n1", votes=False)):
        assert "n3 is behind" in plan.refusals[0]
    for plan in (drain, remove_plan(status, "n3"), vote_plan(status, "n3", votes=False)):
        assert [*plan.refusals, *plan.impossible] == []


def test_a_transfer_warns_that_the_preferred_leaders_will_undo_it() -> None:
    status = picture("n1", "n2", "n3")
    for view in status.views:
        view.condition.preferred_leaders.extend(["n1", "n2"])
    assert "n3 hands the leadership back" in transfer_plan(status, [1], "n3").warnings[0]
    assert not transfer_plan(status, [1], "n2").warnings
