"""What the core concludes from attempts: applied, certainly not applied, or unknown."""

import asyncio
import dataclasses
import math
import time
from collections.abc import Callable
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest
from support.core_parts import core_service, proposal_driver

from quorepo.cluster import proposals
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.proposals import ProposalDriver
from quorepo.cluster.raft.interface import GroupStatus, Outcome, PackNeed, Proposal, ReplicaStatus
from quorepo.internal.v1 import core_pb2, log_pb2, peer_pb2
from quorepo.storage.errors import InvalidArgument, Rejected, Unavailable

ME, OTHER, THIRD = "n1@a", "n2@b", "n3@c"
NEED = PackNeed("repository", b"d" * 32, b"i" * 32, 10, 10)


def configuration() -> log_pb2.Configuration:
    return log_pb2.Configuration(
        replicas=[
            log_pb2.Replica(
                replica_id=replica, node=replica[:2], peer_address=replica, votes=True,
                stores_packs=True, may_lead=True,
            )
            for replica in (ME, OTHER, THIRD)
        ]
    )  # fmt: skip


class FakeHost:
    """Answers attempts from a script; the last answer repeats."""

    def __init__(self, *answers: Proposal, leader: str | None = OTHER) -> None:
        self.answers = list(answers)
        self.leader = leader
        self.payloads: list[bytes] = []

    def propose(self, group: int, payload: bytes, timeout_s: float) -> Future[Proposal]:
        self.payloads.append(payload)
        future: Future[Proposal] = Future()
        future.set_result(self.answers.pop(0) if len(self.answers) > 1 else self.answers[0])
        return future

    def status(self, group: int) -> GroupStatus:
        return GroupStatus(group, "follower", self.leader, 1, 1, 1, 1, configuration(), ())


class FakeStager:
    def __init__(self, accepts: Callable[[str], bool] = lambda address: True) -> None:
        self.accepts = accepts
        self.staged: list[str] = []
        self.kept: list[tuple[bytes, bytes]] = []

    def fetched_at(self, group):
        return -math.inf

    async def keep(self, header: peer_pb2.PackHeader, data: bytes) -> None:
        self.kept.append((header.digest, data))

    async def stage(self, peer: PeerAddress, header: peer_pb2.PackHeader, progress) -> None:
        await asyncio.sleep(0)
        if not self.accepts(peer.address):
            raise Unavailable(f"{peer} is down")
        self.staged.append(peer.address)


class Ignored:
    def proposed(self, group: int, outcome: str, seconds: float) -> None:
        pass


def driver(host: FakeHost, stager: FakeStager | None = None, **more: Any) -> ProposalDriver:
    any_host: Any = host
    stager = stager or FakeStager()
    return proposal_driver(any_host, stager, stager, ME, Ignored(), **more)


def command(packs: int = 0) -> log_pb2.Command:
    addition = log_pb2.PackAddition(digest=NEED.digest, index_digest=NEED.index_digest)
    transaction = log_pb2.Transaction(repository_id="repository", packs_added=[addition] * packs)
    return log_pb2.Command(version=1, request_id=b"r" * 16, transaction=transaction)


NO_LEADER = Proposal(Outcome.NOT_APPLIED, reason="no-leader")
UNKNOWN = Proposal(Outcome.UNKNOWN, reason="leader-changed")
APPLIED = Proposal(Outcome.APPLIED, index=7, term=1, result=log_pb2.Result())


async def test_proposal_is_retried_with_the_same_request_id_until_it_is_applied() -> None:
    host = FakeHost(NO_LEADER, UNKNOWN, APPLIED)
    answer = await driver(host).propose(1, command(), 5.0)
    assert answer.outcome is Outcome.APPLIED
    assert answer.index == 7
    assert len(set(host.payloads)) == 1, "every attempt carries the same request id"


async def test_request_is_certainly_not_applied_only_if_no_attempt_was_unknown() -> None:
    answer = await driver(FakeHost(NO_LEADER)).propose(1, command(), 0.1)
    assert (answer.outcome, answer.reason) == (Outcome.NOT_APPLIED, "no-leader")
    answer = await driver(FakeHost(UNKNOWN, NO_LEADER)).propose(1, command(), 0.1)
    assert answer.outcome is Outcome.UNKNOWN


async def test_encoded_command_is_validated_and_enters_the_log_byte_for_byte() -> None:
    host = FakeHost(APPLIED)
    unused: Any = None
    service = core_service(driver=driver(host), stores={1: unused})
    # The version stands twice; serializing the command again would drop one.
    payload = command().SerializeToString() + log_pb2.Command(version=1).SerializeToString()
    requests = [
        core_pb2.ProposeRequest(group=1, encoded_command=data, timeout_ms=60_000)
        for data in (b"", b"\xff\xff", payload)
    ]
    told = await service.ProposeMany(core_pb2.ProposeManyRequest(requests=requests), unused)
    assert [bool(answer.invalid) for answer in told.answers] == [True, True, False]
    assert host.payloads == [payload]


