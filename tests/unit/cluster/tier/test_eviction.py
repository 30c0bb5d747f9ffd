"""The evictor's rules and its order, on real folders."""

import asyncio
import contextlib
import errno
import itertools
import threading
import time
from pathlib import Path
from unittest import mock

import pytest
from support.every_failpoint import at_every_failpoint
from support.state.cached_replica import FILE_BYTES, CachedReplica
from support.state.swept_replica import GROUP
from support.waiting import PATIENCE_S

from quorepo.cluster.tier import cached_disk, eviction
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.storage.disk.lfs_files import lfs_name
from quorepo.storage.errors import Unavailable


class Killed(Exception):
    pass


async def evicted_in_turn(replica, is_here):
    """Shrinks the disk file by file, and returns the keys of `is_here` as they go."""
    order = []
    async with replica.evicting(), asyncio.timeout(PATIENCE_S):
        for left in reversed(range(len(is_here))):
            replica.disk_bytes = left * FILE_BYTES
            while replica.low():
                await asyncio.sleep(0.01)
            (gone,) = (key for key in is_here if key not in order and not is_here[key]())
            order.append(gone)
    return order


async def test_only_uploaded_packs_are_evicted_and_an_emptied_folder_is_removed(replica):
    stored, young = await replica.stored("a"), replica.push("a", "young")
    answer = await replica.evictor.evict_now("a")
    assert (answer.evicted_bytes, answer.kept_bytes) == (FILE_BYTES, FILE_BYTES)
    assert answer.why_kept == "a file is not stored yet"
    assert [replica.has("a", one) for one in (stored, young)] == [False, True]
    assert replica.held.digests(GROUP) == {young}
    await replica.store_all("a")
    await replica.evictor.evict_now("a")
    assert not list(replica.layout.repositories.iterdir())
    assert replica.has("a", replica.push("a", "after the folder"))


async def test_pack_that_is_not_uploaded_yet_is_kept_after_a_restart(replica):
    stored, young = await replica.stored("a"), replica.push("a", "young")
    await replica.restart()
    await replica.evictor.evict_now("a")
    assert [replica.has("a", one) for one in (stored, young)] == [False, True]


async def test_tier_is_not_contacted_if_no_file_is_uploaded_yet(replica):
    replica.push("a", "young")
    with replica.unmounted(replica.tier):
        assert (await replica.evictor.evict_now("a")).why_kept == "a file is not stored yet"


async def test_nothing_is_evicted_if_the_state_no_longer_has_a_tier(replica, monkeypatch):
    digest = await replica.stored("a")
    monkeypatch.setattr(eviction, "tier_of", lambda connection: None)
    with pytest.raises(Unavailable):
        await replica.evictor.evict_now("a")
    assert replica.has("a", digest)


async def test_tags_are_peeled_before_eviction_and_apply_pauses_for_the_unlinks(
    replica, monkeypatch
):
    replica.push("a", "pack")
    replica.add_lfs_file("a", "large")
    await replica.store_all("a")
    steps, between_batches = [], replica.disk.between_batches

    @contextlib.contextmanager
    def pausing_apply(unit):
        with between_batches(unit):
            steps.append(f"pause {unit}")
            yield
            steps.append("resume")

    replica.disk.between_batches = pausing_apply
    monkeypatch.setattr(eviction, "prepare_listings", lambda *given: steps.append(given[-1]))
    monkeypatch.setattr(eviction, "evict_pack", lambda *_: steps.append("unlink"))
    assert not (await replica.evictor.evict_now("a")).why_kept
    assert steps == ["a", "pause a", "unlink", "resume"]


async def test_apply_resumes_after_each_pack_and_before_its_blocks_are_freed(replica):
    """The last close of an unlinked file frees its blocks, which takes long for a large one."""
    digests = [replica.push("a", text) for text in ("one", "two")]
    await replica.store_all("a")
    inodes = {replica.layout.pack_paths("a", one)[0].stat().st_ino for one in digests}
    open_at_resume, between_batches = [], replica.disk.between_batches

    def open_packs():
        files = Path("/proc/self/fd").iterdir()
        return sum(file.exists() and file.stat().st_ino in inodes for file in files)

    @contextlib.contextmanager
    def pausing_apply(unit):
        with between_batches(unit):
            yield
            open_at_resume.append(open_packs())

    replica.disk.between_batches = pausing_apply
    assert (await replica.evictor.evict_now("a")).evicted_bytes == 2 * FILE_BYTES
    assert (open_at_resume, open_packs()) == ([1, 1], 0)


