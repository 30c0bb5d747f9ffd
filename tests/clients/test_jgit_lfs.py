"""JGit's built-in LFS checks out a file, and pushes another right afterwards."""

import subprocess
from pathlib import Path

import pytest
from support.edge import TOKEN
from support.git import ENVIRONMENT, WorkTree, refs_of
from support.lfs_http import Lfs
from support.lfs_pointers import pointer
from support.other_clients import installed
from support.ssh import running_ssh

pytestmark = pytest.mark.system

PROGRAM = Path(__file__).with_name("jgit") / "LfsRoundTrip.java"
FILTER = """[filter "lfs"]
    useJGitBuiltin = true
    clean = jgit://builtin/lfs/clean
    smudge = jgit://builtin/lfs/smudge
"""


@pytest.fixture(scope="module")
def ssh(tmp_path_factory):
    with running_ssh(tmp_path_factory.mktemp("node")) as server:
        yield server


@pytest.mark.parametrize("transport", ["ssh", "http"])
def test_jgit_pushes_an_lfs_file_after_an_lfs_checkout(ssh, tmp_path, transport):
    jars = installed("jgit/.complete").parent
    path = f"team/{transport}"
    lfs = Lfs(ssh.server.address, path)
    lfs.upload(b"large")
    work = WorkTree(tmp_path / "work")
    files = {".gitattributes": "*.bin filter=lfs\n", "a.bin": pointer(b"large")}
    first = work.commit("first", files)
    work.git("push", ssh.server.url(path), "main")

    (tmp_path / ".gitconfig").write_text(FILTER)
    (tmp_path / ".ssh").mkdir()
    settings = f"Host *\n  IdentityFile {ssh.keys['write']}\n  StrictHostKeyChecking no\n"
    (tmp_path / ".ssh/config").write_text(settings)
    url = ssh.url(path)
    environment = {**ENVIRONMENT, "HOME": str(tmp_path)}
    if transport == "http":
        url = ssh.server.url(path)
        environment["QUOREPO_TOKEN"] = TOKEN

    java = ["java", "-XX:TieredStopAtLevel=1", f"-Duser.home={tmp_path}", "-cp", f"{jars}/*"]
    command = [*java, PROGRAM, url, tmp_path / "clone"]
    subprocess.run(command, env=environment, timeout=300, check=True)

    assert refs_of(ssh.server.url(path))["refs/heads/main"] != first
    assert lfs.follow(lfs.link("download", b"large!")).body == b"large!"
