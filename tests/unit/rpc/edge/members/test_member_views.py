"""The status shows each member, and how far a membership change is in each group."""

import pytest

from quorepo.cluster.state.lookups.members import CANCELLING, RUNNING, ChangeRow
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.edge.members.member_views import add_member_details, change_message

VOTER = {"replica_id": "n2@new", "votes": True, "match_index": 1000}
LEARNER = {"replica_id": "n2@new", "match_index": 400}
FORMER = {"replica_id": "n2@old", "votes": True}


def status_with(*replicas):
    """Returns a status with one group for each replica of n2. None is a group without n2."""
    status = core_pb2.CoreStatus()
    for number, replica in enumerate(replicas):
        group = status.groups.add(group=number, commit_index=1000)
        if replica:
            group.replicas.add(node="n2", reachable=True, **replica)
    return status


def change(kind, **fields):
    number = getattr(log_pb2, f"MEMBERSHIP_KIND_{kind}")
    row = ChangeRow(b"id", number, "n2", "n2@new", "", "", 0, 0, "admin", RUNNING, 1, 1, 0)
    return row._replace(**fields)


@pytest.mark.parametrize(
    ("row", "replica", "step", "done"),
    [
        (change("ADD"), None, "joins as a learner", False),
        (change("ADD"), LEARNER, "learner, log", False),
        (change("ADD"), VOTER, "votes", True),
        (change("ADD", keep_learner=1), LEARNER, "learner, log", True),
        (change("ADD", state=CANCELLING), LEARNER, "leaves the group", False),
        (change("REPLACE", former_replica_id="n2@old"), FORMER, "the old replica leaves", False),
        (change("DEMOTE"), VOTER, "gives up its vote", False),
        (change("DEMOTE"), LEARNER, "learner", True),
        (change("REMOVE"), VOTER, "leaves the group", False),
        (change("REMOVE"), None, "gone", True),
    ],
)
def test_running_membership_change_reports_its_current_step_for_each_group(
    row, replica, step, done
):
    (progress,) = change_message(row, status_with(replica)).groups
    assert (progress.step, progress.done) == (step, done)


def test_change_shows_the_progress_of_its_slowest_group():
    assert change_message(change("ADD"), status_with(VOTER, LEARNER)).catch_up.percent == 40


def test_raft_member_missing_from_the_node_list_is_shown_once_with_its_slowest_group():
    nodes = []
    add_member_details(nodes, status_with(VOTER, LEARNER), draining=())

    (node,) = nodes
    assert (node.name, node.member, node.catch_up.percent) == ("n2", "learner", 40)
