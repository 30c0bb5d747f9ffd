"""Sends a built pack to a client, in side-band frames.

No byte is copied in Python: a buffer already has the headers of full frames, and `os.preadv` reads
the file into the gaps between them. A write has 256 KiB, so that it does not delay other requests
for long, or 1 MiB for a client that keeps up. If the connection can send files, the kernel sends
all but the end of a large answer.
"""

import os

from quorepo.rpc.edge.fetch.fetch_cache import ResponsePack
from quorepo.rpc.edge.fetch.read_ahead import read_ahead
from quorepo.rpc.edge.request.reply import Bytes, FilePart, FileReply, Reply, too_short, unreadable
from quorepo.storage.errors import DamagedPack, Unavailable
from quorepo.storage.git.protocol.fetch_answer import BAND_PACK, fetch_epilogue, pack_frames
from quorepo.storage.git.protocol.fetch_request import FetchRequest
from quorepo.storage.git.protocol.pktline import PACKET_BYTES_MAX
from quorepo.storage.packs.fast_zlib import zlib

_HEADER_BYTES = 5
_PAYLOAD_BYTES = PACKET_BYTES_MAX - _HEADER_BYTES
_FRAMES, _QUICK_FRAMES = 4, 16  # per write; the second for a client that reads without delay
_BATCH_BYTES = _FRAMES * _PAYLOAD_BYTES
# Less than that leaves with what comes next, and the end with what comes before it: each write
# wakes the client.
_HELD_BYTES_MAX = 64 * 1024
_JOINED_BYTES_MAX = _FRAMES * PACKET_BYTES_MAX  # copying more costs more than waking the client
_HEADER = b"%04x%c" % (PACKET_BYTES_MAX, BAND_PACK)
_FRAME = _HEADER + bytes(_PAYLOAD_BYTES)
_SPARE_MAX = 4
_spare: list[bytearray] = []  # quick writes that have left; of the event loop alone


def small_reply(request: FetchRequest, answer: ResponsePack, before: bytes) -> bytes | None:
    """Returns a fetch's whole response as bytes if its pack is small and already ends with its
    checksum; else None.

    A single write saves more than copying the bytes costs.
    Raises DamagedPack: a file is not there any more, or is damaged.
    """
    if not answer.is_sealed or answer.pack_bytes > _BATCH_BYTES:
        return None
    try:
        with answer.open() as files:
            parts = [part.read() for part in files]
    except Unavailable as error:
        raise DamagedPack(error.message, next_step="try again") from error

    pack = b"".join(parts)
    # The reply may stay in memory, where no later check of the file would reach it.
    if not answer.packs and zlib.crc32(pack) != answer.file_crc32:
        raise DamagedPack("a cached answer is damaged", next_step="try again")
    return before + pack_frames(request, pack) + fetch_epilogue(request)


async def send_pack(
    reply: Reply, request: FetchRequest, answer: ResponsePack, before: bytes
) -> None:
    """Streams `before`, the pack in the client's side-band framing, and the closing packet.

    Raises:
        DamagedPack: a file is not there any more; nothing was written.
        Unavailable: a file turned out to be too short in the middle of the answer.
        ConnectionError: the client is gone.
    """
    with answer.open() as files:
        answer.start_trailer()
        reply.announce(len(before) + _framed_bytes(request, answer))

        held: Bytes = before  # ready, but not written yet
        is_quick = False  # the last write did not have to wait for the client
        left = answer.pack_bytes  # after the current piece
        has_full_frames = request.side_band == PACKET_BYTES_MAX
        direct = None  # the reply, if the kernel can send it frames straight from a file
        if has_full_frames and isinstance(reply, FileReply) and reply.supports_sendfile:
            direct = reply

        async for piece in read_ahead(answer, files, _QUICK_FRAMES * _PAYLOAD_BYTES):
            file, start, end = piece
            left -= piece.size

            # The end is held back, so that an error still fits into the announced size.
            if direct and piece.size >= _BATCH_BYTES and left >= _HELD_BYTES_MAX:
                is_quick = await _write(reply, held)
                held = b""
                start = end - piece.size % _PAYLOAD_BYTES  # the loop below sends a partial frame
                await direct.write_file(piece._replace(end=start), _HEADER, _PAYLOAD_BYTES)

            while start < end:
                if has_full_frames:
                    frames = _QUICK_FRAMES if is_quick else _FRAMES
                    size = min(end - start, frames * _PAYLOAD_BYTES)
                    data: Bytes = _read_framed(file.fileno(), size, start)
                else:
                    size = min(end - start, _BATCH_BYTES)
                    data = pack_frames(request, FilePart(file, start, start + size).read())
                start += size

                if len(held) < _HELD_BYTES_MAX:
                    held = b"".join((held, data)) if held else data
                else:
                    is_quick = await _write(reply, held)
                    held = data

        trailer = await answer.trailer()
        last = (pack_frames(request, trailer) if trailer else b"") + fetch_epilogue(request)
        if len(held) > _JOINED_BYTES_MAX:
            await _write(reply, held)
        else:
            last = b"".join((held, last))
        if last:
            await reply.write_last(last)


async def _write(reply: Reply, data: Bytes) -> bool:
    """Writes `data` and recycles its buffer if possible. Returns as `Reply.write` does."""
    has_left = await reply.write(data)
    if has_left and isinstance(data, bytearray) and len(data) == _QUICK_FRAMES * PACKET_BYTES_MAX:
        _spare.append(data)
        del _spare[_SPARE_MAX:]
    return has_left


def _framed_bytes(request: FetchRequest, answer: ResponsePack) -> int:
    """The size of what `send_pack` writes after `before`."""
    pieces = []
    for _, start, end in answer.parts:
        full, rest = divmod(end - start, _BATCH_BYTES)
        pieces += [_BATCH_BYTES] * full + ([rest] if rest else [])
    if not answer.is_sealed:
        pieces.append(answer.object_format.hash_bytes)
    frames = 0
    if payload := request.side_band and request.side_band - _HEADER_BYTES:
        frames = sum(-(-size // payload) for size in pieces)
    return sum(pieces) + frames * _HEADER_BYTES + len(fetch_epilogue(request))


def _read_framed(descriptor: int, size: int, offset: int) -> Bytes:
    """Reads `size` bytes of a file into side-band frames."""
    count, rest = divmod(size, _PAYLOAD_BYTES)
    if count == _QUICK_FRAMES and _spare:
        buffer = _spare.pop()  # it is still in the processor's cache, and its headers are there
    else:
        buffer = bytearray(_FRAME) * (count + bool(rest))
    view = memoryview(buffer)
    payloads = [
        view[start + _HEADER_BYTES : start + PACKET_BYTES_MAX]
        for start in range(0, len(buffer), PACKET_BYTES_MAX)
    ]
    if rest:
        start = count * PACKET_BYTES_MAX
        view[start : start + 4] = b"%04x" % (rest + _HEADER_BYTES)
        payloads[-1] = payloads[-1][:rest]
    try:
        found = os.preadv(descriptor, payloads, offset)
    except OSError as error:
        raise unreadable(error) from error
    if found < size:
        raise too_short()
    return view[: start + _HEADER_BYTES + rest] if rest else buffer
