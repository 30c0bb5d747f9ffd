"""Locks, the check of pointers and the prune of files on three nodes, with the real git-lfs."""

import json
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest
from support.access import unique
from support.api.api_calls import call_at
from support.git_lfs import NEW, OLD, LfsTree
from support.lfs_http import Lfs
from support.lfs_pointers import oid

pytestmark = [pytest.mark.system, pytest.mark.any_cluster]


def writer(cluster):
    return call_at(cluster, "n1", "UserService/AddUser", user=unique("user"), role="ROLE_WRITE")


def url(cluster, node, path, user):
    return cluster.url(node, path).replace(f"admin:{cluster.token}", f"{user.user}:{user.token}")


def test_exactly_one_of_concurrent_lock_requests_at_different_nodes_succeeds(cluster, path):
    call_at(cluster, "n1", "RepositoryService/CreateRepository", path=path)
    doors = [
        Lfs(urlsplit(node.http).netloc, path, writer(cluster).token)
        for node in cluster.nodes.values()
    ]

    def lock(door, name):
        body = json.dumps({"path": name})
        answer = door.ask("POST", f"/{path}.git/info/lfs/locks", body, door.headers)
        return answer.status, json.loads(answer.body)["lock"]["id"]

    with ThreadPoolExecutor(len(doors)) as threads:
        for number in range(10):
            statuses, ids = zip(*threads.map(lock, doors, [f"{number}.bin"] * 3), strict=True)
            assert (sorted(statuses), len(set(ids))) == ([201, 409, 409], 1)


def test_git_lfs_locks_a_file_against_the_push_of_another_user(cluster, path, tmp_path):
    ada, bob = writer(cluster), writer(cluster)
    adas = LfsTree(tmp_path / "ada", NEW)
    adas.git("remote", "add", "origin", url(cluster, "n1", path, ada))
    adas.commit("first", {"a.bin": b"first"})
    assert "does not support" not in adas.git("push", "origin", "main").stderr
    assert "locksverify" not in (adas.path / ".git/config").read_text()
    adas.git("lfs", "lock", "a.bin")
    bobs = LfsTree(tmp_path / "bob", OLD, url=url(cluster, "n2", path, bob))
    assert f"locked by {ada.user}" in bobs.git("lfs", "lock", "a.bin", check=False).stderr
    assert adas.git("lfs", "locks", "--verify").stdout.split()[:3] == ["O", "a.bin", ada.user]
    assert bobs.git("lfs", "locks", "--verify").stdout.split()[:2] == ["a.bin", ada.user]
    assert "an admin" in bobs.git("lfs", "unlock", "--force", "a.bin", check=False).stderr
    bobs.commit("second", {"a.bin": b"second"})
    locked = f"changes locked files: 'a.bin' by {ada.user}"
    assert locked in bobs.git("push", "--no-verify", check=False).stderr
    assert ada.user in cluster.cli("lfs", "locks", path, node="n3").stdout
    adas.git("lfs", "unlock", "a.bin")
    assert bobs.git("lfs", "locks").stdout == ""
    refusal = bobs.git("push", "--no-verify", check=False).stderr
    assert "missing here: 'a.bin'; upload them with `git lfs push --all REMOTE BRANCH`" in refusal
    bobs.git("lfs", "push", "--all", "origin", "main")
    bobs.git("push", "--no-verify")
    bobs.git("lfs", "lock", "a.bin")
    assert bob.user in cluster.cli("lfs", "unlock", path, "a.bin", "--force").stdout


def test_prune_drops_the_same_unreferenced_lfs_files_on_every_replica(cluster, path, tmp_path):
    tree, remote = LfsTree(tmp_path / "work"), cluster.url("n1", path)
    tree.commit("kept", {"a.bin": b"kept"})
    tree.commit("gone", {"a.bin": b"gone"})
    tree.git("push", remote, "main")
    tree.git("push", "--force", remote, "main^:main")
    Lfs(urlsplit(remote).netloc.rpartition("@")[2], path, cluster.token).upload(b"never named")
    tree.git("push", remote, "main^:refs/heads/later")  # log time goes on
    prune = ("repo", "prune", path, "--grace", "0")
    assert "1 LFS files of 4 bytes dropped" in cluster.cli(*prune, node="n2").stdout
    told = json.loads(cluster.cli(*prune, "--unnamed-lfs-files", "-o", "json", node="n3").stdout)
    assert (told["packs_removed"], told["lfs_bytes_dropped"]) == (0, len(b"never named"))
    for node in cluster.nodes:
        files = call_at(cluster, node, "LfsService/ListLfsFiles", repository=path).files
        assert [file.oid_sha256 for file in files] == [oid(b"kept").hex()]
