"""What a leader does next for the members that the directory wants."""

import dataclasses

from quorepo.cluster.members.formation import voter
from quorepo.cluster.members.membership import Rounds
from quorepo.cluster.members.membership_steps import Step, expects, is_done, next_step, without
from quorepo.cluster.raft.configuration import why_change_is_unsafe
from quorepo.cluster.raft.interface import GroupStatus, ReplicaStatus
from quorepo.cluster.state.lookups.members import ChangeRow, DesiredMembers
from quorepo.cluster.state.machine.membership import CANCELLING, RUNNING
from quorepo.internal.v1 import log_pb2

ME = "n1@a"
ADD, PROMOTE = log_pb2.MEMBERSHIP_KIND_ADD, log_pb2.MEMBERSHIP_KIND_PROMOTE
REMOVE, REPLACE = log_pb2.MEMBERSHIP_KIND_REMOVE, log_pb2.MEMBERSHIP_KIND_REPLACE


def configuration(*ids: str, learners: tuple[str, ...] = ()) -> log_pb2.Configuration:
    made = log_pb2.Configuration()
    for replica_id in (*ids, *learners):
        replica = voter(replica_id.partition("@")[0], replica_id, f"{replica_id}:1")
        replica.votes = replica.may_lead = replica_id in ids
        made.replicas.append(replica)
    return made


def status(
    of: log_pb2.Configuration, silent: tuple[str, ...] = (), lag: int = 0, low: bool = False
) -> GroupStatus:
    replicas = tuple(
        ReplicaStatus(
            replica_id=r.replica_id,
            node=r.node,
            votes=r.votes,
            match_index=1000 - (0 if r.votes else lag),
            applied_index=1000,
            connected=r.replica_id not in silent,
            disk_low=low and not r.votes,
        )
        for r in of.replicas
    )
    return GroupStatus(1, "leader", ME, 1, 1000, 1000, 1000, of, replicas)


def change(
    kind: int, replica_id: str, *, former: str = "", keep: bool = False, state: int = RUNNING
) -> ChangeRow:
    node = replica_id.partition("@")[0]
    return ChangeRow(
        b"i" * 16, kind, node, replica_id, former, f"{node}:1", keep, 0, "admin", state, 1, 1, 0
    )


def step(
    of: GroupStatus,
    running: ChangeRow | None,
    draining: tuple[str, ...] = (),
    kept: tuple[str, ...] = (),
    *,
    others_done: bool = True,
    behind: bool = False,
) -> Step | None:
    wanted = DesiredMembers(running, frozenset(draining), frozenset(kept))
    learners = frozenset(r.replica_id for r in of.replicas if not r.votes)
    return next_step(
        of, wanted, ME, others_done=others_done, caught_up=frozenset() if behind else learners
    )


THREE = configuration(ME, "n2@b", "n3@c")


def test_new_node_is_added_as_a_learner_and_then_promoted() -> None:
    added = step(status(THREE), change(ADD, "n4@d"))
    assert added is not None
    assert added.configuration is not None
    assert (added.kind, added.change_id, added.actor) == ("add", b"i" * 16, "admin")
    assert not added.configuration.replicas[3].votes
    promoted = step(status(added.configuration), change(ADD, "n4@d"))
    assert promoted is not None
    assert promoted.configuration is not None
    assert promoted.kind == "promote"
    assert is_done(change(ADD, "n4@d"), promoted.configuration)


def test_a_demoted_voter_stays_a_learner_even_on_a_new_disk() -> None:
    demotion = change(log_pb2.MEMBERSHIP_KIND_DEMOTE, "n3@c", keep=True)
    assert not is_done(demotion, THREE)
    assert step(status(THREE, silent=("n2@b",)), demotion).kind == "wait"
    assert step(status(THREE), demotion._replace(replica_id=ME)).kind == "transfer"
    after = step(status(THREE), demotion).configuration
    assert is_done(demotion, after)
    assert why_change_is_unsafe(THREE, after, ME) == ""
    for replica_id in ("n3@c", "n3@new"):
        learner = status(configuration(ME, "n2@b", learners=(replica_id,)))
        assert step(learner, None, kept=("n3@c",)) is None


def test_lagging_unreachable_or_low_disk_learner_is_not_promoted() -> None:
    four = configuration(ME, "n2@b", "n3@c", learners=("n4@d",))
    for picture, words in (
        (status(four, lag=500), "500 entries behind"),
        (status(four, silent=("n4@d",)), "not reachable"),
        (status(four, low=True), "low on disk space"),
    ):
        waits = step(picture, change(ADD, "n4@d"))
        assert waits is not None
        assert waits.kind == "wait"
        assert words in waits.reason


