"""What becomes of a change of the members that somebody takes back, and what is said of it."""

import uuid
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.cli import Run, runner
from support.grpc_api import Api, serving_api

from quorepo.cluster.members.formation import voter
from quorepo.cluster.state.levels import LEVEL
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.client.synchronous.cluster import Cluster
from quorepo.rpc.edge.members.membership_plan import removal_advice
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import Unavailable
from quorepo.v1 import cluster_pb2

PROMOTE, REMOVE = log_pb2.MEMBERSHIP_KIND_PROMOTE, log_pb2.MEMBERSHIP_KIND_REMOVE
DONE = cluster_pb2.MEMBERSHIP_CHANGE_STATE_DONE


@pytest.fixture
def api(tmp_path: Path) -> Iterator[Api]:
    with serving_api(tmp_path / "node" / "data") as api:
        yield api


@pytest.fixture
def run(api: Api, tmp_path: Path) -> Run:
    return runner(tmp_path / "home", api.under_test.edge.config.listen.grpc)


def n4(api: Api, *, votes: bool) -> None:
    """The configuration of all groups: n4 is a learner, or votes."""
    replicas = [voter(name, f"{name}@a", f"{name}:1") for name in ("n1", "n2", "n3", "n4")]
    replicas[3].votes = replicas[3].may_lead = votes
    api.under_test.core.configure(log_pb2.Configuration(replicas=replicas))


def ordered(api: Api, kind: log_pb2.BeginMembershipChange | log_pb2.EndMembershipChange) -> bytes:
    """A command of somebody else's: the leader's, for instance. Returns the change's id."""
    command = api.under_test.edge.base.origins.new("admin").command()
    if isinstance(kind, log_pb2.BeginMembershipChange):
        command.begin_membership_change.CopyFrom(kind)
    else:
        command.end_membership_change.CopyFrom(kind)
    result = api.under_test.core.apply(0, command)
    assert result.HasField("membership"), result
    return result.membership.change_id


def begun(api: Api, kind: log_pb2.MembershipKind.ValueType, node: str = "n4") -> bytes:
    begin = log_pb2.BeginMembershipChange(kind=kind, node=node, replica_id=f"{node}@a")
    return ordered(api, begin)


def done(api: Api, change_id: bytes) -> None:
    end = log_pb2.EndMembershipChange(change_id=change_id, end=log_pb2.MEMBERSHIP_END_DONE)
    ordered(api, end)


def test_cancelling_a_stuck_promotion_unblocks_other_membership_changes(api: Api) -> None:
    """The machine of n4 was dead: it held up all other changes, and `node cancel` was refused."""
    n4(api, votes=False)
    change_id = begun(api, PROMOTE)
    request = cluster_pb2.CancelMembershipChangeRequest(request_id=new_request_uuid().bytes)
    answer = api.call(api.cluster.CancelMembershipChange, request)
    assert (answer.change_id, answer.state) == (change_id.hex(), DONE)
    begun(api, REMOVE)
    again = api.call(api.cluster.CancelMembershipChange, request)  # not the removal
    assert (again.change_id, again.state) == (change_id.hex(), DONE)


def test_cancel_reports_that_the_node_stays_a_learner(api: Api, run: Run) -> None:
    n4(api, votes=False)
    begun(api, PROMOTE)
    said = run("node", "cancel")
    assert said.exit_code == 0, said.output
    assert said.stdout.startswith("cancelled: n4 stays a learner until it has caught up")


def test_cancelled_promotion_does_not_restore_the_keep_learner_flag(api: Api, run: Run) -> None:
    """The state forgot the mark of `node add --learner` when the promotion began."""
    add = log_pb2.BeginMembershipChange(
        kind=log_pb2.MEMBERSHIP_KIND_ADD, node="n4", replica_id="n4@a", peer_address="n4:1",
        keep_learner=True, level=LEVEL,
    )  # fmt: skip
    done(api, ordered(api, add))
    members = api.under_test.edge.health.members
    assert api.under_test.do(members.desired_members()).kept_learners == {"n4@a"}
    begun(api, PROMOTE)
    assert run("node", "cancel").exit_code == 0
    wanted = api.under_test.do(members.desired_members())
    assert (wanted.running, wanted.kept_learners) == (None, frozenset())


