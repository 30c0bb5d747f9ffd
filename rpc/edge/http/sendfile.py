"""Sends a byte range of a file as an HTTP body, with sendfile(2) where the connection allows it.

uvloop has no `sendfile`, so the bytes go to a second descriptor of the connection. For an LFS file
a thread writes them, which may wait for the disk. Packs were read ahead, and the event loop writes
them: a thread would wait for the interpreter twice for each frame.
"""

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable

from aiohttp import web

from quorepo.rpc.edge.lfs.content import OpenFile
from quorepo.rpc.edge.request.http_streams import flush
from quorepo.rpc.edge.request.reply import FilePart


async def send_file(
    request: web.Request,
    response: web.StreamResponse,
    file: OpenFile,
    part: range,
    on_bytes: Callable[[int], None],
) -> None:
    """Sends a file range, by sendfile where possible.

    `response` must be prepared, and have a length. May close the file.

    Raises: ConnectionError, DamagedPack.
    """
    transport = request.transport
    if transport is None or transport.is_closing():
        raise ConnectionResetError("the client is gone")
    # Bytes that wait in this process, such as the headers, must not be overtaken.
    if request.secure or transport.get_write_buffer_size():
        async for piece in file.buffers(part.start, part.stop):
            await response.write(piece)
            on_bytes(len(piece))
        return
    connection = os.dup(transport.get_extra_info("socket").fileno())
    try:
        offset = part.start
        while offset < part.stop:
            await _until_writable(connection)
            count = await file.send_to(connection, offset, part.stop)
            offset += count
            on_bytes(count)
    finally:
        file.close()  # after this no thread uses the descriptor
        os.close(connection)


async def send_cached(
    request: web.Request,
    part: FilePart,
    on_bytes: Callable[[int], None],
    header: bytes = b"",
    payload_bytes: int = 256 * 1024,
) -> None:
    """Sends a file range that is in the page cache, with `header` before each `payload_bytes`.

    The response is prepared, and has a length. Cancellation never truncates a frame, because the
    transport gets the rest of a frame that the socket did not take whole.

    Raises: ConnectionError, Unavailable.
    """
    writer, (file, start, end) = request.writer, part
    while start < end:
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the client is gone")
        sent = 0
        # Bytes that wait in this process, such as the headers, must not be overtaken.
        if not request.secure and writer.output_size and not transport.get_write_buffer_size():
            sent = _fill(transport, FilePart(file, start, end), header, payload_bytes)
            assert writer.length is not None
            writer.length -= sent  # aiohttp cuts off what would exceed the length
            on_bytes(sent)
        frames, begun = divmod(sent, len(header) + payload_bytes)
        start += frames * payload_bytes
        if start + max(0, begun - len(header)) < end:
            rest = (header + FilePart(file, start, min(end, start + payload_bytes)).read())[begun:]
            await writer.write(rest)
            on_bytes(len(rest))
            if not request.secure:
                await flush(request)
        start += payload_bytes


def _fill(transport: asyncio.Transport, part: FilePart, header: bytes, payload_bytes: int) -> int:
    """Returns how many bytes of the frames the socket accepted without blocking."""
    sent = 0
    # Mostly the socket is full. The caller's own read and write meet any other error again.
    with contextlib.suppress(OSError), transport.get_extra_info("socket").dup() as connection:
        for start in range(part.start, part.end, payload_bytes):
            sent += (count := connection.send(header, socket.MSG_MORE) if header else 0)
            if count < len(header):
                break
            size = min(payload_bytes, part.end - start)
            sent += (count := os.sendfile(connection.fileno(), part.file.fileno(), start, size))
            if count < size:
                break
    return sent


async def _until_writable(connection: int) -> None:
    loop, writable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_writer(connection, writable.set)
    try:
        await writable.wait()
    finally:
        loop.remove_writer(connection)
