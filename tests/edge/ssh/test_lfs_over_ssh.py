"""The commands of git-lfs over SSH, by hand. tests/clients has the story of the real program."""

import json
import subprocess

import pytest
from support.lfs_http import Lfs
from support.lfs_pointers import oid
from support.ssh import needs_openssh, running_ssh, ssh_command

from quorepo.storage.git.protocol.pktline import DELIM, FLUSH, Marker, encode, read_all

pytestmark = needs_openssh

CONTENT = b"0123456789" * 70_000  # streamed, in many packets
FILE, SIZE = oid(CONTENT).hex(), f"size={len(CONTENT)}"


@pytest.fixture(scope="module")
def ssh(tmp_path_factory):
    with running_ssh(tmp_path_factory.mktemp("node"), lfs_file_bytes_max=1_000_000) as ssh:
        yield ssh


def run(ssh, role, command, sent=b""):
    argv = [*ssh_command(ssh.keys[role]), "-p", ssh.port, "git@127.0.0.1", command]
    return subprocess.run(argv, input=sent, capture_output=True, timeout=240, check=False)


def ask(*lines, body=None):
    head = b"".join(encode(f"{line}\n".encode()) for line in lines)
    return head + (b"" if body is None else DELIM + b"".join(map(encode, body))) + FLUSH


def put(content=CONTENT):
    pieces = [content[start : start + 32768] for start in range(0, len(content), 32768)]
    return ask(f"put-object {FILE}", SIZE, body=pieces)


def batch(name=FILE, size=700_000):
    return ask("batch", "hash-algo=sha256", body=[f"{name} {size}\n".encode()])


def session(ssh, role, path, operation, *requests):
    """The text of each answer. The session must survive all requests."""
    sent = b"".join([ask("version 1"), *requests, ask("quit")])
    done = run(ssh, role, f"git-lfs-transfer /{path}.git {operation}", sent)
    assert done.returncode == 0, done.stderr
    answers = [""]
    for packet in read_all(done.stdout):
        if packet is Marker.FLUSH:
            answers.append("")
        else:
            answers[-1] += "|" if packet is Marker.DELIM else packet.decode()
    assert answers[:2] + answers[-2:] == [
        "version=1\nlocking\n",
        "status 200\n|",
        "status 200\n",
        "",
    ]
    return answers[2:-2]


def statuses(answers):
    return [int(answer.split()[1]) for answer in answers]


def test_uploaded_file_can_be_downloaded(ssh, path):
    path += " with spaces"
    verify = ask(f"verify-object {FILE}", SIZE)
    told = session(ssh, "write", path, "upload", batch(), verify, put(), verify, batch())
    assert statuses(told) == [200, 404, 200, 200, 200]
    assert (told[0].split()[-1], told[-1].split()[-1]) == ("upload", "noop")
    got = session(ssh, "read", path, "download", ask(f"get-object {FILE}"))
    assert got == [f"status 200\n{SIZE}\n|{CONTENT.decode()}"]


def test_bad_request_gets_an_error_message_and_the_session_continues(ssh, path):
    requests = {
        "limits.lfs_file_bytes_max": batch(size=1_000_001),
        "is not an LFS id": batch(name="../x"),
        "is not a number": batch(size=-1),
        "status 200": batch(),
        "its bytes have the SHA-256": put(CONTENT[::-1]),
        "more arrived": put(CONTENT * 9),
        "5 arrived": put(b"short"),
        "does not allow 'get-object": ask(f"get-object {FILE}"),
        "does not allow 'version 2'": ask("version 2"),
        "use 'sha256'": ask("batch", "hash-algo=sha1", body=[]),
        "not a valid file path": ask("lock"),
    }
    told = session(ssh, "write", path, "upload", *requests.values())
    for words, answer in zip(requests, told, strict=True):
        assert words in answer
    broken = run(ssh, "write", f"git-lfs-transfer {path} upload", put()[:-4])
    assert (broken.returncode, b"truncated" in broken.stderr) == (128, True)
    assert Lfs(ssh.server.address, path).codes("download", CONTENT) == [404]
    assert b"neither a download" in run(ssh, "write", f"git-lfs-transfer {path} delete").stderr


def test_each_request_is_authorized_and_an_oid_gives_no_access_to_other_repositories(ssh, path):
    session(ssh, "write", path, "upload", batch(), put())
    changes = batch(), put(), ask("lock", "path=a"), ask("unlock 1"), ask("list-lock")
    assert statuses(session(ssh, "read", path, "upload", *changes)) == [403] * 5
    assert statuses(session(ssh, "write", path, "download", put())) == [400]
    Lfs(ssh.server.address, f"{path}-2").upload(b"another")
    told = session(ssh, "read", f"{path}-2", "download", batch(), ask(f"get-object {FILE}"))
    assert told[0].endswith("download\n")  # git-lfs would take a `noop` for a success
    assert told[1].startswith("status 404")


def test_lfs_locks_are_exclusive_and_their_list_is_paginated(ssh, path):
    locks = ask("lock", "path=a b"), ask("lock", "path=c")
    _, first, _, page = session(
        ssh, "write", path, "upload", batch(), *locks, ask("list-locks", "limit=1")
    )
    number = first.split()[2].removeprefix("id=")
    assert page.startswith(f"status 200\nnext-cursor=c\n|lock {number}\npath {number} a b\n")
    assert page.endswith(f"owner {number} ours\n")
    unlocks = ask(f"unlock {number}"), ask(f"unlock {number}", "force=true")
    told = session(ssh, "admin", path, "upload", locks[0], ask("list-lock", "cursor=c"), *unlocks)
    assert statuses(told) == [409, 200, 403, 200]
    assert "ownername=writer" in told[0]
    assert (told[1].count("path "), told[1].split()[-1]) == (1, "theirs")
    assert "quorepo lfs unlock" in told[2]


def test_git_lfs_authenticate_token_is_valid_for_one_operation(ssh, path):
    def authenticated(role, operation):
        told = json.loads(run(ssh, role, f"git-lfs-authenticate {path} {operation}").stdout)
        assert told["href"] == f"{ssh.server.edge.config.advertise.http_url}/{path}.git/info/lfs"
        lfs = Lfs(ssh.server.address, path, "")
        lfs.headers = told["header"]
        assert told["expires_in"] <= 500, "JGit would reuse it for the other operation"
        return lfs

    authenticated("write", "upload").upload(b"content")
    assert authenticated("write", "download").batch("upload", b"more").status == 403
    refused = run(ssh, "read", f"git-lfs-authenticate {path} upload")
    assert (refused.returncode, refused.stdout) == (128, b"")
    reader = authenticated("read", "download")
    assert reader.download(b"content") == b"content"


def test_an_upload_session_that_began_before_a_drain_finishes(ssh, path, monkeypatch):
    edge, command = ssh.server.edge, f"git-lfs-transfer /{path}.git upload"
    argv = [*ssh_command(ssh.keys["write"]), "-p", ssh.port, "git@127.0.0.1", command]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as begun:
        assert begun.stdout.read(1), "the greeting"
        monkeypatch.setattr(edge.pools.push_slots, "drained", True)
        assert "drained" in session(ssh, "write", path, "upload", batch())[0]

        answers, _ = begun.communicate(ask("version 1") + batch() + put() + ask("quit"), 240)
    assert answers.count(b"status 200") == 4
