"""A request that is refused is answered at once, however much of its body is still to come."""

import asyncio
import contextlib
import gzip
import json
import os
import random
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.edge import EdgeUnderTest, edge_config, running_edge
from support.git import ENVIRONMENT, WorkTree, clone, git, refs_of
from support.raw_http import AUTHORIZATION, FETCH_TYPE, PUSH_TYPE, ZERO, commands, packet, request
from support.waiting import PATIENCE_S, eventually

GIB = 1024**3
# Long before any timeout of client or server.


@pytest.fixture(scope="module")
def strict(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EdgeUnderTest]:
    """An edge that takes small pushes into repositories that exist."""
    config = edge_config(
        tmp_path_factory.mktemp("strict") / "data",
        limits={"push_bytes_max": 100_000},
        push={"create_on_push": False},
    )
    with running_edge(config) as server:
        yield server


@contextlib.contextmanager
def unfinished(
    server: EdgeUnderTest, path: str, *headers: str, service: str = "git-receive-pack"
) -> Iterator[socket.socket]:
    """A POST of which 64 KiB were sent, and more are announced."""
    host, port = server.address.split(":")
    kind = PUSH_TYPE if service == "git-receive-pack" else FETCH_TYPE
    with socket.create_connection((host, int(port)), timeout=PATIENCE_S) as connection:
        lines = [f"POST /{path}/{service} HTTP/1.1", "Host: x", f"Content-Type: {kind}", *headers]
        connection.sendall("\r\n".join([*lines, "", ""]).encode())
        if "Expect: 100-continue" not in headers:
            connection.sendall(b"00" * 32768)
        yield connection


def answer_of(connection: socket.socket) -> bytes:
    """The head of the answer."""
    received = b""
    while b"\r\n\r\n" not in received and (piece := connection.recv(4096)):
        received += piece
    return received


@pytest.mark.parametrize("service", ["git-receive-pack", "git-upload-pack"])
def test_unauthenticated_request_gets_401_before_its_body_is_sent(
    strict: EdgeUnderTest, path: str, service: str
) -> None:
    for headers in (
        ["Content-Length: 50000000"],
        ["Content-Length: 50000000", "Expect: 100-continue"],
    ):
        with unfinished(strict, path, *headers, service=service) as connection:
            answer = answer_of(connection)
            assert answer.startswith(b"HTTP/1.1 401 ")
            assert b'WWW-Authenticate: Basic realm="quorepo"' in answer


@pytest.mark.parametrize("service", ["git-receive-pack", "git-upload-pack"])
def test_request_for_an_unknown_repository_gets_404_before_its_body_is_sent(
    strict: EdgeUnderTest, path: str, service: str
) -> None:
    headers = (f"Authorization: {AUTHORIZATION}", "Content-Length: 90000")
    with unfinished(strict, path, *headers, service=service) as connection:
        assert answer_of(connection).startswith(b"HTTP/1.1 404 ")


@pytest.mark.parametrize("expects", [False, True])
def test_oversized_content_length_gets_413_before_the_body_is_sent(
    strict: EdgeUnderTest, path: str, expects: bool
) -> None:
    headers = [f"Authorization: {AUTHORIZATION}", f"Content-Length: {GIB}"]
    if expects:
        headers.append("Expect: 100-continue")
    with unfinished(strict, path, *headers) as connection:
        assert answer_of(connection).startswith(b"HTTP/1.1 413 ")


def test_unknown_content_encoding_gets_415_that_names_it(strict: EdgeUnderTest, path: str) -> None:
    headers = {"Content-Type": PUSH_TYPE, "Content-Encoding": "x-secret"}
    answer = request(strict, "POST", f"/{path}/git-receive-pack", b"0000", headers)
    assert answer.status == 415
    assert b"unsupported content encoding 'x-secret'" in answer.body


def test_unsupported_lfs_request_gets_501_with_a_message(server: EdgeUnderTest, path: str) -> None:
    """It took a 403 for missing rights."""
    answer = request(server, "POST", f"/{path}.git/info/lfs/other", b"{}")
    assert answer.status == 501
    assert json.loads(answer.body)["message"].startswith("this request is not part of the Git")


def test_git_shows_413_for_a_push_with_an_oversized_content_length(
    strict: EdgeUnderTest, work: WorkTree, path: str
) -> None:
    strict.do(
        strict.edge.writes.repositories.create(path, origin=strict.edge.base.origins.new("admin"))
    )
    work.git("config", "core.compression", "0")
    work.commit("large", {"noise.bin": random.Random(5).randbytes(20_000_000)})
    refused = work.git(
        "-c", "http.postBuffer=100000000", "push", strict.url(path), "main", check=False
    )
    assert refused.returncode != 0
    assert "HTTP 413" in refused.stderr
    assert refs_of(strict.url(path)) == {}


def test_oversized_chunked_push_is_refused_with_the_name_of_the_limit(
    strict: EdgeUnderTest, work: WorkTree, path: str
) -> None:
    strict.do(
        strict.edge.writes.repositories.create(path, origin=strict.edge.base.origins.new("admin"))
    )
    work.commit("large", {"noise.bin": random.Random(6).randbytes(2_000_000)})
    refused = work.git("push", strict.url(path), "main", check=False)
    assert "unpack failed: pack exceeds limits.push_bytes_max" in refused.stderr


