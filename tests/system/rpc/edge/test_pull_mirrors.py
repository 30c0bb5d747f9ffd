"""Mirrors on real nodes. All that needs no Raft is in tests/edge/mirrors."""

import datetime
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.changing_forge import compare_with_forge
from support.demo import Demo
from support.git import clone, git, refs_in, refs_of
from support.http_backend import backend, bare_clone
from support.importing import hanging
from support.ssh import make_key, needs_openssh, with_key
from support.waiting import PATIENCE_S, eventually, listens

from quorepo import Client, errors
from quorepo.types import MirrorFolder

pytestmark = pytest.mark.system

OPEN = "--set", "imports.allow_http=true", "--set", "imports.allow_private=true"


@pytest.fixture
def source(work, tmp_path):
    work.commit("first")
    bare_clone(work.path, tmp_path / "served" / "app.git")
    with backend(tmp_path / "served") as served:
        yield served


def connect(demo):
    return Client([node.grpc for node in demo.nodes.values()], token=demo.token)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Demo(tmp_path_factory.mktemp("shared") / "demo", *OPEN) as demo:
        yield demo


@pytest.fixture
def demo(shared):
    shared.make_whole()
    return shared


def add_cache(client, source, path, **options):
    folder = MirrorFolder(wait_s=PATIENCE_S, on_demand=True, refuse_stale=True)
    client.mirrors.add(path, source.url(""), "pull", folder=folder, **options)


def hold_downloads(source):
    """Returns the list of the requests for objects, and the event that they wait for."""
    asked, proceed = [], threading.Event()

    def hold(handler):
        if b"want " in handler.body:
            asked.append(handler.body)
            proceed.wait(PATIENCE_S)

    source.instead = hold
    return asked, proceed


def test_another_node_takes_over_the_mirror_sync_of_a_killed_node(source, tmp_path):
    url, (asked, proceed) = source.url("app.git"), hanging(source)
    with Demo(tmp_path / "demo", *OPEN) as demo, connect(demo) as client:
        client.repositories.create("app")
        client.mirrors.add("app", url, "pull")
        assert asked.wait(60)
        assert sum("info/refs" in path for path, _ in source.seen) == 1  # one node runs it
        demo.kill(killed := demo.leader(1))
        proceed.set()
        (mirror,) = client.mirrors.sync("app")
        assert mirror.status.node != killed
        assert refs_of(demo.url(mirror.status.node, "app")) == refs_of(url)


@pytest.mark.parametrize("decides", [False, True], ids=["stored credential", "forge decides"])
def test_caching_mirror_matches_a_changing_upstream_on_all_nodes(demo, tmp_path, decides):
    with connect(demo) as client:
        seed = int(decides)
        compare_with_forge(demo, client, tmp_path / f"seed{seed}", seed, 5, decides=decides)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2, 12))
def test_caching_mirror_matches_a_changing_upstream_for_more_seeds(demo, tmp_path, seed):
    with connect(demo) as client:
        compare_with_forge(demo, client, tmp_path / f"seed{seed}", seed, 20, decides=bool(seed % 2))


def test_concurrent_first_clones_of_a_caching_mirror_on_all_nodes_download_upstream_once(
    demo, source, work, tmp_path
):
    downloads, proceed = hold_downloads(source)
    with connect(demo) as client, ThreadPoolExecutor(3) as pool:
        add_cache(client, source, "once/")
        for node in demo.nodes.values():  # a node knows the folder after this read
            with Client([node.grpc], token=demo.token) as one:
                assert list(one.mirrors.list("once/"))
        jobs = [pool.submit(clone, demo.url(n, "once/app"), tmp_path / n) for n in demo.nodes]
        eventually(lambda: downloads and len(source.seen) > 6, what="each node has its listing")
        proceed.set()
        assert {refs_in(job.result())["refs/heads/main"] for job in jobs} == {work.head()}
    assert len(downloads) == 1


def test_a_stopping_node_finishes_a_clone_that_fills_its_cache(demo, source, work, tmp_path):
    downloads, proceed = hold_downloads(source)
    with connect(demo) as client, ThreadPoolExecutor(1) as pool:
        add_cache(client, source, "stopped/")
        node = demo.nodes[name := demo.leader(1)]
        job = pool.submit(clone, demo.url(name, "stopped/app"), tmp_path / "job")
        eventually(lambda: downloads)
        os.kill(node.pid, signal.SIGTERM)
        eventually(lambda: not listens(node.http.removeprefix("http://")), what="it is stopping")
        proceed.set()
        eventually(lambda: not node.alive(), what="it has ended")
        assert refs_in(job.result())["refs/heads/main"] == work.head()
    assert len(downloads) == 1


