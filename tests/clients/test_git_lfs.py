"""One story, told with both versions of git-lfs on each of its ways, against different nodes."""

import hashlib
import json
import subprocess
from urllib.parse import urlsplit

import pytest
from support.demo import Demo
from support.git_lfs import NEW, OLD, VERSIONS, LfsTree, LfsUser, held, lfs_demo, ssh_address
from support.lfs_http import Lfs
from support.ssh import make_key, needs_openssh, ssh_command, with_key

import quorepo

LARGE = hashlib.shake_256(b"large").digest(1_500_000)
# `authenticate` goes on over HTTP, so CI has each version on both protocols without the slow pairs.
PAIRS = (
    pytest.param(OLD, "http", marks=pytest.mark.slow),
    pytest.param(OLD, "transfer", marks=needs_openssh),
    pytest.param(OLD, "authenticate", marks=needs_openssh),
    pytest.param(NEW, "http"),
    pytest.param(NEW, "transfer", marks=needs_openssh),
    pytest.param(NEW, "authenticate", marks=[needs_openssh, pytest.mark.slow]),
)


@pytest.fixture(scope="module")
def demo(tmp_path_factory):
    with lfs_demo(tmp_path_factory.mktemp("git-lfs")) as demo:
        yield demo


@pytest.fixture(scope="module")
def client(demo):
    with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client:
        yield client


@pytest.mark.parametrize(("version", "way"), PAIRS)
def test_two_users_push_pull_and_lock(demo, client, version, way, path, tmp_path):
    ada, bob = (LfsUser(demo, client, way, tmp_path / name) for name in ("ada", "bob"))

    # A history from before LFS is migrated, and its first push creates the repository.
    mine = LfsTree(tmp_path / "mine", version, environment=ada.environment)
    mine.commit("first", {"a.bin": b"old", "art/old cover.psd": LARGE, "empty.bin": b""})
    mine.git("lfs", "migrate", "import", "--everything", "--include=*.psd", "--yes")
    mine.commit("second", {"a.bin": b"new"})
    mine.git("remote", "add", "origin", ada.url("n1", path))
    mine.git("push", "origin", "main")
    assert sorted(file.size for file in client.lfs.files(path)) == [3, 3, len(LARGE)]

    theirs = LfsTree(
        tmp_path / "theirs", version, url=bob.url("n2", path), environment=bob.environment
    )
    assert (theirs.path / "art/old cover.psd").read_bytes() == LARGE
    assert held(theirs.path / ".git") == {b"new", LARGE}
    theirs.git("remote", "set-url", "origin", bob.url("n3", path))
    theirs.git("lfs", "fetch", "--all")
    assert held(theirs.path / ".git") == {b"old", b"new", LARGE}

    # One user's lock stops the other's lock, unlock and push.
    mine.git("lfs", "lock", "a.bin")
    for command in ("lock", "unlock"):
        refused = theirs.git("lfs", command, "a.bin", check=False)
        assert f"locked by {ada.name}" in refused.stderr
    for tree, side in ((mine, "ours"), (theirs, "theirs")):
        locks = json.loads(tree.git("lfs", "locks", "--verify", "--json").stdout)
        assert [(one["path"], one["owner"]["name"]) for one in locks[side]] == [("a.bin", ada.name)]
    theirs.commit("third", {"a.bin": b"newest"})
    assert f"{ada.name}; ask the owner" in theirs.git("push", check=False).stderr
    mine.git("lfs", "unlock", "a.bin")
    theirs.git("push")

    mine.git("pull", "--ff-only", "origin", "main", environment={"GIT_LFS_SKIP_SMUDGE": "1"})
    assert (mine.path / "a.bin").read_bytes().startswith(b"version ")
    mine.git("lfs", "pull")
    assert (mine.path / "a.bin").read_bytes() == b"newest"


@needs_openssh
def test_repo_info_shows_the_clone_urls(demo, client, path):
    client.repositories.create(path)
    info = json.loads(demo.cli("repo", "info", path, "-o", "json", node="n2").stdout)
    assert info["http_url"] == f"{demo.nodes['n2'].http}/{path}.git"
    assert info["ssh_url"] == f"ssh://git@{ssh_address(demo, 'n2')}/{path}.git"


@needs_openssh
def test_lfs_token_from_ssh_works_on_another_node_until_the_key_is_removed(
    demo, client, path, tmp_path
):
    ada = LfsUser(demo, client, "authenticate", tmp_path / "ada")
    host, _, port = ssh_address(demo, "n2").rpartition(":")
    command = [*ssh_command(ada.key), "-p", port, host, f"git-lfs-authenticate {path} upload"]
    told = json.loads(subprocess.check_output(command))
    assert told["href"] == f"{demo.nodes['n2'].http}/{path}.git/info/lfs"
    lfs = Lfs(urlsplit(demo.nodes["n1"].http).netloc, path)
    lfs.headers = told["header"]
    lfs.upload(b"content")
    client.users.remove_key(ada.name, ada.key_id)
    assert lfs.batch("upload", b"more").status == 401


@needs_openssh
def test_new_cluster_accepts_lfs_files_of_several_branches_pushed_to_an_ssh_remote(tmp_path):
    make_key(key := tmp_path / "key")
    with Demo(tmp_path / "demo", f"--ssh-key={key}.pub", nodes=1) as demo:
        [node] = demo.status()["nodes"]
        for version in VERSIONS:
            tree = LfsTree(tmp_path / version, version, environment=with_key(key))
            for branch in ("one", "two"):
                tree.git("switch", "--create", branch)
                tree.commit(branch, {"a.bin": branch.encode()})
            pushed = tree.git("push", "--all", f"ssh://git@{node['ssh']}/{version}.git")
            assert "lfs_over_ssh" not in pushed.stderr
            lfs = Lfs(urlsplit(demo.nodes["n1"].http).netloc, version, demo.token)
            assert [lfs.download(content) for content in (b"one", b"two")] == [b"one", b"two"]
        assert "listen.lfs_over_ssh" in demo.output()
