"""Durable file operations for Raft. A failure of any of them ends the process.

Owns: turning any OSError into a FatalError that names the file and what to do; replacing a file
durably; the lock of a folder.

After a failed fsync the kernel may mark the lost pages clean, so that the next fsync succeeds
without having written them (Rebello et al., "Can Applications Recover from fsync Failures?",
USENIX ATC 2020). So no fsync is ever tried again: the process ends, and recovery rewrites what it
can still verify into a new file. A full disk is another matter, while there is spare space to give
up (`storage/disk/disk_space.py`): what was not written is written then, or all of it into a new
file.
"""

import contextlib
import errno
import os
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from quorepo.storage.disk.disk_space import reclaim_space
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import NO_SPACE, FatalError, Unavailable
from quorepo.storage.failpoints import failpoint

if sys.platform != "win32":  # the command line imports this module there too
    import fcntl

TEMPORARY_SUFFIX = ".tmp"
# The failpoints of `replace_durably`, below its caller's prefix.
REPLACE_EDGES = ("before_write", "before_fsync", "before_rename", "before_dir_fsync", "done")
_LOCK_POLL_S = 0.05
_CHECK = (
    "this node exits; check the disk (dmesg, smartctl, df) and the file's permissions; or, to let "
    f"the node rejoin, {advice_to_empty(is_damaged=True)}"
)
_FREE_SPACE = "this node keeps restarting while its disk is full; free space or enlarge the disk"


@contextlib.contextmanager
def fatal_on_os_error(action: str, path: Path) -> Iterator[None]:
    """Converts an OSError in the `with` block into a FatalError, which terminates the process.

    Args:
        action: what failed, as in "cannot {action} {path}".

    Raises:
        FatalError: with EXIT_IO_ERROR, which the supervisor does not answer with a restart, or
            EXIT_NO_SPACE.
    """
    try:
        yield
    except OSError as error:
        code = errno.errorcode.get(error.errno or 0, "unknown error")
        next_step = _FREE_SPACE if error.errno in NO_SPACE else _CHECK
        if isinstance(error, PermissionError):
            next_step = "the node's user must own its files; quorepo doctor checks that"
        message = f"cannot {action} {str(path)!r}: {error.strerror or error} ({code}); {next_step}"
        raise FatalError.of_disk(error, message) from error


def write_fully(descriptor: int, data: bytes, offset: int) -> None:
    """Writes all of `data` at `offset`; one system call unless the kernel writes only a part."""
    rest = memoryview(data)
    while rest:
        try:
            written = os.pwrite(descriptor, rest, offset)
            rest, offset = rest[written:], offset + written
        except OSError as error:
            if not reclaim_space(error):
                raise


def sync_directory(path: Path) -> None:
    """Makes creations, renames and removals in the folder durable. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def replace_durably(path: Path, chunks: Sequence[bytes], failpoint_prefix: str) -> None:
    """Atomically and durably replaces the file's content with `chunks`; a crash leaves the old
    content or the new.

    Write to a temporary name, fsync, rename, fsync of the folder. Failpoints: `failpoint_prefix`
    with each of `REPLACE_EDGES`. Raises FatalError on any I/O error.
    """
    temporary = path.with_name(path.name + TEMPORARY_SUFFIX)
    with fatal_on_os_error("write", path):
        while True:
            try:
                failpoint(f"{failpoint_prefix}.before_write")
                descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
                try:
                    offset = 0
                    for chunk in chunks:
                        write_fully(descriptor, chunk, offset)
                        offset += len(chunk)
                    failpoint(f"{failpoint_prefix}.before_fsync")
                    os.fsync(descriptor)
                finally:
                    os.close(descriptor)
                failpoint(f"{failpoint_prefix}.before_rename")
                os.rename(temporary, path)
                break
            except OSError as error:
                # A second fsync may not report what the first lost, and the file uses space.
                with contextlib.suppress(OSError):
                    os.unlink(temporary)
                if not reclaim_space(error):
                    raise
        failpoint(f"{failpoint_prefix}.before_dir_fsync")
        sync_directory(path.parent)
        failpoint(f"{failpoint_prefix}.done")


class DirectoryLock:
    """An exclusive flock on a file in a folder; the kernel releases it however the process ends."""

    def __init__(self, path: Path, wait_s: float = 0.0) -> None:
        """Takes the lock, waiting up to `wait_s` seconds for another holder to go.

        Raises:
            Unavailable: another process still holds it; its id is in the message.
            FatalError: the lock file cannot be opened.
        """
        self._path = path
        with fatal_on_os_error("open", path):
            self._descriptor: int | None = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            self._acquire(self._descriptor, wait_s)
        except BaseException:
            self.release()
            raise

    def _acquire(self, descriptor: int, wait_s: float) -> None:
        deadline = time.monotonic() + wait_s
        while True:
            with fatal_on_os_error("lock", self._path):
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    pass  # held elsewhere: an answer, not an I/O error
                else:
                    os.truncate(descriptor, 0)
                    os.pwrite(descriptor, b"%d\n" % os.getpid(), 0)
                    return
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0:
                raise self._refusal(descriptor, wait_s)
            # flock knows no timeout, and an alarm would need the main thread: so this is a poll.
            time.sleep(min(_LOCK_POLL_S, remaining_s))

    def _refusal(self, descriptor: int, wait_s: float) -> Unavailable:
        holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip() or "unknown"
        return Unavailable(
            f"{str(self._path.parent)!r} is in use by process {holder} (waited {wait_s:g} s)",
            next_step="stop the other node process, or give this node a data directory of its own",
        )

    def release(self) -> None:
        """Releases the lock. May be called again."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
