"""The manual's commands carry LFS files, and notice those that stayed behind."""

import re
import sys
from pathlib import Path

import pytest
from support.access import rename
from support.edge import TOKEN
from support.git import ENVIRONMENT, GIT3
from support.git_lfs import VERSIONS, LfsTree, with_git_lfs
from support.grpc_api import serving_api
from support.lfs_http import Lfs
from support.lfs_pointers import WITHOUT_FILES, oid
from support.pasting import block_with, paste


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        yield api


@pytest.fixture(params=VERSIONS)
def version(request):
    return request.param


@pytest.fixture
def run(api, endpoint, path, tmp_path, version):
    """Pastes a block in a folder, with the defaults of git 3.0."""
    server = api.under_test
    environment = ENVIRONMENT | GIT3 | with_git_lfs(version)
    environment |= {"OLD_URL": server.url(f"{path}-old"), "NEW_URL": server.url(path)}
    environment |= {"QUOREPO_ENDPOINT": endpoint, "QUOREPO_TOKEN": TOKEN}
    environment["PATH"] += f":{Path(sys.executable).parent}"

    def run(script, folder):
        (tmp_path / folder).mkdir(exist_ok=True)
        script = re.sub(r"https://git1?\.example\.com(:7420)?/", server.url(""), script)
        return paste(script.replace("team/app", path), tmp_path / folder, environment)

    return run


def block(words):
    return block_with("docs/moving-in.md", words)


def test_documented_check_finds_missing_lfs_files_and_the_migration_loop_uploads_them(
    api, run, path, tmp_path, version
):
    server, tree = api.under_test, LfsTree(tmp_path / "tree", version)
    old_server = f"[lfs]\nurl = {server.url(f'{path}-old')}.git/info/lfs\n"
    tree.commit("first", {"a.bin": b"old", ".lfsconfig": old_server})
    tree.commit("second", {"a.bin": b"new"})
    for content in (b"old", b"new"):
        Lfs(server.address, f"{path}-old").upload(content)
    bare = tmp_path / "folder" / f"{path}.git"
    tree.git("clone", "--mirror", ".", str(bare))
    (tree.path / ".git" / "lfs").rename(bare / "lfs")
    tree.git("push", "--no-verify", WITHOUT_FILES, server.url(path), "main")
    missed = run(block("check.git"), "before")
    assert (bool(missed.returncode), oid(b"old").hex() in missed.stderr) == (True, True)
    moved = run(block("find -L"), "folder")
    assert "FAILED" not in moved.stdout, moved.stderr
    assert "locksverify" not in moved.stdout + moved.stderr  # else it asks for each ref's locks
    assert run(block("check.git"), "after").returncode == 0


@pytest.mark.parametrize("version", VERSIONS[:1])
def test_migration_script_rerun_prints_failed_for_a_repository_renamed_on_the_server(
    api, run, path, tmp_path, version
):
    tree, bare = LfsTree(tmp_path / "tree", version), tmp_path / "folder" / f"{path}.git"
    tree.commit("first", {"a": b"old"})
    tree.git("clone", "--mirror", ".", str(bare))
    assert run(block("find -L"), "folder").returncode == 0

    rename(api, path, f"{path}-new")
    tree.commit("second", {"a": b"new"})
    tree.git("push", "--no-verify", str(bare), "main")
    again = run(f"{block('find -L')}\n{block('each_repository compare')}", "folder")
    assert (again.stdout.count(f"FAILED: {path}\n"), "all match" in again.stdout) == (2, False)


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
@pytest.mark.parametrize("converts", [False, True], ids=["copied", "converted"])
def test_documented_mirror_clone_migration_transfers_lfs_files(
    api, client, run, path, tmp_path, version, converts, object_format
):
    server, tree = api.under_test, LfsTree(tmp_path / "tree", version, object_format=object_format)
    for name in (path, f"{path}-old"):
        client.repositories.create(name, object_format=object_format)
    tree.commit("first", {"a.bin": b"in LFS", "cover.psd": b"in git"})
    tree.git("push", server.url(f"{path}-old"), "main")
    done = run(block("lfs migrate" if converts else '--all "$NEW_URL"\n'), "folder")
    assert done.returncode == 0, done.stderr
    for content in (b"in LFS", b"in git")[: 1 + converts]:
        assert Lfs(server.address, path).download(content) == content


@pytest.mark.parametrize("default", ["sha1", "sha256"])
def test_documented_first_lfs_push_works_with_sha1_and_sha256(api, run, path, default):
    run(f"GIT_DEFAULT_HASH={default} git init && printf art > cover.psd", "work")
    done = run(block_with("docs/lfs.md", "lfs track"), "work")
    assert done.returncode == 0, done.stderr
    assert Lfs(api.under_test.address, path).download(b"art") == b"art"


@pytest.mark.parametrize("way", ["mirror", "set-url"])
def test_push_without_lfs_files_is_refused_with_commands_that_upload_them(
    api, run, path, tmp_path, version, way
):
    server, tree = api.under_test, LfsTree(tmp_path / "tree", version)
    tree.commit("first", {"a.bin": b"old"})
    tree.commit("second", {"a.bin": b"new"})
    assert "warning" not in tree.git("push", server.url(f"{path}-old"), "main").stderr
    tree.commit("on a branch that no clone checks out", {"a.bin": b"side"})
    tree.git("push", server.url(f"{path}-old"), "main:side")
    moves = {
        "mirror": 'git clone --mirror "$OLD_URL" .git && git push --mirror "$NEW_URL"',
        "set-url": 'git clone "$OLD_URL" . && git remote set-url origin "$NEW_URL" && git push',
    }
    bare = "export GIT_DIR=.git; " if way == "mirror" else ""
    moved = run(bare + moves[way], "clone")
    assert (moved.returncode, "LFS files are missing" in moved.stderr) == (1, True), moved.stderr
    [advice] = re.findall("remote: warning: .*`(.*)`", moved.stderr)
    done = run(
        advice.replace("OLD_URL", "$OLD_URL").replace("NEW_URL", "${NEW_URL%.git}.git"), "clone"
    )
    assert done.returncode == 0, done.stderr
    for content in (b"old", b"new", b"side"):
        assert Lfs(server.address, path).download(content) == content
    again = run(bare + moves[way].rpartition("&& ")[2], "clone")
    assert again.returncode == 0, again.stderr
