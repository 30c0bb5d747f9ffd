"""Provides zlib-ng where it is installed, and else the standard library's zlib.

Both inflate the same streams, but they compress differently, and the nodes of a cluster may differ.
So only the bases of thin packs and the objects that the API makes are compressed here: one node
writes them, and all others copy its bytes. Whatever two nodes may each produce, such as an archive
or a bundle, uses the standard zlib.

`zlib.error` from here is not the standard library's class.
"""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import zlib
else:
    try:
        from zlib_ng import zlib_ng as zlib
    except ImportError:
        import zlib

__all__ = ["QUICK_STREAM_START", "compress_quickly", "zlib"]

# The header (RFC 1950) of a fast level with a window of 16 KiB. git always uses 32 KiB.
QUICK_STREAM_START: Final = b"\x68\x43"


def compress_quickly(content: bytes) -> bytes:
    """Compresses an object at a fast zlib level, for a copy that is expected to be replaced soon. A
    merge that keeps the copy recognizes it by `QUICK_STREAM_START`, and compresses it again.
    """
    return zlib.compress(content, level=3, wbits=14)
