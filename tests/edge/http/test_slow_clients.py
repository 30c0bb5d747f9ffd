"""Clients that are slow on purpose hold neither the disk nor the places of others."""

import asyncio
import contextlib
import os
import random
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support.edge import EdgeUnderTest, edge_config, running_edge
from support.git import WorkTree, clone
from support.raw_http import (
    AUTHORIZATION,
    FETCH_TYPE,
    PUSH_TYPE,
    ZERO,
    Answer,
    commands,
    packet,
    request,
)
from support.waiting import eventually

from quorepo.rpc.edge.fetch.fetch_cache import FetchCache, FetchFiles
from quorepo.rpc.edge.fetch.small_replies import SmallReplies
from quorepo.rpc.edge.request import uploads
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.storage.disk.disk_space import RESERVE_KEY, DiskReserve
from quorepo.storage.errors import LimitExceeded, StorageFull, Unavailable
from quorepo.storage.limits import StorageLimits

MIB = 1024 * 1024


def edge_of_one_place(tmp_path: Path, **limits: Any) -> contextlib.AbstractContextManager[Any]:
    """An edge that serves one push at a time, and gives up soon."""
    workers = {"count": 1, "queue_max": 1}
    config = edge_config(tmp_path / "n" / "data", limits=limits, workers=workers)
    return running_edge(config)


def clone_request(oid: str, *lines: str) -> bytes:
    """For an answer that is copied into a file of its own: without ofs-delta no pack is named."""
    asked = [f"want {oid} side-band-64k filter", *lines]
    return b"".join(packet(line.encode()) for line in asked) + b"0000" + packet(b"done\n")


def ask(server: EdgeUnderTest, path: str, oid: str, *lines: str) -> Answer:
    body = clone_request(oid, *lines)
    return request(server, "POST", f"/{path}/git-upload-pack", body, {"Content-Type": FETCH_TYPE})


@contextlib.contextmanager
def posting(
    server: EdgeUnderTest, service: str, kind: str, size: int, body: bytes
) -> Iterator[socket.socket]:
    """A POST of which `body` was sent; it takes little that is not read."""
    host, port = server.address.split(":")
    with socket.socket() as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.settimeout(60)
        connection.connect((host, int(port)))
        head = [
            f"POST /r/{service} HTTP/1.1", "Host: x", f"Content-Type: {kind}",
            f"Authorization: {AUTHORIZATION}", f"Content-Length: {size}", "", "",
        ]  # fmt: skip
        connection.sendall("\r\n".join(head).encode() + body)
        yield connection


def test_client_that_never_reads_times_out_and_its_response_file_is_removed(
    tmp_path: Path, work: WorkTree
) -> None:
    """limits.request_idle_s"""
    (tmp_path / "n").mkdir()
    with edge_of_one_place(tmp_path, request_idle_s=0.5, fetch_cache_bytes_max=0) as server:
        work.git("config", "core.compression", "0")
        oid = work.commit("large", {"noise": random.Random(1).randbytes(12 * MIB)})
        work.git("push", "--quiet", server.url("r"), "main")
        given_up = server.edge.base.metrics.fetches.labels("clone", "cancelled")._value
        body = clone_request(oid)
        with posting(server, "git-upload-pack", FETCH_TYPE, len(body), body):
            eventually(given_up.get, timeout_s=20, what="the client is given up")
            server.settle()
            assert list((server.edge.config.node.data_dir / "tmp").iterdir()) == []


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EdgeUnderTest]:
    with running_edge(edge_config(tmp_path_factory.mktemp("stored") / "data")) as server:
        yield server


