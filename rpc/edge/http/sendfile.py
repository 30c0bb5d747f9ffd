"""Sends a part of a file as the body of an answer, without copying it where the kernel can.

uvloop has no `sendfile`. So a thread, which may wait for the disk, writes to a second descriptor
of the connection, and the event loop waits for room on that descriptor.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

from aiohttp import web

from quorepo.rpc.edge.lfs.content import OpenFile


async def send_file(
    request: web.Request,
    response: web.StreamResponse,
    file: OpenFile,
    part: range,
    on_bytes: Callable[[int], None],
) -> None:
    """`response` is prepared, and has a length. May close the file.

    Raises: ConnectionError, DamagedPack.
    """
    transport = request.transport
    if transport is None or transport.is_closing():
        raise ConnectionResetError("the client is gone")
    # Bytes that wait in this process, such as the headers, must not be overtaken.
    if request.secure or transport.get_write_buffer_size():
        async for piece in file.pieces(part.start, part.stop):
            await response.write(piece)
            on_bytes(len(piece))
        return
    connection = os.dup(transport.get_extra_info("socket").fileno())
    try:
        offset = part.start
        while offset < part.stop:
            await _room_in(connection)
            count = await file.send_to(connection, offset, part.stop)
            offset += count
            on_bytes(count)
    finally:
        file.close()  # after this no thread uses the descriptor
        os.close(connection)


async def _room_in(connection: int) -> None:
    loop, has_room = asyncio.get_running_loop(), asyncio.Event()
    loop.add_writer(connection, has_room.set)
    try:
        await has_room.wait()
    finally:
        loop.remove_writer(connection)