def test_a_wrong_token_stops_a_large_push_at_once(
    strict: EdgeUnderTest, work: WorkTree, path: str
) -> None:
    work.git("config", "core.compression", "0")
    work.commit("large", {"noise.bin": random.Random(7).randbytes(5_000_000)})
    refused = work.git("push", strict.url(path, token="wrong"), "main", check=False)
    assert "Authentication failed" in refused.stderr


def test_chunked_push_and_gzip_compressed_clone_request_from_git_both_succeed(
    server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    for number in range(40):
        work.commit(f"change {number}")
        work.git("branch", f"b{number}")
    work.commit("large", {"noise.bin": random.Random(8).randbytes(2_000_000)})
    trace = {"GIT_TRACE_CURL": "1", "GIT_TRACE_CURL_NO_DATA": "1"}
    pushed = work.git("push", "--all", server.url(path), environment=trace)
    assert "Transfer-Encoding: chunked" in pushed.stderr
    cloned = git("clone", server.url(path), str(tmp_path / "clone"), environment=trace)
    assert "Content-Encoding: gzip" in cloned.stderr
    assert len(refs_of(server.url(path))) == 42


def test_gzip_compressed_push_is_accepted(
    server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    oid = work.commit("first")
    made = subprocess.run(
        ["git", "pack-objects", "--stdout", "--all", "--quiet"],
        cwd=work.path, env=ENVIRONMENT, stdin=subprocess.DEVNULL, capture_output=True, check=True,
    )  # fmt: skip
    line = f"{'0' * 40} {oid} refs/heads/main\0 report-status".encode()
    body = b"%04x" % (len(line) + 4) + line + b"0000" + made.stdout
    headers = {"Content-Type": PUSH_TYPE, "Content-Encoding": "gzip"}
    answer = request(server, "POST", f"/{path}/git-receive-pack", gzip.compress(body), headers)
    assert b"unpack ok" in answer.body
    clone(server.url(path), tmp_path / "clone")


def test_git_responses_have_no_cache_headers(
    server: EdgeUnderTest, work: WorkTree, path: str
) -> None:
    """The headers of git's http-backend, on every kind of answer."""
    work.commit("first")
    work.git("push", "--quiet", server.url(path), "main")
    for answer in (
        request(server, "GET", f"/{path}/info/refs?service=git-upload-pack"),
        request(server, "POST", f"/{path}/git-upload-pack", b"0000", {"Content-Type": FETCH_TYPE}),
        request(server, "POST", f"/{path}/git-receive-pack", b"0000", {"Content-Type": PUSH_TYPE}),
    ):
        assert answer.status == 200
        assert answer.headers["Expires"] == "Fri, 01 Jan 1980 00:00:00 GMT"
        assert answer.headers["Pragma"] == "no-cache"
        assert answer.headers["Cache-Control"] == "no-cache, max-age=0, must-revalidate"


def test_killing_the_git_client_cancels_its_worker_job(
    server: EdgeUnderTest, work: WorkTree, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    work.commit("first")
    work.git("push", "--quiet", server.url(path), "main")
    running, cancelled = asyncio.Event(), asyncio.Event()

    async def endless(*_: object) -> None:
        running.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    monkeypatch.setattr(server.edge.pools.workers, "run", endless)
    client = subprocess.Popen(
        ["git", "clone", "--quiet", server.url(path), str(work.path / "clone")],
        env=ENVIRONMENT, stderr=subprocess.DEVNULL, start_new_session=True,
    )  # fmt: skip
    eventually(running.is_set, what="a worker negotiates")
    os.killpg(client.pid, signal.SIGKILL)
    client.wait(timeout=PATIENCE_S)
    eventually(cancelled.is_set, what="the job is cancelled")


@pytest.mark.parametrize("what", ["commands", "pack", "fetch"])
def test_idle_client_times_out_and_its_upload_is_removed(
    work: WorkTree, tmp_path: Path, what: str
) -> None:
    """limits.request_idle_s: its slot is free again, and its upload gone."""
    config = edge_config(tmp_path / "data", limits={"request_idle_s": 0.3})
    body = {
        "commands": commands(f"{ZERO} {'1' * 40} refs/heads/new")[:-4],
        "pack": commands(f"{ZERO} {'1' * 40} refs/heads/new") + b"PACK",
        "fetch": packet(b"command=fetch"),
    }[what]
    service, kind = ("upload", FETCH_TYPE) if what == "fetch" else ("receive", PUSH_TYPE)
    with running_edge(config) as server:
        work.commit("first")
        work.git("push", "--quiet", server.url("r"), "main")
        host, port = server.address.split(":")
        with socket.create_connection((host, int(port)), timeout=PATIENCE_S) as connection:
            head = [
                f"POST /r/git-{service}-pack HTTP/1.1", "Host: x", f"Content-Type: {kind}",
                f"Authorization: {AUTHORIZATION}", "Content-Length: 5000", "", "",
            ]  # fmt: skip
            connection.sendall("\r\n".join(head).encode() + body)
            answer = b""
            while b"limits.request_idle_s" not in answer:
                piece = connection.recv(4096)
                assert piece, answer
                answer += piece
        server.settle()
        assert server.uploads() == []
