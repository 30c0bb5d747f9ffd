"""Runs the core's file operations in a thread pool, so that no fsync blocks its event loop."""

import asyncio
import errno
import logging
import time
from collections.abc import (
    Callable,
)
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from quorepo.storage.errors import (
    NO_SPACE,
    DamagedPack,
    FatalError,
    StorageFull,
    Unavailable,
)
from quorepo.storage.processes.external_calls import DaemonThreads
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)


class FileThreads:
    """Runs the event loop's file operations in threads, and turns OSError into quorepo's errors."""

    def __init__(
        self, threads: int, on_fatal: Callable[[FatalError], None], *, daemon: bool = False
    ) -> None:
        """`on_fatal` is called for a disk error after which this process must not continue.

        With `daemon`, an operation that waits for a remote store does not delay the node's stop.
        """
        self._executor = (DaemonThreads if daemon else ThreadPoolExecutor)(threads, "packs")
        self._on_fatal = on_fatal
        self._writing_since: dict[object, float] = {}

    def oldest_write_s(self) -> float:
        """Returns the age of the oldest running write, even if its caller has stopped waiting."""
        now = time.monotonic()
        return now - min([now, *self._writing_since.copy().values()])

    async def close(self) -> None:
        """Waits for the running file operations; later calls raise Unavailable."""
        await asyncio.get_running_loop().run_in_executor(None, self._executor.shutdown)

    async def read[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Calls `function`, which reads pack files, in a worker thread. An error is not fatal,
        since another node has the pack too.
        """
        try:
            return await self._run(function, *arguments)
        except OSError as error:
            log.error("pack not readable", extra=fields(error=str(error)))
            kind = DamagedPack if error.errno == errno.EIO else Unavailable
            raise kind(f"the pack cannot be read here: {error}") from error

    async def write[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Calls `function`, which writes pack files, in a worker thread. Raises StorageFull for a
        full disk and Unavailable without file descriptors; any other OSError ends the process
        (`on_fatal`).
        """
        try:
            return await self._run(self._timed, function, *arguments)
        except OSError as error:
            if error.errno in NO_SPACE:
                raise StorageFull(f"no disk space for the pack: {error.strerror}") from error
            if error.errno in (errno.EMFILE, errno.ENFILE):
                raise Unavailable(f"no file can be opened now: {error.strerror}") from error
            fatal = FatalError(
                f"writing a pack failed: {error}; check the disk below data_dir",
                exit_code=FatalError.EXIT_IO_ERROR,
            )
            fatal.__cause__ = error  # `on_fatal` tells a failed disk from a permission by this
            self._on_fatal(fatal)
            raise fatal from error

    def soon(self, function: Callable[[], None]) -> None:
        """Schedules `function`, which closes files, on the thread pool.

        Does not wait, because the caller may be in the middle of a cancellation.
        """
        try:
            self._executor.submit(function)
        except RuntimeError, Unavailable:  # closed meanwhile
            function()

    def _timed[T](self, function: Callable[..., T], *arguments: Any) -> T:
        key = object()
        self._writing_since[key] = time.monotonic()
        try:
            return function(*arguments)
        finally:
            del self._writing_since[key]

    async def _run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        loop = asyncio.get_running_loop()
        try:
            future = loop.run_in_executor(self._executor, function, *arguments)
        except RuntimeError as error:
            raise Unavailable("this node is shutting down, or cannot start a thread") from error
        return await future