async def test_a_permanent_refusal_is_not_retried() -> None:
    host = FakeHost(Proposal(Outcome.NOT_APPLIED, reason="denied"))
    answer = await driver(host).propose(1, command(), 5.0)
    assert answer.outcome is Outcome.NOT_APPLIED
    assert len(host.payloads) == 1


async def test_packs_go_to_a_new_leader_before_the_next_attempt() -> None:
    stager = FakeStager()
    host = FakeHost(Proposal(Outcome.NOT_APPLIED, reason="packs-missing"), APPLIED)
    answer = await driver(host, stager).propose(1, command(packs=1), 5.0)
    assert answer.outcome is Outcome.APPLIED
    assert OTHER in stager.staged


async def test_pack_is_replicated_once_a_majority_with_the_leader_has_it() -> None:
    names = await driver(FakeHost(APPLIED), FakeStager(lambda a: a == OTHER)).replicate_pack(
        1, NEED, 5.0
    )
    assert names == ["n1", "n2"]


async def test_background_copies_to_a_slow_replica_are_limited() -> None:
    class Stager(FakeStager):
        """One replica stands still."""

        under_way = 0

        async def stage(self, peer: PeerAddress, header: peer_pb2.PackHeader, progress) -> None:
            if peer.address == THIRD:
                self.under_way += 1
                try:
                    await asyncio.Event().wait()
                finally:
                    self.under_way -= 1

    stager = Stager()
    driving = driver(FakeHost(APPLIED), stager)
    for _ in range(30):
        assert await driving.replicate_pack(1, NEED, 5.0) == ["n1", "n2"]
    await asyncio.sleep(0)  # what was cancelled ends
    assert 0 < stager.under_way < 10
    await driving.close()
    assert stager.under_way == 0


@pytest.mark.parametrize(("leader", "accepting"), [(OTHER, THIRD), (None, OTHER), (ME, "nobody")])
async def test_pack_replication_fails_unless_a_majority_including_the_leader_stores_the_pack(
    leader: str | None, accepting: str
) -> None:
    host = FakeHost(APPLIED, leader=leader)
    with pytest.raises(Unavailable, match="nothing was changed"):
        await driver(host, FakeStager(lambda a: a == accepting)).replicate_pack(1, NEED, 0.2)


def replacing() -> log_pb2.Command:
    addition = log_pb2.PackAddition(digest=NEED.digest, index_digest=NEED.index_digest)
    body = log_pb2.ReplacePacks(repository_id="repository", removed=[b"o" * 32], added=[addition])
    return log_pb2.Command(version=1, request_id=b"r" * 16, replace_packs=body)


class RefusingStager(FakeStager):
    """One peer says that the replacement is wrong."""

    async def stage(self, peer: PeerAddress, header: peer_pb2.PackHeader, progress) -> None:
        await super().stage(peer, header, progress)
        assert log_pb2.Command.FromString(header.replacement) == replacing()
        if peer.address == THIRD:
            raise InvalidArgument("the replacement is refused")


async def test_repacked_pack_is_sent_to_every_replica_that_answers() -> None:
    stager = FakeStager()
    names = await driver(FakeHost(NO_LEADER), stager).replicate_replacement(
        1, NEED, replacing(), 5.0
    )
    assert (names, sorted(stager.staged)) == (["n1", "n2", "n3"], [OTHER, THIRD])
    stager = FakeStager(lambda address: address != THIRD)
    names = await driver(FakeHost(NO_LEADER), stager).replicate_replacement(
        1, NEED, replacing(), 5.0
    )
    assert names == ["n1", "n2"]


async def test_replicating_a_repacked_pack_fails_if_the_leader_does_not_get_it() -> None:
    stager = FakeStager(lambda address: address != OTHER)
    with pytest.raises(Unavailable, match="leader may lack it"):
        await driver(FakeHost(NO_LEADER), stager).replicate_replacement(1, NEED, replacing(), 5.0)


async def test_repack_is_rejected_if_one_replica_refuses_the_new_pack() -> None:
    with pytest.raises(Rejected, match="refuses the new pack"):
        await driver(FakeHost(NO_LEADER), RefusingStager()).replicate_replacement(
            1, NEED, replacing(), 5.0
        )


class NarrowStager(FakeStager):
    """Its copies to the `slow` replicas move steadily, and end when `through` is set."""

    def __init__(self, slow=(OTHER, THIRD), can_pull=True):
        super().__init__()
        self.slow, self.can_pull, self.pulled = slow, can_pull, []
        self.through, self.cancelled = asyncio.Event(), asyncio.Event()

    async def stage(self, peer, header, progress):
        if peer.address in self.slow:
            progress.is_alive = True
            for _ in range(8):
                progress.wrote(1000, 1.0)
            try:
                await self.through.wait()
            except asyncio.CancelledError:
                self.cancelled.set()
                raise
        self.staged.append(peer.address)

    async def pull(self, peer, source, progress, header):
        if not self.can_pull:
            raise Unavailable("unimplemented")
        self.pulled.append((peer.address, source.address))


