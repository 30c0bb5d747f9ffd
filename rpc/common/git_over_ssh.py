"""Parses the command that a git client runs over SSH, and splits its stream into requests.

HTTP and gRPC carry one request at a time. Over SSH a client waits for the response, and continues
on the same stream. The SSH server and `quorepo transfer` use this module.
"""

import shlex
from collections.abc import Collection
from typing import NamedTuple

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.git.protocol.pktline import (
    DELIM,
    FLUSH,
    RESPONSE_END,
    Marker,
    PktLineReader,
    encode,
)

DONE = encode(b"done\n")
TRANSFERS = ("git-upload-pack", "git-receive-pack")
ARCHIVE = "git-upload-archive"
_MARKERS = {Marker.FLUSH: FLUSH, Marker.DELIM: DELIM, Marker.RESPONSE_END: RESPONSE_END}


def parse_command(command: str, services: Collection[str] = TRANSFERS) -> tuple[str, str]:
    """Returns the service and the path of an SSH command such as `git-upload-pack 'team/app'`.

    Raises:
        InvalidArgument: the command names none of `services`.
    """
    try:
        words = shlex.split(command)
    except ValueError:
        words = []
    if len(words) == 3 and words[0] == "git":
        words = [f"git-{words[1]}", words[2]]
    if len(words) != 2 or words[0] not in services:
        raise InvalidArgument(f"{command[:64]!a} is neither a fetch nor a push of git")
    return words[0], words[1].lstrip("/")


class RequestSplitter:
    """Splits a git client's byte stream at the points where the client waits for a response.

    Pkt-lines come first, then raw bytes.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._reader = PktLineReader()
        self._taken = bytearray()

    @property
    def has_partial_request(self) -> bool:
        """Whether part of a request has arrived without its flush packet, so that an end of the
        input now is an error.
        """
        return bool(self._taken or self._reader.pending_bytes)

    def feed(self, data: bytes) -> None:
        """Appends bytes received from the git client to the buffer."""
        self._reader.feed(data)

    def take(self, *, or_done: bool = False) -> bytes | None:
        """Returns the pkt-lines through the next flush packet; None until they have all arrived.

        With `or_done`, a line `done` ends a section too, as in a fetch of protocol 0 and 1.

        Raises:
            InvalidArgument: the section is too long, or is not made of pkt-lines.
        """
        while (packet := self._reader.next_packet()) is not None:
            whole = _MARKERS[packet] if isinstance(packet, Marker) else encode(packet)
            self._taken += whole
            if packet is Marker.FLUSH or (or_done and whole == DONE):
                section, self._taken = bytes(self._taken), bytearray()
                return section
            if len(self._taken) > self._bytes_max:
                raise InvalidArgument(f"a request of git exceeds {self._bytes_max} bytes")
        return None

    def take_rest(self) -> bytes:
        """Returns and removes the buffered bytes after the last flush packet: a pack's start."""
        return self._reader.take_rest()


class Commands(NamedTuple):
    """A summary of a push's ref commands, which tells whether push options and a pack follow."""

    capabilities: frozenset[bytes]
    creates: bool  # a pack follows; without one git keeps its end open, and waits

    @property
    def has_options(self) -> bool:
        """Whether the client announced push options, which follow the push's ref commands."""
        return b"push-options" in self.capabilities


def read_commands(commands: bytes) -> Commands:
    """Parses a push's ref commands. Raises InvalidArgument for an invalid pkt-line."""
    reader = PktLineReader()
    reader.feed(commands)
    capabilities: frozenset[bytes] = frozenset()
    creates = False
    while isinstance(packet := reader.next_packet(), bytes):
        line, separator, features = packet.rstrip(b"\n").partition(b"\0")
        if separator:
            capabilities = frozenset(features.split())
        words = line.split(b" ", 2)
        creates = creates or (len(words) == 3 and bool(words[1].strip(b"0")))
    return Commands(capabilities, creates)
