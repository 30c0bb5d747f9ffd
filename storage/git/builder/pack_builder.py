"""Answers a negotiated fetch: selects objects, writes the pack and reports progress.

It has three steps: select (`selector.py`), copy (`copier.py`) and encode (`encoder.py`).
storage/DESIGN.md explains them.
"""

import errno
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from quorepo.storage.errors import StorageFull
from quorepo.storage.git.builder.pack_output import PackOptions
from quorepo.storage.git.builder.pack_result import PackResult
from quorepo.storage.git.builder.pack_writer import write_pack
from quorepo.storage.git.builder.selector import select_objects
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
    checks_all: bool = False,
    uses_tables: bool = True,
) -> PackResult:
    """Writes the pack for a negotiated fetch to the new file `out`.

    `tips` and `uses_tables` are as in `select_objects`.
    `by_reference`: stored packs are named in the result instead of copied, and `out` is there only
    if a part of the result lies in it. The large ones are then checked only with `checks_all`.
    `progress` gets lines as git's pack-objects writes them, at most one per half second. The file
    is removed when anything fails; it is not synced, since it is thrown away after it was sent.
    """
    meter = _Meter(progress, clock)
    selection = select_objects(
        reader, request, negotiation, tags, meter.enumerating, tips=tips, uses_tables=uses_tables
    )
    form = pack_options_for(request, negotiation)
    # Between rewritten deltas, references would save little and could make thousands of parts.
    form = form._replace(by_reference=by_reference and form.ofs_delta, checks_all=checks_all)
    meter.enumerated(len(selection))
    try:
        with out.open("xb", buffering=0) as file:
            result = write_pack(file, selection, form, meter.writing)
        meter.total(result)
    except BaseException as error:
        out.unlink(missing_ok=True)
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise StorageFull(f"no disk space for the response: {error.strerror}") from error
        raise
    if all(part.pack is not None for part in result.parts):
        out.unlink()
    return replace(result, exceeds_wants=selection.exceeds_wants)


def pack_options_for(request: FetchRequest, negotiation: Negotiation) -> PackOptions:
    """Returns the options of a fetch's pack: whether it may be thin, and whether it may use
    OFS_DELTAs.
    """
    # A partial clone lacks some bases, and a selection knows which only for blob:none.
    is_thin = request.thin_pack and request.filter in (None, _NO_BLOBS) and bool(negotiation.common)
    return PackOptions(is_thin, request.ofs_delta)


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
            self._report_progress(f"Enumerating objects: {count}\r")

    def enumerated(self, count: int) -> None:
        self._report_progress(f"Enumerating objects: {count}, done.\n")

    def writing(self, done: int, total: int) -> None:
        if total and self._due():
            self._report_progress(f"Writing objects: {done * 100 // total}% ({done}/{total})\r")

    def total(self, result: PackResult) -> None:
        self._report_progress(f"Total {result.objects}, reused {result.reused}\n")

    def _due(self) -> bool:
        now = self._clock()
        if self._progress is None or now < self._next_s:
            return False
        self._next_s = now + _PROGRESS_INTERVAL_S
        return True

    def _report_progress(self, line: str) -> None:
        if self._progress is not None and self._clock() >= self._quiet_until_s:
            self._progress(line)