@pytest.mark.slow  # the lease must run out
def test_clone_through_a_caching_mirror_survives_a_kill_of_the_downloading_node(
    demo, source, work, tmp_path
):
    downloads, proceed = hold_downloads(source)
    with connect(demo) as client, ThreadPoolExecutor(2) as pool:
        add_cache(client, source, "killed/")
        victim, other = demo.leader(1), demo.follower(1)
        lost = pool.submit(clone, demo.url(victim, "killed/app"), tmp_path / "lost")
        eventually(lambda: downloads)
        before = len(source.seen)
        job = pool.submit(clone, demo.url(other, "killed/app"), tmp_path / "job")
        eventually(lambda: len(source.seen) >= before + 2, what="the other node has its listing")
        demo.kill(victim)
        proceed.set()
        assert lost.exception()
        assert refs_in(job.result())["refs/heads/main"] == work.head()
    demo.make_whole()
    clone(demo.url(victim, "killed/app"), tmp_path / "again")
    assert len(downloads) == 2


@pytest.mark.slow
@needs_openssh
def test_clone_at_a_raft_learner_fills_a_caching_mirror_over_http_and_ssh(source, work, tmp_path):
    make_key(key := tmp_path / "key")
    source.authorization = "Bearer stored"
    with Demo(tmp_path / "demo", *OPEN, "--ssh-key", f"{key}.pub") as demo, connect(demo) as client:
        demo.wait_until_whole()
        demo.cli("node", "demote", "n3", "--yes")
        (learner,) = (node for node in demo.status()["nodes"] if node["member"] == "learner")
        add_cache(client, source, "f/", authorization=source.authorization)
        for url in f"ssh://git@{learner['ssh']}/f/app", demo.url("n3", "f/app"):
            for version in "protocol.version=0", "protocol.version=2":
                job = tmp_path / work.commit("more")
                work.git("push", str(source.root / "app.git"), "main")
                git("-c", version, "clone", "--depth=1", url, str(job), environment=with_key(key))
                assert refs_in(job)["refs/heads/main"] == work.head()
                commit = work.commit("by id")
                work.git("push", "--force", str(source.root / "app.git"), "main:refs/pull/1/head")
                git("-c", version, "fetch", "origin", commit, cwd=job, environment=with_key(key))


def test_mirrored_folder_is_current_on_all_nodes_also_after_a_leader_kill(demo, source, work):
    with connect(demo) as client:
        client.mirrors.add("f/", source.url(""), "pull", folder=MirrorFolder(wait_s=PATIENCE_S))

        def clones_see_a_new_commit(names):
            commit = work.commit("more")
            work.git("push", str(source.root / "app.git"), "main")
            with ThreadPoolExecutor(len(names)) as pool:
                seen = pool.map(refs_of, [demo.url(name, "f/app") for name in names])
                assert {refs["refs/heads/main"] for refs in seen} == {commit}

        clones_see_a_new_commit(demo.nodes)  # they race to create it
        clones_see_a_new_commit(demo.nodes)
        demo.kill(killed := demo.leader(1))
        client.mirrors.sync("f/app")  # both groups have a leader afterwards
        clones_see_a_new_commit(demo.nodes.keys() - {killed})


@pytest.mark.slow  # tests/edge/mirrors has the same with a made-up timeline
def test_trial_restore_syncs_no_mirror_and_a_restored_mirror_is_paused_until_resumed(
    source, work, tmp_path
):
    archive, url = tmp_path / "archive", source.url("app.git")
    backup = "--set", f'backup.url="{archive.as_uri()}"'
    with Demo(tmp_path / "old", *OPEN, *backup, nodes=1) as old, connect(old) as client:
        for path in ("app", "removed"):
            client.mirrors.add(path, url, "pull", interval_s=1)
            client.mirrors.sync(path)
        moment = datetime.datetime.now(datetime.UTC).isoformat()
        client.mirrors.remove("removed")
        old.cli("backup", "now")
    work.commit("second")
    work.git("push", str(source.root / "app.git"), "main")
    source.seen.clear()

    rehearse = "--restore-from", str(archive), "--at", moment
    with Demo(tmp_path / "copy", *OPEN, *rehearse, nodes=1) as copy, connect(copy) as client:
        client.mirrors.resume("app")
        with pytest.raises(errors.ApiError, match="rehearsal"):
            client.mirrors.sync("app")
    assert source.seen == []

    with Demo(tmp_path / "new", *OPEN, nodes=1) as new:
        new.kill("n1")
        config = str(new.directory / "config/n1.toml")
        new.cli("restore", "--from", str(archive), "--at", moment, "--config", config, "--yes")
        new.restart("n1")
        with connect(new) as client:
            assert [mirror.path for mirror in client.mirrors.list()] == ["app"]
            assert "was restored" in client.mirrors.sync("app")[0].status.waits
            assert source.seen == []
            client.mirrors.resume("app")
            here = new.url("n1", "app")
            eventually(lambda: work.head() in refs_of(here).values(), timeout_s=PATIENCE_S)