@pytest.mark.parametrize("can_pull", [True, False], ids=["new", "older"])
async def test_learner_sends_one_copy_over_a_slow_link_and_other_voters_pull_from_its_receiver(
    can_pull,
):
    stager = NarrowStager((ME, OTHER, THIRD), can_pull)
    learner = proposal_driver(FakeHost(APPLIED), stager, stager, "far@d", Ignored())
    large = dataclasses.replace(NEED, pack_bytes=10**8)
    copying = asyncio.create_task(learner.replicate_pack(1, large, 60))
    await stager.cancelled.wait()
    stager.through.set()
    assert await copying == ["n1", "n2", "n3"]
    assert sorted(stager.staged) == ([OTHER] if can_pull else [ME, OTHER, THIRD])
    assert sorted(stager.pulled) == ([(ME, OTHER), (THIRD, OTHER)] if can_pull else [])


async def test_copy_that_makes_progress_outlasts_the_timeout():
    stager = NarrowStager([OTHER])
    copying = asyncio.create_task(driver(FakeHost(APPLIED), stager).replicate_pack(1, NEED, 0.2))
    assert not (await asyncio.wait([copying], timeout=0.5))[0]
    stager.through.set()
    assert await copying == ["n1", "n2", "n3"]


async def test_repack_does_not_wait_for_a_slow_replica_once_a_majority_has_the_new_pack():
    driving = driver(FakeHost(APPLIED), stager := NarrowStager([THIRD]))
    assert await driving.replicate_replacement(1, NEED, replacing(), 3600) == ["n1", "n2"]
    await asyncio.sleep(0)
    assert not stager.cancelled.is_set()
    await driving.close()


@pytest.mark.parametrize("outcome", [Outcome.APPLIED, Outcome.UNKNOWN])
async def test_write_outlasts_its_timeout_only_while_files_are_arriving(monkeypatch, outcome):
    for name in ("PATIENT_S_MIN", "_ATTEMPT_TIMEOUT_S", "_POLL_INTERVAL_S"):
        monkeypatch.setattr(proposals, name, 0.01)
    host, stager, attempt = FakeHost(), FakeStager(), Future()
    host.propose, stager.fetched_at = lambda *_: attempt, lambda _: time.monotonic()
    writing = asyncio.create_task(driver(host, stager).propose(1, command(), 0.2))
    assert not (await asyncio.wait([writing], timeout=0.4))[0]
    if outcome is Outcome.APPLIED:
        attempt.set_result(APPLIED)
    else:
        del stager.fetched_at
    assert (await writing).outcome is outcome


@pytest.mark.parametrize("end", ["applied", "progress", "leader", "connected", "votes", "bound"])
async def test_write_outlasts_its_timeout_only_while_a_voter_is_catching_up(monkeypatch, end):
    for name in ("PATIENT_S_MIN", "_ATTEMPT_TIMEOUT_S", "_POLL_INTERVAL_S"):
        monkeypatch.setattr(proposals, name, 0.01)
    host, attempt, ended = FakeHost(), Future(), None

    def status(group):
        voter = ReplicaStatus(THIRD, "n3", ended != "votes", 0, 0, ended != "connected")
        leader = None if ended == "leader" else ME
        return GroupStatus(group, "leader", leader, 1, 1, 1, 1, configuration(), (voter,))

    host.propose, host.status = lambda *_: attempt, status
    driving = driver(
        host, advanced_at=lambda *_: -math.inf if ended == "progress" else time.monotonic()
    )
    writing = asyncio.create_task(driving.propose(1, command(), 0.1))
    assert not (await asyncio.wait([writing], timeout=0.2))[0]
    if (ended := end) == "applied":
        attempt.set_result(APPLIED)
    elif end == "bound":
        later = SimpleNamespace(monotonic=lambda: time.monotonic() + proposals.CATCH_UP_S_MAX)
        monkeypatch.setattr(proposals, "time", later)
    assert (await writing).outcome is (Outcome.APPLIED if end == "applied" else Outcome.UNKNOWN)


async def test_expired_request_id_after_an_unknown_attempt_leaves_the_outcome_unknown() -> None:
    result = log_pb2.Result(rejection={"reason": "REJECTION_REASON_REQUEST_EXPIRED"})
    expired = dataclasses.replace(APPLIED, result=result)
    for first, outcome in ((UNKNOWN, Outcome.UNKNOWN), (NO_LEADER, Outcome.APPLIED)):
        assert (await driver(FakeHost(first, expired)).propose(1, command(), 5)).outcome is outcome
