"""The loader's rules, its sources and its rivals, on real folders."""

import asyncio
import contextlib
import threading
import time
from unittest import mock

import pytest
from support.backup.archives import flip_byte
from support.every_failpoint import at_every_failpoint
from support.state.cached_replica import FILE_BYTES
from support.state.swept_replica import GROUP
from support.waiting import PATIENCE_S

from quorepo.cluster.backup.archive.blob_copies import Blob
from quorepo.cluster.tier import cached_disk, loading
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.storage.errors import CorruptPack


@contextlib.asynccontextmanager
async def stopped_at(failpoint, work):
    """Runs the block while the work stands at the failpoint, and then lets the work end."""
    reached, may_go = threading.Event(), threading.Event()

    def stand(name):
        if name == failpoint and not reached.is_set():
            reached.set()
            assert may_go.wait(PATIENCE_S)

    with at_every_failpoint(stand):
        task = asyncio.create_task(work)
        try:
            assert await asyncio.to_thread(reached.wait, PATIENCE_S)
            yield task
        finally:
            may_go.set()
        await task


def during_download(replica, key):
    return stopped_at("tier.load.before_fsync", replica.load(key))


def lost_leases(replica, key):
    request = core_pb2.RenewLeasesRequest(repository_ids=[key])
    return list(replica.loader.renew(request).lost_repository_ids)


async def test_concurrent_loads_of_forks_download_their_shared_pack_once_and_hard_link_it(replica):
    digest = await replica.cold("a")
    for key in "bc":
        replica.apply(log_pb2.ForkRepository(repository_id=key, source_id="a"))
    answers = await asyncio.gather(*(replica.load(key) for key in "aab"))
    assert not replica.has("c", digest)
    answers.append(await replica.load("c"))
    assert all(answer.lease_ms for answer in answers)
    assert replica.loaded_from("tier") == 1
    assert len({replica.layout.pack_paths(key, digest)[0].stat().st_ino for key in "abc"}) == 1
    assert replica.held.has(GROUP, digest)


async def test_loading_a_repository_with_many_packs_does_not_block_the_load_of_another(
    replica, monkeypatch
):
    for number in range(20):
        replica.push("many", f"pack {number}")
    await replica.cold("many")
    await replica.cold("small")
    download, began, may_go = replica.loader._download, threading.Event(), threading.Event()

    def slowly(load, *arguments):
        if load.repository_id == "many":
            began.set()
            assert may_go.wait(2 * PATIENCE_S)
        download(load, *arguments)

    monkeypatch.setattr(replica.loader, "_download", slowly)
    many = asyncio.create_task(replica.load("many"))
    try:
        assert await asyncio.to_thread(began.wait, PATIENCE_S)
        assert (await asyncio.wait_for(replica.load("small"), PATIENCE_S)).lease_ms
    finally:
        may_go.set()
    assert (await many).lease_ms


async def test_lfs_files_are_loaded_individually_on_demand(replica):
    digest = replica.push("a", "pack")
    oids = [replica.add_lfs_file("a", text) for text in ("one", "two")]
    await replica.store_all("a")
    assert (await replica.evictor.evict_now("a")).evicted_bytes == 3 * FILE_BYTES
    await replica.load("a", lfs_oids=oids[:1])
    assert not replica.has("a", digest)
    await replica.load("a")
    assert replica.layout.lfs_path(oids[0]).read_bytes().strip() == b"one"
    assert not replica.layout.lfs_path(oids[1]).exists()


async def test_load_killed_before_its_fsync_leaves_no_pack_after_a_restart(replica):
    digest = await replica.cold("a")
    async with during_download(replica, "a"):
        # The disk as a kill at this point leaves it.
        left = {path: path.read_bytes() for path in replica.layout.state_dir.rglob("*.pack")}
        assert [path.parent.name[:5] for path in left] == ["load-"]
    await replica.evictor.evict_now("a")
    for path, data in left.items():
        path.parent.mkdir()
        path.write_bytes(data[:10])
    await replica.restart()
    assert (list(replica.layout.quarantine.iterdir()), replica.held.digests(GROUP)) == ([], set())
    await replica.load("a")
    assert replica.has("a", digest)


async def test_a_slow_load_shows_its_progress_and_outlives_its_caller(replica, monkeypatch):
    monkeypatch.setattr(loading, "_ANSWER_S", 0.01)
    digest, request = await replica.cold("a"), core_pb2.LoadRequest(repository_id="a")
    async with stopped_at("tier.load.before_fsync", replica.loader.answer(request)):
        told = await replica.loader.answer(request)
    assert (told.lease_ms, told.loaded_bytes, told.total_bytes) == (0, FILE_BYTES, FILE_BYTES)
    async with asyncio.timeout(PATIENCE_S):
        while lost_leases(replica, "a"):
            await asyncio.sleep(0.01)
    assert replica.has("a", digest)


