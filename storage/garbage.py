"""Tunes the garbage collector for long-running processes.

By default Python looks for cycles after 700 new objects, and sometimes scans all objects. With all
of quorepo imported, a full scan stops the process for 50 ms.
"""

from __future__ import annotations

import gc

_NEW_OBJECTS_MAX = 50_000  # a few MB
_YOUNGER_COLLECTIONS = 20


def spare_what_stays() -> None:
    """What there is now lives as long as the process: no collection looks at it again. Called once,
    when everything is imported."""
    gc.freeze()
    gc.set_threshold(_NEW_OBJECTS_MAX, _YOUNGER_COLLECTIONS, _YOUNGER_COLLECTIONS)
