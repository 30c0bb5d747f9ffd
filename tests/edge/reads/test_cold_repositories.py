"""Listings of an evicted repository load nothing, and every reader of objects loads it first."""

import asyncio
import concurrent.futures
import contextlib
import functools
import os
import subprocess
from pathlib import Path
from unittest import mock

import pytest
from support.edge import edge_config, running_edge
from support.git import ENVIRONMENT, clone, git, refs_of
from support.lfs_http import Lfs
from support.lfs_pointers import WITHOUT_FILES, pointer
from support.raw_http import request
from support.waiting import eventually

from quorepo.internal.v1.core_pb2 import LoadResponse
from quorepo.rpc.edge.fetch import fetch_handler
from quorepo.rpc.edge.reads.loads import Loads
from quorepo.rpc.edge.request.request_context import counted_as
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import StorageFull, Unavailable
from quorepo.v1 import commit_pb2, ref_pb2, repository_pb2


@pytest.fixture(scope="module")
def server(api):
    return api.under_test


@pytest.fixture
def tier(server):
    yield server.core.tier
    server.core.tier.problem, server.core.tier.is_slow = "", False


@pytest.fixture
def cold(server, pushed):
    """The path of a repository with an annotated tag, evicted before anybody read it."""
    evict(server, pushed)
    return pushed


def id_of(server, path):
    return server.do(server.edge.replica.reads.path_row(path)).repository_id


def evict(server, path):
    server.settle()
    server.do(server.edge.replica.reads.evict(1, id_of(server, path), 10.0))
    assert not list(server.core.tier.layout.repository(id_of(server, path)).glob("objects/*/pack*"))
    server.core.tier.requests.clear()


def tagged(work, name):
    """A tag of a tag that this edge has never peeled."""
    work.git("tag", "--annotate", f"--message={name}", "outer", "v1")
    work.git("update-ref", "refs/pull/1/head", "main~")


def test_ref_listings_and_metadata_calls_load_no_packs(api, server, tier, client, work, pushed):
    tagged(work, pushed)
    work.git("push", server.url(pushed), "outer", "refs/pull/1/head")
    evict(server, pushed)
    client.repositories.fork(pushed, f"{pushed}-fork")
    for path in (f"{pushed}-fork", pushed):
        page = request(server, "GET", "/team/")
        assert (page.status, path.rpartition("/")[2].encode() in page.body) == (200, True)
        for version in (0, 1, 2):
            listed = git("-c", f"protocol.version={version}", "ls-remote", server.url(path))
            assert listed.stdout == git("ls-remote", str(work.path)).stdout
        work.git("fetch", server.url(path), "main")
        work.git("push", server.url(path), "main")
    refs = api.call(api.refs.ListRefs, ref_pb2.ListRefsRequest(repository=pushed)).refs
    assert refs[-1].peeled_oid == work.git("rev-parse", "v1^{}").stdout.strip()
    api.call(api.refs.GetRef, ref_pb2.GetRefRequest(repository=pushed, name=b"refs/tags/v1"))
    api.call(api.refs.ListRefLog, ref_pb2.ListRefLogRequest(repository=pushed))
    api.call(api.repositories.ListRepositories, repository_pb2.ListRepositoriesRequest())
    size = repository_pb2.GetRepositorySizeRequest(path=pushed)
    assert api.call(api.repositories.GetRepositorySize, size).objects > 5
    client.repositories.rename(pushed, f"{pushed}-renamed")
    client.repositories.undelete(client.repositories.delete(f"{pushed}-renamed").repository_id)
    assert "refs/tags/outer^{}" in refs_of(server.url(f"{pushed}-renamed"))
    assert tier.requests == []


def test_ref_listing_loads_cold_packs_once_to_peel_tags_and_not_again_after_a_restart(
    tmp_path, work
):
    work.commit("one")
    work.git("tag", "--annotate", "--message=t", "v1")
    with running_edge(edge_config(tmp_path / "data")) as server:
        work.git("push", server.url("a/b"), "main", "v1")
        evict(server, "a/b")
        (server.core.tier.layout.repository(id_of(server, "a/b")) / "peeled").unlink()
    for loads in (1, 0):
        with running_edge(edge_config(tmp_path / "data")) as server:
            server.edge.replica.loads.is_on = True
            assert refs_of(server.url("a/b"))["refs/tags/v1^{}"] == work.head()
            assert len(server.core.tier.requests) == loads
            evict(server, "a/b")


