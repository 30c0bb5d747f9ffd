"""The template process of a node: it imports a worker's modules once, and forks the workers.

    python -m quorepo.storage.worker_template

The imports take a quarter of a second, and a fork a few milliseconds. A fork is safe only here,
because this process has one thread, and never sees a key or a user's data: it passes a worker's
pipes on unread. storage/workers/forked_process.py is its client, and describes the protocol.

A worker dies with this process, and is killed when its client disconnects.
"""

import contextlib
import importlib
import os
import selectors
import signal
import socket
import sys
from typing import Final, NamedTuple, cast

from quorepo.storage.processes import heartbeat
from quorepo.storage.processes.garbage import freeze_imports, reduce_gc_frequency, release_memory
from quorepo.storage.processes.logs import LogLevel
from quorepo.storage.processes.process import die_with_parent, report_listening
from quorepo.storage.processes.sampler import FOLDER_VARIABLE
from quorepo.storage.workers.forked_process import NUMBER, SOCKET_NAME

# The most frequent jobs. Each further module costs an idle node memory.
_PRELOADED: Final = (
    "quorepo.storage.verify.ingest_job",
    "quorepo.storage.maintenance.maintenance_jobs",
    "quorepo.storage.history.history_jobs",
    "quorepo.storage.history.rules.rule_jobs",
)
_PIPES: Final = 3  # standard input, output and error
_REQUEST_BYTES_MAX: Final = 16


class _Request(NamedTuple):
    """What a client gives a new worker."""

    log_level: LogLevel
    pipes: list[int]


class _Template:
    """Forks a worker for each client, and reports its exit."""

    def __init__(self, listener: socket.socket) -> None:
        self._listener = listener
        self._clients: dict[socket.socket, int] = {}  # with the ids of their workers, or 0 so far
        self._signals, self._wakeup = socket.socketpair()
        self._selector = selectors.PollSelector()  # an epoll set would be shared with the workers
        self._selector.register(listener, selectors.EVENT_READ)
        self._selector.register(self._signals, selectors.EVENT_READ)

        self._wakeup.setblocking(False)
        signal.set_wakeup_fd(self._wakeup.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)

    def serve(self) -> _Request:
        """Serves clients forever. It returns only in a new worker."""
        while True:
            heartbeat.beat()
            self._report_exits()
            for key, _ in self._selector.select(heartbeat.WAKE_S):
                if request := self._handle(cast(socket.socket, key.fileobj)):
                    return request

    def _handle(self, ready: socket.socket) -> _Request | None:
        if ready is self._signals:
            ready.recv(4096)
        elif ready is self._listener:
            client, _ = ready.accept()
            self._clients[client] = 0
            self._selector.register(client, selectors.EVENT_READ)
        elif pid := self._clients[ready]:  # a client sends nothing more, so it hung up
            os.kill(pid, signal.SIGKILL)
            self._disconnect(ready)
        else:
            return self._fork_for(ready)
        return None

    def _fork_for(self, client: socket.socket) -> _Request | None:
        """Reads a client's request, and starts its worker. Returns the request in that worker."""
        pipes: list[int] = []
        # At a limit of files or processes, the client is disconnected, and reports the failure.
        with contextlib.suppress(OSError):
            level, pipes, _, _ = socket.recv_fds(client, _REQUEST_BYTES_MAX, _PIPES)
            if len(pipes) == _PIPES:
                self._clients[client] = os.fork()
                if not self._clients[client]:
                    return _Request(cast(LogLevel, level.decode()), pipes)

        for pipe in pipes:
            os.close(pipe)
        if pid := self._clients[client]:
            _send(client, pid)
        else:
            self._disconnect(client)
        return None

    def _report_exits(self) -> None:
        with contextlib.suppress(ChildProcessError):  # no worker is left
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                pid, status = ended
                for client in [one for one, its in self._clients.items() if its == pid]:
                    _send(client, os.waitstatus_to_exitcode(status))
                    self._disconnect(client)

    def _disconnect(self, client: socket.socket) -> None:
        del self._clients[client]
        self._selector.unregister(client)
        client.close()

    def close(self) -> None:
        """Drops all that a worker must not inherit."""
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.set_wakeup_fd(-1)
        for each in (self._listener, self._signals, self._wakeup, *self._clients):
            each.close()
        heartbeat.disconnect_heartbeat()


def _send(client: socket.socket, number: int) -> None:
    with contextlib.suppress(ConnectionError):  # it hung up, which the next poll shows
        client.sendall(NUMBER.pack(number))


def _listen() -> socket.socket:
    path = os.path.join(os.environ[FOLDER_VARIABLE], SOCKET_NAME)
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)  # of a former template

    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(path)
    listener.listen()
    return listener


def main() -> int:
    """Runs the fork server: imports the modules that workers need, and then forks a worker process
    for each request until it is killed. In a worker, it returns that worker's exit code.
    """
    die_with_parent()
    heartbeat.connect_heartbeat()
    os.chdir("/")
    listener = _listen()  # first, so that early clients wait for the imports
    report_listening()

    reduce_gc_frequency()
    from quorepo.storage import worker

    for module in _PRELOADED:
        importlib.import_module(module)
    release_memory()
    freeze_imports()  # a collection in a worker would copy the shared pages

    template_pid = os.getpid()
    template = _Template(listener)
    request = template.serve()

    template.close()
    for standard, pipe in enumerate(request.pipes):
        os.dup2(pipe, standard)
        os.close(pipe)
    return worker.main(template_pid, request.log_level)


if __name__ == "__main__":
    sys.exit(main())
