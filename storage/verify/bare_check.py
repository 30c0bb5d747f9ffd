"""Reads everything that the refs of a bare repository reach, with dulwich.

It uses none of our readers of packs, so that a second implementation checks our files.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from dulwich.object_store import DiskObjectStore
from dulwich.objects import S_ISGITLINK, Commit, ObjectID, Tag, Tree, object_header, parse_tree

from quorepo.storage.objectformat import ObjectFormat

# dulwich's own parser refuses some old commits that git takes.
_HEADER_IDS = re.compile(rb"^(?:tree|parent|object) ([0-9a-f]{40,64})$", re.MULTILINE)


def first_fault(
    folder: Path, refs: Iterable[tuple[bytes, bytes]], object_format: ObjectFormat
) -> str:
    """The first object that is missing or damaged, in words; empty if the repository is whole.

    `refs` are names with their raw ids.
    """
    store = DiskObjectStore(folder / "objects", object_format=object_format.dulwich)
    with contextlib.closing(store):
        seen: set[bytes] = set()
        for name, tip in refs:
            waiting = [tip.hex().encode()]
            while waiting:
                if (oid := waiting.pop()) in seen:
                    continue
                seen.add(oid)
                try:
                    kind, data = store.get_raw(ObjectID(oid))
                    digest = object_format.new_hash()
                    digest.update(object_header(kind, len(data)))
                    digest.update(data)
                    if digest.hexdigest().encode() != oid:
                        raise ValueError("its bytes have another id")
                    waiting += _referred(kind, data, object_format)
                except Exception as error:  # noqa: BLE001 # damage raises any kind
                    fault = "missing" if isinstance(error, KeyError) else f"unreadable ({error})"
                    return f"object {oid.decode()} of {name.decode(errors='replace')} is {fault}"
    return ""


def _referred(kind: int, data: bytes, object_format: ObjectFormat) -> Iterator[bytes]:
    if kind == Tree.type_num:
        entries = parse_tree(data, object_format.hash_bytes)
        yield from (oid for _name, mode, oid in entries if not S_ISGITLINK(mode))
    elif kind in (Commit.type_num, Tag.type_num):
        yield from _HEADER_IDS.findall(data.partition(b"\n\n")[0])
