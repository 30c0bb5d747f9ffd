"""Opens packs in advance, so that the event loop can read them without blocking.

The first read of a pack may wait for the disk and build offset tables. The event loop may open only
the few newest small packs; any other unopened pack moves the read to a thread
(`read_budget.leave_event_loop`).
"""

from collections.abc import Sequence

from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile

# Tables of offsets take 16 bytes for each object, as long as its pack is open.
_OBJECTS_OPEN_MAX = 200_000
_OPENED_AT_ONCE_MAX = 3
_OPENED_AT_ONCE_BYTES_MAX = 256 * 1024


def open_newest(objects: PackSet, sizes: Sequence[int]) -> bool:
    """Opens a repository's not yet opened packs if they are few and small, as after recent pushes,
    and returns False otherwise. `sizes` has the bytes of every pack.
    """
    both = zip(objects.packs, sizes, strict=True)
    missing = [(pack, size) for pack, size in both if not pack.shared.is_open]
    total = sum(size for _, size in missing)
    if len(missing) > _OPENED_AT_ONCE_MAX or total > _OPENED_AT_ONCE_BYTES_MAX:
        return False
    for pack, _ in missing:
        _open(pack)
    return True


def may_open(objects: PackSet) -> bool:
    """Returns whether the packs have so few objects that opening all of them needs little memory.
    It opens their indexes, so call it in a thread.
    """
    return sum(pack.object_count for pack in objects.packs) <= _OBJECTS_OPEN_MAX


def open_packs(objects: PackSet) -> None:
    """Opens all unopened packs. Call it in a thread."""
    for pack in objects.packs:
        if not pack.shared.is_open:
            _open(pack)


def _open(pack: PackFile) -> None:
    if pack.object_count:
        first = next(iter(pack.iter_offsets()))
        pack.slice(first, pack.end_of(first))
    pack.shared.is_open = True