async def test_state_is_synced_before_the_first_unlink(replica):
    await replica.stored("a")
    steps = []
    replica.store.synced = lambda: steps.append("synced")
    with at_every_failpoint(steps.append):
        await replica.evictor.evict_now("a")
    assert steps.index("synced") < steps.index("tier.evict.before_unlink")


@pytest.mark.parametrize("need", ["is_pinned", "sent", "wanted"])
async def test_pack_needed_by_the_log_or_a_snapshot_is_not_evicted(replica, need):
    digest = await replica.stored("a")
    setattr(replica, need, frozenset({digest}))
    assert "the log still needs" in (await replica.evictor.evict_now("a")).why_kept
    assert replica.has("a", digest)
    assert replica.held.has(GROUP, digest)
    setattr(replica, need, frozenset())
    assert (await replica.evictor.evict_now("a")).evicted_bytes == FILE_BYTES


async def test_pack_pushed_again_just_before_the_final_check_is_not_evicted(replica):
    digest = await replica.stored("a")
    await replica._cut_log(GROUP, len(replica.log.entries))
    replica.before_last_look = lambda: replica.push("b", "a")
    assert not (await replica.evictor.evict_now("a")).evicted_bytes
    assert replica.has("a", digest)


async def test_pack_that_arrives_again_after_the_final_check_is_not_evicted(replica, monkeypatch):
    digest, release_unneeded = await replica.stored("a"), replica.evictor._sweeper.release_unneeded

    async def before_it_arrives(*arguments):
        gone = await release_unneeded(*arguments)
        replica.pack("a")
        return gone

    monkeypatch.setattr(replica.evictor._sweeper, "release_unneeded", before_it_arrives)
    assert not (await replica.evictor.evict_now("a")).evicted_bytes
    assert replica.has("a", digest)


async def test_lfs_file_needed_by_a_snapshot_is_not_evicted(replica):
    replica.push("a", "pack")
    oid = replica.add_lfs_file("a", "large")
    await replica.store_all("a")
    replica.sent = frozenset({lfs_name(oid)})
    assert (await replica.evictor.evict_now("a")).kept_bytes == FILE_BYTES
    assert replica.layout.lfs_path(oid).exists()


async def test_eviction_succeeds_if_an_lfs_file_is_swept_meanwhile(replica):
    digest, oid = replica.push("a", "pack"), replica.add_lfs_file("a", "large")
    await replica.store_all("a")
    replica.store.synced = lambda: replica.layout.lfs_path(oid).unlink(missing_ok=True)
    assert not (await replica.evictor.evict_now("a")).why_kept
    assert not replica.has("a", digest)


async def test_repository_in_use_is_kept_while_its_fork_is_evicted(replica):
    digest = await replica.stored("a")
    replica.apply(log_pb2.ForkRepository(repository_id="b", source_id="a"))
    async with replica.loader.for_check("a", (), is_whole=True, may_load=True):
        assert (await replica.evictor.evict_now("a")).why_kept == "it is in use"
        await replica.evictor.evict_now("b")
    assert [replica.has(key, digest) for key in "ab"] == [True, False]


@pytest.mark.parametrize("fault", ["lost", "marked"])
async def test_missing_or_expired_tier_copy_is_uploaded_again_before_eviction(replica, fault):
    digest = await replica.stored("a")
    (copy,) = replica.copies()
    if fault == "marked":
        replica.stores.tier.mark(str(copy.relative_to(replica.tier).with_suffix("")), "expired")
    else:
        copy.unlink()
    assert (await replica.evictor.evict_now("a")).evicted_bytes == FILE_BYTES
    if fault == "marked":
        copy.unlink()
    await replica.load("a")
    assert (replica.has("a", digest), replica.loaded_from("tier")) == (True, 1)


@pytest.mark.parametrize("damage", ["a bit", "cut short", "emptied"])
@pytest.mark.parametrize("kind", ["pack", "LFS file"])
async def test_damaged_tier_copy_is_uploaded_again_before_eviction(replica, kind, damage):
    digest, oid = replica.push("a", "pack"), replica.add_lfs_file("a", "large")
    await replica.store_all("a")
    for is_damaged in (False, True):  # what an earlier eviction has read proves nothing now
        if is_damaged:
            (copy,) = replica.tier.glob("packs/*/*" if kind == "pack" else "lfs/*/*")
            data = copy.read_bytes()
            flipped = data[:500] + bytes([data[500] ^ 1]) + data[501:]
            copy.write_bytes({"a bit": flipped, "cut short": data[:-9], "emptied": b""}[damage])
        assert (await replica.evictor.evict_now("a")).evicted_bytes == 2 * FILE_BYTES
        await replica.load("a")
        await replica.load("a", lfs_oids=[oid])
    assert (replica.has("a", digest), replica.layout.lfs_path(oid).exists()) == (True, True)
    assert (replica.loaded_from("tier"), replica.loaded_from("backup")) == (4, 0)


