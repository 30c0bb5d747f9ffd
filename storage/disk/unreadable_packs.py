"""Records unreadable packs, so that the scrub (`cluster/packs/scrub.py`) checks them immediately.

Any process of a node can leave a pack's name in the folder of suspects. A suspect need not be
damaged: a transaction may have removed it.
"""

import contextlib
import logging
import os
from pathlib import Path

from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.presence import is_dir
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)


def note_unreadable(layout: GroupLayout, digest: bytes) -> None:
    """Reports an unreadable pack to the scrub, by a marker file. Never raises, because the reader
    already has an error to report."""
    try:
        layout.suspects.mkdir(mode=0o700, parents=True, exist_ok=True)
        (layout.suspects / digest.hex()).touch()
    except OSError as error:
        log.warning(
            "could not report a damaged pack to the scrub",
            extra=fields(pack=digest, error=str(error)),
        )


def take_unreadable(layout: GroupLayout) -> set[bytes]:
    """Returns the digests of the packs that readers have reported as unreadable, and deletes the
    marker files of those reports. Raises OSError.
    """
    if not is_dir(layout.suspects, on_error=False):
        return set()
    taken = set()
    for path in layout.suspects.iterdir():
        with contextlib.suppress(ValueError):  # not a file of quorepo
            taken.add(bytes.fromhex(path.stem))
            if not path.suffix:  # an `unmapped_marker` stays until its pack is intact
                path.unlink()
    return taken


def unmapped_marker(layout: GroupLayout, digest: bytes) -> Path:
    """Returns the path of the marker file that forbids mmap of a pack, because a read of its
    mapping has killed a process.
    """
    return layout.suspects / f"{digest.hex()}.unmapped"


def expire_open_files(layout: GroupLayout) -> None:
    """Makes all processes reopen their packs and derived files, and rebuild their cached responses.

    They compare the folder's timestamp (`pack_set.last_repair_ns`). Raises OSError.
    """
    layout.damaged.mkdir(mode=0o700, exist_ok=True)
    os.utime(layout.damaged)
