"""Passes a node's standard error on to its reader, without ever making a writer wait.

The supervisor puts a pipe in the place of its standard error, and its children inherit that. So
native output and tracebacks pass through here too, and a child's last message outlives the child.
"""

import collections
import contextlib
import fcntl
import itertools
import logging
import os
import re
import select
import socket
import stat
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from quorepo.storage.processes.linux_constants import F_GETPIPE_SZ, F_SETPIPE_SZ
from quorepo.storage.processes.logs import DROPPED_MARK, RELAY_VARIABLE, stream_id, warning_line
from quorepo.storage.processes.sampler import FOLDER_VARIABLE

log = logging.getLogger(__name__)

_ROUTINE = re.compile(rb'(<\d>)?(time=\S+ level=|\{"time":"[^"]+","level":")(debug|info)\b')
_DROPPED = re.compile(DROPPED_MARK.encode() + rb"(\d+)")
_BACKLOG_BYTES_MAX = 4 * 1024 * 1024  # of routine lines, and again of the others
_PIPE_BYTES = 1024 * 1024  # the most that Linux gives any user by default
_LAST_BYTES = 64 * 1024  # of warnings and errors, which a stalled reader still gets at the exit
_BATCH_S = 0.005
_EXIT_WAIT_S = 2.0
_COUNT_NAME = "log-lines-dropped"


def dropped_lines() -> int:
    """Returns how many log lines this process's node has dropped since it started."""
    with contextlib.suppress(KeyError, FileNotFoundError):
        return int(Path(os.environ[FOLDER_VARIABLE], _COUNT_NAME).read_text())
    return 0


@contextlib.contextmanager
def relayed_stderr(data_dir: Path) -> Iterator[None]:
    """Relays the standard error of this process and its new children within the block."""
    if not _may_stall(data_dir):
        yield
        return
    is_journal = os.environ.get("JOURNAL_STREAM") == stream_id(2)
    target, (reading, writing) = os.dup(2), os.pipe()
    _enlarge(writing)
    os.dup2(writing, 2)
    os.close(writing)
    if is_journal:  # the lines still end there, so they keep their priorities
        os.environ["JOURNAL_STREAM"] = stream_id(2)
    os.environ[RELAY_VARIABLE] = f"{stream_id(2)} {fcntl.fcntl(2, F_GETPIPE_SZ)}"
    relay = _Relay(reading, target)
    try:
        yield
    finally:
        os.dup2(target, 2)
        relay.finish()


def _may_stall(data_dir: Path) -> bool:
    """Returns False for a file on the data's file system, which hangs only if the data does."""
    output = os.fstat(2)
    with contextlib.suppress(OSError):  # the start reports an unusable data directory
        data = (data_dir if data_dir.exists() else data_dir.parent).stat()
        return not (stat.S_ISREG(output.st_mode) and output.st_dev == data.st_dev)
    return True


def _enlarge(descriptor: int) -> None:
    """Enlarges the kernel's buffer of a pipe or socket, as far as the system allows."""
    with contextlib.suppress(OSError):
        if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            with socket.socket(fileno=os.dup(descriptor)) as stream:
                stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16 * _PIPE_BYTES)
        else:
            fcntl.fcntl(descriptor, F_SETPIPE_SZ, _PIPE_BYTES)


class _Backlog:
    """A queue of numbered lines that knows its size."""

    def __init__(self) -> None:
        self.lines: collections.deque[tuple[int, bytes]] = collections.deque()
        self._bytes = 0

    def add(self, number: int, line: bytes) -> None:
        self.lines.append((number, line))
        self._bytes += len(line)

    def take(self) -> bytes:
        line = self.lines.popleft()[1]
        self._bytes -= len(line)
        return line

    def trim(self, bytes_max: int) -> int:
        """Drops the oldest lines above a size, but never the newest. Returns their number."""
        before = len(self.lines)
        while self._bytes > bytes_max and len(self.lines) > 1:
            self.take()
        return before - len(self.lines)


class _Relay:
    """Two threads: one empties the pipe, and one waits for the log's reader."""

    def __init__(self, source: int, target: int) -> None:
        self._source, self._target = source, target
        # Separate, so that the lines of ordinary requests cannot displace a crash's message.
        self._routine, self._important = _Backlog(), _Backlog()
        self._changed = threading.Condition()
        self._numbers = itertools.count()
        self._is_closed = False
        self._dropped = self._reported = self._published = 0
        self._writer = threading.Thread(target=self._write_all, name="log-writer", daemon=True)
        self._writer.start()
        threading.Thread(target=self._read_all, name="log-reader", daemon=True).start()

    def finish(self) -> None:
        """Writes the remaining lines, or for a stalled reader only the last important ones."""
        self._writer.join(_EXIT_WAIT_S)
        if self._writer.is_alive():
            with self._changed:
                self._dropped += self._routine.trim(0) + self._important.trim(_LAST_BYTES)
            _enlarge(self._target)  # the kernel keeps them until the reader returns
            self._writer.join(_EXIT_WAIT_S)

    def _read_all(self) -> None:
        rest = b""
        while not self._is_closed:
            data = os.read(self._source, _PIPE_BYTES)
            *lines, rest = (rest + data).split(b"\n")
            if len(rest) > (_PIPE_BYTES if data else 0):
                lines, rest = [*lines, rest], b""
            with self._changed:
                for line in lines:
                    if dropped := _DROPPED.fullmatch(line):
                        self._dropped += int(dropped[1])
                        continue
                    backlog = self._routine if _ROUTINE.match(line) else self._important
                    backlog.add(next(self._numbers), line + b"\n")
                    self._dropped += backlog.trim(_BACKLOG_BYTES_MAX)
                self._is_closed = not data
                self._changed.notify()
            self._publish_count()
            time.sleep(_BATCH_S)  # waking two threads for each line would cost more than the line
        os.close(self._source)

    def _publish_count(self) -> None:
        count, folder = self._dropped, os.environ.get(FOLDER_VARIABLE)
        if folder and count != self._published:
            with contextlib.suppress(OSError):  # on a full disk, the next line retries
                new = Path(folder, f"{_COUNT_NAME}.new")
                new.write_text(str(count))
                new.replace(Path(folder, _COUNT_NAME))
                self._published = count

    def _write_all(self) -> None:
        while data := self._next_lines():
            try:
                while data:
                    try:
                        data = data[os.write(self._target, data) :]
                    except BlockingIOError:  # another user of the stream has set O_NONBLOCK
                        select.select((), (self._target,), ())
            except OSError:  # the reader has gone, or its disk is full
                with self._changed:
                    self._dropped += data.count(b"\n")
                continue
            if not self._routine.lines and (count := self._dropped - self._reported):
                self._reported += count
                # Not through the handler: a thread that blocks with its lock stops the exit.
                line = warning_line(log, "log lines dropped: the output was blocked", lines=count)
                with self._changed:
                    self._important.add(next(self._numbers), line.encode())

    def _next_lines(self) -> bytes:
        """Waits for the oldest lines, as many as a pipe takes in one piece. Empty at the end."""
        backlogs, data = (self._routine, self._important), b""
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or any(one.lines for one in backlogs))
            while waiting := [one for one in backlogs if one.lines]:
                oldest = min(waiting, key=lambda one: one.lines[0])
                if data and len(data) + len(oldest.lines[0][1]) > select.PIPE_BUF:
                    break
                data += oldest.take()
        return data