def test_cancel_that_races_with_a_finished_promotion_reports_it_as_done(api: Api, run: Run) -> None:
    n4(api, votes=False)
    change_id = begun(api, PROMOTE)
    core = api.under_test.core
    propose = core.propose

    async def after_the_leader(
        group: int, command: log_pb2.Command, timeout_s: float
    ) -> log_pb2.Result:
        n4(api, votes=True)
        done(api, change_id)
        return await propose(group, command, timeout_s)

    core.propose = after_the_leader  # type: ignore[method-assign]
    said = run("node", "cancel")
    assert said.exit_code == 0, said.output
    assert said.stdout == "n4 was promoted before that: quorepo node list\n"


@pytest.mark.parametrize("votes", [True, False])
def test_waiting_promote_command_reports_a_cancellation(api: Api, run: Run, votes: bool) -> None:
    """It was told `done: promote n4`, whatever had ended the change."""
    n4(api, votes=votes)
    change_id = begun(api, PROMOTE)
    done(api, change_id)
    said = run("node", "promote", "n4", "--request-id", str(uuid.UUID(bytes=change_id)))
    assert said.exit_code == (0 if votes else 1), said.output
    assert ("done: promote n4" in said.stdout) is votes
    assert ("promote n4 was cancelled meanwhile" in said.stderr) is not votes


def test_promotion_outcome_is_unknown_when_no_node_can_confirm_it(api, run, monkeypatch):
    async def no_leader(_limit):
        raise Unavailable("no leader")

    n4(api, votes=False)
    done(api, change_id := begun(api, PROMOTE))
    members = api.under_test.edge.health.members
    answers = iter([members.history])  # the first finds the change
    monkeypatch.setattr(members, "history", lambda limit: next(answers, no_leader)(limit))

    request_id = str(uuid.UUID(bytes=change_id))
    said = run("node", "promote", "n4", "--request-id", request_id, "--timeout", "1")
    assert (said.exit_code, said.stdout) == (4, "")


@pytest.mark.parametrize(("groups", "code"), [((0,), 1), ((0, 1), 0)])
def test_demotion_is_done_only_when_the_node_is_a_learner_in_every_group(
    api, run, monkeypatch, groups, code
):
    n4(api, votes=True)
    done(api, change_id := begun(api, log_pb2.MEMBERSHIP_KIND_DEMOTE))
    newest = [
        SimpleNamespace(group=group, learners=["n4"], voters=[])
        if group in groups
        else SimpleNamespace(group=group, learners=[], voters=["n4"])
        for group in (0, 1)
    ]
    monkeypatch.setattr(Cluster, "history", lambda *_: SimpleNamespace(configurations=newest))

    said = run("node", "demote", "n4", "--request-id", str(uuid.UUID(bytes=change_id)))
    assert said.exit_code == code, said.output


@pytest.mark.parametrize("words", [("promote", "n3"), ("remove", "n4")])
def test_node_command_exits_1_if_its_request_id_belongs_to_another_membership_change(
    api, run, words
):
    n4(api, votes=True)
    done(api, change_id := begun(api, PROMOTE))
    said = run("node", *words, "--yes", "--request-id", str(uuid.UUID(bytes=change_id)))
    assert (said.exit_code, said.stdout) == (1, "")


def test_removal_cannot_be_cancelled_and_the_error_advises_waiting(api: Api, run: Run) -> None:
    """Some group may have let the replica go already."""
    n4(api, votes=True)
    begun(api, REMOVE)
    said = run("node", "cancel")
    assert said.exit_code == 1
    assert "the removal of node 'n4' can't be taken back; nothing was changed" in said.stderr
    assert "next: wait for it" in said.stderr
    busy = run("node", "remove", "n3", "--yes")
    assert "another change is under way: node 'n4'" in busy.stderr
    assert "node cancel" not in busy.stderr


def test_advice_for_a_stuck_removal_names_what_it_waits_for() -> None:
    status = core_pb2.CoreStatus()
    for role, reason in (("leader", "only 1 can be reached"), ("follower", "old"), ("leader", "")):
        status.views.add().groups.add(role=role, waits_for=reason)
    way_out = removal_advice(status)
    assert way_out.startswith("it waits (only 1 can be reached): bring the other nodes back")