async def test_one_users_flood_of_cold_storage_loads_does_not_block_another_users_load(tmp_path):
    core, asked, tasks = mock.Mock(), [], []
    loads = Loads(core, tmp_path, expects_tier=True)
    core.load = lambda request, _: asked.append(request.repository_id) or asyncio.Event().wait()
    for user in ["flood"] * 40 + ["other"]:
        with counted_as(user):
            load = loads.load_lfs(GroupLayout(tmp_path, 1), user, [bytes(32)])
            tasks.append(asyncio.create_task(load))
    await asyncio.sleep(0)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert asked == ["flood"] * 16 + ["other"]


@pytest.mark.parametrize("is_evicted", [False, True])
async def test_after_a_lease_timeout_a_reader_waits_only_if_its_files_were_evicted(
    tmp_path, is_evicted
):
    layout, timeouts_s = GroupLayout(tmp_path, 1), []
    file = layout.lfs_path(bytes(32))
    file.parent.mkdir(parents=True)
    file.touch()

    async def load(_request, timeout_s):
        timeouts_s.append(timeout_s)
        if len(timeouts_s) == 1:  # an eviction is running, and the lease waits for it
            if is_evicted:
                file.unlink()
            raise Unavailable("deadline exceeded")
        file.touch()
        return LoadResponse(lease_ms=30_000)

    loads = Loads(mock.Mock(load=load), tmp_path, expects_tier=True)
    await loads.load_lfs(layout, "app", [bytes(32)])
    assert file.exists()
    assert timeouts_s == ([1, 10] if is_evicted else [1])


async def test_reader_of_local_files_waits_for_the_lease_of_a_slow_core(tmp_path):
    layout = GroupLayout(tmp_path, 1)
    file = layout.lfs_path(bytes(32))
    file.parent.mkdir(parents=True)
    file.touch()
    answers = [LoadResponse(), LoadResponse(awaits_eviction=True), LoadResponse(lease_ms=30_000)]
    load = mock.AsyncMock(side_effect=answers)

    await Loads(mock.Mock(load=load), tmp_path, expects_tier=True).load_lfs(
        layout, "app", [bytes(32)]
    )
    # Only an eviction makes the files uncertain, so that a core that dies is waited for.
    assert [call.args[1] for call in load.call_args_list] == [1, 1, 10]


async def test_loading_stays_enabled_if_an_eviction_races_a_check_that_finds_no_cold_storage(
    tmp_path,
):
    loads, looked = Loads(mock.AsyncMock(), tmp_path, expects_tier=False), asyncio.Event()

    async def has_tier():
        await loads.evict(1, "a", 10.0)
        looked.set()
        return False

    await loads.job(has_tier).step()
    assert looked.is_set()
    assert loads.is_on


@pytest.mark.parametrize("version", [0, 2])
def test_clone_shows_the_progress_of_loading_from_cold_storage(
    server, tier, cold, tmp_path, version
):
    tier.is_slow = True
    command = ["git", "-c", f"protocol.version={version}", "clone", "--progress", server.url(cold)]
    with subprocess.Popen(
        command, cwd=tmp_path, env=ENVIRONMENT, stderr=subprocess.PIPE, text=True
    ) as process:
        line = next((line for line in process.stderr if "Loading" in line), "")
        tier.is_slow = False
        assert process.wait() == 0, process.stderr.read()
    assert "Loading from cold storage: 25% of 4.0 MiB" in line


