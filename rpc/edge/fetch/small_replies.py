"""Caches small replies to fetches for clients that send identical requests, as a fleet does.

Such a request is neither parsed nor negotiated, and no file is opened for it: that is most of what
a small fetch costs. Owns which replies are kept, and their total size. The caller's key must name
all that the reply depends on, what the client may see included.
"""

from __future__ import annotations

import dataclasses
from collections import OrderedDict

from quorepo.storage.git.fetch_request import FetchRequest

Key = tuple[bytes, int, bytes]  # digest of what may be seen, version of the protocol, request
_OVERHEAD_BYTES = 1000  # of one reply besides its bytes and its request's


@dataclasses.dataclass(frozen=True, slots=True)
class SmallReply:
    """All bytes of an answer, and what is told of it."""

    request: FetchRequest
    data: bytes
    pack_bytes: int


class SmallReplies:
    """Least recently used first out; for the event loop."""

    def __init__(self, bytes_max: int) -> None:
        """`bytes_max`: `limits.fetch_replies_bytes_max`; 0 keeps none."""
        self._bytes_max = bytes_max
        self._bytes = 0
        self._replies: OrderedDict[Key, SmallReply] = OrderedDict()

    @property
    def bytes_held(self) -> int:
        """The size of all kept replies, their requests included."""
        return self._bytes

    def get(self, key: Key) -> SmallReply | None:
        """The reply to exactly these bytes."""
        reply = self._replies.get(key)
        if reply is not None:
            self._replies.move_to_end(key)
        return reply

    def clear(self) -> None:
        """Drops all replies."""
        self._replies.clear()
        self._bytes = 0

    def put(self, key: Key, reply: SmallReply) -> None:
        """Keeps a reply, and drops old ones to make room."""
        if key in self._replies:
            return
        self._replies[key] = reply
        self._bytes += _size(key, reply)
        while self._bytes > self._bytes_max:
            self._bytes -= _size(*self._replies.popitem(last=False))


def _size(key: Key, reply: SmallReply) -> int:
    return _OVERHEAD_BYTES + len(key[2]) + len(reply.data)
