"""Gets a worker process from the node's fork server, the *template* (storage/worker_template.py),
and controls it.

Each worker has its own connection to the template. The client sends the log level and the worker's
three pipes. The template answers with the process id, and later with the exit code. If the
connection ends before that, the worker is killed, whichever side has ended it.
"""

import asyncio
import contextlib
import os
import signal
import socket
import struct
from typing import Final

from quorepo.storage.processes.logs import level_of_workers

SOCKET_NAME: Final = "workers.sock"  # in the node's runtime folder
NUMBER: Final = struct.Struct("i")

# What a worker may see of the node's environment: nothing secret, nothing that steers it.
WORKER_VARIABLES: Final = (
    "HOME",
    "LANG",
    "LC_ALL",
    "LD_LIBRARY_PATH",
    "PATH",
    "PYTHONPATH",
    "QUOREPO_FAILPOINTS",
    "QUOREPO_RUNTIME_DIR",
    "TMPDIR",
    "TZ",
    "VIRTUAL_ENV",
)

_ANSWER_S: Final = 5.0  # the supervisor replaces a hung template only after a minute

_Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class ForkedProcess:
    """A worker that the node's fork server has forked, with the interface of
    `asyncio.subprocess.Process`.
    """

    def __init__(self, template: socket.socket, pid: int, pipes: list[_Streams]) -> None:
        self.pid = pid
        (_, self.stdin), (self.stdout, _), (self.stderr, _) = pipes
        self._writers = [writer for _, writer in pipes]  # they own the sockets
        self._template = template
        self.returncode: int | None = None  # or a negative signal number; None while it runs
        self.has_lost_template = False  # which kills it
        self._has_ended = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(template.fileno(), self.poll)

    @classmethod
    async def start(cls, folder: str) -> ForkedProcess:
        """Asks the node's fork server, whose socket is in `folder`, to fork a worker. Raises
        OSError or TimeoutError.
        """
        with contextlib.ExitStack() as on_failure:
            template = on_failure.enter_context(
                socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
            )
            template.connect(os.path.join(folder, SOCKET_NAME))  # a local socket never waits
            pipes = _send_request(template, on_failure)

            async with asyncio.timeout(_ANSWER_S):
                answer = await asyncio.get_running_loop().sock_recv(template, NUMBER.size)
            if not answer:
                raise ConnectionError("the template has ended, or cannot fork")

            streams = []
            for pipe in pipes:
                reader, writer = await asyncio.open_unix_connection(sock=pipe)
                on_failure.callback(writer.close)
                streams.append((reader, writer))
            on_failure.pop_all()
        return cls(template, NUMBER.unpack(answer)[0], streams)

    def send_signal(self, number: int) -> None:
        """Sends a signal. Raises ProcessLookupError if the process has ended."""
        self.poll()  # the id of an ended process may be another one's by now
        if self.returncode is not None:
            raise ProcessLookupError
        os.kill(self.pid, number)

    def kill(self) -> None:
        """Sends SIGKILL. Raises ProcessLookupError if the process has ended."""
        self.send_signal(signal.SIGKILL)

    async def wait(self) -> None:
        """Closes the pipes of a process whose output has ended, and waits for its exit code."""
        for writer in self._writers:
            writer.close()

        try:
            async with asyncio.timeout(_ANSWER_S):
                await self._has_ended.wait()
        except TimeoutError:
            self._end(-signal.SIGKILL)

    def poll(self) -> None:
        """Updates `returncode` now, without waiting for the event loop. It costs a system call."""
        if self.returncode is not None:
            return
        try:
            answer = self._template.recv(NUMBER.size)
        except BlockingIOError:
            return
        except ConnectionError:
            answer = b""
        self.has_lost_template = not answer
        self._end(NUMBER.unpack(answer)[0] if answer else -signal.SIGKILL)

    def _end(self, returncode: int) -> None:
        if self.returncode is None:
            self.returncode = returncode
            self._loop.remove_reader(self._template.fileno())
            self._template.close()
            self._has_ended.set()


def _send_request(template: socket.socket, on_failure: contextlib.ExitStack) -> list[socket.socket]:
    """Sends the worker's ends of three new pipes, and returns our ends."""
    ours, theirs = [], []
    with contextlib.ExitStack() as sent:
        for _ in range(3):
            one, other = socket.socketpair()
            ours.append(on_failure.enter_context(one))
            theirs.append(sent.enter_context(other).fileno())
        socket.send_fds(template, [level_of_workers().encode()], theirs)
    return ours