@pytest.mark.parametrize("version", [0, 2])
def test_quiet_clone_succeeds_with_keepalives_during_a_slow_load_from_cold_storage(
    server, tier, cold, tmp_path, version, monkeypatch
):
    monkeypatch.setattr(
        fetch_handler, "Keepalive", functools.partial(fetch_handler.Keepalive, interval_s=0.01)
    )
    tier.is_slow, asked = True, len(tier.requests)
    with concurrent.futures.ThreadPoolExecutor() as threads:
        cloned = threads.submit(
            clone, server.url(cold), tmp_path / "copy", f"protocol.version={version}"
        )
        eventually(lambda: len(tier.requests) > asked + 5 or cloned.done(), what="a long load")
        tier.is_slow = False
        cloned.result()


def test_cached_lease_avoids_repeated_loads_and_only_used_leases_are_renewed(
    server, tier, work, cold, tmp_path
):
    with concurrent.futures.ThreadPoolExecutor() as threads:
        list(threads.map(lambda name: clone(server.url(cold), tmp_path / name), "abc"))
    for message in ("third", "fourth"):
        work.commit(message)
        work.git("push", server.url(cold), "main")
    assert [len(one.digests) for one in tier.requests] == [1]
    server.settle()  # the work after a push uses the lease too
    server.do(server.edge.replica.loads.renew())
    assert id_of(server, cold) in tier.renewals[-1].repository_ids
    tier.renewals.clear()
    refs_of(server.url(cold))
    server.do(server.edge.replica.loads.renew())
    assert tier.renewals == []


def test_lease_of_a_running_job_is_renewed_and_prevents_eviction(server, tier, cold, monkeypatch):
    monkeypatch.setattr(tier, "lease_ms", 300)
    view, job = server.do(server.edge.replica.reads.open(cold)), contextlib.AsyncExitStack()
    server.do(job.enter_async_context(server.edge.pools.workers.around(view.describe())))
    eventually(
        lambda: sum(view.repository_id in one.repository_ids for one in tier.renewals) > 1,
        what="two renewals",
    )
    assert server.do(server.edge.replica.reads.evict(1, view.repository_id, 10.0)).why_kept
    server.do(job.aclose())
    evict(server, cold)


def test_an_operator_prunes_and_optimizes_a_cold_repository(api, server, work, path):
    for message in ("one", "two"):
        work.commit(message)
        work.git("push", server.url(path), "main")
    for method, kind in (
        (api.repositories.OptimizeRepository, repository_pb2.OptimizeRepositoryRequest),
        (api.repositories.PruneRepository, repository_pb2.PruneRepositoryRequest),
    ):
        evict(server, path)
        api.call(method, kind(path=path))
        assert server.core.tier.requests


def test_failed_load_from_cold_storage_returns_unavailable_with_its_cause(
    api, server, tier, work, cold, tmp_path
):
    tier.problem = "the store does not answer"
    work.commit("third")
    for failed in (
        git("clone", server.url(cold), str(tmp_path / "a"), check=False),
        git("-c", "protocol.version=0", "clone", server.url(cold), f"{tmp_path}/b", check=False),
        work.git("push", server.url(cold), "main", check=False),
    ):
        assert failed.returncode
        assert "cold storage is unavailable: the store does not answer" in failed.stderr
    asked = commit_pb2.GetCommitRequest(repository=cold, commit=b"main")
    refused = api.refused(api.commits.GetCommit, asked)
    assert (refused.code, tier.problem in refused.text) == ("UNAVAILABLE", True)
    tier.problem = ""
    api.call(api.commits.GetCommit, asked)


def test_a_request_whose_packs_are_evicted_loads_them_again(api, server, tier, cold, tmp_path):
    def lose_lease():
        view = server.do(server.edge.replica.reads.open(cold))
        server.do(server.edge.replica.loads.need(view.describe()))
        tier.take_away(view.repository_id)
        server.edge.replica.reads.close_removed_packs()

    lose_lease()
    asked = commit_pb2.GetCommitRequest(repository=cold, commit=b"main")
    api.call(api.commits.GetCommit, asked)
    lose_lease()
    assert request(server, "GET", f"/{cold}.git/raw/main/README").status == 200
    for name in ("built", "cached"):
        lose_lease()
        clone(server.url(cold), tmp_path / name)


