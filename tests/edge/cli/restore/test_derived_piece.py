"""The derived files of a large pack come back with the pack, and leave the archive with it."""

import time

import pytest
from support.backup.archives import flip_byte
from support.backup.lost_cluster import NewNode
from support.git import clone, git

from quorepo.cluster.backup.archive.maintenance.archive_purge import purge
from quorepo.cluster.backup.restore import installing
from quorepo.storage.git.builder.tree_selection import TreeSelection
from quorepo.storage.git.tables import roots
from quorepo.storage.git.tables.commit_graph import GRAPH_OBJECTS_MIN


def root_commit(work, branch, files):
    """Creates a branch without writing its files to the work tree, and returns the commit's id."""
    stream = f"commit refs/heads/{branch}\ncommitter A <a@example.com> now\ndata 0\n"
    for name, text in files.items():
        stream += f"M 100644 inline {name}\ndata {len(text)}\n{text}\n"
    git("fast-import", "--quiet", "--date-format=now", cwd=work.path, stdin=stream.encode())
    return work.git("rev-parse", branch).stdout.strip()


@pytest.fixture
def tips(site, work, path):
    """One closed pack with two roots, the branches `main` and `secret`."""
    mark = time.time_ns()  # no other test pushes this pack
    files = {f"{n}": f"{mark} {n}" for n in range(GRAPH_OBJECTS_MIN)}
    main = root_commit(work, "main", files)
    secret = root_commit(work, "secret", files | {"secret": "secret"})
    site.push(work, path, "main", "secret")
    site.moment()
    return main, secret


def derived(folder, repository_id):
    files = folder.glob(f"groups/1/repositories/{repository_id}.git/objects/info/*")
    return {one.name: one.read_bytes() for one in files}


def stored(site, path):
    """The repository's id, its derived files, and the last piece of its pack."""
    key = site.client.repositories.get(path).repository_id
    files = derived(site.api.under_test.edge.config.node.data_dir, key)
    (digest,) = {name.removeprefix("quorepo-").partition(".")[0] for name in files}
    assert sorted(name.partition(".")[2] for name in files) == ["commits", "roots"]
    return key, files, max(site.folder.glob(f"packs/*/{digest}.*"))


@pytest.fixture
def node(site, tmp_path, monkeypatch):
    # A real sync would wait for the writes of all other tests.
    monkeypatch.setattr(installing, "sync_file_system", lambda _folder: None)
    return NewNode(tmp_path / "new", site.folder)


def test_full_restore_brings_derived_files_back_for_a_repository_and_its_fork(
    site, path, tips, node
):
    key, files, _ = stored(site, path)
    fork = site.client.repositories.fork(path, f"{path}-fork").repository_id
    site.moment()
    assert node.restore()["whole"]
    assert derived(node.data, key) == derived(node.data, fork) == files


@pytest.mark.parametrize("harm", [flip_byte, lambda piece: piece.unlink()], ids=["flip", "loss"])
def test_restore_succeeds_if_the_archived_derived_files_are_unusable(site, path, tips, node, harm):
    key, _, piece = stored(site, path)
    harm(piece)
    assert node.restore()["whole"]
    assert not derived(node.data, key)
    site.restore(path, site.moment(), "--as", f"{path}-copy")
    assert site.picture(f"{path}-copy") == site.picture(path)


def test_restore_to_a_new_path_sends_the_pack_without_reading_its_trees(
    site, path, tips, tmp_path, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.delattr(roots, "find_roots")
        patch.delattr(TreeSelection, "_descend")
        site.restore(path, site.moment(), "--as", f"{path}-copy")
    assert site.picture(f"{path}-copy") == site.picture(path)
    clone(site.url(f"{path}-copy"), tmp_path / "clone", "--mirror")


def test_restored_copy_omits_a_deleted_branch_that_the_pack_still_holds(site, work, path, tips):
    site.push(work, path, ":secret")
    site.restore(path, site.moment(), "--as", f"{path}-copy")
    assert [site.has(f"{path}-copy", oid) for oid in tips] == [True, False]


def test_purge_removes_the_derived_files_from_the_archive(site, path, tips, tmp_path):
    key, _, piece = stored(site, path)
    assert piece.suffix == ".1"
    site.client.repositories.delete(path)
    site.moment()
    purge(site.archive, key, tmp_path)
    assert not piece.exists()