def test_learner_that_is_still_fetching_packs_is_not_promoted() -> None:
    """It was promoted with 64 entries to go, whatever they named, and held up the majority."""
    four = configuration(ME, "n2@b", "n3@c", learners=("n4@d",))
    waits = step(status(four, lag=1), change(ADD, "n4@d"), behind=True)
    assert waits is not None
    assert (waits.kind, waits.reason) == ("wait", "it is fetching the packs that the log names")


def test_learner_counts_as_caught_up_after_a_short_replication_round() -> None:
    now = 0.0
    rounds = Rounds(lambda: now)
    four = configuration(ME, "n2@b", "n3@c", learners=("n4@d",))
    assert rounds.caught_up(status(four, lag=3)) == frozenset()
    now = 60.0  # it fetched a large pack
    assert rounds.caught_up(status(four)) == frozenset()
    now = 60.1  # and nothing else came meanwhile
    assert rounds.caught_up(status(four)) == {"n4@d"}
    # A few entries behind a log that grows is caught up all the same.
    growing = dataclasses.replace(status(four), last_index=1005)
    assert rounds.caught_up(growing) == {"n4@d"}
    # A pause begins it anew, and so does another leader.
    assert rounds.caught_up(status(four, silent=("n4@d",))) == frozenset()
    assert rounds.caught_up(status(four, lag=1)) == frozenset()
    assert rounds.caught_up(dataclasses.replace(status(four), role="follower")) == frozenset()
    assert rounds.caught_up(status(four)) == {"n4@d"}


def test_node_added_as_learner_only_is_promoted_only_on_an_explicit_request() -> None:
    four = configuration(ME, "n2@b", "n3@c", learners=("n4@d",))
    assert step(status(four), change(ADD, "n4@d", keep=True), kept=("n4@d",)) is None
    assert is_done(change(ADD, "n4@d", keep=True), four)
    assert step(status(four), None, kept=("n4@d",)) is None
    promoted = step(status(four), change(PROMOTE, "n4@d"))
    assert promoted is not None
    assert promoted.kind == "promote"


def test_caught_up_learner_is_promoted_automatically_without_a_running_membership_change() -> None:
    """Until then it holds nothing up: nobody waits for it."""
    four = configuration(ME, "n2@b", "n3@c", learners=("n4@d",))
    assert step(status(four, silent=("n4@d",)), None) is None
    promoted = step(status(four), None)
    assert promoted is not None
    assert promoted.kind == "promote"


def test_leader_hands_over_before_its_own_removal() -> None:
    gone = step(status(THREE), change(REMOVE, ME))
    assert gone is not None
    assert (gone.kind, gone.target) == ("transfer", "n3@c")
    nobody = step(status(THREE, silent=("n2@b", "n3@c")), change(REMOVE, ME))
    assert nobody is not None
    assert nobody.kind == "wait"


def test_removal_waits_when_it_would_cost_the_majority() -> None:
    waits = step(status(THREE, silent=("n2@b",)), change(REMOVE, "n3@c"))
    assert waits is not None
    assert waits.reason == "2 voters would be left, majority 2, but only 1 can be reached"
    dead = step(status(THREE, silent=("n2@b",)), change(REMOVE, "n2@b"))
    assert dead is not None
    assert dead.kind == "remove"


def test_replica_is_removed_from_the_directory_group_last() -> None:
    waits = step(status(THREE), change(REMOVE, "n2@b"), others_done=False)
    assert waits is not None
    assert waits.kind == "wait"


def test_leader_being_removed_hands_over_without_waiting_for_the_other_groups() -> None:
    """It never hears of it: it led the directory, waited, and its removal never ended."""
    gone = step(status(THREE), change(REMOVE, ME), others_done=False)
    assert gone is not None
    assert gone.kind == "transfer"


def test_node_replacement_permanently_removes_the_old_replica_before_adding_the_new_one() -> None:
    running = change(REPLACE, "n2@new", former="n2@b")
    first = step(status(THREE, silent=("n2@b",)), running)
    assert first is not None
    assert first.configuration is not None
    assert first.kind == "remove"
    assert list(first.configuration.removed_replica_ids) == ["n2@b"]
    second = step(status(first.configuration), running)
    assert second is not None
    assert second.kind == "add"


