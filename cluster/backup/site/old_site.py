"""Polls the status of the old cluster's members, before and while one of its nodes takes over as a
new cluster.
"""

import asyncio
import time
from collections.abc import Callable, Mapping

import grpc

from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.members.lost_majority import Survivor
from quorepo.cluster.peer.certificates import Credentials
from quorepo.cluster.peer.clients import PeerAddress, PeerClients
from quorepo.internal.v1 import core_pb2
from quorepo.storage.errors import Unavailable

_POLL_S = 0.25
_HANDOVER_S = 120.0
_ANSWER_S = 6.0  # four round trips, with the new connection


class OldSite:
    """Polls the old cluster's members during a takeover, and keeps their latest statuses.

    Every method blocks.
    """

    def __init__(self, survivor: Survivor, credentials: Credentials) -> None:
        self._survivor, self._credentials = survivor, credentials
        self._members = {key.partition("@")[0]: address for key, address in survivor.others}
        if survivor.peer_address:  # the disk may be a copy of a node that runs
            self._members[survivor.node] = survivor.peer_address
        self._answers: dict[str, core_pb2.CoreStatus] = {}

    def poll(self) -> None:
        """Fetches the status of each member of the old cluster."""
        asyncio.run(self._ask_all())

    async def _ask_all(self) -> None:
        clients = PeerClients(self._credentials, route=lambda _peer: "")  # no Raft runs here
        asked = set[str]()
        try:
            while new := self._members.keys() - asked:
                asked |= new
                await asyncio.gather(*(self._ask_one(clients, name) for name in new))
        finally:
            await clients.close()

    async def _ask_one(self, clients: PeerClients, name: str) -> None:
        peer = PeerAddress(name, self._members[name])
        try:
            status = await clients.status(peer, core_pb2.CoreStatusRequest(), _ANSWER_S)
        except grpc.RpcError:
            return  # `silent` names it
        if status.cluster_id == self._survivor.cluster_id:
            self._answers[name] = status
            for group in status.groups:  # members that joined after the survivor stopped
                self._members.update({one.node: one.peer_address for one in group.replicas})

    @property
    def silent(self) -> list[str]:
        """Returns the old cluster's members that have not answered a status request, apart from the
        node that takes over.
        """
        return sorted(self._members.keys() - self._answers.keys() - {self._survivor.node})

    @property
    def leaders(self) -> list[str]:
        """Returns the leaders that the old cluster's voters report, ignoring voters that know they
        are superseded.
        """
        return sorted(
            {
                group.leader
                for status in self._answers.values()
                for group in status.groups
                if not status.condition.superseded_by
                and group.leader
                and (group.leader != self._survivor.node or group.leader in self._answers)
                and any(one.votes and one.node == status.node for one in group.replicas)
            }
        )

    @property
    def committed(self) -> dict[int, int]:
        """The highest commit index that the old cluster's members have reported, by group.

        No member that answered had acknowledged a later entry.
        """
        groups = (group for status in self._answers.values() for group in status.groups)
        return dict(sorted((group.group, group.commit_index) for group in groups))

    def hand_over(self, logs: Mapping[int, ArchivedLog], say: Callable[[str], None]) -> None:
        """Waits, in a planned takeover, until every member of the old cluster refuses writes, and
        the archive has every entry that they committed.
        """
        deadline, said = time.monotonic() + _HANDOVER_S, ""
        while waits_for := self._waits_for(logs):
            if time.monotonic() > deadline:
                raise Unavailable(
                    f"the old site is superseded, but this still waits for {waits_for}",
                    next_step="look at quorepo backup status there and repeat this; or accept a "
                    "loss with --force in place of --planned",
                )
            if waits_for != said:
                say(f"waiting for {(said := waits_for)}")
            time.sleep(_POLL_S)

    def _waits_for(self, logs: Mapping[int, ArchivedLog]) -> str:
        self.poll()
        writing = [name for name, one in self._answers.items() if not one.condition.superseded_by]
        if names := sorted(writing + self.silent):
            return f"{', '.join(names)} to refuse writes"
        if not all(logs[group].receipts(index) for group, index in self.committed.items()):
            return "the last entries to reach the archive"
        return ""
