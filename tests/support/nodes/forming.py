"""Formations that call each other in one process."""

import asyncio
import contextlib
import random
import shutil
from pathlib import Path

from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.members.formation import Formation, FormationPlan
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.internal.v1 import peer_pb2
from quorepo.storage.errors import FatalError
from support.waiting import PATIENCE_S

ADDRESSES = {"n1": "a:1", "n2": "b:1", "n3": "c:1"}


class Machines:
    """Three machines: disks that stay, and processes that answer by address."""

    def __init__(self, root: Path, rng: random.Random) -> None:
        self.root = root
        self.rng = rng
        self.running: dict[str, Formation] = {}
        self.tasks: dict[str, asyncio.Task[NodeIdentity]] = {}
        self.members: set[str] = set()  # replica ids that were taken in
        self.contacts = tuple(ADDRESSES.values())

    async def identify(
        self, peer: PeerAddress, request: peer_pb2.IdentifyRequest, timeout_s: float
    ) -> peer_pb2.IdentifyResponse:
        for _ in range(self.rng.randrange(3)):
            await asyncio.sleep(0)
        return self._at(peer).describe()

    async def rejoin(
        self, peer: PeerAddress, request: peer_pb2.RejoinRequest, timeout_s: float
    ) -> peer_pb2.RejoinResponse:
        await asyncio.sleep(0)
        if not self._at(peer).identity.formed:
            return peer_pb2.RejoinResponse(reason="not formed")
        if request.secret_proof and not await self._at(peer).shares_secret(request):
            return peer_pb2.RejoinResponse(reason="another secret")
        self.members.add(request.replica_id)
        return peer_pb2.RejoinResponse(accepted=True)

    def _at(self, peer: PeerAddress) -> Formation:
        for name, formation in self.running.items():
            if peer.address in (ADDRESSES.get(name, "x:1"), formation.describe().peer_address):
                return formation
        raise OSError(f"nobody listens at {peer.address}")

    def start(self, name: str, **changes: object) -> asyncio.Task[NodeIdentity]:
        data_dir = self.root / name / "data"
        data_dir.mkdir(parents=True, exist_ok=True)
        options: dict[str, object] = {
            "peer_address": ADDRESSES.get(name, "x:1"),
            "marker": self.root / name / "node.cluster",
            "expect": 3,
            "contacts": self.contacts,
            **changes,
        }
        plan = FormationPlan(**options)  # type: ignore[arg-type]
        formation = Formation(NodeIdentity.open(data_dir, name), data_dir, plan, self)
        self.running[name] = formation
        self.tasks[name] = asyncio.create_task(formation.run())
        return self.tasks[name]

    async def stop(self, name: str) -> None:
        self.running.pop(name)
        task = self.tasks.pop(name)
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError, OSError, FatalError):
            await task

    def wipe(self, name: str) -> None:
        (self.root / name / "data" / "node.json").unlink()

    async def lose_volume(self, name: str) -> None:
        await self.stop(name)
        shutil.rmtree(self.root / name)

    async def waits(self, name: str, phase: str) -> None:
        """Returns once the node is in that phase; fails if it gets into a cluster, or ends."""
        async with asyncio.timeout(PATIENCE_S):
            while self.running[name].phase != phase:
                await asyncio.wait([self.tasks[name]], timeout=0.01)
                assert not self.tasks[name].done(), self.tasks[name]
