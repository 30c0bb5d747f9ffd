"""git over SSH as over HTTP, but in one connection, of which some clients leave their end open."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE
from unittest.mock import AsyncMock, Mock

import pytest
from support.git import WorkTree, clone, git
from support.ssh import SshUnderTest, needs_openssh, running_ssh, ssh_command, with_key

from quorepo.rpc.edge.fetch.fetch_handler import FetchHandler
from quorepo.storage.errors import QuorepoError, Unavailable
from quorepo.storage.git.protocol.pktline import DELIM, FLUSH, encode

pytestmark = needs_openssh
VERSIONS = ("0", "1", "2")


def fetch(target: Path, key: Path, version: str, *options: str) -> None:
    git(
        "-c", f"protocol.version={version}", "fetch", "--quiet", *options,
        cwd=target, environment=with_key(key),
    )  # fmt: skip


def count(target: Path, revision: str) -> int:
    return int(git("rev-list", "--count", revision, cwd=target).stdout)


def whole(target: Path) -> None:
    git("fsck", "--full", "--strict", "--no-progress", cwd=target)


@pytest.mark.parametrize("version", VERSIONS)
def test_push_clone_and_fetch_work(
    ssh: SshUnderTest, work: WorkTree, path: str, tmp_path: Path, version: str
) -> None:
    url, writer, reader = ssh.url(path), with_key(ssh.keys["write"]), ssh.keys["read"]
    work.commit("first")
    work.git("-c", f"protocol.version={version}", "push", url, "main", environment=writer)
    target = tmp_path / "clone"
    clone = ("-c", f"protocol.version={version}", "clone", "--quiet", url, str(target))
    git(*clone, environment=with_key(reader))
    # Both went on: the client has to name much that this server never saw.
    for number in range(60):
        work.commit(f"theirs {number}", {f"{number}.txt": str(number)})
    for number in range(120):
        git("commit", "--quiet", "--allow-empty", f"--message=ours {number}", cwd=target)
    work.git("push", "--quiet", url, "main", environment=writer)
    fetch(target, reader, version)
    assert count(target, "origin/main") == 61
    whole(target)
    work.git("push", "--quiet", url, "main:topic", ":main", check=False, environment=writer)
    work.git("push", "--quiet", url, ":topic", environment=writer)  # without a pack
    listed = git("ls-remote", url, environment=with_key(reader)).stdout
    assert "topic" not in listed
    assert "main" in listed


@pytest.mark.parametrize("version", VERSIONS)
def test_shallow_clone_can_be_deepened_and_unshallowed(
    ssh: SshUnderTest, work: WorkTree, path: str, tmp_path: Path, version: str
) -> None:
    for number in range(12):
        work.commit(f"{number}")
    key = ssh.keys["write"]
    work.git("push", "--quiet", ssh.url(path), "main", environment=with_key(key))
    target = tmp_path / "clone"
    git("-c", f"protocol.version={version}", "clone", "--quiet", "--depth=2", ssh.url(path),
        str(target), environment=with_key(key))  # fmt: skip
    assert count(target, "HEAD") == 2
    fetch(target, key, version, "--deepen=3")
    assert count(target, "HEAD") == 5
    fetch(target, key, version, "--unshallow")
    assert count(target, "HEAD") == 12
    whole(target)


def test_a_clone_without_blobs_gets_them_when_they_are_read(
    ssh: SshUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    work.commit("first", {"large": "x" * 100_000})
    environment = with_key(ssh.keys["write"])
    work.git("push", "--quiet", ssh.url(path), "main", environment=environment)
    target = tmp_path / "clone"
    git("clone", "--quiet", "--filter=blob:none", "--no-checkout", ssh.url(path), str(target),
        environment=environment)  # fmt: skip
    shown = git("show", "HEAD:large", cwd=target, environment=environment).stdout
    assert shown == "x" * 100_000


def test_blobs_missing_from_a_partial_clone_can_be_fetched_by_oid(
    ssh: SshUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    """Ahead of their use, as many at a time as a script finds."""
    work.commit("first", {"a": "a", "b": "b"})
    environment = with_key(ssh.keys["write"])
    work.git("push", "--quiet", ssh.url(path), "main", environment=environment)
    target = tmp_path / "clone"
    git("clone", "--quiet", "--filter=blob:none", "--no-checkout", ssh.url(path), str(target),
        environment=environment)  # fmt: skip
    listed = git("rev-list", "--objects", "--missing=print", "HEAD", cwd=target).stdout.split()
    missing = [word.removeprefix("?") for word in listed if word.startswith("?")]
    assert len(missing) == 2
    git("fetch-pack", ssh.url(path), *missing, cwd=target, environment=environment)
    assert "?" not in git("rev-list", "--objects", "--missing=print", "HEAD", cwd=target).stdout


def test_refused_push_over_ssh_exits_with_1_and_shows_the_reason(
    ssh: SshUnderTest, work: WorkTree, path: str
) -> None:
    environment = with_key(ssh.keys["write"])
    work.commit("first")
    work.git("push", "--quiet", ssh.url(path), "main", environment=environment)
    refused = work.git("push", ssh.url(path), ":main", check=False, environment=environment)
    assert refused.returncode == 1
    assert "deletion of the current branch prohibited" in refused.stderr


@pytest.mark.parametrize(("size", "extra"), [(1, b""), (300_000, b""), (1, FLUSH)])
def test_client_that_does_not_close_stdin_still_gets_its_push_report(
    ssh: SshUnderTest, work: WorkTree, path: str, size: int, extra: bytes
) -> None:
    """As libgit2, JGit and dulwich do after a pack; git itself closes its end."""
    oid = work.commit("first", {"file": "".join(chr(33 + n * n % 89) for n in range(size))})
    pack = subprocess.run(
        ["git", "pack-objects", "--revs", "--stdout", "-q"],
        cwd=work.path, input=f"{oid}\n".encode(), capture_output=True, check=True,
    ).stdout  # fmt: skip
    line = f"{'0' * 40} {oid} refs/heads/main\0report-status".encode()
    command = [*ssh_command(ssh.keys["write"]), "-p", ssh.port, "git@127.0.0.1",
               f"git-receive-pack '/{path}'"]  # fmt: skip
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        assert client.stdin is not None
        assert client.stdout is not None
        client.stdin.write(encode(line) + FLUSH + pack + extra)
        client.stdin.flush()
        told = client.stdout.read()  # up to the end of the session
        assert client.wait() == 0
    assert told.endswith(encode(b"unpack ok\n") + encode(b"ok refs/heads/main\n") + FLUSH)


@pytest.fixture
def impatient(tmp_path: Path) -> Iterator[SshUnderTest]:
    folder = tmp_path / "impatient"
    folder.mkdir()
    with running_ssh(folder, request_idle_s=3.0) as ssh:
        yield ssh


def test_fetch_is_aborted_if_the_client_disconnects_or_stops_reading(
    impatient: SshUnderTest, work: WorkTree, path: str
) -> None:
    ssh = impatient
    work.commit("large", {"file": os.urandom(8_000_000)})
    work.git("push", "--quiet", ssh.server.url(path), "main")
    request = encode(b"command=fetch") + DELIM
    request += encode(f"want {work.head()}".encode()) + encode(b"done") + FLUSH
    command = [*ssh_command(ssh.keys["read"], "SetEnv=GIT_PROTOCOL=version=2"), "-p", ssh.port,
               "git@127.0.0.1", f"git-upload-pack '/{path}'"]  # fmt: skip
    errors = ssh.server.edge.base.metrics.errors.labels(QuorepoError.reason)
    before = errors._value.get()
    clients = [subprocess.Popen(command, stdin=PIPE, stdout=PIPE) for _ in range(2)]
    for client in clients:
        assert client.stdin is not None
        assert client.stdout is not None
        client.stdin.write(request)
        client.stdin.flush()
        assert client.stdout.read(4)
    clients[0].kill()
    # The other one is alive, and reads no further.
    ssh.server.settle_requests()
    for client in clients:
        client.communicate()
    assert errors._value.get() == before


@pytest.mark.parametrize("depth", [b"", encode(b"deepen 1")])
def test_refused_want_ends_the_session_during_negotiation(
    ssh: SshUnderTest, work: WorkTree, path: str, depth: bytes
) -> None:
    """In the middle of a negotiation, with the client's end open."""
    work.commit("first")
    work.git("push", "--quiet", ssh.server.url(path), "main")
    request = encode(b"want " + b"1" * 40 + b" multi_ack_detailed\n") + depth + FLUSH
    request += encode(b"have " + b"2" * 40) + FLUSH
    command = [*ssh_command(ssh.keys["read"]), "-p", ssh.port, "git@127.0.0.1",
               f"git-upload-pack '/{path}'"]  # fmt: skip
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE) as client:
        assert client.stdin is not None
        assert client.stdout is not None
        client.stdin.write(request)
        client.stdin.flush()
        told = client.stdout.read()
    assert b"ERR upload-pack: not our ref " + b"1" * 40 in told


