"""Caches results that web pages compute. The keys contain object ids, so a result never becomes
stale.

A page reads this cache only after it has checked that the visitor may see the commit.
"""

from collections.abc import Hashable

from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.storage.caches import BytesCache


class ResultCache[T](BytesCache[Hashable, T]):
    """A cache of one kind of result that web pages compute. Only the event loop uses it."""

    def __init__(self, memory: MemoryCaches, bytes_max: int) -> None:
        super().__init__(memory.limit(bytes_max))
        memory.on_erasure(self.clear)
