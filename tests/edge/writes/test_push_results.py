"""What quorepo_pushes_total says of a push: alerts go by it, and a fault is no rejection."""

from collections.abc import Callable

import pytest
from support.edge import EdgeUnderTest
from support.git import WorkTree

from quorepo.storage.errors import StorageFull

Push = Callable[..., dict[str, float]]


@pytest.fixture
def push(server: EdgeUnderTest, work: WorkTree, path: str) -> Push:
    """Pushes, and tells which results were counted."""

    def results() -> dict[str, float]:
        family = next(iter(server.edge.base.metrics.pushes.collect()))
        return {s.labels["result"]: s.value for s in family.samples if s.name.endswith("_total")}

    def run(to: str = "refs/heads/main") -> dict[str, float]:
        before = results()
        work.git("push", server.url(path), f"main:{to}", check=False)
        server.settle_requests()
        after = results()
        return {r: n - before.get(r, 0) for r, n in after.items() if n != before.get(r, 0)}

    work.commit("first")
    return run


def test_push_with_a_conflicting_ref_name_counts_as_rejected_in_the_push_metric(push: Push) -> None:
    assert push() == {"ok": 1}
    assert push("refs/heads/main/below") == {"rejected": 1}


def test_push_without_a_leader_counts_as_failed_in_the_push_metric(
    push: Push, server: EdgeUnderTest
) -> None:
    server.core.has_leader = False
    try:
        assert push() == {"failed": 1}
    finally:
        server.core.has_leader = True


def test_push_to_a_full_disk_counts_as_failed_in_the_push_metric(
    push: Push, server: EdgeUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise StorageFull("the disk of this node is full")

    monkeypatch.setattr(server.edge.replica.disk, "check_new", full)
    assert push() == {"failed": 1}


def test_push_that_hits_a_bug_counts_as_failed_in_the_push_metric(
    push: Push, server: EdgeUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def broken(*_: object) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(server.edge.pools.workers, "run", broken)
    assert push() == {"failed": 1}


def test_push_whose_raft_response_was_lost_counts_as_unknown_in_the_push_metric(
    push: Push, server: EdgeUnderTest
) -> None:
    server.core.answers_lost = 1
    assert push() == {"unknown": 1}


def test_push_to_a_drained_node_counts_as_rejected_not_failed_in_the_push_metric(
    push: Push, server: EdgeUnderTest
) -> None:
    """An operator chose it, and must not be paged for it."""
    server.edge.pools.push_slots.drained = True
    try:
        assert push() == {"rejected": 1}
    finally:
        server.edge.pools.push_slots.drained = False