def test_failure_to_build_a_pack_ends_a_fetch_without_side_band_with_no_error_text(
    ssh: SshUnderTest, work: WorkTree, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client would take the text of an error for a part of the pack."""
    head = work.commit("first")
    work.git("push", "--quiet", ssh.server.url(path), "main")
    build = AsyncMock(side_effect=Unavailable("the worker died"))
    monkeypatch.setattr(FetchHandler, "_pack_on_loop", Mock(return_value=None))
    monkeypatch.setattr(FetchHandler, "_build", build)
    command = [*ssh_command(ssh.keys["read"]), "-p", ssh.port, "git@127.0.0.1",
               f"git-upload-pack '/{path}'"]  # fmt: skip
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE) as client:
        assert client.stdin is not None
        assert client.stdout is not None
        client.stdin.write(encode(f"want {head}\n".encode()) + FLUSH + encode(b"done\n"))
        client.stdin.flush()
        told = client.stdout.read()
    build.assert_awaited_once()
    assert told.endswith(FLUSH), "nothing follows the refs"


def test_a_large_thin_push_is_stored_intact(ssh, work, path, tmp_path):
    key, text = with_key(ssh.keys["write"]), os.urandom(9000).hex()
    for files in ({"text": text}, {"text": text + "more", "noise": os.urandom(12_000_000)}):
        work.commit("more", files)
        work.git("push", ssh.url(path), "main", environment=key)
    added = ssh.server.core.replicated[-1]
    assert added.thin_object_count < added.object_count
    git("fsck", cwd=clone(ssh.server.url(path), tmp_path / "copy", "--mirror"))
