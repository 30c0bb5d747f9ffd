"""Packs the objects that a ref's new value needs from another repository.

The pack gets each object that the tip reaches and the target lacks, and no other object, not even
as the base of a delta.
"""

import errno
import io
import os
from typing import BinaryIO

from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import StorageFull
from quorepo.storage.git.builder.pack_output import HEADER_BYTES, PackOptions
from quorepo.storage.git.builder.pack_writer import write_pack
from quorepo.storage.git.builder.selection import Selection
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_graph import parse_commit
from quorepo.storage.git.tables.commit_reader import tree_entry_pattern
from quorepo.storage.limits import StorageLimits, exceeded
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TAG, TREE

_READ_BYTES = 1024 * 1024


def write_needed_objects(
    file: BinaryIO, objects: NewObjects, tip: bytes, usable: PackSet, disk: DiskReserve,
    limits: StorageLimits,
) -> int:  # fmt: skip
    """Writes one pack with the objects that an operation created and those that `tip` needs from
    another repository. Returns how many objects it has.

    `objects` reads both repositories. `usable` are the objects that the target may use.
    Raises LimitExceeded, StorageFull.
    """

    def check_size(_done: int, _total: int) -> None:
        if (size := file.tell()) > limits.push_bytes_max:
            raise exceeded(limits, "push_bytes_max", f"the objects to copy have over {size} bytes")
        disk.check_new()

    selection, new = _needed(objects, tip, usable, limits), io.BytesIO()
    count = len(selection) + objects.write_pack(new)
    try:
        write_pack(file, selection, PackOptions(), check_size)
        if count > len(selection):
            _append(file, new.getvalue(), count, objects.packs)
        file.flush()
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise StorageFull(f"no disk space for the objects to copy: {error.strerror}") from error
        raise
    return count


def _needed(objects: NewObjects, tip: bytes, usable: PackSet, limits: StorageLimits) -> Selection:
    """Selects the stored objects that `tip` reaches and the target (`usable`) lacks. The walk stops
    at the target's objects, because the target has all that they reach."""
    stored, width = objects.packs, usable.object_format.hash_bytes
    entries = tree_entry_pattern(width).findall
    needed: list[bytes] = []
    seen: set[bytes] = set()
    seen_entries: set[tuple[bytes, bytes]] = set()
    pending = [(tip, stored.object_type(tip) if tip in stored else COMMIT)]
    while pending:
        oid, kind = pending.pop()
        if oid in seen:
            continue
        seen.add(oid)
        if oid in usable:
            continue
        if oid in stored:
            needed.append(oid)
        if len(needed) > limits.push_objects_max:
            raise exceeded(limits, "push_objects_max", "the revision needs more objects")
        content = b"" if kind == BLOB else objects.get(oid)[1]
        if kind == COMMIT:
            commit = parse_commit(content, oid, width)
            pending += [*((parent, COMMIT) for parent in commit.parents), (commit.tree, TREE)]
        elif kind == TREE:
            fresh = set(entries(content)) - seen_entries
            seen_entries |= fresh
            # A submodule's commit belongs to a third repository, even if the source stores it.
            pending += [(entry, KIND_OF[mode]) for mode, entry in fresh if KIND_OF[mode] != COMMIT]
        elif kind == TAG:
            target = bytes.fromhex(content[7 : 7 + 2 * width].decode())
            pending.append((target, stored.object_type(target)))
    selection = Selection(stored)
    selection.add(needed)
    return selection


def _append(file: BinaryIO, pack: bytes, count: int, packs: PackSet) -> None:
    """Adds the entries of `pack` to the pack in `file`, which then has `count` entries."""
    width, hasher = packs.object_format.hash_bytes, packs.object_format.new_hash()
    file.seek(-width, os.SEEK_END)
    file.write(pack[HEADER_BYTES:-width])
    file.truncate()
    file.seek(HEADER_BYTES - 4)
    file.write(count.to_bytes(4, "big"))
    file.seek(0)
    while piece := file.read(_READ_BYTES):
        hasher.update(piece)
    file.write(hasher.digest())
