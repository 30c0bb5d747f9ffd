"""Carries the input and output of a relayed SSH command over a link."""

from __future__ import annotations

import asyncio

from quorepo.rpc.edge.fronts.link import Link
from quorepo.rpc.edge.fronts.messages import ChannelData
from quorepo.rpc.edge.request.reply import Bytes
from quorepo.rpc.edge.request.request_context import count_received, count_sent

_WINDOW_BYTES = 256 * 1024
_PIECE_BYTES_MIN = 4096  # what a piece counts for, so that tiny ones are bounded too


class Outflow:
    """Sends one direction. It waits for the receiver once per window, so a small push never."""

    def __init__(self, link: Link, channel: int) -> None:
        self._link, self._channel, self._unconfirmed = link, channel, 0

    async def send(self, data: Bytes) -> None:
        """Sends bytes. Raises ConnectionError or LinkClosed."""
        self._unconfirmed += max(len(data), _PIECE_BYTES_MIN)
        if self._unconfirmed <= _WINDOW_BYTES:
            self._link.notify(ChannelData(self._channel, bytes(data)))
        else:
            await self._link.call(ChannelData(self._channel, bytes(data)))
            self._unconfirmed = 0


class RelayedStreams(Outflow):
    """The edge's `Streams` of an SSH session that a front holds."""

    def __init__(self, link: Link, channel: int) -> None:
        super().__init__(link, channel)
        self._input, self._has_ended = bytearray(), False
        self._arrived, self.writable = asyncio.Event(), asyncio.Event()

    async def feed(self, data: bytes) -> None:
        """Takes input, and waits while more than a window of it is unread."""
        self._input += data
        self._has_ended = not data
        self._arrived.set()
        if len(self._input) > _WINDOW_BYTES:
            self.writable.clear()
            await self.writable.wait()

    async def read(self, bytes_max: int) -> bytes:
        while not (self._input or self._has_ended):
            self._arrived.clear()
            await self._arrived.wait()
        data = bytes(memoryview(self._input)[:bytes_max])
        del self._input[:bytes_max]
        if len(self._input) <= _WINDOW_BYTES:
            self.writable.set()
        count_received(len(data))
        return data

    async def send(self, data: Bytes) -> None:
        count_sent(len(data))
        await super().send(data)
