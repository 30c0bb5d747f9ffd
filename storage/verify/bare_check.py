"""Checks with dulwich that a bare repository has everything that its refs reach.

It uses none of our readers of packs, so that a second implementation checks our files.

A walk from the refs resolves the same delta chains again and again. So the packs are first read
delta by delta. If every object is intact and names only objects that are there, the repository is
whole. Only otherwise does the walk find out whether a ref reaches the fault.
"""

import contextlib
import functools
import mmap
import re
from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from dulwich.object_store import DiskObjectStore
from dulwich.objects import (
    S_ISGITLINK,
    Commit,
    ObjectID,
    RawObjectID,
    Tag,
    Tree,
    object_header,
    parse_tree,
)
from dulwich.pack import DELTA_TYPES, Pack, apply_delta, unpack_object_at

from quorepo.storage.objectformat import ObjectFormat

# dulwich's own parser refuses some old commits that git takes.
_HEADER_IDS = re.compile(rb"^(?:tree|parent|object) ([0-9a-f]{40,64})$", re.MULTILINE)
# Up to eight entries of a tree, or else the malformed rest.
_TREE_PIECE = rb"(?:[^\0]*+\0.{%d}){1,8}+|.+"
_RECENT_BYTES_MAX = 8 * 1024 * 1024  # of pieces
_INFLATE_STEP_BYTES = 2048  # zlib copies what follows an entry in its last step


def first_fault(
    folder: Path, refs: Sequence[tuple[bytes, bytes]], object_format: ObjectFormat
) -> str:
    """Describes the first missing or damaged object that `refs` reach in the bare repository
    `folder`; returns "" if it is intact.

    `refs` are names with their raw ids.
    """
    store = DiskObjectStore(folder / "objects", object_format=object_format.dulwich)
    with contextlib.closing(store):
        if _are_packs_whole(store, [tip for _name, tip in refs], object_format):
            return ""
        return _first_reached_fault(store, refs, object_format)


def _are_packs_whole(
    store: DiskObjectStore, tips: Iterable[bytes], object_format: ObjectFormat
) -> bool:
    """Returns whether all objects are intact, and all that they and `tips` name is stored."""
    needed = _NeededIds(tips, object_format)
    try:
        for pack in store.packs:
            unread = len(pack.index)
            for offset, kind, data in _objects_of(pack):
                oid = _id_of(kind, data, object_format)
                if pack.index.object_offset(oid) != offset:
                    return False
                needed.ids.discard(oid.hex().encode())  # saves memory; it may be named again
                needed.add_from(kind, data)
                unread -= 1
            if unread:  # deltas that lead to no whole object
                return False

        for pack in store.packs:
            needed.ids.difference_update(pack.index)
    except Exception:  # noqa: BLE001 # damage raises any kind, and the walk reports it
        return False
    return not needed.ids


class _NeededIds:
    """Collects the hex ids that objects refer to.

    The versions of a tree share most entries. So trees are cut into pieces of a few entries, and a
    piece that was seen recently is not parsed again.
    """

    def __init__(self, tips: Iterable[bytes], object_format: ObjectFormat) -> None:
        self.ids = {tip.hex().encode() for tip in tips}
        self._format = object_format
        self._pieces_of = re.compile(_TREE_PIECE % object_format.hash_bytes, re.DOTALL).findall
        self._recent: set[bytes] = set()
        self._recent_bytes = 0

    def add_from(self, kind: int, data: bytes) -> None:
        """Adds the ids that an object refers to."""
        if kind == Tree.type_num:
            data = self._new_entries(data)
        self.ids.update(_referred(kind, data, self._format))

    def _new_entries(self, tree: bytes) -> bytes:
        """Returns a tree without the pieces that were seen recently."""
        if self._recent_bytes > _RECENT_BYTES_MAX:
            self._recent.clear()
            self._recent_bytes = 0
        pieces = [piece for piece in self._pieces_of(tree) if piece not in self._recent]
        self._recent.update(pieces)
        entries = b"".join(pieces)
        self._recent_bytes += len(entries)
        return entries


def _objects_of(pack: Pack) -> Iterator[tuple[int, int, bytes]]:
    """Yields the offset, type and content of a pack's objects, each delta soon after its base.

    dulwich's `DeltaChainIterator` has the same order, but inflates all objects twice.
    """
    with (
        open(pack.data.path, "rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as contents,
    ):
        entry_at = functools.partial(
            unpack_object_at,
            contents,
            hash_func=pack.object_format.hash_func,
            zlib_bufsize=_INFLATE_STEP_BYTES,
        )

        whole: list[int] = []
        deltas: dict[int, array[int]] = defaultdict(lambda: array("Q"))  # by their base's offset
        for _oid, offset, _crc32 in pack.index.iterentries():
            if contents[offset] >> 4 & 7 not in DELTA_TYPES:
                whole.append(offset)
            elif isinstance(base := entry_at(offset)[0].delta_base, int):
                deltas[offset - base].append(offset)
            else:
                deltas[pack.index.object_offset(RawObjectID(base or b""))].append(offset)

        for root in sorted(whole):
            entry = entry_at(root)[0]
            kind, data = entry.pack_type_num, b"".join(entry.decomp_chunks)
            yield root, kind, data

            pending = [(offset, data) for offset in deltas.pop(root, ())]
            while pending:
                offset, data = pending.pop()
                data = b"".join(apply_delta(data, entry_at(offset)[0].decomp_chunks))
                yield offset, kind, data
                pending += [(child, data) for child in deltas.pop(offset, ())]


def _first_reached_fault(
    store: DiskObjectStore, refs: Iterable[tuple[bytes, bytes]], object_format: ObjectFormat
) -> str:
    """Walks from each ref, and describes the first object that is missing or damaged."""
    seen: set[bytes] = set()
    for name, tip in refs:
        waiting = [tip.hex().encode()]
        while waiting:
            if (oid := waiting.pop()) in seen:
                continue
            seen.add(oid)
            try:
                kind, data = store.get_raw(ObjectID(oid))
                if _id_of(kind, data, object_format).hex().encode() != oid:
                    raise ValueError("its bytes have another id")
                waiting += _referred(kind, data, object_format)
            except Exception as error:  # noqa: BLE001 # damage raises any kind
                fault = "missing" if isinstance(error, KeyError) else f"unreadable ({error})"
                return f"object {oid.decode()} of {name.decode(errors='replace')} is {fault}"
    return ""


def _id_of(kind: int, data: bytes, object_format: ObjectFormat) -> RawObjectID:
    digest = object_format.new_hash()
    digest.update(object_header(kind, len(data)))
    digest.update(data)
    return RawObjectID(digest.digest())


def _referred(kind: int, data: bytes, object_format: ObjectFormat) -> list[bytes]:
    """Returns the hex ids that an object names, except those of submodules."""
    if kind == Tree.type_num:
        entries = parse_tree(data, object_format.hash_bytes)
        return [oid for _name, mode, oid in entries if not S_ISGITLINK(mode)]
    if kind in (Commit.type_num, Tag.type_num):
        return _HEADER_IDS.findall(data.partition(b"\n\n")[0])
    return []