async def test_lease_prevents_eviction_until_it_expires(replica, monkeypatch):
    digest, now = await replica.cold("a"), time.monotonic()
    monkeypatch.setattr(cached_disk, "time", type("Clock", (), {"monotonic": lambda: now}))
    assert (await replica.load("a")).lease_ms == 30_000
    for _ in range(2):
        now += 29
        await replica.evictor._evict(replica.evictor._files_of(["a"]))
        assert (replica.has("a", digest), lost_leases(replica, "a")) == (True, [])
    now += 31
    assert lost_leases(replica, "a") == ["a"]
    await replica.evictor._evict(replica.evictor._files_of(["a"]))
    assert not replica.has("a", digest)


@pytest.mark.parametrize("is_loading", [False, True])
async def test_installing_a_snapshot_revokes_leases(replica, is_loading):
    await replica.cold("a")
    switch = mock.patch.object(cached_disk.CachedDisk, "generation", replica.disk.generation + 1)
    with contextlib.ExitStack() as switched:
        async with during_download(replica, "a"):
            if is_loading:
                switched.enter_context(switch)
        if not is_loading:
            switched.enter_context(switch)
        assert lost_leases(replica, "a") == ["a"]
        await replica.load("a")
        assert lost_leases(replica, "a") == []


async def test_load_waits_for_an_eviction_that_is_already_unlinking(replica, monkeypatch):
    monkeypatch.setattr(loading, "_ANSWER_S", 0.1)
    digest = await replica.stored("a")
    async with stopped_at("tier.evict.before_unlink", replica.evictor.evict_now("a")):
        assert not (await replica.loader.answer(core_pb2.LoadRequest(repository_id="a"))).lease_ms
    assert (await replica.load("a")).lease_ms
    assert replica.has("a", digest)


async def test_load_of_other_files_does_not_wait_for_an_eviction(replica):
    await replica.stored("a")
    await replica.stored("other")
    oid = replica.add_lfs_file("other", "large")
    async with stopped_at("tier.evict.before_unlink", replica.evictor.evict_now("a")):
        for more in ({}, {"lfs_oids": [oid]}):
            assert (await asyncio.wait_for(replica.load("other", **more), PATIENCE_S / 8)).lease_ms


async def test_an_eviction_spares_a_repository_that_is_half_loaded(replica):
    await replica.cold("a")
    here = await replica.stored("a", "here")
    async with during_download(replica, "a"):
        assert (await replica.evictor.evict_now("a")).why_kept == "it is in use"
    assert replica.has("a", here)


@pytest.mark.parametrize("text", ["a", "another pack"])
async def test_push_during_a_load_keeps_both_packs(replica, text):
    digest = await replica.cold("a")
    async with during_download(replica, "a"):
        pushed = replica.push("a", text)
    assert [replica.has("a", one) for one in (digest, pushed)] == [True, True]
    assert not list(replica.layout.quarantine.glob("*.pack"))


async def test_repository_deleted_during_a_load_stays_deleted_but_gets_its_pack(replica):
    digest = await replica.cold("a")
    async with during_download(replica, "a"):
        replica.delete("a")
    assert not replica.layout.repository("a").exists()
    replica.undelete("a")
    assert replica.has("a", digest)


async def test_pack_replaced_by_a_repack_during_its_download_is_kept_as_a_retired_pack(replica):
    old = await replica.cold("a")
    async with during_download(replica, "a"):
        merged = replica.pack("merged")
        body = {"object_format": log_pb2.OBJECT_FORMAT_SHA1, "removed": [old], "added": [merged]}
        replica.apply(log_pb2.ReplacePacks(repository_id="a", **body))
    assert [replica.has("a", one) for one in (old, merged.digest)] == [False, True]
    assert all(path.exists() for path in replica.layout.retired_pack_paths(old))
    assert not (await replica.load("a", digests=[old])).total_bytes


async def test_a_load_waits_until_an_eviction_has_made_space(replica):
    cold, idle = await replica.cold("cold"), await replica.stored("idle")
    replica.disk_bytes = FILE_BYTES
    async with replica.evicting():
        assert (await replica.load("cold")).lease_ms
    assert (replica.has("cold", cold), replica.has("idle", idle)) == (True, False)


