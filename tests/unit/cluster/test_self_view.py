"""When a node says of itself that git clients may have its state though no majority is there."""

from types import SimpleNamespace

import pytest
from support.core_parts import report_of, reported_parts

from quorepo.cluster import node_report
from quorepo.cluster.raft.interface import GroupStatus
from quorepo.internal.v1 import log_pb2

ME = "n1@1"


def group(number, **changes):
    """A voter that has applied all it knows of and hears no leader."""
    votes, removed = changes.pop("votes", True), changes.pop("removed", False)
    replicas = [] if removed else [log_pb2.Replica(replica_id=ME, node="n1", votes=votes)]
    configuration = log_pb2.Configuration(
        replicas=replicas, removed_replica_ids=[ME] if removed else []
    )
    known = {"leader": None, "commit_index": 9, "applied_index": 9, **changes}
    return GroupStatus(
        group=number, role="follower", term=2, last_index=12, configuration=configuration,
        replicas=(), **known,
    )  # fmt: skip


def says(allowed=True, wrong_disk=None, installs=False, formed=True, **changes):
    groups = {0: group(0), 1: group(1, **changes)}
    parts = reported_parts(
        host=SimpleNamespace(status=groups.__getitem__),
        maintenance=SimpleNamespace(installs_snapshot=lambda: installs),
    )
    view = report_of(
        "n1", ME, parts if formed else None, serve_without_majority=allowed, wrong_disk=wrong_disk
    )
    return view._serves_without_majority()


def test_caught_up_voter_serves_stale_reads_without_a_leader():
    assert says()
    assert says(leader="n2@1"), "one group without a leader is enough to stop all reads"


@pytest.mark.parametrize(
    "situation",
    [
        {"allowed": False},
        {"formed": False},  # it waits to be taken in, or its disk was emptied
        {"wrong_disk": "an old copy"},
        {"installs": True},
        {"votes": False},  # a learner that has not caught up
        {"removed": True},
        {"applied_index": 5},  # behind what it knows to be committed
        {"applied_index": 0, "commit_index": 0},  # a cluster that never had a leader
    ],
    ids=str,
)
def test_replica_that_is_behind_removed_or_not_yet_joined_serves_no_stale_reads(situation):
    assert not says(**situation)


@pytest.mark.parametrize("why", ["the member calls", "a minute has passed"])
def test_started_node_serves_once_every_live_member_has_connected_or_after_a_minute(
    why, monkeypatch
):
    now, unheard = [0.0], {"n3@1"}
    monkeypatch.setattr(node_report, "time", SimpleNamespace(monotonic=lambda: now[0]))
    transport = SimpleNamespace(unheard=lambda: unheard)
    parts = reported_parts(host=SimpleNamespace(status=group), transport=transport)
    view = report_of("n1", ME, parts)
    assert view._phase() == "catching-up"
    if why == "the member calls":
        unheard.clear()
    else:
        now[0] = 61
    assert view._phase() == "serving"
    unheard.add("n4@1")
    assert view._phase() == "serving", "a newcomer takes no node out of service"