def test_lfs_files_are_loaded_individually(server, tier, work, path):
    work.commit("files", {"a.bin": pointer(b"a"), "b.bin": pointer(b"b")})
    work.git("push", WITHOUT_FILES, server.url(path), "main")
    lfs = Lfs(server.address, path)
    lfs.upload(b"a")
    lfs.upload(b"b")
    evict(server, path)
    assert lfs.codes("upload", b"a") == ["nothing"]
    assert tier.requests == []
    assert lfs.download(b"a") == b"a"
    assert [len(one.lfs_oids) for one in tier.requests] == [1]


def test_workers_unmap_an_evicted_pack(server, work, path, tmp_path):
    for number in range(3):
        work.commit("large", {f"large{number}": os.urandom(2**20)})
        work.git("push", server.url(path), "main")
    clone(server.url(path), tmp_path / "whole")
    clone(server.url(path), tmp_path / "shallow", "--depth=1")
    clone(server.url(path), tmp_path / "partial", "--filter=blob:none")
    inodes = {
        pack.stat().st_ino
        for pack in server.core.tier.layout.repository(id_of(server, path)).glob("*/*/*.pack")
    }

    def read(name):
        try:
            return Path("/proc", name).read_text()
        except FileNotFoundError, ProcessLookupError:  # the thread or the process has ended
            return ""

    def mapped():
        templates = "".join(
            read(f"self/task/{one}/children") for one in os.listdir("/proc/self/task")
        )
        workers = "".join(read(f"{pid}/task/{pid}/children") for pid in templates.split())
        maps = "".join(read(f"{pid}/maps") for pid in (templates + workers).split())
        return inodes.intersection(int(line.split()[4]) for line in maps.splitlines())

    assert mapped()
    evict(server, path)
    server.do(server.edge.pools.workers.close_removed_packs())
    assert not mapped()


@pytest.mark.parametrize("write", ["optimize", "separate fork", "LFS upload", "push"])
def test_a_write_that_exceeds_the_free_space_asks_for_evictions(
    server, tier, client, work, cold, monkeypatch, write
):
    work.commit("a second pack")
    work.git("push", server.url(cold), "main")

    def asked():
        return [request.room_bytes for request in tier.requests if request.room_bytes]

    def check_new(size_bytes=0):
        if size_bytes and not asked():
            raise StorageFull("the disk of this node is full")

    monkeypatch.setattr(server.edge.replica.disk, "check_new", check_new)
    if write == "optimize":
        server.do(
            server.edge.maintenance.consolidation.optimize(
                cold, server.edge.base.origins.new("ada")
            )
        )
    elif write == "separate fork":
        client.repositories.fork(cold, f"{cold}-copy", separate=True)
    elif write == "push":
        work.commit("a third pack")
        work.git("push", server.url(cold), "main")
    else:
        Lfs(server.address, cold).upload(b"large")
    assert len(asked()) == 1


def test_clone_on_a_full_disk_triggers_an_eviction_and_succeeds(
    server, tier, work, cold, monkeypatch, tmp_path
):
    def check_space(disk, file):
        if not any(request.room_bytes for request in tier.requests):
            raise StorageFull("the disk of this node is full")

    monkeypatch.setattr(server.edge.fetch.fetches.fetch_cache, "_check_space", check_space)
    clone(server.url(cold), tmp_path / "copy", "--depth=1")
    assert sum(bool(request.room_bytes) for request in tier.requests) == 1


def test_an_lfs_file_that_is_evicted_before_it_is_open_is_loaded_again(
    server, tier, work, pushed, monkeypatch
):
    lfs, loads = Lfs(server.address, pushed), server.edge.replica.loads
    lfs.upload(b"twice")
    load_lfs = loads.load_lfs

    async def load_and_lose(layout, repository_id, oids):
        await load_lfs(layout, repository_id, oids)
        monkeypatch.setattr(loads, "load_lfs", load_lfs)
        tier.take_away(repository_id)

    monkeypatch.setattr(loads, "load_lfs", load_and_lose)
    evict(server, pushed)
    assert lfs.download(b"twice") == b"twice"
    assert [len(one.lfs_oids) for one in tier.requests] == [1, 1]
