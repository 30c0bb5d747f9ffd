"""Caches small fetch responses in memory, for many clients that send identical requests.

Such a request is neither parsed nor negotiated, and no file is opened for it: that is most of what
a small fetch costs. The caller's key must cover all that the response depends on, including what
the client may see.
"""

import dataclasses

from quorepo.storage.caches import BytesCache
from quorepo.storage.git.protocol.fetch_request import FetchRequest

# The digest of what may be seen, the last repair of a file, the protocol version, and the request.
Key = tuple[bytes, int, int, bytes]


@dataclasses.dataclass(frozen=True, slots=True)
class SmallReply:
    """The whole response to a small fetch, with its parsed request and the size of its pack."""

    request: FetchRequest
    data: bytes
    pack_bytes: int


class SmallReplies(BytesCache[Key, SmallReply]):
    """A memory cache of small fetch responses. Only the event loop may use it."""

    def put(self, key: Key, reply: SmallReply) -> None:
        """Caches a response, and evicts old ones if the cache is full."""
        self.keep(key, reply, len(key[-1]) + len(reply.data))
