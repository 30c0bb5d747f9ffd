"""Packs that somebody could not read, for the scrub (`cluster/packs/scrub.py`) to look at now, not
in a week.

Owns the folder in which any process of a node leaves their names. Must not judge: a pack may be
gone because a transaction took it out.
"""

from __future__ import annotations

import contextlib
import logging

from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.logs import fields

__all__ = ["suspect", "take_suspects"]

log = logging.getLogger(__name__)


def suspect(layout: GroupLayout, digest: bytes) -> None:
    """Leaves the name of a pack. Raises nothing: the reader has an error to tell already."""
    try:
        layout.suspects.mkdir(mode=0o700, parents=True, exist_ok=True)
        (layout.suspects / digest.hex()).touch()
    except OSError as error:
        log.warning("a damaged pack was not noted", extra=fields(pack=digest, error=str(error)))


def take_suspects(layout: GroupLayout) -> set[bytes]:
    """The names that were left since the last call. Raises OSError."""
    if not layout.suspects.is_dir():
        return set()
    taken = set()
    for path in layout.suspects.iterdir():
        with contextlib.suppress(ValueError):  # somebody else's file
            taken.add(bytes.fromhex(path.name))
            path.unlink()
    return taken
