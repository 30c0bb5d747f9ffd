"""Builds the pack of a small fetch directly in the edge or front, which avoids a round trip to a
worker process.

Most fetches bring a commit or two. Their pack takes a millisecond to build, and a round trip to a
worker takes two. This module leaves the fetch to a worker when a pack is not open or the fetch
turns out larger (`storage/packs/read_budget.py`). It selects and writes objects with the same code
as a worker.
"""

import contextlib
import io
from collections.abc import Iterator, Sequence
from weakref import WeakKeyDictionary

from quorepo.storage.git.builder.pack_builder import pack_options_for
from quorepo.storage.git.builder.pack_writer import write_pack
from quorepo.storage.git.builder.selector import select_objects
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.tables.commit_graph import (
    Commit,
    are_graphs_nearly_cached,
    commit_graphs,
    has_commit_graphs,
)
from quorepo.storage.git.tables.commit_reader import CommitCache, CommitReader
from quorepo.storage.packs.open_packs import may_open, open_newest, open_packs
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.read_budget import charge, leave_event_loop

_SELECTED_MAX = 60  # commits, and objects; above that a worker is worth the round trips
_CACHED_BYTES_MAX = 2 * 1024 * 1024  # of commits and trees, for one revision

_commits: WeakKeyDictionary[PackSet, CommitCache] = WeakKeyDictionary()


def try_load_graphs(objects: PackSet, sizes: Sequence[int] | None = None) -> bool:
    """Opens a repository's packs and loads their commit graphs, so that a small fetch can be
    answered without a worker; returns False if that would take long. In a thread it loads
    everything. Given the packs' `sizes` in bytes, it loads only what the few newest small packs
    need.
    """
    if objects in _commits:
        return True
    if sizes is None:
        if not (may_open(objects) and has_commit_graphs(objects)):
            return False
        open_packs(objects)
    elif not open_newest(objects, sizes) or not are_graphs_nearly_cached(objects):
        return False
    commit_graphs(objects)
    _commits[objects] = CommitCache()
    return True


def small_pack(
    objects: PackSet,
    request: FetchRequest,
    negotiation: Negotiation,
    tags: Sequence[tuple[bytes, bytes]],
) -> bytes:
    """Builds a small fetch's whole pack in memory, without copying byte ranges of stored packs as
    `pack_builder.build_pack` does. Call it inside `read_budget.run_with_budget`.

    Raises TooMuchWork if the fetch is too large, or `objects` are not open.
    """
    commits = _commits.get(objects)
    if commits is None:
        leave_event_loop()
        commits = CommitCache()
    reader = _CountingReader(objects, commits)
    with _counting_growth(objects, commits):
        selection = select_objects(
            reader, request, negotiation, tags, _stay_small, uses_tables=False
        )
    for pack, part in selection.parts.items():
        offsets, ends, _, _ = pack.entry_table()
        for number in part.numbers():
            charge(ends[number] - offsets[number])
    file = io.BytesIO()
    write_pack(file, selection, pack_options_for(request, negotiation))
    return file.getvalue()


@contextlib.contextmanager
def _counting_growth(objects: PackSet, commits: CommitCache) -> Iterator[None]:
    """Counts the largest size of a revision's cache as memory of its packs, and replaces a full
    cache."""
    try:
        yield
    finally:
        size = commits.estimated_bytes()
        objects.account_memory(max(0, size - objects.kept_bytes))
        if size > _CACHED_BYTES_MAX:
            _commits[objects] = CommitCache()


def _stay_small(count: int) -> None:
    """Raises TooMuchWork if `count` commits or objects are too many for a small fetch."""
    if count > _SELECTED_MAX:
        leave_event_loop()


class _CountingReader(CommitReader):
    """A commit reader that charges each read to the budget of a small fetch, to stop long walks."""

    def get(self, oid: bytes) -> Commit:
        charge(0)
        return super().get(oid)
