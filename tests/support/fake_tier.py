"""The tier of the fake core: a folder beside the data. With QUOREPO_TEST_EVICTS=1 an edge under
test loses all packs and LFS files after every request, so any test finds a missing load."""

import asyncio
import contextlib
import os
import threading
from collections.abc import Container
from pathlib import Path

from quorepo.cluster.state.machine.lookups.tier import backlog_of
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.tier.eviction import prepare_listings
from quorepo.cluster.tier.storing import next_batch
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.edge.reads.loads import Loads
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.node.edge_wiring import Edge
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.packs.pack_set import PackSetDescription

EVICTS = os.environ.get("QUOREPO_TEST_EVICTS") == "1"

# They read or damage stored files themselves, count reads (a load repeats one), wait for
# automatic maintenance, which loads nothing, or for a negotiation, which a cold clone skips.
NEED_A_WARM_DISK = {
    "test_download_of_a_corrupt_file_gets_500_before_any_content_is_sent",
    "test_bytes_corrupted_after_a_file_passed_its_hash_check_are_never_sent",
    "test_wget_never_saves_a_damaged_file",
    "test_wget_resuming_an_archive_across_a_repair_fails_or_gets_intact_content",
    "test_truncated_archive_download_fails_behind_nginx",
    "test_blob_whose_content_does_not_match_its_oid_is_not_sent",
    "test_fetch_retries_if_its_packs_are_replaced_meanwhile",
    "test_large_unreferenced_lfs_file_triggers_an_automatic_prune",
    "test_truncated_or_missing_file_fails_the_download_and_is_reported",
    "test_separate_fork_stores_only_objects_reachable_from_its_refs",
    "test_fork_shares_its_packs_until_it_diverges",
    "test_past_state_is_computed_once_despite_later_pushes",
    "test_small_read_needs_no_thread_and_is_never_stale",
}


class FakeTier:
    """`problem`: why loads fail. `is_slow`: loads report progress and do not end."""

    loaded_in_all = 0  # files, in this process

    def __init__(self, data_dir: Path) -> None:
        self.problem = ""
        self.lost_names: list[bytes] = []
        self.is_slow = False
        self.lease_ms = 30_000
        self.requests: list[core_pb2.LoadRequest] = []
        self.renewals: list[core_pb2.RenewLeasesRequest] = []
        self.layout = GroupLayout(data_dir, 1)
        self._store = data_dir.with_name(f"{data_dir.name}-tier")

    def has_pack(self, digest: bytes) -> bool:
        return (self._store / f"pack-{digest.hex()}.pack").exists()

    async def load(self, request: core_pb2.LoadRequest, timeout_s: float) -> core_pb2.LoadResponse:
        if request.HasField("readers"):
            self.readers = request.readers
            return core_pb2.LoadResponse()
        self.requests.append(request)
        if request.room_bytes:
            return core_pb2.LoadResponse()
        return await self.bring_back(request)

    async def bring_back(self, request: core_pb2.LoadRequest) -> core_pb2.LoadResponse:
        """A load that the edge did not ask for."""
        files = [self.layout.lfs_path(oid) for oid in request.lfs_oids]
        if not files:
            with contextlib.closing(StateReader(self.layout)) as reader:
                now = [row.digest for row in reader.packs(request.repository_id)]
            for digest in {*request.digests, *now}:
                files += self.layout.pack_paths(request.repository_id, digest)
        cold = [file for file in files if not file.exists() and (self._store / file.name).exists()]
        if cold and self.problem:
            return core_pb2.LoadResponse(problem=self.problem, lost_names=self.lost_names)
        if cold and self.is_slow:
            await asyncio.sleep(0.05)
            return core_pb2.LoadResponse(loaded_bytes=2**20, total_bytes=2**22)
        for file in cold:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.hardlink_to(self._store / file.name)
            FakeTier.loaded_in_all += 1
        return core_pb2.LoadResponse(lease_ms=self.lease_ms)

    async def renew_leases(
        self, request: core_pb2.RenewLeasesRequest, timeout_s: float
    ) -> core_pb2.RenewLeasesResponse:
        self.renewals.append(request)
        return core_pb2.RenewLeasesResponse(lease_ms=self.lease_ms)

    async def evict(
        self, request: core_pb2.CoreEvictRequest, timeout_s: float
    ) -> core_pb2.CoreEvictResponse:
        self.take_away(request.repository_id)
        return core_pb2.CoreEvictResponse()

    async def claim(self, timeout_s: float) -> log_pb2.EnableTier:
        return log_pb2.EnableTier(tier_id=b"fake")

    async def store(self, request: core_pb2.CoreStoreRequest, timeout_s: float) -> log_pb2.Stored:
        with contextlib.closing(StateReader(self.layout)) as reader:
            batch = reader.read(
                lambda rows: next_batch(rows, backlog_of(rows, request.repository_id))
            )
        names = [file.digest for _, file in batch.files]
        return log_pb2.Stored(tier_id=batch.tier.tier_id, epoch=batch.tier.epoch, names=names)

    def take_away(self, repository_id: str, held: Container[str] = ()) -> None:
        """Evicts the repository's packs, and all LFS files whose oids are not `held`."""
        layout = self.layout
        with contextlib.closing(StateReader(layout)) as reader:
            prepare_listings(reader, layout, repository_id)
        self._store.mkdir(exist_ok=True)
        packs = layout.repository(repository_id).glob("objects/pack/pack-*")
        for file in (*packs, *(one for one in layout.lfs.glob("??/*") if one.name not in held)):
            if not (self._store / file.name).exists():
                (self._store / file.name).hardlink_to(file)
            file.unlink()


def evict_after_every_request(edge: Edge, tier: FakeTier) -> None:
    """Evicts the repositories of ended requests whenever no request and no spawned work runs."""
    used: set[str] = set()

    class Contexts(set[RequestContext]):
        def discard(self, ctx: RequestContext) -> None:  # type: ignore[override]
            super().discard(ctx)
            used.update(ctx.used.values())
            if any(other._task is not None for other in self) or edge.base.tasks._running:
                return
            for repository_id in list(used):
                lease = edge.replica.loads._leases.get((tier.layout.group, repository_id))
                if lease is not None and lease.jobs:
                    continue
                used.remove(repository_id)
                edge.replica.loads.expire_pin(tier.layout.group, repository_id)
                readers = edge.replica.loads._lfs_readers.values()
                tier.take_away(repository_id, {oid.hex() for _, oids in readers for oid in oids})
            edge.replica.reads.close_removed_packs()

    def is_pinned(repository: PackSetDescription) -> bool:
        """Loads for a test that looks into a view's packs itself."""
        if threading.current_thread() is threading.main_thread():
            asyncio.run_coroutine_threadsafe(edge.replica.loads.need(repository), loop).result()
        return Loads.is_pinned(edge.replica.loads, repository)

    loop = asyncio.get_running_loop()
    edge.replica.loads.is_pinned = is_pinned  # type: ignore[method-assign]
    edge.replica.loads.is_on = True
    edge.access.guard.contexts = Contexts()
