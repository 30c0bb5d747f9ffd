"""A node with the founders' configuration and secret joins by itself, and never founds."""

import asyncio
import random
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.nodes.forming import ADDRESSES, Machines

from quorepo.cluster.members.formation import voter
from quorepo.cluster.members.membership import Membership
from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.peer.authority import make_bootstrap_secret
from quorepo.cluster.state.levels import LEVEL
from quorepo.cluster.state.member_levels import Levels
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage.disk.layout import write_durably


@pytest.fixture
def machines(tmp_path: Path) -> Machines:
    return Machines(tmp_path, random.Random(7))


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    write_durably(tmp_path / "secret", make_bootstrap_secret())
    return tmp_path / "secret"


async def test_additional_node_does_not_count_as_a_missing_founder(machines, secret) -> None:
    """Its name is the first, and with it three nodes are there."""
    tasks = [machines.start(name, secret_file=secret) for name in ("a4", "n1", "n2")]
    done, _ = await asyncio.wait(tasks, timeout=0.3)
    assert not done
    later, *founders = await asyncio.gather(*tasks, machines.start("n3", secret_file=secret))
    assert {one.cluster_id for one in founders} == {later.cluster_id}
    assert [replica.node for replica in later.founding.replicas] == list(ADDRESSES)
    assert machines.members == {later.replica_id}


async def test_new_node_joins_while_only_one_founder_is_running(machines, secret) -> None:
    await asyncio.gather(*(machines.start(name, secret_file=secret) for name in ADDRESSES))
    await machines.stop("n1")
    await machines.stop("n3")
    assert (await machines.start("n4", secret_file=secret)).formed


async def test_a_founder_may_be_listed_by_another_address(machines, secret) -> None:
    tasks = [machines.start(n, secret_file=secret, peer_address=f"{n}:1") for n in ADDRESSES]
    assert len({one.cluster_id for one in await asyncio.gather(*tasks)}) == 1
    assert machines.members == set()


async def test_former_member_with_a_wiped_disk_waits_for_an_operator_to_add_it(
    machines, secret
) -> None:
    await asyncio.gather(*(machines.start(n, secret_file=secret) for n in (*ADDRESSES, "n4")))
    await machines.stop("n4")
    machines.wipe("n4")
    machines.start("n4", secret_file=secret)
    await machines.waits("n4", NodePhase.WAITS_FOR_ADD)


async def test_join_proof_is_valid_only_for_its_replica_id_and_secret(machines, secret) -> None:
    await asyncio.gather(*(machines.start(name, secret_file=secret) for name in ADDRESSES))
    asked: list[peer_pb2.RejoinRequest] = []

    async def rejoin(peer, request, timeout_s):
        asked.append(request)
        return peer_pb2.RejoinResponse(accepted=True)

    machines.rejoin = rejoin
    await machines.start("n4", secret_file=secret)
    member, (request,) = machines.running["n1"], asked
    assert await member.shares_secret(request)
    assert request.only_new_name
    other = peer_pb2.RejoinRequest(replica_id="n5@0", secret_proof=request.secret_proof)
    assert not await member.shares_secret(other)
    write_durably(secret, make_bootstrap_secret())
    assert not await member.shares_secret(request)
    secret.unlink()
    assert not await member.shares_secret(request)
    assert not await member.shares_secret(peer_pb2.RejoinRequest(replica_id="n5@0"))


async def test_join_is_refused_if_any_group_already_has_the_node_name() -> None:
    """The newcomer has heard a member that is behind; only the other group has its name."""
    configurations = [
        log_pb2.Configuration(replicas=[voter("n1", "n1@0", "a:1")]),
        log_pb2.Configuration(replicas=[voter("n1", "n1@0", "a:1"), voter("n4", "n4@0", "x:1")]),
    ]
    host = SimpleNamespace(
        status=lambda group: SimpleNamespace(role="leader", configuration=configurations[group])
    )
    unused = dict.fromkeys(("members", "driver", "metrics"))
    leader = Membership(host, (0, 1), "n1@0", levels=Levels(LEVEL), **unused)
    request = peer_pb2.RejoinRequest(node="n4", replica_id="n4@1", level=LEVEL, only_new_name=True)
    answer = await leader.rejoin(request)
    assert not answer.accepted
    assert "quorepo node replace n4" in answer.reason
