"""One story, told with every git client that users have, over HTTP and over SSH."""

from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, git, refs_of, use_ref_files
from support.nodes.shared_clusters import ssh_key
from support.other_clients import CLIENTS, Client, Program, each_way, ten_commits

pytestmark = pytest.mark.any_cluster


class Cluster:
    """Three nodes, and the URLs of one user's repositories on them."""

    def __init__(self, demo: Demo, key: Path) -> None:
        self.demo = demo
        self.key = key
        self._ssh = {node["name"]: node["ssh"] for node in demo.status()["nodes"]}

    def url(self, way: str, node: str, path: str) -> str:
        if way == "http":
            return self.demo.url(node, path)
        return f"ssh://git@{self._ssh[node]}/{path}"


@pytest.fixture(scope="module")
def cluster(request, shared_cluster, tmp_path_factory) -> Cluster:
    return Cluster(shared_cluster.get(request.session.testsfailed), ssh_key(tmp_path_factory))


def oid(repository: Path, name: str = "HEAD") -> str:
    return git("rev-parse", name, cwd=repository).stdout.strip()


def same(ref: str) -> str:
    """The refspec that pushes a ref to its own name."""
    return f"refs/{ref}:refs/{ref}"


def commit(repository: Path, text: str) -> None:
    (repository / "text.txt").write_text(text)
    git("commit", "--quiet", "--all", "--message=change", cwd=repository)


def fsck(repository: Path) -> None:
    git("fsck", "--full", "--strict", "--no-progress", cwd=repository)


@each_way()
def test_client_can_clone_push_and_fetch_and_shows_why_a_push_is_refused(
    cluster: Cluster, client: Client, way: str, tmp_path: Path
) -> None:
    run = Program(client, tmp_path / "home", cluster.key if way == "ssh" else None)
    path = f"{client.name}/{way}"
    mine, theirs = ten_commits(tmp_path / "mine"), tmp_path / "theirs"
    if client.name != "git":  # most others know no reftable
        use_ref_files(mine.path / ".git")

    # The first push creates the repository, and the next node knows it. What git is offered where
    # nothing is yet, two object formats, some of the others would refuse.
    mine.git("remote", "add", "origin", cluster.url(way, "n1", path))
    run("push", "origin", *map(same, ("heads/main", "heads/topic", "tags/v1")), cwd=mine.path)
    run("clone", cluster.url(way, "n2", path), theirs)
    fsck(theirs)
    for name in ("HEAD", "v1", "origin/topic"):
        assert oid(theirs, name) == oid(mine.path, name.removeprefix("origin/"))

    # A commit, a tag and a deleted branch go back.
    commit(theirs, "other\n" * 900)
    git("tag", "--annotate", "--message=second", "v2", cwd=theirs)
    run("push", "origin", same("heads/main"), same("tags/v2"), ":refs/heads/topic", cwd=theirs)
    refs = refs_of(cluster.url("http", "n3", path))
    assert refs["refs/heads/main"] == oid(theirs)
    assert refs["refs/tags/v2"] == oid(theirs, "v2")
    assert "refs/heads/topic" not in refs
    run("fetch", "origin", cwd=mine.path)
    fsck(mine.path)
    assert oid(mine.path, "origin/main") == oid(theirs)
    assert oid(mine.path, "v2") == oid(theirs, "v2")

    # Both go on from there. The second one is told, as is who deletes the default branch.
    commit(theirs, "theirs\n")
    run("push", "origin", same("heads/main"), cwd=theirs)
    mine.git("reset", "--quiet", "--hard", "origin/main")
    mine.commit("mine")
    refused = run("push", "origin", same("heads/main"), cwd=mine.path, check=False)
    assert client.diverged in refused.stdout
    refused = run("push", "origin", ":refs/heads/main", cwd=mine.path, check=False)
    assert "deletion of the current branch prohibited" in refused.stdout

    shallow = tmp_path / "shallow"
    run("clone", "--depth", "1", cluster.url(way, "n3", path), shallow)
    fsck(shallow)
    assert oid(shallow) == oid(theirs)
    assert git("rev-list", "--count", "HEAD", cwd=shallow).stdout == "1\n"


@pytest.mark.parametrize("client", CLIENTS, ids=lambda client: client.name)
def test_shallow_clone_after_thin_pushes_has_every_file(
    cluster: Cluster, client: Client, tmp_path: Path
) -> None:
    """The clone needs all of the last push, whose stored pack has a delta before its base."""
    url = cluster.url("http", "n1", f"{client.name}/thin")
    files = {name: "".join(f"{name} line {number}\n" for number in range(300)) for name in "ab"}
    work = WorkTree(tmp_path / "work")
    for changed in ("", "a", "b"):
        if changed:
            files[changed] += "more\n"
        work.commit(f"change {changed}", files)
        work.git("push", url, "main")

    shallow = tmp_path / "shallow"
    Program(client, tmp_path / "home")("clone", "--depth", "2", url, shallow)
    fsck(shallow)
    assert {name: (shallow / name).read_text() for name in files} == files


@pytest.mark.parametrize("client", CLIENTS, ids=lambda client: client.name)
def test_client_reports_a_missing_repository_and_a_wrong_token(
    cluster: Cluster, client: Client, tmp_path: Path
) -> None:
    run = Program(client, tmp_path / "home")
    url = cluster.url("http", "n1", "no/such")
    assert client.missing in run("clone", url, tmp_path / "none", check=False).stdout
    url = url.replace(cluster.demo.token, "wrong")
    assert client.unauthorized in run("clone", url, tmp_path / "none", check=False).stdout
