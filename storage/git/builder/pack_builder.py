"""Answers a negotiated fetch: selects objects, writes the pack and reports progress.

`selection.py` selects and `pack_writer.py` writes. This module calls them
in order and cleans up after a failed write.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from quorepo.storage.errors import StorageFull
from quorepo.storage.git.builder.pack_part import part_of_types
from quorepo.storage.git.builder.pack_result import PackResult
from quorepo.storage.git.builder.pack_writer import write_pack
from quorepo.storage.git.builder.selection import select_objects
from quorepo.storage.git.builder.tree_changes import Selection
from quorepo.storage.git.builder.whole_pack import whole_pack_for
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.protocol.filters import ObjectFilter
from quorepo.storage.git.tables.commit_reader import CommitReader

Progress = Callable[[str], None]

_PROGRESS_INTERVAL_S = 0.5
_NO_BLOBS = ObjectFilter(blob_bytes_limit=0)


def build_pack(
    reader: CommitReader,
    request: FetchRequest,
    negotiation: Negotiation,
    tags: Sequence[tuple[bytes, bytes]],
    out: Path,
    progress: Progress | None = None,
    clock: Callable[[], float] = time.monotonic,
    *,
    tips: Sequence[bytes] = (),
    by_reference: bool = False,
) -> PackResult:
    """Write the pack that answers a negotiated request to the new file `out`.

    `tips` are what the client may see; without them every object is selected by itself.
    `by_reference`: stored packs are named in the result instead of copied, and `out` is there only
    if a part of the result lies in it. `progress` gets lines as git's pack-objects writes them, at
    most one per half second. The file is removed when anything fails; it is not synced, since it is
    thrown away after it was sent.
    """
    meter = _Meter(progress, clock)
    selection = select_contents(reader, request, negotiation, tags, tips, meter.enumerating)
    meter.enumerated(len(selection))
    try:
        with out.open("xb", buffering=0) as file:
            result = write_pack(
                file,
                reader.objects,
                selection,
                ofs_delta=request.ofs_delta,
                thin=may_be_thin(request, negotiation),
                by_reference=by_reference,
                written=meter.writing,
            )
        meter.total(result)
    except BaseException as error:
        out.unlink(missing_ok=True)
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise StorageFull(f"no room for the answer: {error.strerror}") from error
        raise
    if all(part.pack is not None for part in result.parts):
        out.unlink()
    return replace(result, exceeds_wants=selection.exceeds_wants)


def may_be_thin(request: FetchRequest, negotiation: Negotiation) -> bool:
    """Whether a thin pack may be sent. A partial clone lacks some delta bases, and
    `Selection.known` accounts for that only with blob:none."""
    is_minded = request.filter in (None, _NO_BLOBS)
    return request.thin_pack and is_minded and bool(negotiation.common)


def select_contents(
    reader: CommitReader,
    request: FetchRequest,
    negotiation: Negotiation,
    tags: Sequence[tuple[bytes, bytes]],
    tips: Sequence[bytes],
    count: Callable[[int], None] | None = None,
) -> Selection:
    """Selects the objects to send. Reuses a whole stored pack if the wants reach most of it."""
    whole = whole_pack_for(reader, request, negotiation, tips) if tips else None
    if whole is None:
        return select_objects(reader, request, negotiation, tags, count, by_parts=request.ofs_delta)
    kinds = request.filter and request.filter.types_kept()
    part = part_of_types(reader.objects, whole.pack, kinds, whole.left_out) if kinds else None
    sent = whole if part is None else part
    wants = reader.roots(request.wants)
    named = (*request.wants, *wants.trees, *wants.blobs)
    others = replace(request, wants=tuple(oid for oid in named if oid not in sent))
    selection = Selection()
    if others.wants:
        # The pack is closed: a client with these commits has all that they refer to.
        selection = select_objects(reader, others, Negotiation(tuple(whole.commits)), tags, count)
    if request.include_tag:
        wanted = [tag for tag, peeled in tags if peeled in sent]
        selection.chosen.update(dict.fromkeys(reader.roots(wanted).tags, 0))
    selection.drop(sent.__contains__)
    selection.is_clone = True
    selection.exceeds_wants = whole.exceeds_wants
    if part is None:
        selection.whole = whole
    else:
        selection.part = part
    return selection


class _Meter:
    """Reports progress in the words of git's pack-objects, at most one line per interval.

    Shorter work reports nothing: the user would not see it, and each line wakes the
    process that waits for the pack.
    """

    def __init__(self, progress: Progress | None, clock: Callable[[], float]) -> None:
        self._progress = progress
        self._clock = clock
        self._quiet_until_s = self._next_s = clock() + _PROGRESS_INTERVAL_S

    def enumerating(self, count: int) -> None:
        if self._due():
            self._tell(f"Enumerating objects: {count}\r")

    def enumerated(self, count: int) -> None:
        self._tell(f"Enumerating objects: {count}, done.\n")

    def writing(self, done: int, total: int) -> None:
        if self._due():
            self._tell(f"Writing objects: {done * 100 // total}% ({done}/{total})\r")

    def total(self, result: PackResult) -> None:
        self._tell(f"Total {result.objects}, reused {result.reused}\n")

    def _due(self) -> bool:
        now = self._clock()
        if self._progress is None or now < self._next_s:
            return False
        self._next_s = now + _PROGRESS_INTERVAL_S
        return True

    def _tell(self, line: str) -> None:
        if self._progress is not None and self._clock() >= self._quiet_until_s:
            self._progress(line)
