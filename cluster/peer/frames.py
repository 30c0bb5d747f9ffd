"""Reads and writes Raft frames on a dedicated one-way TLS connection, on the Raft thread.

Through gRPC a message changes threads three times at either end, and each time waits for the
interpreter: a round of 16 proposals takes 2.6 ms that way and 2.1 ms this way. Owns the layout of
frames in the stream, and what is not written yet.

    frame    bytes that follow u32, RaftFrame
"""

import select
import ssl
import struct
import threading
from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from quorepo.cluster.peer.clients import MESSAGE_BYTES_MAX
from quorepo.internal.v1 import peer_pb2

_LENGTH: Final = struct.Struct(">L")
_RECORD_BYTES: Final = 16 * 1024  # of TLS: `recv` returns one record
_READ_BYTES_MAX: Final = 1024 * 1024  # in one go: others have their turn then
_READ_RECORDS_MAX: Final = 1024  # likewise
_WOULD_BLOCK: Final = (ssl.SSLWantReadError, ssl.SSLWantWriteError)
_CLOSED: Final = "closed by the peer"

OnLost = Callable[[str, str], None]


class _End:
    """The base class for both ends of a direct TLS connection between peers.

    Implements `raft.poller.Connection`.
    """

    def __init__(self, socket: ssl.SSLSocket, on_lost: OnLost) -> None:
        """`on_lost` is called once when the connection ends, unless `stop` ended it. It gets the
        cause, and a detail for the log."""
        self._socket = socket
        self._on_lost = on_lost

    @property
    def done(self) -> bool:
        return self._socket.fileno() < 0

    def fileno(self) -> int:
        return self._socket.fileno()

    def stop(self) -> None:
        self._socket.close()

    def _lose(self, cause: str, detail: str = "") -> None:
        if not self.done:
            self._socket.close()
            self._on_lost(cause, detail or cause)


class FrameWriter(_End):
    """Writes frames of Raft messages to a peer's socket, and buffers what does not fit yet.

    Thread-safe.
    """

    # Signals once whenever there is space again or the connection ends, so no caller has to ask for
    # that.
    events = select.EPOLLIN | select.EPOLLOUT | select.EPOLLET

    def __init__(self, socket: ssl.SSLSocket, backlog_bytes_max: int, on_lost: OnLost) -> None:
        """A peer that leaves more than `backlog_bytes_max` unread loses the connection
        ("overflow")."""
        super().__init__(socket, on_lost)
        self._backlog_bytes_max = backlog_bytes_max
        self._left = bytearray()
        self._full = False
        self._lock = threading.Lock()

    def send(self, frame: bytes) -> None:
        """Sends a RaftFrame, or buffers it while the socket is full; it is lost if the connection
        breaks.
        """
        with self._lock:
            if self.done:
                return
            self._left += _LENGTH.pack(len(frame))
            self._left += frame
            if not self._full:
                self._write()
            if len(self._left) > self._backlog_bytes_max:
                self._lose("overflow")

    def ready(self) -> None:
        """Writes buffered bytes when the socket is ready, and detects a close by the peer."""
        with self._lock:
            try:
                while self._socket.recv(_RECORD_BYTES):
                    pass  # nothing is said this way but that it is over
                self._lose("lost", _CLOSED)
            except _WOULD_BLOCK:
                self._write()
            except OSError as error:
                self._lose("lost", str(error))

    def stop(self) -> None:
        """Closes the socket to the peer."""
        with self._lock:
            super().stop()

    def _write(self) -> None:
        self._full = False
        try:
            while self._left:
                # All that is left, each time: OpenSSL continues with what it was given before.
                with memoryview(self._left) as left:
                    sent = self._socket.send(left)
                del self._left[:sent]
        except _WOULD_BLOCK:
            self._full = True
        except OSError as error:
            self._lose("lost", str(error))


class FrameReader(_End):
    """Reads frames of Raft messages from a peer's socket, and passes each to a callback."""

    events = select.EPOLLIN

    def __init__(
        self,
        socket: ssl.SSLSocket,
        on_frame: Callable[[peer_pb2.RaftFrame], None],
        on_lost: OnLost,
    ) -> None:
        super().__init__(socket, on_lost)
        self._on_frame = on_frame
        self._received = bytearray()
        self._unread = select.poll()  # much cheaper than a `recv` that finds nothing
        self._unread.register(socket, select.POLLIN)

    def ready(self) -> None:
        """Reads from the socket, and passes each complete frame to the callback."""
        ending = self._read()
        self._take()  # also a peer's last frames, which may hand over its leadership
        if ending is not None:
            self._lose("lost", ending)

    def _read(self) -> str | None:
        """Reads the waiting records, so that one sync of the journal covers all their entries.
        Returns why the connection has ended, if it has."""
        enough = len(self._received) + _READ_BYTES_MAX
        try:
            for _ in range(_READ_RECORDS_MAX):
                data = self._socket.recv(_RECORD_BYTES)
                if not data:
                    return _CLOSED
                self._received += data
                if len(self._received) >= enough or not self._unread.poll(0):
                    break
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            return str(error)
        return None

    def _take(self) -> None:
        received, start = self._received, 0
        while len(received) - start >= _LENGTH.size:
            (size,) = _LENGTH.unpack_from(received, start)
            if size > MESSAGE_BYTES_MAX:
                self._lose(f"a frame of {size} bytes")
                return
            end = start + _LENGTH.size + size
            if end > len(received):
                break
            try:
                frame = peer_pb2.RaftFrame.FromString(bytes(received[start + _LENGTH.size : end]))
            except DecodeError:
                self._lose("received an invalid frame")
                return
            self._on_frame(frame)
            start = end
        del received[:start]