@pytest.mark.parametrize("restarts", [False, True])
async def test_file_is_not_evicted_if_a_rolled_back_key_file_cannot_decrypt_its_tier_copy(
    tmp_path, restarts
):
    def write_keys(*keys):
        key_file.touch(0o600)
        key_file.write_text("".join(f"{64 * key}\n" for key in keys))

    key_file = tmp_path / "keys"
    write_keys("1")
    replica = CachedReplica(tmp_path, key_file)
    try:
        write_keys("2", "1")
        await replica.restart()
        digest = await replica.stored("a")
        write_keys("1")
        if restarts:
            await replica.restart()
        advice = "" if restarts else ".*put it back before a restart"
        with pytest.raises(Unavailable, match=rf"tier\.key_file{advice}"):
            await replica.evictor.evict_now("a")
        assert replica.has("a", digest)
    finally:
        await replica.stop()


async def test_repeated_attempts_to_evict_a_file_still_in_use_download_its_tier_copy_only_once(
    replica, monkeypatch
):
    replica.is_pinned = frozenset({await replica.stored("a")})
    monkeypatch.setattr(replica.stores, "has_copy", asked := mock.Mock(return_value=True))
    for _ in range(3):
        assert (await replica.evictor.evict_now("a")).why_kept
    assert [call.kwargs["read"] for call in asked.call_args_list] == [True, False, False]


async def test_manual_eviction_respects_a_lease_granted_after_the_command(replica, monkeypatch):
    digest, read = await replica.stored("a"), replica.disk.read

    async def read_beside_a_request(function):
        monkeypatch.setattr(replica.disk, "read", read)
        await replica.load("a")
        return await read(function)

    monkeypatch.setattr(replica.disk, "read", read_beside_a_request)
    assert (await replica.evictor.evict_now("a")).why_kept == "it is in use"
    assert replica.has("a", digest)


async def test_damaged_pack_is_not_evicted_if_the_tier_has_lost_its_copy(replica):
    digest = await replica.stored("a")
    replica.copies()[0].unlink()
    replica.layout.pack_paths("a", digest)[1].write_bytes(b"rotten")
    assert (
        await replica.evictor.evict_now("a")
    ).why_kept == "the store has no sound copy of a file"


async def test_damaged_pack_is_evicted_if_the_tier_has_a_good_copy(replica, monkeypatch):
    digest = await replica.stored("a")
    replica.layout.pack_paths("a", digest)[1].write_bytes(b"rotten")
    monkeypatch.setattr(replica.stores, "heal", lambda *_: pytest.fail("a needless upload"))
    assert not (await replica.evictor.evict_now("a")).kept_bytes


async def test_lost_tier_copy_is_uploaded_again_from_a_deleted_repository(replica):
    digest = await replica.stored("a")
    replica.copies()[0].unlink()
    replica.delete("a")
    assert (await replica.evictor.evict_now("a")).evicted_bytes == FILE_BYTES

    replica.undelete("a")
    await replica.load("a")
    assert (replica.has("a", digest), replica.loaded_from("tier")) == (True, 1)


async def test_nothing_is_evicted_while_the_tier_is_not_mounted(replica):
    digest = await replica.stored("a")
    with replica.unmounted(replica.tier):
        with pytest.raises(Unavailable, match="not mounted"):
            await replica.evictor.evict_now("a")
        assert not list(replica.tier.iterdir())
    assert replica.has("a", digest)


async def test_eviction_order_is_deleted_then_used_once_then_least_recently_used(replica):
    digests = {"once": await replica.cold("once")}
    digests |= {key: await replica.stored(key) for key in ("old", "new", "deleted")}
    oid = replica.add_lfs_file("new", "large")
    await replica.store_all("new")
    replica.delete("deleted")
    for age_s, unit in enumerate(("new", oid, "old")):
        replica.disk.note_use([unit], time.time() - 600 * age_s)
    await replica.load("once")
    await replica.restart()  # the order is on the disk
    is_here = {key: lambda key=key: replica.has(key, digests[key]) for key in digests}
    is_here["deleted"] = replica.layout.deleted_pack_paths("deleted", digests["deleted"])[0].exists
    is_here["lfs"] = replica.layout.lfs_path(oid).exists
    assert await evicted_in_turn(replica, is_here) == ["deleted", "once", "old", "lfs", "new"]
    replica.disk_bytes = FILE_BYTES
    replica.undelete("deleted")
    await replica.load("deleted")
    assert replica.has("deleted", digests["deleted"])