async def test_load_fails_if_leased_repositories_use_all_the_disk_space(replica, monkeypatch):
    monkeypatch.setattr(loading, "_SPACE_WAIT_S", 0.3)
    _, used = await replica.cold("cold"), await replica.stored("used")
    await replica.load("used")
    replica.disk_bytes = FILE_BYTES
    async with replica.evicting():
        assert "has no disk space" in (await replica.load("cold")).problem
    assert (replica.has("used", used), replica.evictor.awaited_bytes) == (True, 0)


async def test_without_the_tier_a_pack_comes_from_the_backup_and_then_from_a_peer(replica):
    digests = {key: await replica.cold(key) for key in "ab"}
    replica.peers_have = True
    with replica.unmounted(replica.tier):
        await replica.load("a")
        assert (replica.loaded_from("backup"), replica.loaded_from("peer")) == (1, 0)
        with replica.unmounted(replica.backup):
            await replica.load("b")
        assert not list(replica.tier.iterdir())  # an empty mount is not healed
    assert replica.loaded_from("peer") == 1
    assert all(replica.has(key, digests[key]) for key in "ab")


@pytest.mark.parametrize("fault", ["lost", "flipped", "other bytes"])
async def test_damaged_tier_copy_is_not_served_and_is_healed_from_the_backup(replica, fault):
    digest = await replica.cold("a")
    (copy,) = replica.copies()
    flip_byte(copy) if fault == "flipped" else copy.unlink()
    if fault == "other bytes":
        replica.stores.tier.create(str(copy.relative_to(replica.tier)), bytes(FILE_BYTES))
    await replica.load("a")
    assert (replica.has("a", digest), replica.loaded_from("backup")) == (True, 1)
    await asyncio.gather(*replica.loader._healing)
    assert replica.stores.tier.put(Blob.of_pack(replica.pack("a")), places=[])


@pytest.mark.parametrize(
    ("fault", "cause"), [("mount", "is not mounted"), ("copy", "the store has no sound copy of it")]
)
async def test_a_failed_load_names_its_cause_and_leaves_nothing(replica, fault, cause):
    digest = await replica.cold("a")
    broken = replica.tier if fault == "mount" else replica.tier / "packs"
    with replica.unmounted(replica.backup), replica.unmounted(broken):
        answer = await replica.load("a")
    assert answer.problem.endswith(cause)
    assert not answer.lost_names  # the backup may have the file
    assert (lost_leases(replica, "a"), list(replica.layout.quarantine.iterdir())) == (["a"], [])
    await replica.load("a")
    assert replica.has("a", digest)


async def test_failed_load_reports_the_unmounted_tier_rather_than_a_peers_damaged_copy(replica):
    await replica.cold("a")
    replica.fetch = mock.AsyncMock(side_effect=CorruptPack("its digest differs"))
    with replica.unmounted(replica.backup), replica.unmounted(replica.tier):
        assert (await replica.load("a")).problem.endswith("is not mounted")


async def test_downloaded_bytes_are_not_counted_twice_against_free_space(replica, monkeypatch):
    monkeypatch.setattr(loading, "_SPACE_WAIT_S", 0.3)
    await replica.cold("large")
    await replica.cold("next")
    async with during_download(replica, "large"):
        replica.disk_bytes = FILE_BYTES  # the free room beside the written bytes
        assert (await replica.load("next")).lease_ms


async def test_eviction_accounts_for_space_reserved_by_a_pending_download(replica):
    await replica.cold("cold")
    idle = await replica.stored("idle")
    replica.disk_bytes = 2 * FILE_BYTES
    async with replica.evicting(), replica.loader._space_for(FILE_BYTES):
        assert (await replica.load("cold")).lease_ms
    assert not replica.has("idle", idle)


async def test_write_triggers_an_eviction_but_does_not_wait_for_a_failing_evictor(
    replica, monkeypatch
):
    monkeypatch.setattr(loading, "_WRITE_WAIT_S", 2 * PATIENCE_S)
    idle, request = await replica.stored("idle"), core_pb2.LoadRequest(room_bytes=FILE_BYTES)
    replica.disk_bytes, replica.evictor.problem = FILE_BYTES, "the store does not answer"
    await asyncio.wait_for(replica.loader.answer(request), PATIENCE_S)
    replica.evictor.problem = ""
    async with replica.evicting():
        await replica.loader.answer(request)
    assert not replica.has("idle", idle)


async def test_a_load_that_finds_every_copy_bad_names_the_lost_file(replica):
    digest = await replica.cold("a")
    with replica.unmounted(replica.backup / "packs"), replica.unmounted(replica.tier / "packs"):
        assert (await replica.load("a")).lost_names == [digest]
