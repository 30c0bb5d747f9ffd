"""`cluster verify` compares the states, starts all scrubs, and names whom it has left out."""

import asyncio
from types import SimpleNamespace

import grpc
import pytest

from quorepo.cluster.members import member_calls
from quorepo.cluster.members.member_calls import LocalMember, MemberCalls
from quorepo.internal.v1.core_pb2 import CoreNodeVerification, CoreVerifyRequest
from quorepo.internal.v1.log_pb2 import Configuration, Replica


class Members:
    """Stands in for the peers of n1, its scrub, and its comparison of the states."""

    def __init__(self):
        self.started = set()
        self.silent = set()
        self.behind = set()
        self.may_compare = asyncio.Event()

        replicas = [Replica(node=node, peer_address="address") for node in ("n1", "n2", "n3")]
        status = SimpleNamespace(configuration=Configuration(replicas=replicas))
        local = LocalMember(
            host=SimpleNamespace(status=lambda group: status),
            groups=[0],
            replica_id="n1@a",
            verify=lambda request: self._answer("n1", request),
            compare_states=self.compare,
            round_trip_s=lambda node: 0.0,
        )
        self.calls = MemberCalls("n1", {}, self, lambda: local)

    async def compare(self):
        await self.may_compare.wait()
        return set(self.behind)

    async def verify(self, peer, request, timeout_s):
        return await self._answer(peer.node, request)

    async def _answer(self, node, request):
        if node in self.silent:
            raise grpc.RpcError("deadline exceeded")
        if request.start:
            self.started.add(node)
        return CoreNodeVerification(node=node)

    async def finished(self):
        self.may_compare.set()
        answer = await self.calls.verify(CoreVerifyRequest(start=True))
        while any(node.running for node in answer.nodes):
            answer = await self.calls.verify(CoreVerifyRequest())
        return answer


async def test_verify_returns_at_once_and_starts_scrubs_only_after_comparing_the_states(
    monkeypatch,
):
    monkeypatch.setattr(member_calls, "_STATUS_TIMEOUT_S", 0)
    members = Members()

    answer = await members.calls.verify(CoreVerifyRequest(start=True))
    assert [node.node for node in answer.nodes if node.running] == ["n1"]
    assert not members.started  # a scrub could end a node before it was compared

    assert not (await members.finished()).unreachable
    assert members.started == {"n1", "n2", "n3"}


@pytest.mark.parametrize("how", ["silent", "behind"])
async def test_member_skipped_by_verify_is_reported_as_unreachable_although_it_answers_later(how):
    members = Members()
    getattr(members, how).add("n3")
    await members.finished()

    members.silent.clear()
    assert (await members.calls.verify(CoreVerifyRequest())).unreachable == ["n3"]
