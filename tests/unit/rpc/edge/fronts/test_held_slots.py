"""The edge learns whether a front's request freed its slot because its client left."""

import asyncio
import socket
from unittest import mock

import pytest

from quorepo.rpc.edge.fronts.link import Link
from quorepo.rpc.edge.fronts.messages import TakeSlot
from quorepo.rpc.edge.request.request_context import has_client_left


@pytest.mark.parametrize("leaves", [False, True])
async def test_slot_release_reports_a_disconnect_only_if_the_request_was_cancelled(leaves):
    streams = [await asyncio.open_connection(sock=end) for end in socket.socketpair()]
    edge, front = (Link(*pair) for pair in streams)
    seen, is_held, is_done = asyncio.Future(), asyncio.Event(), asyncio.Event()

    async def take_slot(_message, call):
        try:
            await call.hold()
        finally:
            seen.set_result(has_client_left())

    async def request():
        async with front.holding(TakeSlot("load")):
            is_held.set()
            await is_done.wait()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(edge.serve({TakeSlot: take_slot}, mock.Mock()))
        tasks.create_task(front.serve({}, mock.Mock()))
        requesting = tasks.create_task(request())
        await is_held.wait()
        if leaves:
            requesting.cancel()
        is_done.set()

        assert await seen is leaves
        streams[0][1].close()
