"""Signs of life while an answer is being made."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from quorepo.rpc.edge.request.reply import Bytes, Keepalive
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.storage.errors import LimitExceeded, Unavailable

KEEPALIVE = b"0005\x01"


class Recorder:
    def __init__(self) -> None:
        self.written: list[bytes] = []
        self.arrived = asyncio.Event()
        self.gone = False

    def announce(self, size: int) -> None:
        self.announced = size

    async def write(self, data: Bytes) -> bool:
        if self.gone:
            raise ConnectionResetError("gone")
        self.written.append(bytes(data))
        self.arrived.set()
        return True

    async def write_last(self, data: Bytes) -> None:
        await self.write(data)

    def close_after(self) -> None: ...

    def abort(self) -> None: ...


async def test_idle_response_sends_keepalives() -> None:
    reply = Recorder()
    async with Keepalive(reply, KEEPALIVE, interval_s=0.01):
        await asyncio.wait_for(reply.arrived.wait(), 5)
    assert reply.written[0] == KEEPALIVE


async def test_fast_work_sends_no_progress_or_keepalive() -> None:
    reply = Recorder()
    async with Keepalive(reply, KEEPALIVE) as alive:
        alive.say(b"progress")
    assert reply.written == []


async def test_progress_is_sent_in_order_and_only_the_latest_is_kept() -> None:
    reply = Recorder()
    async with Keepalive(reply, KEEPALIVE, interval_s=0.01) as alive:
        for number in range(100):
            alive.say(b"%d " % number)
        await asyncio.wait_for(reply.arrived.wait(), 5)
    assert reply.written[0].split() == [b"%d" % n for n in range(84, 100)]


async def test_client_without_sideband_gets_no_progress_or_keepalive() -> None:
    reply = Recorder()
    async with Keepalive(reply, b"", interval_s=0.001) as alive:
        alive.say(b"progress")
        await asyncio.sleep(0.02)
    assert reply.written == []


async def test_client_disconnect_does_not_fail_the_work() -> None:
    reply = Recorder()
    reply.gone = True
    async with Keepalive(reply, KEEPALIVE, interval_s=0.001):
        await asyncio.sleep(0.02)


async def test_cancelling_the_work_ends_the_keepalives() -> None:
    reply = Recorder()

    async def work() -> None:
        async with Keepalive(reply, KEEPALIVE, interval_s=0.001):
            await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await asyncio.wait_for(reply.arrived.wait(), 5)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    count = len(reply.written)
    await asyncio.sleep(0.02)
    assert len(reply.written) == count


async def _pieces(*pieces: bytes) -> AsyncIterator[bytes]:
    for piece in pieces:
        yield piece


async def test_a_body_is_read_to_its_limit() -> None:
    assert await Incoming(_pieces(b"ab", b"cd"), 10).read_all(4, "limits.x") == b"abcd"
    with pytest.raises(LimitExceeded) as caught:
        await Incoming(_pieces(b"ab", b"cde"), 10).read_all(4, "limits.x")
    assert caught.value.limit == "limits.x"


async def test_stalled_request_body_times_out() -> None:
    async def stuck() -> AsyncIterator[bytes]:
        yield b"start"
        await asyncio.Event().wait()

    incoming = Incoming(stuck(), 0.02)
    assert await incoming.read() == b"start"
    with pytest.raises(Unavailable, match="nothing arrived"):
        await incoming.read()


async def test_draining_a_request_body_stops_at_its_byte_limit() -> None:
    assert await Incoming(_pieces(b"abc", b"def"), 10).drain(6)
    assert not await Incoming(_pieces(b"abc", b"def"), 10).drain(5)
