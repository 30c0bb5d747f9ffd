"""Keeps a marker file for each pack that says whether a repack has searched its objects for deltas.

It holds one number: the bytes of the pack, or of all packs in a search that saved too little to
replace them. It is 0 if a merge had no time for the whole search. A lost or wrong file only repeats
or puts off a search, so it has no checksum.
"""

from pathlib import Path

from quorepo.storage.disk.layout import SEARCHED_KIND, GroupLayout, derived_path
from quorepo.storage.git.tables.derived import stage_derived, write_derived
from quorepo.storage.packs.packfile import PackFile

_PACK_BYTES_MIN = 32 * 1024  # a smaller pack is searched faster than one more file is replicated


def searched_bytes(pack_path: Path, digest: bytes) -> int | None:
    """Returns how many bytes of packs the last repack of this pack searched for better deltas,
    according to its marker file; None if that is missing or unreadable.
    """
    try:
        return int(derived_path(pack_path, digest, SEARCHED_KIND).read_bytes())
    except OSError, ValueError:
        return None


def mark_searched(pack: PackFile, all_bytes: int) -> None:
    """Writes a marker file, on this node only, which says that a repack has already searched a
    stored pack for better deltas.
    """
    write_derived(pack, SEARCHED_KIND, b"%d\n" % all_bytes)


def stage_searched(layout: GroupLayout, digest: bytes, pack_bytes: int, *, is_done: bool) -> None:
    """Writes a marker file which says whether the repack that built a pack in quarantine finished
    its search for better deltas. The mark is replicated.
    """
    if pack_bytes >= _PACK_BYTES_MIN:
        stage_derived(layout, digest, SEARCHED_KIND, b"%d\n" % (pack_bytes if is_done else 0))
