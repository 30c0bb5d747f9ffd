"""Pull mirrors of git's own server, on three nodes."""

import json

import pytest
from support.demo import Demo
from support.git import WorkTree, git, refs_of
from support.http_backend import backend, bare_clone
from support.importing import answer, hanging
from support.lfs_http import named
from support.lfs_pointers import pointer
from support.waiting import eventually

from quorepo import Client, errors

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def demo(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("QUOREPO_IMPORTS__ALLOW_HTTP", "true")
        patch.setenv("QUOREPO_IMPORTS__ALLOW_PRIVATE", "true")
        with Demo(tmp_path_factory.mktemp("mirrors") / "demo") as demo:
            yield demo


@pytest.fixture
def client(demo):
    with Client([node.grpc for node in demo.nodes.values()], token=demo.token) as client:
        eventually(lambda: demo.status()["level"] >= 10, timeout_s=60, what="level 10")
        yield client


@pytest.fixture
def work(tmp_path):
    work = WorkTree(tmp_path / "work")
    work.commit("first")
    work.git("tag", "--annotate", "--message=one", "v1")
    work.git("branch", "topic")
    work.git("branch", "short-lived")
    work.git("remote", "add", "source", str(tmp_path / "served" / "app.git"))
    return work


@pytest.fixture
def source(work, tmp_path):
    bare_clone(work.path, tmp_path / "served" / "app.git")
    with backend(tmp_path / "served") as served:
        yield served


def synced(client, path):
    (mirror,) = client.mirrors.sync(path)
    assert not mirror.status.is_failing, mirror.status.last_error
    return {ref.name: ref.reason for ref in mirror.status.left_alone}


def test_a_team_moves_in(demo, client, work, source, tmp_path):
    path, url = "team/app", source.url("app.git")
    here, there = demo.url("n2", path), str(source.root / "app.git")
    source.authorization = "Bearer hush"
    (header := tmp_path / "header").write_text("Bearer hush\n")
    demo.cli("mirror", "add", path, url, "--pull", "--authorization-file", str(header))
    assert synced(client, path) == {}
    assert refs_of(here) == refs_of(there)
    with pytest.raises(errors.AlreadyExists):
        client.mirrors.add(path, url, "pull")

    work.commit("second")
    assert "pull mirror of" in str(git("push", here, "main", cwd=work.path, check=False).stderr)
    work.git("push", "source", "main", "main:trunk", ":short-lived")
    work.git("--git-dir", there, "symbolic-ref", "HEAD", "refs/heads/trunk")
    assert synced(client, path) == {}
    assert refs_of(here) == refs_of(there)
    assert "refs/heads/trunk\tHEAD" in git("ls-remote", "--symref", here).stdout

    before = refs_of(here)
    work.git("commit", "--amend", "--message=rewritten")
    work.git("push", "--force", "source", "main")
    assert synced(client, path) == {"refs/heads/main": "has diverged from the source"}
    for name in ("heads/main", "heads/trunk", "heads/topic", "tags/v1"):
        work.git("--git-dir", there, "update-ref", "-d", f"refs/{name}")
    (mirror,) = client.mirrors.sync(path)
    assert "nothing was deleted" in mirror.status.last_error
    assert refs_of(here) == before
    listed = demo.cli("mirror", "list", "-o", "json").stdout
    assert json.loads(listed)[0]["state"] == "failing"
    assert "hush" not in listed + demo.output()

    demo.cli("mirror", "remove", path)
    work.git("push", "--force", here, "main")


def test_a_run_under_way_changes_nothing_after_the_removal(demo, client, work, source):
    path, here = "team/moved", demo.url("n1", "team/moved")
    asked, go_on = hanging(source)
    client.repositories.create(path)
    client.mirrors.add(path, source.url("app.git"), "pull", overwrite=True)
    assert asked.wait(60)
    client.mirrors.remove(path)
    work.commit("after the removal")
    work.git("push", here, "main")
    pushed = refs_of(here)
    go_on.set()
    # The next mirror starts only when that run is over, and keeps what the source never had.
    client.mirrors.add(path, source.url("app.git"), "pull", refs=["main"])
    assert list(synced(client, path)) == ["refs/heads/main"]
    assert refs_of(here) == pushed


def test_lfs_files_come_before_their_refs(demo, client, work, source):
    path, content, files = "team/large", b"large", {}

    def serve(handler):
        if handler.path.endswith("/objects/batch"):
            told = files.get("told", {"error": {"code": 404, "message": "gone"}})
            answer(handler, 200, json.dumps({"objects": [named(content) | told]}).encode())
        elif handler.path == "/file":
            answer(handler, 200, content)
        return handler.path.endswith(("/objects/batch", "/file"))

    source.instead = serve
    work.commit("large", {"a.bin": pointer(content)})
    work.git("push", "source", "main")
    client.mirrors.add(path, source.url("app.git"), "pull")
    assert "LFS files did not come" in client.mirrors.sync(path)[0].status.last_error
    assert not refs_of(demo.url("n1", path))
    files["told"] = {"actions": {"download": {"href": source.url("file")}}}
    assert synced(client, path) == {}
    assert refs_of(demo.url("n1", path)) == refs_of(source.url("app.git"))


def test_another_node_takes_over_from_a_killed_one(demo, client, source):
    asked, go_on = hanging(source)
    client.repositories.create("team/other")
    client.mirrors.add("team/other", source.url("app.git"), "pull")
    assert asked.wait(60)
    demo.kill(killed := demo.leader(1))
    go_on.set()
    assert synced(client, "team/other") == {}
    (mirror,) = client.mirrors.list("team/other")
    assert mirror.status.node != killed
    assert refs_of(demo.url(mirror.status.node, "team/other")) == refs_of(source.url("app.git"))
