"""Tunes the garbage collector for processes that import much.

By default Python looks for cycles after 700 new objects, sometimes scans all objects, and scans
them several times at the exit. With all of quorepo imported, a full scan stops the process for
50 ms. These scans find almost nothing, and take a third of a command's time.
"""

from __future__ import annotations

import atexit
import gc

_NEW_OBJECTS_MAX = 50_000  # a few MB
_YOUNGER_COLLECTIONS = 20


def collect_seldom() -> None:
    """Makes collections rare, and skips those of the exit. Called before the large imports."""
    gc.set_threshold(_NEW_OBJECTS_MAX, _YOUNGER_COLLECTIONS, _YOUNGER_COLLECTIONS)
    atexit.register(gc.freeze)


def freeze_imports() -> None:
    """Exempts all present objects from collections, because they live as long as the process.
    Called once, when everything is imported."""
    gc.freeze()
