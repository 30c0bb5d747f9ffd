"""Large answers are read ahead and sent by the kernel, in whole frames, on both event loops."""

import asyncio
import contextlib
import hashlib
import os
import random
import socket
import threading

import pytest
import uvloop
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from support.waiting import PATIENCE_S

from quorepo.rpc.edge.fetch import read_ahead
from quorepo.rpc.edge.fetch.fetch_cache import ResponsePack
from quorepo.rpc.edge.fetch.pack_stream import send_pack
from quorepo.rpc.edge.http import sendfile
from quorepo.rpc.edge.http.smart_http import HttpReply
from quorepo.storage.errors import Unavailable
from quorepo.storage.git.protocol.fetch_request import FetchRequest
from quorepo.storage.git.protocol.pktline import Marker, read_all
from quorepo.storage.objectformat import ObjectFormat

REQUEST = FetchRequest(2, (b"x" * 20,), side_band=65520)
loops = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


@pytest.fixture
def answer(tmp_path):
    """All of one file, in uneven parts and without its hash."""
    file, size = tmp_path / "pack", 10_000_000
    file.write_bytes(random.Random(1).randbytes(size))
    parts = ((file, 0, 12), (file, 12, 1_500_001), (file, 1_500_001, size))
    return ResponsePack(size + 20, 1, parts, file, 0, ObjectFormat.SHA1, False)


async def download(answer, socket_bytes=1 << 20, ended_by=()):
    """The body that a client gets. `ended_by` is the error that shall end it early."""

    async def serve(request: web.Request):
        tcp = request.transport.get_extra_info("socket")
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, socket_bytes)
        reply = HttpReply(request, "git-upload-pack", lambda _size: None)
        try:
            await send_pack(reply, REQUEST, answer, b"0008NAK\n")
        except ended_by:
            await reply.write(b"0008\x03end")
        return await reply.finish()

    async with asyncio.timeout(PATIENCE_S), RawTestServer(serve) as server:
        reader, writer = await asyncio.open_connection(server.host, server.port)
        with contextlib.closing(writer):
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            return (await reader.read()).partition(b"\r\n\r\n")[2]


def noting(monkeypatch, owner, name):
    """A list that gets the thread and the result of each call."""
    calls, function = [], getattr(owner, name)

    def note(*arguments):
        calls.append((threading.current_thread(), result := function(*arguments)))
        return result

    monkeypatch.setattr(owner, name, note)
    return calls


@loops
@pytest.mark.parametrize(("socket_bytes", "share"), [(100_000, 0), (1 << 20, 1 / 3)])
def test_pack_sent_with_sendfile_arrives_complete(answer, monkeypatch, run, socket_bytes, share):
    fills = noting(monkeypatch, sendfile, "_fill")
    first, *frames, last = read_all(run(download(answer, socket_bytes)))
    content = answer.file.read_bytes()
    assert (first, last, {frame[0] for frame in frames}) == (b"NAK\n", Marker.FLUSH, {1})
    assert b"".join(frame[1:] for frame in frames) == content + hashlib.sha1(content).digest()
    assert sum(size for _, size in fills) > len(content) * share


@loops
def test_cancellation_in_the_middle_of_a_frame_still_completes_the_frame(answer, monkeypatch, run):
    send, of_loop = os.sendfile, threading.current_thread()

    def a_little(connection, file, start, _size):
        if threading.current_thread() is of_loop:
            asyncio.current_task().cancel()
        return send(connection, file, start, 1000)

    monkeypatch.setattr(os, "sendfile", a_little)
    _, *frames, last = read_all(run(download(answer, 100_000, asyncio.CancelledError)))
    assert last == b"\x03end"
    assert answer.file.read_bytes().startswith(b"".join(frame[1:] for frame in frames))


def test_truncated_pack_file_ends_the_response_with_an_error(answer):
    answer.is_sealed = True
    os.truncate(answer.file, 3_000_000)
    assert uvloop.run(download(answer, ended_by=Unavailable)).endswith(b"\x03end")


async def test_response_pack_is_hashed_once_off_the_event_loop_for_all_its_clones(
    answer, monkeypatch
):
    hashes = noting(monkeypatch, ResponsePack, "_hash")
    await asyncio.gather(download(answer), download(answer))
    await download(answer)
    ((thread, _),) = hashes
    assert thread is not threading.current_thread()


async def test_read_ahead_yields_a_piece_only_after_a_thread_has_read_it(answer, monkeypatch):
    reads, given = noting(monkeypatch, os, "sendfile"), 0
    with answer.open() as parts:
        async for piece in read_ahead.read_ahead(answer, parts, 1 << 20):
            given += piece.size
            assert sum(size for _, size in reads) >= given
    assert given == answer.file.stat().st_size
    assert threading.current_thread() not in dict(reads)


async def test_recently_sent_small_pack_is_sent_again_without_a_read_ahead_thread(
    answer, monkeypatch
):
    monkeypatch.setattr(read_ahead, "_WARM_S", 3600)
    answer.parts, loads = answer.parts[:2], noting(monkeypatch, read_ahead, "_load")
    assert await download(answer) == await download(answer)
    assert len(loads) == 1
    answer.warm_until_s = 0
    await download(answer)
    assert len(loads) == 2
