"""Two starts of one replica that call at the same time: the earlier one does not speak."""

from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import aio
from prometheus_client import CollectorRegistry
from support.peer_certificates import credentials_of
from support.peer_nodes import CLUSTER, Inbox, message

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.disk.boots import begin_boot
from quorepo.cluster.peer.known_disks import KnownDisks
from quorepo.cluster.peer.raft_transport import PeerTransport
from quorepo.cluster.peer.roster import Roster
from quorepo.cluster.raft.promises import Promised
from quorepo.internal.v1 import peer_pb2

REPLICA = "n2@d1"


class Refused(Exception):
    """The stream was ended by this node."""


class Stream:
    """The context of a stream with one frame; `meanwhile` happens while the hello is written."""

    def __init__(
        self, frame: peer_pb2.RaftFrame, meanwhile: Callable[[], Awaitable[object]]
    ) -> None:
        self._frames: list[object] = [frame]
        self._meanwhile = meanwhile

    def peer(self) -> str:
        return "ipv4:127.0.0.1:1"

    async def read(self) -> object:
        return self._frames.pop() if self._frames else aio.EOF

    async def write(self, _: peer_pb2.RaftHello) -> None:
        await self._meanwhile()

    async def abort(self, code: grpc.StatusCode, words: str, trailing: object = ()) -> None:
        raise Refused(f"{code.name}: {words}")


async def promised_nothing(_: str) -> Mapping[int, Promised]:
    return {}


async def nobody_answers(*_: str) -> bytes:
    return b""


def next_start(disk: Path) -> peer_pb2.RaftFrame:
    """The first frame of the disk's next start, with a message for the engine."""
    boot = begin_boot(disk, REPLICA).message()
    return peer_pb2.RaftFrame(
        from_replica=REPLICA, cluster_id=CLUSTER, to_node="n1", boot=boot, messages=[message(1)]
    )


async def test_older_process_is_refused_if_a_newer_one_connects_during_its_handshake(
    tmp_path: Path,
) -> None:
    disks = KnownDisks(tmp_path / "known-disks.json", promised_nothing, nobody_answers)
    transport = PeerTransport(
        replica_id="n1@d1", node="n1", cluster_id=CLUSTER, address="127.0.0.1:1",
        credentials=credentials_of("n1"), roster=Roster(list),
        metrics=ClusterMetrics(CollectorRegistry()), disks=disks, on_wrong_disk=lambda *_: None,
    )  # fmt: skip
    inbox = Inbox()
    transport.start(inbox)
    earlier, later = next_start(tmp_path), next_start(tmp_path)
    stream: Any = Stream(earlier, lambda: disks.check_boot(later, another_is_here=False))
    with pytest.raises(Refused, match="UNAVAILABLE: a newer process of this replica has connected"):
        await transport.serve(stream, "n2")
    assert inbox.received == []
    stream = Stream(later, lambda: disks.check_boot(later, another_is_here=False))
    await transport.serve(stream, "n2")
    assert inbox.received == [(REPLICA, 1)]
    await transport.close()
