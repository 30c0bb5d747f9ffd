"""A cluster acknowledges no write that its successor may lack."""

import asyncio
import threading
from types import SimpleNamespace

import pytest
from support.core_parts import core_service
from support.state.state_log import START_MS, command, transaction, update

from quorepo.cluster.backup.archive import succession
from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.timelines import claim
from quorepo.cluster.backup.fence_record import FenceRecord
from quorepo.cluster.backup.site.fence import Fence, FenceSettings
from quorepo.cluster.backup.site.inquiry import TakeoverCheck
from quorepo.cluster.proposals import WriteOutcome
from quorepo.cluster.raft.interface import Outcome
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.internal.v1.archive_pb2 import Timeline

NEXT = Timeline(number=2, cluster_id="new")


class Clock:
    now = 0.0

    def monotonic(self):
        return self.now

    def advance(self, seconds):
        self.now += seconds

    sleep = advance


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def start(archive, root, tmp_path, clock):
    claim(archive, Timeline(number=1, cluster_id="old"))

    def start(lease_s=0, cluster="old", meanwhile=lambda: None):
        def ask(known):
            found = TakeoverCheck(root.as_uri(), None, lease_s)(known)
            meanwhile()
            return found

        standing = FenceRecord.read(tmp_path, cluster)
        return Fence(tmp_path, standing, FenceSettings(ask, lease_s), clock.monotonic)

    return start


def asked(fence):
    fence.check_archive()
    return fence


def test_only_a_new_timeline_in_its_own_archive_fences_a_cluster_and_permanently(start, archive):
    assert asked(start()).write_error() is None
    claim(archive, NEXT)
    assert asked(start(cluster="stranger")).write_error() is None
    assert "superseded by timeline 2" in str(asked(start()).write_error())
    archive.bucket.delete("timelines/2")
    assert asked(start()).superseded_by == 2
    assert start(cluster="recovered").write_error() is None


def test_successor_that_refilled_an_emptied_archive_fences_the_old_cluster(start, archive):
    assert asked(start()).write_error() is None
    archive.bucket.delete("timelines/1")
    assert asked(start()).write_error() is None
    claim(archive, NEXT)
    assert asked(start()).superseded_by == 2


def test_node_learns_that_it_is_superseded_only_from_peers_of_its_cluster(start):
    for cluster, later in (("stranger", 0), ("old", 2)):
        start().update_from_peers(
            [core_pb2.CoreStatus(cluster_id=cluster, condition={"superseded_by": 2})]
        )
        assert start().superseded_by == later


async def test_first_write_waits_for_the_takeover_check(start, archive):
    claim(archive, NEXT)
    fence = start()
    assert "still asking" in str(await fence.admit(0))
    fence.describe(condition := core_pb2.CoreCondition())
    assert condition.awaits_archive  # so that the edge calls no webhook yet
    refusal, _ = await asyncio.gather(fence.admit(60), asyncio.to_thread(fence.check_archive))
    assert "superseded" in str(refusal)


@pytest.mark.parametrize("lease_s", [0, 30])
async def test_hanging_archive_check_refuses_writes_only_if_a_write_lease_is_configured(
    start, clock, lease_s
):
    async def no_peers():
        return []

    hangs, released = threading.Event(), threading.Event()
    fence = start(lease_s, meanwhile=lambda: (hangs.set(), released.wait()))
    running = asyncio.create_task(fence.run(no_peers))
    assert await asyncio.to_thread(hangs.wait, 60)
    clock.advance(11)
    refusal = await fence.admit(60)
    running.cancel()
    await asyncio.wait([running])
    released.set()
    assert bool(refusal) == bool(lease_s)


def test_lease_counts_from_the_start_of_the_archive_check(start, clock):
    fence = asked(start(30, meanwhile=lambda: clock.advance(29)))
    assert fence.write_error() is None
    clock.advance(1)
    assert "no lease" in str(fence.write_error())


def test_empty_mount_point_in_place_of_the_archive_does_not_renew_the_write_lease(
    start, clock, root, tmp_path
):
    fence = asked(start(30))
    root.rename(tmp_path / "unmounted")
    root.mkdir()
    clock.advance(30)
    assert "holds no timeline" in asked(fence).lease_problem()
    (tmp_path / "unmounted").replace(root)
    assert asked(fence).write_error() is None


@pytest.mark.parametrize("number", [2, 3])
def test_successor_waits_until_the_longest_lease_expires(
    start, archive, clock, monkeypatch, number
):
    """Number 3 follows a successor that claimed its timeline and never ran."""
    monkeypatch.setattr(succession, "time", clock)
    fences = [asked(start(5)), asked(start(30))]
    claim(archive, NEXT)
    assert not any(fence.write_error() for fence in fences)
    assert succession.supersede(archive, Timeline(number=number, cluster_id="new")) == 30
    assert all(fence.write_error() for fence in fences)


async def test_write_that_outlasts_the_lease_has_an_unknown_outcome(start, clock):
    async def propose(*_):
        clock.advance(20)
        return WriteOutcome(Outcome.APPLIED, log_pb2.Result(done={}))

    driver = SimpleNamespace(propose=propose)
    service = core_service(driver=driver, stores={1: None}, fence=asked(start(30)))
    push = command(transaction(update("refs/heads/main", 1)), 1, first_seen_ms=START_MS)
    request = core_pb2.ProposeRequest(
        group=1, timeout_ms=9000, encoded_command=push.SerializeToString()
    )
    outcomes = [(await service.Propose(request, None)).outcome for _ in range(3)]
    assert outcomes == [
        core_pb2.OUTCOME_APPLIED,
        core_pb2.OUTCOME_UNKNOWN,
        core_pb2.OUTCOME_NOT_APPLIED,
    ]
    assert clock.now == 40


def test_repeated_takeover_check_needs_no_listing_and_still_detects_a_successor(
    archive, root, monkeypatch
):
    claim(archive, Timeline(number=1, cluster_id="old"))
    ask = TakeoverCheck(root.as_uri(), None, 0)
    known = ask(FenceRecord("old"))
    with monkeypatch.context() as patch:
        patch.delattr(type(archive.bucket), "listing")
        assert ask(known) == known
    claim(archive, NEXT)
    assert ask(known).superseded_by == 2


@pytest.mark.parametrize("has_key", [False, True])
def test_a_node_remembers_whether_its_archive_was_encrypted(tmp_path, has_key):
    """Only a cluster whose archive had no key may begin the next one without."""
    url, key = (tmp_path / "old").as_uri(), tmp_path / "key" if has_key else None
    if key:
        key.touch(0o600)
        key.write_text("ab" * 32)
    claim(Archive.open(url, key, create=True), Timeline(number=1, cluster_id="old"))
    assert not FenceRecord.had_unencrypted_archive(tmp_path)

    TakeoverCheck(url, key, 0)(FenceRecord("old")).save(tmp_path)
    assert FenceRecord.had_unencrypted_archive(tmp_path) != has_key
