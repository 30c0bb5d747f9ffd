"""Who gets in over SSH, what he may do, and what is said to everybody else."""

import contextlib
import math
import os
import shlex
import socket
import subprocess
from pathlib import Path

import pytest
from support import fronts
from support.git import WorkTree, git
from support.ssh import SshUnderTest, make_key, needs_openssh, running_ssh, ssh_command, with_key
from support.waiting import eventually

from quorepo.rpc.edge.ssh import ssh_server

pytestmark = needs_openssh


def run(ssh: SshUnderTest, key: Path, *command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*ssh_command(key), "-p", ssh.port, "git@127.0.0.1", *command],
        stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip


def test_key_gets_the_permissions_of_its_user(ssh: SshUnderTest, work: WorkTree, path: str) -> None:
    work.commit("first")
    push = ("push", "--quiet", ssh.url(path), "main")
    refused = work.git(*push, check=False, environment=with_key(ssh.keys["read"]))
    assert "remote error: user 'reader' has the role 'read' and may not write" in refused.stderr
    work.git(*push, environment=with_key(ssh.keys["write"]))
    git("ls-remote", ssh.url(path), environment=with_key(ssh.keys["read"]))


def test_unknown_key_is_refused_and_increments_the_refused_logins_metric(
    ssh: SshUnderTest, tmp_path: Path
) -> None:
    outsider = tmp_path / "outsider"
    make_key(outsider)
    before = ssh.logins("refused")
    refused = run(ssh, outsider, "git-upload-pack 'team/repo'")
    assert refused.returncode == 255
    assert "Permission denied (publickey)" in refused.stderr
    eventually(lambda: ssh.logins("refused") == before + 1, what="it is counted")


def test_offering_the_admins_public_key_first_grants_no_admin_rights(
    ssh: SshUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    """The admin's public key is no secret: who offers it and signs with his own is himself."""
    shown = tmp_path / "shown"
    shown.with_suffix(".pub").write_text(ssh.keys["admin"].with_suffix(".pub").read_text())
    environment = with_key(ssh.keys["read"], f"IdentityFile={shown}.pub")
    work.commit("first")
    refused = work.git("push", ssh.url(path), "main", check=False, environment=environment)
    assert "user 'reader' has the role 'read'" in refused.stderr


@pytest.mark.parametrize(
    ("command", "status", "said"),
    [
        ((), 1, "Hello writer: there is no shell here, only git."),
        (("ls", "-l"), 128, "'ls -l' is neither a fetch nor a push of git"),
        (("git-upload-pack 'a' 'b'",), 128, "is neither a fetch nor a push of git"),
        (("git-upload-pack '",), 128, "is neither a fetch nor a push of git"),
        (("git-upload-what 'team/repo'",), 128, "is neither a fetch nor a push of git"),
    ],
)
def test_non_git_commands_are_refused(
    ssh: SshUnderTest, command: tuple[str, ...], status: int, said: str
) -> None:
    ended = run(ssh, ssh.keys["write"], *command)
    assert ended.returncode == status
    assert said in ended.stderr


def test_no_port_is_forwarded(ssh: SshUnderTest) -> None:
    address = ssh.server.edge.config.listen.http
    command = [*ssh_command(ssh.keys["admin"]), "-p", ssh.port, "-W", address, "git@127.0.0.1"]
    ended = subprocess.run(command, input=b"", capture_output=True, timeout=60, check=False)
    assert ended.returncode == 255
    assert b"forwarding failed" in ended.stderr


def test_errors_reach_git_as_remote_errors(ssh: SshUnderTest) -> None:
    environment = with_key(ssh.keys["read"])
    missing = git("ls-remote", ssh.url("no/such"), check=False, environment=environment)
    assert "remote error: repository 'no/such' does not exist (logged in as '" in missing.stderr
    strange = git("ls-remote", ssh.url("a/../b"), check=False, environment=environment)
    assert "remote error: " in strange.stderr


@pytest.fixture(scope="module", params=[0, 2], ids=["edge", "fronts"])
def small(request, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(fronts.VARIABLE, str(request.param))
        with running_ssh(tmp_path_factory.mktemp("small"), logins_max=6) as ssh:
            yield ssh


@pytest.mark.parametrize(
    ("source", "greeting", "is_old"),
    [
        ("127.0.0.1", b"", False),
        ("127.0.0.1", b"", True),
        ("127.0.0.1", b"SSH-2.0-x\r\n", True),
        ("127.0.0.2", b"SSH-2.0-x\r\n", False),
    ],
)
def test_idle_connections_are_limited_and_do_not_block_logins(
    small, tmp_path, monkeypatch, source, greeting, is_old
):
    """Neither a new client, nor a person who came first and is still at the prompt."""
    monkeypatch.setattr(ssh_server, "_USUAL_LOGIN_S", 0 if is_old else math.inf)
    monkeypatch.setattr(ssh_server, "_KEY_EXCHANGE_S", 0 if is_old else math.inf)
    prompt, answer = tmp_path / "prompt", tmp_path / "answer"
    os.mkfifo(answer)
    prompt.write_text(f"#!/bin/sh\ncat {answer}\n")
    prompt.chmod(0o755)
    options = ["-oStrictHostKeyChecking=ask", f"-oUserKnownHostsFile={tmp_path}/hosts"]
    command = ["ssh", *options, *ssh_command(small.keys["read"])[1:], "-p", small.port]
    environment = os.environ | {"SSH_ASKPASS": str(prompt), "SSH_ASKPASS_REQUIRE": "force"}
    busy, refused = small.logins("busy"), small.logins("refused")
    with (
        subprocess.Popen([*command, "git@127.0.0.1"], env=environment) as person,
        contextlib.ExitStack() as idle,
        answer.open("w") as keyboard,  # waits for the prompt
    ):
        for _ in range(20):
            connection = socket.create_connection(("127.0.0.1", int(small.port)), 60, (source, 0))
            idle.enter_context(connection).sendall(greeting)
            with contextlib.suppress(ConnectionError):
                connection.recv(4)
        assert "Hello reader" in run(small, small.keys["read"]).stderr
        assert small.logins("busy") - busy == 22 - 6
        keyboard.write("yes\n")
    assert person.returncode == 1  # logged in, but there is no shell
    eventually(lambda: small.logins("refused") - refused == 4, what="the others have left")


def test_server_accepts_as_many_concurrent_connections_as_logins_max_allows(tmp_path: Path) -> None:
    """A CI farm connects all at once, and asyncssh has a lower limit of its own."""
    with running_ssh(tmp_path, logins_max=150) as ssh, contextlib.ExitStack() as stack:
        for _ in range(150):
            connection = socket.create_connection(("127.0.0.1", int(ssh.port)))
            assert stack.enter_context(connection).recv(4) == b"SSH-"


def test_the_last_of_an_agents_many_keys_logs_in(ssh: SshUnderTest, tmp_path: Path) -> None:
    others = [tmp_path / f"other{number}" for number in range(40)]
    for key in others:
        make_key(key)
    add = ["ssh-add", *map(str, others), str(ssh.keys["read"])]
    program, *options = ssh_command(others[0])
    log_in = [program, "-oIdentitiesOnly=no", *options, "-T", "-p", ssh.port, "git@127.0.0.1"]

    script = f"{shlex.join(add)} && {shlex.join(log_in)}; ssh-agent -k"
    done = subprocess.run(
        ["ssh-agent", "sh", "-c", script],
        stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert "Hello reader" in done.stderr
