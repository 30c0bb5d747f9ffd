"""Loads a pack's files into the page cache before the event loop sends them.

Threads wait for the disk, so that a cold pack does not delay the loop's other requests.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor

from quorepo.rpc.edge.fetch.fetch_cache import ResponsePack
from quorepo.rpc.edge.request.reply import FilePart

_WINDOW_BYTES = 8 * 1024 * 1024
_WARM_S = 10.0  # how long the kernel is trusted to keep what was read
# Not the loop's own threads: pushes need those, however many clones wait for the disk.
_threads = ThreadPoolExecutor(32, "read-ahead")


async def read_ahead(
    answer: ResponsePack, parts: Iterable[FilePart], piece_bytes: int
) -> AsyncIterator[FilePart]:
    """Yields a pack's file ranges in pieces, after a thread has loaded each into the page cache."""
    loop, windows = asyncio.get_running_loop(), _windows(parts, piece_bytes)
    window = next(windows, [])
    if time.monotonic() > answer.warm_until_s:
        await loop.run_in_executor(_threads, _load, window)
        # A fleet that asks for one small answer shall not pay for a thread each time.
        if sum(piece.size for piece in window) == sum(end - at for _, at, end in answer.parts):
            answer.warm_until_s = time.monotonic() + _WARM_S
    for following in windows:
        loaded = loop.run_in_executor(_threads, _load, following)
        for piece in window:
            yield piece
            await asyncio.sleep(0)  # a fast client must not monopolize the event loop
        await loaded
        window = following
    for piece in window:
        yield piece


def _windows(parts: Iterable[FilePart], piece_bytes: int) -> Iterator[list[FilePart]]:
    window, size = [], 0
    for file, first, last in parts:
        for start in range(first, last, piece_bytes):
            window.append(FilePart(file, start, min(last, start + piece_bytes)))
            size += window[-1].size
            if size >= _WINDOW_BYTES:
                yield window
                window, size = [], 0
    if window:
        yield window


def _load(window: list[FilePart]) -> None:
    """Reads the parts into the page cache, without a copy. Unlike `posix_fadvise`, it waits."""
    # The sender meets an I/O error again and reports it. ValueError: it has closed the file.
    with contextlib.suppress(OSError, ValueError), open(os.devnull, "wb", buffering=0) as nowhere:
        for piece in window:
            os.sendfile(nowhere.fileno(), piece.file.fileno(), piece.start, piece.size)
