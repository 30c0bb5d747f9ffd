"""The tier of the fake core: a folder beside the data. With QUOREPO_TEST_EVICTS=1 an edge under
test loses all packs and LFS files after every request, so any test finds a missing load."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

from quorepo.cluster.state.reader import StateReader
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.request.visits import Visit
from quorepo.rpc.edge.wiring import Edge
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import NotFound
from quorepo.storage.git.peeled_file import keep_peeled
from quorepo.storage.packs.pack_set import describe

EVICTS = os.environ.get("QUOREPO_TEST_EVICTS") == "1"
_LEASE_MS = 60_000


class FakeTier:
    """`problem`: why loads fail. `is_slow`: loads report progress and do not end."""

    loaded_in_all = 0  # files, in this process

    def __init__(self, data_dir: Path) -> None:
        self.problem = ""
        self.is_slow = False
        self.requests: list[core_pb2.LoadRequest] = []
        self.renewals: list[core_pb2.RenewLeasesRequest] = []
        self.layout = GroupLayout(data_dir, 1)
        self._store = data_dir.with_name(f"{data_dir.name}-tier")

    def has_pack(self, digest: bytes) -> bool:
        return (self._store / f"pack-{digest.hex()}.pack").exists()

    async def load(self, request: core_pb2.LoadRequest, timeout_s: float) -> core_pb2.LoadResponse:
        self.requests.append(request)
        files = [self.layout.lfs_path(oid) for oid in request.lfs_oids]
        if not files:
            with contextlib.closing(StateReader(self.layout)) as reader:
                now = [row.digest for row in reader.packs(request.repository_id)]
            for digest in {*request.digests, *now}:
                files += self.layout.pack_paths(request.repository_id, digest)
        cold = [file for file in files if not file.exists() and (self._store / file.name).exists()]
        if cold and self.problem:
            return core_pb2.LoadResponse(problem=self.problem)
        if cold and self.is_slow:
            await asyncio.sleep(0.05)
            return core_pb2.LoadResponse(loaded_bytes=2**20, total_bytes=2**22)
        for file in cold:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.hardlink_to(self._store / file.name)
            FakeTier.loaded_in_all += 1
        return core_pb2.LoadResponse(lease_ms=_LEASE_MS)

    async def renew_leases(
        self, request: core_pb2.RenewLeasesRequest, timeout_s: float
    ) -> core_pb2.RenewLeasesResponse:
        self.renewals.append(request)
        return core_pb2.RenewLeasesResponse(lease_ms=_LEASE_MS)

    async def evict(
        self, request: core_pb2.CoreEvictRequest, timeout_s: float
    ) -> core_pb2.CoreEvictResponse:
        self.take_away(request.repository_id)
        return core_pb2.CoreEvictResponse()

    def take_away(self, repository_id: str) -> None:
        """Evicts the repository's packs and all LFS files, whatever leases there are."""
        layout = self.layout
        with contextlib.closing(StateReader(layout)) as reader:
            found = reader.snapshot(repository_id)
        digests = [row.digest for row in found.packs]
        object_format = found.repository.object_format
        keep_peeled(describe(layout, repository_id, digests, object_format), found.refs)
        self._store.mkdir(exist_ok=True)
        packs = layout.repository(repository_id).glob("objects/pack/pack-*")
        for file in (*packs, *layout.lfs.glob("??/*")):
            if not (self._store / file.name).exists():
                (self._store / file.name).hardlink_to(file)
            file.unlink()


def evict_after_every_request(edge: Edge, tier: FakeTier) -> None:
    """Evicts the repositories of ended requests whenever no request and no spawned work runs."""
    used: set[str] = set()

    class Visits(set[Visit]):
        def discard(self, visit: Visit) -> None:  # type: ignore[override]
            super().discard(visit)
            used.update(visit.used.values())
            if any(other._task is not None for other in self) or edge.tasks._running:
                return
            while used:
                repository_id = used.pop()
                edge.loads.give_up(tier.layout.group, repository_id)
                with contextlib.suppress(NotFound):
                    tier.take_away(repository_id)
            edge.reads.close_removed_packs()

    edge.loads.is_on = True
    edge.guard.visits = Visits()
