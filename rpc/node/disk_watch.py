"""Decides whether a node's process exited because of a disk error, and records that on disk.

A process reports its error through a pipe and exits promptly, because a write to a failing disk may
hang while other threads acknowledge. The supervisor does the rest here. It never records an
exceeded limit or a denied permission, which the next start meets again or survives.
"""

import asyncio
import contextlib
import errno
import json
import logging
import os
import resource
import ssl
import tempfile
import threading
import time
from pathlib import Path

from quorepo.rpc.node.out_of_service import answer_probes
from quorepo.storage.disk.disk_error import format_disk_error, record_disk_error
from quorepo.storage.disk.disk_space import reclaim_space, register_spare_space
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import NO_SPACE
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.process import DAMAGE

log = logging.getLogger(__name__)

_DISK_ERRORS = frozenset((
    "EIO", "EUCLEAN", "EBADMSG", "ENODEV", "ENXIO", "ENOMEDIUM", "ESHUTDOWN",
    # Errors of the block layer, which some file systems pass on as they are.
    "ENODATA", "EILSEQ", "ETIMEDOUT", "ENOLINK", "EREMOTEIO", "EBADE",
))  # fmt: skip
# Beginnings of SQLite's codes. SQLite hides the errno, so each failed fsync counts.
_SQLITE_DISK_ERRORS = (
    "SQLITE_CORRUPT", "SQLITE_NOTADB", "SQLITE_IOERR_READ", "SQLITE_IOERR_SHORT_READ",
    "SQLITE_IOERR_FSYNC", "SQLITE_IOERR_DIR_FSYNC", "SQLITE_IOERR_CORRUPTFS", "SQLITE_IOERR_DATA",
)  # fmt: skip
# These stand for EIO, but also for a quota or a limit of the file size.
_SQLITE_WRITE_ERRORS = ("SQLITE_IOERR_WRITE", "SQLITE_IOERR_TRUNCATE")
_TRIAL_BYTES = 1024 * 1024
_PIPE_BYTES = 64 * 1024
_AGAIN_S = 1.0
_PATIENCE_S = 3.0  # for a note, before the node counts as unable to write it


def is_disk_error(cause: str, data_dir: Path, *, was_writable: bool) -> bool:
    """Returns whether a reported I/O error means that the disk has failed.

    `cause` is that of `process.report_io_error`. If it leaves doubt, a trial write decides.
    A file system that was read-only from the start is a setting. One that turned read-only failed.
    """
    if cause == DAMAGE or cause in _DISK_ERRORS or cause.startswith(_SQLITE_DISK_ERRORS):
        return True
    try:
        with tempfile.TemporaryFile(dir=data_dir) as file:
            file.write(bytes(_TRIAL_BYTES))
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        if error.errno in NO_SPACE or error.errno == errno.EFBIG:
            return False
        if error.errno == errno.EROFS:
            return was_writable
        if errno.errorcode.get(error.errno or 0) in _DISK_ERRORS:
            return True
    has_size_limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0] != resource.RLIM_INFINITY
    return cause in _SQLITE_WRITE_ERRORS and not has_size_limit


class DiskWatch:
    """Handles I/O errors that a node's processes report, and records a disk error on the disk.

    If it cannot write that record, it keeps the node up and answers health probes at `address`,
    using `tls`. Implements `supervisor.ErrorWatch`.
    """

    def __init__(self, data_dir: Path, address: str, tls: ssl.SSLContext | None) -> None:
        self._data_dir, self._address, self._tls = data_dir, address, tls
        existing = next(
            path for path in (data_dir, *data_dir.parents) if exists(path, on_error=False)
        )
        self._was_writable = os.access(existing, os.W_OK)
        self.reading, self.writing = os.pipe()
        os.set_blocking(self.writing, False)
        self.note: str | None = None  # of a real disk error
        self.is_settled = False  # the note is durable, or none is needed

    def close(self) -> None:
        """Closes both ends of the pipe through which the node's processes report I/O errors."""
        os.close(self.reading)
        os.close(self.writing)

    async def settle(self, stop_requested: asyncio.Event) -> None:
        """Reads the I/O errors that the node's processes reported, and records on disk if one of
        them means that the disk has failed.

        Returns once the node may safely restart, or soon after `stop_requested`.
        """
        reports = [json.loads(line) for line in os.read(self.reading, _PIPE_BYTES).splitlines()]
        for child, cause, what in reports:
            log.error("process gave up", extra=fields(child=child, cause=cause, error=what))
        loop, settled = asyncio.get_running_loop(), asyncio.Event()

        def work() -> None:
            self._note([(cause, what) for _, cause, what in reports])
            self.is_settled = True
            with contextlib.suppress(RuntimeError):  # the loop has ended after a stop
                loop.call_soon_threadsafe(settled.set)

        # Not the loop's executor: the process could not end while the disk hangs.
        threading.Thread(target=work, name="disk-error", daemon=True).start()
        waits = [asyncio.create_task(settled.wait())]
        await asyncio.wait(waits, timeout=_PATIENCE_S)
        if settled.is_set():
            return
        log.error(
            "this node cannot record its disk error, so it stays up and serves nothing; stop it, "
            "and check the disk before you start it again",
            extra=fields(data_dir=str(self._data_dir)),
        )
        waits.append(asyncio.create_task(stop_requested.wait()))
        probes = asyncio.create_task(answer_probes(self._address, self._tls))
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for task in (probes, *waits):
            task.cancel()

    def _note(self, reports: list[tuple[str, str]]) -> None:
        for cause, what in reports:
            if is_disk_error(cause, self._data_dir, was_writable=self._was_writable):
                self.note = format_disk_error(what)
                self._write_until_durable(self.note)
                return

    def _write_until_durable(self, note: str) -> None:
        register_spare_space(self._data_dir)
        logged_errno = None
        while True:
            try:
                # The core's file. An empty mount point or a new disk must not get the note.
                (self._data_dir / "lock").stat()
                record_disk_error(self._data_dir, note)
                return
            except OSError as error:
                if reclaim_space(error):
                    continue
                if error.errno != logged_errno:
                    logged_errno = error.errno
                    log.error(
                        "could not record the disk error; will retry",
                        extra=fields(error=str(error)),
                    )
            time.sleep(_AGAIN_S)
