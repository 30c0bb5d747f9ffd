"""A TCP load balancer as simple as a Service of Kubernetes: it never tries a second node."""

import contextlib
import itertools
import math
import socket
import threading
from collections.abc import Callable, Sequence
from typing import Self


class Balancer:
    """Gives each connection to the next of `targets()`, which are HOST:PORT. A context manager.

    After `hold_after` bytes, a client's further bytes wait for `release`, as on a slow line.
    """

    def __init__(self, targets: Callable[[], Sequence[str]], hold_after: float = math.inf) -> None:
        self._targets, self._hold_after = targets, hold_after
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._accepting = threading.Thread(target=self._accept, daemon=True)
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.holding, self.release = threading.Event(), threading.Event()

    def __enter__(self) -> Self:
        self._accepting.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.release.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._accepting.join()
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # the listener was shut down
            for turn in itertools.count():
                client, _ = self._listener.accept()
                threading.Thread(target=self._relay, args=(client, turn), daemon=True).start()

    def _relay(self, client: socket.socket, turn: int) -> None:
        with client, contextlib.suppress(ConnectionRefusedError):  # the client sees the failure
            targets = self._targets()
            host, _, port = targets[turn % len(targets)].rpartition(":")
            with socket.create_connection((host, int(port))) as node:
                back = threading.Thread(target=self._copy, args=(node, client), daemon=True)
                back.start()
                self._copy(client, node, self._hold_after)
                back.join()

    def _copy(self, source: socket.socket, sink: socket.socket, left: float = math.inf) -> None:
        with contextlib.suppress(OSError):  # one side is gone
            while data := source.recv(16384):
                if (left := left - len(data)) < 0:
                    self.holding.set()
                    self.release.wait()
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)