def test_cancelled_add_removes_the_new_replica_whether_learner_or_voter() -> None:
    running = change(ADD, "n4@d", state=CANCELLING)
    for four in (
        configuration(ME, "n2@b", "n3@c", learners=("n4@d",)),
        configuration(ME, "n2@b", "n3@c", "n4@d"),
    ):
        gone = step(status(four), running)
        assert gone is not None
        assert gone.kind == "remove"
    assert is_done(running, without(configuration(ME, "n4@d"), "n4@d"))


def test_a_drained_node_is_not_elected_and_hands_over() -> None:
    marked = step(status(THREE), None, draining=("n2",))
    assert marked is not None
    assert marked.configuration is not None
    assert [r.may_lead for r in marked.configuration.replicas] == [True, False, True]
    back = step(status(marked.configuration), None)
    assert back is not None
    assert back.configuration == THREE
    leads = step(status(THREE), None, draining=("n1", "n3"))
    assert leads is not None
    assert (leads.kind, leads.target) == ("transfer", "n2@b")


def drained(*nodes: str) -> log_pb2.Configuration:
    """Three voters, some of which may not lead."""
    made = configuration(ME, "n2@b", "n3@c")
    for replica in made.replicas:
        replica.may_lead = replica.node not in nodes
    return made


def carried_out(
    of: log_pb2.Configuration, running: ChangeRow | None, draining: tuple[str, ...]
) -> tuple[log_pb2.Configuration, Step | None]:
    """All steps that the leader can take while n3 is dead, each as the engine takes it."""
    for _ in range(10):
        taken = step(status(of, silent=("n3@c",)), running, draining=draining)
        if taken is None or taken.configuration is None:
            return of, taken
        assert why_change_is_unsafe(of, taken.configuration, ME) == ""
        of = taken.configuration
    raise AssertionError("the leader goes round in circles")


def test_drained_leader_without_a_successor_is_eligible_again_once_undrained() -> None:
    """n1 and n2 were drained when n3 died for good. The step for n1 was to hand over, to nobody."""
    ended, left = carried_out(drained("n1", "n2"), None, draining=("n2",))
    assert ended == drained("n2")
    assert left is None


def test_follower_can_be_undrained_while_a_drained_node_leads() -> None:
    ended, left = carried_out(drained("n1", "n2"), None, draining=("n1",))
    assert left is not None
    assert (left.kind, left.target) == ("transfer", "n2@b")
    assert ended == configuration(ME, "n2@b", "n3@c")


def test_a_dead_node_is_replaced_while_all_others_are_drained() -> None:
    """Every change was denied for ever: replica n1 leads, and may not."""
    running = change(REPLACE, "n3@new", former="n3@c")
    ended, left = carried_out(drained("n1", "n2"), running, draining=("n1", "n2"))
    assert left is not None
    assert (left.kind, left.target) == ("transfer", "n3@new")
    assert is_done(running, ended)


def test_drained_leader_hands_over_as_soon_as_an_eligible_voter_is_reachable() -> None:
    back = step(status(drained("n1", "n2")), None, draining=("n1", "n2"))
    assert back is not None
    assert (back.kind, back.target) == ("transfer", "n3@c")


def test_leader_being_removed_makes_an_undrained_voter_electable_and_hands_over_to_it() -> None:
    """`node remove n1` waited for somebody to take over, and the mark of n2 for its end."""
    waiting = status(drained("n2"), silent=("n3@c",))
    marked = step(waiting, change(REMOVE, ME))
    assert marked is not None
    assert marked.configuration == configuration(ME, "n2@b", "n3@c")
    gone = step(status(marked.configuration, silent=("n3@c",)), change(REMOVE, ME))
    assert gone is not None
    assert (gone.kind, gone.target) == ("transfer", "n2@b")


def test_node_that_removed_its_own_replica_to_rejoin_still_counts_as_an_expected_member() -> None:
    """Found by `test_node_replacement_completes_after_the_leader_is_killed`.

    Leaders died in between in every group.
    """
    before = configuration("n1@a", "n2@b", "n3@c")
    assert [expects(before, node) for node in ("n1", "n3", "n4")] == [True, True, False]
    replaced = without(before, "n3@c")
    replaced.actor = "node:n3"
    assert expects(replaced, "n3")
    assert not expects(replaced, "n4")
    removed = without(before, "n3@c")
    removed.actor, removed.change_id = "node:n3", b"i" * 16  # `quorepo node remove`
    assert not expects(removed, "n3")
    removed.actor, removed.change_id = "node:n1", b""
    assert not expects(removed, "n3")