@pytest.mark.parametrize("by", ["loads", "renewals"])
async def test_continuously_leased_repository_gets_its_last_use_time_updated(
    replica, monkeypatch, by
):
    await replica.cold("busy")
    now = time.monotonic()
    monkeypatch.setattr(cached_disk, "time", type("Clock", (), {"monotonic": lambda: now}))
    await replica.load("busy")
    await replica.load("busy")  # the second request of one clone
    mark = replica.disk.last_use_path("busy")
    assert mark.stat().st_mtime < time.time() - 3600
    for _ in range(6):
        now += cached_disk.LEASE_S - 1
        if by == "loads":
            await replica.load("busy")
        else:
            replica.loader.renew(core_pb2.RenewLeasesRequest(repository_ids=["busy"]))
    await replica.disk.disk_threads.close()  # waits for them
    assert mark.stat().st_mtime > time.time() - 3600


async def test_an_eviction_that_is_killed_at_any_unlink_loses_nothing(replica):
    digest = await replica.stored("a")
    for survived in range(3):
        count = itertools.count()

        def kill(name, count=count, survived=survived):
            if name == "tier.evict.before_unlink" and next(count) == survived:
                raise Killed

        with at_every_failpoint(kill), pytest.raises(Killed):
            await replica.evictor.evict_now("a")
        await replica.restart()
        assert replica.held.has(GROUP, digest, "a") == (survived == 0)
        await replica.load("a")
        assert replica.has("a", digest)


async def until(condition):
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            await asyncio.sleep(0.01)


async def test_full_disk_is_reported_as_a_problem_until_a_file_becomes_evictable(replica):
    replica.push("a", "young")
    replica.disk_bytes = 0
    async with replica.evicting():
        await until(lambda: "not stored yet" in replica.evictor.problem)
        await replica.store_all("a")
        await until(lambda: not replica.evictor.problem)
    assert not replica.low()


@pytest.mark.parametrize(
    "error", [OSError(errno.ENOSPC, "/a/path"), RuntimeError("can't start new thread at /a/path")]
)
async def test_the_evictor_outlives_a_round_that_fails(replica, monkeypatch, error):
    def fail(*_):
        raise error

    await replica.stored("a")
    replica.disk_bytes = 0
    monkeypatch.setattr(eviction, "_RETRY_S", 0.01)
    async with replica.evicting():
        with monkeypatch.context() as patch:
            patch.setattr(replica.evictor._sweeper, "compact_log_past", fail)
            await until(lambda: replica.evictor.problem)
            assert "/a/path" not in replica.evictor.problem
        await until(lambda: not replica.low())


async def test_an_eviction_waits_for_no_download(replica):
    await replica.stored("a")
    ended = threading.Event()
    for _ in range(cached_disk._STORE_THREADS):
        replica.disk.store_threads.soon(ended.wait)
    try:
        assert (await asyncio.wait_for(replica.evictor.evict_now("a"), PATIENCE_S)).evicted_bytes
    finally:
        ended.set()


async def test_failing_tier_is_not_queried_for_the_remaining_files(replica, monkeypatch):
    for number in range(cached_disk._CHECK_THREADS + 3):
        replica.push("a", f"pack {number}")
    await replica.store_all("a")
    count, timed_out = itertools.count(), threading.Event()

    def has_copy(file, read):
        if next(count):
            timed_out.wait(PATIENCE_S)
        raise cached_disk.StoreFails("the store does not answer")

    monkeypatch.setattr(replica.stores, "has_copy", has_copy)
    with pytest.raises(Unavailable):
        await replica.evictor.evict_now("a")
    await replica.disk.read(lambda state: None)  # the cancellations reach the threads' queue
    timed_out.set()
    await replica.disk.check_threads.close()
    assert next(count) <= cached_disk._CHECK_THREADS + 1


async def test_leases_are_granted_while_an_eviction_reads_the_journal(replica, monkeypatch):
    await replica.stored("a")
    await replica.stored("warm")
    sweeper, leases = replica.evictor._sweeper, []
    read = sweeper.packs_in_log

    async def packs_in_log(group):
        leases.append((await asyncio.wait_for(replica.load("warm"), PATIENCE_S)).lease_ms)
        return await read(group)

    monkeypatch.setattr(sweeper, "packs_in_log", packs_in_log)
    assert (await replica.evictor.evict_now("a")).evicted_bytes
    assert min(leases) > 0


async def test_repository_used_since_the_listing_is_not_evicted(replica):
    for key in ("idle", "used"):
        await replica.stored(key)
    replica.disk.note_use(["idle", "used"], time.time() - 600)
    replica.evictor._queue = replica.evictor._list()
    replica.disk.note_use(["used"], time.time())
    assert list(replica.evictor._choose(2**40)) == ["idle"]