@pytest.fixture
def full(stored: EdgeUnderTest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is free on the disk of this edge, and it keeps a MiB in reserve."""
    disk = full_disk(stored.edge.config.node.data_dir)
    monkeypatch.setattr(stored.edge.replica.disk, "__dict__", vars(disk))


def full_disk(path: Path) -> DiskReserve:
    nothing: Any = SimpleNamespace(f_bavail=0, f_blocks=1, f_frsize=4096, f_files=0)
    return DiskReserve(path, MIB, statvfs=lambda _path: nothing)


def test_low_disk_space_refuses_only_fetches_that_need_a_new_response_file(
    stored: EdgeUnderTest, work: WorkTree, path: str, request: pytest.FixtureRequest
) -> None:
    oid = work.commit("large", {"noise": os.urandom(3 * MIB), "small": b"x"})
    work.git("push", "--quiet", stored.url(path), "main")
    kept = ask(stored, path, oid, "filter blob:limit=9m")
    assert len(kept.bands()[1]) > 3 * MIB
    request.getfixturevalue("full")
    stored.edge.fetch.fetches.small_replies = SmallReplies(0)
    again = ask(stored, path, oid, "filter blob:limit=9m")
    assert again.without_progress() == kept.without_progress(), "it is there already"
    refused = ask(stored, path, oid).bands()
    assert 1 not in refused
    assert RESERVE_KEY.encode() in refused[3]
    assert b"PACK" in ask(stored, path, oid, "filter blob:limit=2").bands()[1]
    clone(stored.url(path), work.path.parent / "of a stored pack")
    stored.settle()
    assert stored.fetch_files() == []


async def test_response_file_that_grows_into_the_disk_reserve_is_aborted(tmp_path: Path) -> None:
    cache = FetchCache(FetchFiles(tmp_path), 0)
    file = tmp_path / "answer"
    ended = asyncio.Event()

    async def endless() -> None:
        file.write_bytes(bytes(MIB))
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    with pytest.raises(StorageFull, match=RESERVE_KEY):
        await cache.run_with_space_check(full_disk(tmp_path), file, endless())
    assert ended.is_set()


def test_too_slow_push_is_aborted_and_frees_its_slot(tmp_path: Path, work: WorkTree) -> None:
    """limits.request_bytes_per_s_min"""
    (tmp_path / "n").mkdir()
    start = commands(f"{ZERO} {'1' * 40} refs/heads/slow") + b"PACK"
    with edge_of_one_place(tmp_path, request_idle_s=1, request_bytes_per_s_min=1000) as server:
        work.commit("first")
        ended = threading.Event()
        with posting(server, "git-receive-pack", PUSH_TYPE, 100_000, start) as connection:

            def trickle() -> None:
                while not ended.wait(0.05):
                    connection.sendall(b"x")

            eventually(lambda: server.edge.pools.push_slots.running, what="it has the only place")
            thread = threading.Thread(target=trickle)
            thread.start()
            try:
                # This push waits longer than request_idle_s, and is not taken for a slow one.
                work.git("push", server.url("other"), "main")
                assert b'seconds_count{phase="wait"} 1.0' in server.edge.base.metrics.text()
            finally:
                ended.set()
                thread.join()
            answer = b""
            while b"ng refs/heads/slow unpacker error" not in answer:
                piece = connection.recv(4096)
                assert piece, answer
                answer += piece
            assert b"limits.request_bytes_per_s_min is 1000; nothing was changed" in answer
        server.settle()
        assert server.uploads() == []


@pytest.mark.parametrize(
    ("pieces", "is_borne"),
    [
        ([(10, 10_300)] * 100, True),  # an honest slow link
        ([(110, 5), *[(10, 10_300)] * 100], True),  # that had to think first
        ([(100, 1)] * 2, True),  # what is small may take its time
        ([(100, 1)] * 3, False),
        ([(1, 50_000_000), *[(100, 1)] * 5], False),  # a quick start does not last
        ([(10, 10_300)] * 50 + [(10, 10_100)] * 50, False),
    ],
)
async def test_minimum_upload_rate_is_enforced_after_two_minutes(
    monkeypatch: pytest.MonkeyPatch, pieces: list[tuple[int, int]], is_borne: bool
) -> None:
    """`pieces`: seconds that each was waited for, and its bytes."""
    now_s = 0
    monkeypatch.setattr(uploads, "monotonic", lambda: now_s)

    async def arriving() -> AsyncIterator[bytes]:
        nonlocal now_s
        for seconds, size in pieces:
            now_s += seconds
            yield bytes(size)

    incoming = Incoming(arriving(), StorageLimits().request_idle_s)
    incoming.expect(StorageLimits().request_bytes_per_s_min)
    with contextlib.nullcontext() if is_borne else pytest.raises(LimitExceeded, match="too slow"):
        while await incoming.read():
            now_s += 1000  # of our own: not the client's fault


async def test_concurrent_large_request_bodies_share_one_memory_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(uploads, "_BODIES_BYTES_MAX", 3 * MIB)
    going_on = asyncio.Event()

    async def body(size: int, *, is_held: bool = False) -> AsyncIterator[bytes]:
        yield bytes(size)
        if is_held:
            await going_on.wait()

    async def read(size: int, *, is_held: bool = False) -> int:
        incoming = Incoming(body(size, is_held=is_held), 60)
        return len(await incoming.read_all(4 * MIB, "limits.x"))

    held = asyncio.create_task(read(3 * MIB, is_held=True))
    await asyncio.sleep(0)
    with pytest.raises(Unavailable, match="this node is busy"):
        await read(2 * MIB)
    assert await read(1000) == 1000, "what is small is never refused"
    going_on.set()
    assert await held == 3 * MIB
    assert await read(2 * MIB) == 2 * MIB
