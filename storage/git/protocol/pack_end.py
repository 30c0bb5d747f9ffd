"""Finds the end of a pack in a stream, by its trailer: the hash of all bytes before it.

git ignores whatever follows a pushed pack, and some libraries do send a flush or a newline there.
"""

from quorepo.storage.objectformat import ObjectFormat


class PackEnd:
    """Hashes a stream that begins with a pack, and finds the pack's trailer near its end."""

    def __init__(self, object_format: ObjectFormat, extra_bytes_max: int) -> None:
        """A failed search costs one hash for each of the `extra_bytes_max` bytes."""
        self._hasher = object_format.new_hash()
        self._trailer_bytes = object_format.hash_bytes
        self._tail_bytes_max = object_format.hash_bytes + extra_bytes_max
        self._tail = b""  # not hashed yet, because the trailer may begin anywhere in it

    def feed(self, piece: bytes) -> None:
        """Consumes the next chunk of the stream in which the pack's trailing checksum is
        searched.
        """
        held = self._tail + piece
        self._hasher.update(memoryview(held)[: -self._tail_bytes_max])
        self._tail = held[-self._tail_bytes_max :]

    def extra_bytes(self) -> int | None:
        """Returns how many bytes follow the trailer, or None if no trailer was found."""
        last_start = len(self._tail) - self._trailer_bytes
        for start in range(last_start, -1, -1):
            hasher = self._hasher.copy()
            hasher.update(self._tail[:start])
            if self._tail.startswith(hasher.digest(), start):
                return last_start - start
        return None
