"""Mirrors on real nodes. All that needs no Raft is in tests/edge/mirrors."""

import datetime
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.demo import Demo
from support.git import refs_of
from support.http_backend import backend, bare_clone
from support.importing import hanging
from support.waiting import PATIENCE_S, eventually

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
    eventually(lambda: demo.status()["level"] >= 12, what="level 12")
    return Client([node.grpc for node in demo.nodes.values()], token=demo.token)


def test_another_node_takes_over_from_a_killed_one(source, tmp_path):
    url, (asked, go_on) = source.url("app.git"), hanging(source)
    with Demo(tmp_path / "demo", *OPEN) as demo, connect(demo) as client:
        client.repositories.create("app")
        client.mirrors.add("app", url, "pull")
        assert asked.wait(60)
        assert sum("info/refs" in path for path, _ in source.seen) == 1  # one node runs it
        demo.kill(killed := demo.leader(1))
        go_on.set()
        (mirror,) = client.mirrors.sync("app")
        assert mirror.status.node != killed
        assert refs_of(demo.url(mirror.status.node, "app")) == refs_of(url)


def test_all_nodes_of_a_folder_are_fresh_and_outlive_the_leader(source, work, tmp_path):
    with Demo(tmp_path / "demo", *OPEN) as demo, connect(demo) as client:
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
def test_a_rehearsal_mirrors_nothing_and_a_restored_mirror_waits(source, work, tmp_path):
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
