"""Updates the configurations of the groups when a node comes back at another address.

Others reach it meanwhile by the address that its own streams announce (`peer/link.py`). If all
nodes moved together, none reaches another, so this node tries the addresses in its own
configuration. Owns the change of an address, on the node that moved and on the leader that it asks,
and the search for a node that is already there.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence

import grpc

from quorepo.cluster.peer.clients import PeerAddress, PeerClients
from quorepo.cluster.peer.raft_transport import PeerTransport
from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.raft.interface import Outcome
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.ticks import next_tick

log = logging.getLogger(__name__)

_INTERVAL_S = 1.0
_FIND_INTERVAL_S = 2.0
_CALL_TIMEOUT_S = 5.0
_CHANGE_TIMEOUT_S = 5.0


async def find_moved_members(
    links: PeerTransport, calls: PeerClients, places: Sequence[PeerAddress]
) -> None:
    """Polls the configured addresses (`places`) for unreachable members forever, and redirects
    their connections when it finds one.
    """
    while True:
        await next_tick(_FIND_INTERVAL_S)
        for place in places if links.unreached() else ():
            try:
                found = await calls.identify(place, peer_pb2.IdentifyRequest(), _CALL_TIMEOUT_S)
            except grpc.RpcError as error:
                log.debug(
                    "no member answers", extra=fields(peer=str(place), error=str(error)[:200])
                )
                continue
            if found.replica_id in links.unreached():
                links.set_address(found.replica_id, place.address)


async def announce_to_configured_peers(
    links: PeerTransport,
    members: Callable[[], Collection[PeerAddress]],
    calls: PeerClients,
    places: Sequence[PeerAddress],
    own_address: str,
) -> None:
    """Keeps announcing this member's address to the nodes in its configuration file, so that one
    that has lost its disk can find the cluster again.

    If only later nodes have their disks, the founders' configuration names no member.
    """
    request = peer_pb2.IdentifyRequest(member_address=own_address)
    while True:
        await next_tick(_FIND_INTERVAL_S)
        taken = set() if links.unreached() else {member.address for member in members()}
        for place in (place for place in places if place.address not in taken):
            try:
                await calls.identify(place, request, _CALL_TIMEOUT_S)
            except grpc.RpcError as error:
                log.debug(
                    "no founder answers", extra=fields(peer=str(place), error=str(error)[:200])
                )


def already_running_error(host: RaftHost, groups: Sequence[int], node: str, replica_id: str) -> str:
    """Returns an error message if the node is already running as another replica, and so must not
    rejoin; otherwise "".

    It must not while its former replica is alive. Two machines have its certificate then, and an
    emptied disk is no reason to remove a good one.
    """
    for group in groups:
        for replica in host.status(group).replicas:
            if replica.node == node and replica.replica_id != replica_id and replica.connected:
                return (
                    f"node {node!r} is already running, as replica {replica.replica_id!r}; "
                    "stop it, or give this machine a node.name and a certificate of its own"
                )
    return ""


async def move_replica(host: RaftHost, groups: Sequence[int], replica_id: str, address: str) -> str:
    """Puts the address of a replica into the configurations of the groups that this node leads.

    Returns a message on what is left to do; empty once no group has an old address of the replica.
    """
    problems = []
    for group in groups:
        status = host.status(group)
        configuration = log_pb2.Configuration()
        configuration.CopyFrom(status.configuration)
        stale = [
            replica
            for replica in configuration.replicas
            if replica.replica_id == replica_id and replica.peer_address != address
        ]
        if not stale:
            continue
        if status.role != "leader":
            problems.append(f"group {group} is led by {status.leader or 'nobody yet'}")
            continue
        former = stale[0].peer_address
        stale[0].peer_address = address
        proposal = await asyncio.wrap_future(
            host.change_configuration(group, configuration, _CHANGE_TIMEOUT_S)
        )
        if proposal.outcome is not Outcome.APPLIED:
            problems.append(f"group {group}: {proposal.reason}")
            continue
        log.info(
            "replica moved",
            extra=fields(group=group, replica=replica_id, address=address, former=former),
        )
    return "; ".join(problems)


async def announce_address(
    host: RaftHost,
    groups: Sequence[int],
    calls: PeerClients,
    me: log_pb2.Replica,
    boot: peer_pb2.BootRecord | None = None,
    interval_s: float = _INTERVAL_S,
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> None:
    """Publishes this node's new address, and returns once the configuration of each of its groups
    has it.
    """
    request = peer_pb2.RejoinRequest(
        node=me.node, replica_id=me.replica_id, peer_address=me.peer_address, boot=boot
    )
    while True:
        configurations = [host.status(group).configuration for group in groups]
        replicas = [r for c in configurations for r in c.replicas]
        own = [r for r in replicas if r.replica_id == me.replica_id]
        if own and all(r.peer_address == me.peer_address for r in own):
            return
        if own:
            await move_replica(host, groups, me.replica_id, me.peer_address)
            others = {PeerAddress(r.node, r.peer_address) for r in replicas if r not in own}
            for peer in sorted(others):
                try:
                    await calls.rejoin(peer, request, _CALL_TIMEOUT_S)
                except grpc.RpcError as error:
                    log.debug(
                        "could not announce this node's new address",
                        extra=fields(peer=str(peer), error=str(error)[:200]),
                    )
        await sleep(interval_s)
