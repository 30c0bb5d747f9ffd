"""Carries the input and output of an SSH command between a front process and the edge, with flow
control.
"""

import asyncio

from quorepo.rpc.edge.fronts.link import Link
from quorepo.rpc.edge.fronts.messages import ChannelData
from quorepo.rpc.edge.request.reply import Bytes
from quorepo.rpc.edge.request.request_context import count_received, count_sent

_WINDOW_BYTES = 256 * 1024
_PIECE_BYTES_MIN = 4096  # what a piece counts for, so that tiny ones are bounded too


class ChannelSender:
    """Sends one direction of a relayed SSH channel. It waits for an acknowledgment once per
    flow-control window, so a small push never waits.
    """

    def __init__(self, link: Link, channel: int) -> None:
        self._link, self._channel, self._unconfirmed = link, channel, 0

    async def send(self, data: Bytes) -> None:
        """Sends bytes of a relayed SSH channel to the other process, and waits if the flow-control
        window is full. Raises ConnectionError or LinkClosed.
        """
        self._unconfirmed += max(len(data), _PIECE_BYTES_MIN)
        if self._unconfirmed <= _WINDOW_BYTES:
            self._link.notify(ChannelData(self._channel, bytes(data)))
        else:
            await self._link.call(ChannelData(self._channel, bytes(data)))
            self._unconfirmed = 0


class RelayedStreams(ChannelSender):
    """The edge's input and output streams for an SSH session whose connection is in a front
    process.
    """

    def __init__(self, link: Link, channel: int) -> None:
        super().__init__(link, channel)
        self._input, self._has_ended = bytearray(), False
        self._arrived, self.writable = asyncio.Event(), asyncio.Event()

    async def feed(self, data: bytes) -> None:
        """Buffers the client's input, and waits while more than one flow-control window of it is
        unread.
        """
        self._input += data
        self._has_ended = not data
        self._arrived.set()
        if len(self._input) > _WINDOW_BYTES:
            self.writable.clear()
            await self.writable.wait()

    async def read(self, bytes_max: int) -> bytes:
        """Waits for input and returns up to `bytes_max` bytes of it; empty at its end."""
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
        """Sends output to the front process, and counts it as sent."""
        count_sent(len(data))
        await super().send(data)
