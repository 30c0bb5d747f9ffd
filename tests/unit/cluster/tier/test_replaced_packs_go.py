"""Replaced packs are in no repository's folder, so no eviction frees their room."""

import asyncio
import time

from support.state.cached_replica import FILE_BYTES
from support.state.state_log import replacement
from support.waiting import PATIENCE_S

from quorepo.cluster.tier import eviction


async def test_replaced_packs_are_deleted_early_only_if_nothing_can_be_evicted(
    replica, monkeypatch
):
    monkeypatch.setattr(eviction, "_REPLACED_KEPT_S_MIN", 0.0)
    replica.log.now_ms = int(1000 * time.time()) - 1000
    parts = [replica.push("a", text) for text in ("one", "two")]
    merge = replacement([], [], repository_id="a")
    merge.removed.extend(parts)
    merge.added.append(replica.pack("both"))
    replica.apply(merge)
    idle = await replica.stored("idle")

    def are_kept():
        return any(replica.layout.retired_pack_paths(one)[0].exists() for one in parts)

    async with replica.evicting(), asyncio.timeout(PATIENCE_S):
        replica.disk_bytes = FILE_BYTES
        while replica.low():
            await asyncio.sleep(0.01)
        assert are_kept()
        assert not replica.evictor.is_out_of_space()
        assert not replica.has("idle", idle)
        replica.disk_bytes = 0  # the merged pack is not stored
        while are_kept():
            await asyncio.sleep(0.01)
    assert replica.evictor.is_out_of_space()
    assert replica.has("a", merge.added[0].digest)
