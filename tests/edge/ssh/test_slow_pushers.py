"""Clients over SSH who are silent for longer than a request may be: they think, and wait alone."""

import shutil
import subprocess
from pathlib import Path

import pytest
from support.git import git, refs_of
from support.ssh import needs_openssh, running_ssh, ssh_command, with_key

pytestmark = needs_openssh

IDLE_S = 1.0


@pytest.fixture
def ssh(tmp_path):
    folder = tmp_path / "ssh"
    folder.mkdir()
    with running_ssh(folder, request_idle_s=IDLE_S) as server:
        yield server


def script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def test_slow_pre_push_hook_does_not_hit_the_idle_timeout(ssh, work, path, tmp_path):
    hooks = tmp_path / "hooks"
    hooks.mkdir()
    script(hooks / "pre-push", f"sleep {3 * IDLE_S}")
    oid = work.commit("first")
    key = with_key(ssh.keys["write"])
    work.git("-c", f"core.hooksPath={hooks}", "push", "-q", ssh.url(path), "main", environment=key)
    assert refs_of(ssh.server.url(path))["refs/heads/main"] == oid


@pytest.mark.parametrize("options", [(), ("--push-option=ci.skip",)])
def test_slow_pack_objects_does_not_hit_the_idle_timeout(ssh, work, path, tmp_path, options):
    """git is silent between the names of the refs and the first byte of the pack."""
    programs = tmp_path / "programs"
    programs.mkdir()
    for program in Path(git("--exec-path").stdout.strip()).iterdir():
        (programs / program.name).symlink_to(program)
    (programs / "git").unlink(missing_ok=True)
    slow = f'for a; do [ "$a" = pack-objects ] && sleep {3 * IDLE_S}; done'
    script(programs / "git", f'{slow}\nexec {shutil.which("git")} "$@"')
    oid = work.commit("first")
    environment = {**with_key(ssh.keys["write"]), "GIT_EXEC_PATH": str(programs)}
    work.git("push", "-q", *options, ssh.url(path), "main", environment=environment)
    assert refs_of(ssh.server.url(path))["refs/heads/main"] == oid


@pytest.mark.parametrize("version", [0, 2])
def test_fetch_that_pauses_between_requests_does_not_hit_the_idle_timeout(
    ssh, work, path, tmp_path, version
):
    """git lists the refs of its alternates after it has got the server's."""
    oid = work.commit("first")
    work.git("push", "-q", ssh.server.url(path), "main")
    git("init", "-q", str(tmp_path / "other"))
    git(
        *("-c", f"protocol.version={version}"),
        *("-c", f"core.alternateRefsCommand=sleep {2 * IDLE_S} #"),
        *("clone", "-q", f"--reference={tmp_path}/other", ssh.url(path), str(tmp_path / "clone")),
        environment=with_key(ssh.keys["read"]),
    )
    assert refs_of(str(tmp_path / "clone"))["refs/heads/main"] == oid


def test_abandoned_fetch_times_out(ssh, work, path, monkeypatch):
    monkeypatch.setattr("quorepo.rpc.edge.ssh.ssh_client._PAUSE_S_MAX", IDLE_S)
    work.commit("first")
    work.git("push", "-q", ssh.server.url(path), "main")
    command = [*ssh_command(ssh.keys["read"]), "-p", ssh.port, "git@127.0.0.1"]
    with subprocess.Popen(
        [*command, f"git-upload-pack '/{path}'"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as client:
        assert b"ERR no request arrived for 1 s" in client.stdout.read()
