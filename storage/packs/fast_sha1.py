"""Provides the optional library sha1dc: SHA-1 with collision detection, about as fast as hashlib's.

Importing this module raises ImportError where the library is not installed.
"""

from __future__ import annotations

import collections.abc

# Version 0.1.0 imports `Buffer` for an annotation, and Python 3.11 lacks that name.
_LACKS_BUFFER = not hasattr(collections.abc, "Buffer")
if _LACKS_BUFFER:
    vars(collections.abc)["Buffer"] = bytes
try:
    from sha1dc import Sha1CollisionError, sha1
finally:
    if _LACKS_BUFFER:
        del vars(collections.abc)["Buffer"]

__all__ = ["Sha1CollisionError", "sha1"]
