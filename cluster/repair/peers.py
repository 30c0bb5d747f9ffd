"""Queries the other members for the checksums, damage and repair progress of their states."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence

import grpc

from quorepo.cluster.peer.clients import PeerAddress, PeerClients
from quorepo.cluster.repair.verdicts import Peer
from quorepo.internal.v1 import core_pb2
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_STATUS_TIMEOUT_S = 3.0
_RESTART_S_MAX = 60.0  # a damaged member that falls silent may be restarting for its repair


class Peers:
    """Calls the other members of this node's cluster. Runs in the core's event loop."""

    def __init__(
        self, cluster_id: str, clients: PeerClients, others: Callable[[], Sequence[PeerAddress]]
    ) -> None:
        self._cluster_id = cluster_id
        self._clients = clients
        self._others = others
        self._damaged_at: dict[str, float] = {}  # when each member last reported damage

    async def ask(self, *, all_totals: bool = False) -> list[Peer]:
        """Returns the present status of each member that answers."""
        request = core_pb2.CoreStatusRequest(all_totals=all_totals)
        answers = await asyncio.gather(*(self._status(other, request) for other in self._others()))
        return self.among([peer for peer in answers if peer is not None])

    def among(self, peers: Sequence[Peer]) -> list[Peer]:
        """Filters `peers` to this cluster's members without duplicates, and records which of them
        report damage.
        """
        members = {peer.node: peer for peer in peers if peer.status.cluster_id == self._cluster_id}
        for name, peer in members.items():
            if any(state.damage for state in peer.status.condition.states):
                self._damaged_at[name] = time.monotonic()
            elif peer.status.groups:
                self._damaged_at.pop(name, None)
        return list(members.values())

    def is_any_repairing(self, peers: Sequence[Peer]) -> bool:
        """Returns whether another member is repairing its state, according to the statuses in
        `peers`.
        """
        running = {peer.node for peer in peers if peer.status.condition.states}
        recently = time.monotonic() - _RESTART_S_MAX
        if any(at > recently and name not in running for name, at in self._damaged_at.items()):
            return True
        return any(state.repairing for peer in peers for state in peer.status.condition.states)

    async def recount(
        self, peer: Peer, request: core_pb2.Recount, timeout_s: float
    ) -> core_pb2.Recount | None:
        """Asks a peer to run one step of rehashing its rows (see recount.py); returns None if it
        cannot.
        """
        wrapped = core_pb2.CoreVerifyRequest(recount=request)
        try:
            answer = await self._clients.verify(peer.address, wrapped, timeout_s)
        except grpc.aio.AioRpcError as error:
            log.warning("no answer in a recount", extra=fields(peer=peer.node, why=error.details()))
            return None
        return answer.recount if answer.HasField("recount") else None

    async def _status(self, other: PeerAddress, request: core_pb2.CoreStatusRequest) -> Peer | None:
        try:
            return Peer(other, await self._clients.status(other, request, _STATUS_TIMEOUT_S))
        except grpc.RpcError:  # health reports a silent member
            return None
