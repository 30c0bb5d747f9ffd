"""The real git-lfs against three nodes, over HTTP."""

import os
from urllib.parse import urlsplit

import pytest
from support.git_lfs import NEW, OLD, LfsTree
from support.lfs_http import Lfs, named

from quorepo.storage.disk.layout import GroupLayout

pytestmark = [pytest.mark.system, pytest.mark.any_cluster]


def files_in(tree):
    return {file.name: file.read_bytes() for file in tree.path.glob("*.bin")}


@pytest.mark.parametrize(("pusher", "cloner", "suffix"), [(OLD, NEW, ""), (NEW, OLD, ".git")])
def test_lfs_files_pushed_to_one_node_are_cloned_from_another(
    cluster, tmp_path, path, pusher, cloner, suffix
):
    work, old = LfsTree(tmp_path / "work", pusher), os.urandom(100)
    work.commit("first", {"a.bin": old, "empty.bin": b"", "large.bin": os.urandom(9_000_000)})
    work.commit("second", {f"{name}.bin": os.urandom(100_000) for name in "abcdefghij"})
    work.git("push", cluster.url("n1", path + suffix), "main")
    clone = LfsTree(tmp_path / "clone", cloner, url=cluster.url("n2", path + suffix))
    assert files_in(clone) == files_in(work)
    clone.git("lfs", "fetch", "--all")
    clone.git("checkout", "-q", "main~", environment={"GIT_LFS_SKIP_SMUDGE": "1"})
    clone.git("lfs", "pull")
    assert files_in(clone)["a.bin"] == old


def test_history_converted_by_git_lfs_migrate_can_be_pushed_and_a_partial_download_resumes(
    cluster, tmp_path, path
):
    work, content = LfsTree(tmp_path / "work"), os.urandom(1_000_000)
    work.commit("plain", {"movie.raw": content})
    work.git("lfs", "migrate", "import", "--yes", "--include=*.raw")
    work.git("push", cluster.url("n3", path), "main")
    later = {"GIT_LFS_SKIP_SMUDGE": "1"}
    clone = LfsTree(tmp_path / "clone", url=cluster.url("n1", path), environment=later)
    part = clone.path / ".git/lfs/incomplete" / f"{named(content)['oid']}.part"
    part.parent.mkdir(parents=True, exist_ok=True)
    part.write_bytes(content[:1234])
    traced = clone.git("lfs", "pull", environment={"GIT_TRACE": "1"}).stderr
    assert "server accepted resume" in traced
    assert (clone.path / "movie.raw").read_bytes() == content


def test_lfs_transfer_token_works_on_every_node_and_a_lost_lfs_file_is_repaired(
    cluster, tmp_path, path
):
    content = os.urandom(1000)
    n1, n2, n3 = (
        Lfs(urlsplit(node.http).netloc, path, cluster.token) for node in cluster.nodes.values()
    )
    assert n2.follow(n1.link("upload", content), content).status == 200
    assert n3.follow(n1.link("download", content)).body == content
    work = LfsTree(tmp_path / "work")
    work.commit("first", {"a.bin": content})
    work.git("push", cluster.url("n1", path), "main")
    oid = bytes.fromhex(named(content)["oid"])
    GroupLayout(cluster.nodes["n3"].data_dir, 1).lfs_path(oid).unlink()
    assert files_in(LfsTree(tmp_path / "clone", url=cluster.url("n3", path))) == files_in(work)


def test_lfs_upload_before_the_first_push_leaves_the_object_format_undecided(
    cluster, tmp_path, path
):
    work, url = LfsTree(tmp_path / "work", object_format="sha256"), cluster.url("n1", path)
    work.commit("first", {"a.bin": b"content"})
    work.git("push", url, "main")
    assert files_in(LfsTree(tmp_path / "clone", url=cluster.url("n2", path))) == files_in(work)


@pytest.mark.slow
def test_push_with_ten_thousand_lfs_files_succeeds(cluster, tmp_path, path):
    work = LfsTree(tmp_path / "work")
    for number in range(10_000):
        (work.path / f"{number}.bin").write_bytes(os.urandom(100))
    work.git("add", ".", timeout_s=800)
    work.git("commit", "-qm", "many", timeout_s=800)
    work.git("push", cluster.url("n2", path), "main", timeout_s=800)
    later = {"GIT_LFS_SKIP_SMUDGE": "1"}
    clone = LfsTree(tmp_path / "clone", url=cluster.url("n3", path), environment=later)
    clone.git("lfs", "pull", timeout_s=800)
    assert files_in(clone) == files_in(work)
