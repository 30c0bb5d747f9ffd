"""Sorts refs by name or by date and finds where the next page of a listing begins."""

import contextlib
import heapq
import itertools
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple
from weakref import WeakKeyDictionary

from quorepo.cluster.state.machine.schema.recovery import repository_cut
from quorepo.cluster.state.reader import StateReader
from quorepo.rpc.edge.grpc.services.common.read_messages import count_that_fit
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.git.protocol.ref_table import RefBlock
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.packfile import COMMIT
from quorepo.v1 import ref_pb2

_DATE = struct.Struct(">q")
_MOVED = b"\xff"  # before a name in a page token: behind every date
_REVISIONS = struct.Struct(">QQQ")  # incarnation, counters of the first page and of the last one
_CHANGES_MAX = 10_000  # the most ref changes that a page reads

# (name, id, what a tag leads to)
_Row = tuple[bytes, bytes, bytes | None]

# Revisions share the blocks in which nothing changed, and so their encodings.
_encoded_blocks: WeakKeyDictionary[RefBlock, bytes] = WeakKeyDictionary()


class Page(NamedTuple):
    """The refs of one page, and what the token for the next page needs."""

    response: ref_pb2.ListRefsResponse  # with its refs alone
    last: bytes  # the key of its last ref; empty when no page follows
    revisions: bytes = b""  # see `next_refs_by_date`


def rows_under(view: RepositoryView, prefix: bytes, descending: bool = False) -> Iterator[_Row]:
    """Yields the refs that begin with `prefix`, sorted by name. Raises TooMuchWork."""
    blocks = view.refs_view().table.starting_with(prefix).blocks
    for block in reversed(blocks) if descending else blocks:
        rows = block.counted_rows()
        yield from reversed(rows) if descending else rows


def matching_rows(rows: Iterator[_Row], tips: set[bytes] | None, target: bytes) -> Iterator[_Row]:
    """Filters refs for a listing: yields those that peel to one of the commits `tips`, and that
    point or peel to the object `target`.

    None for `tips` and an empty `target` match every ref.
    """
    if tips is not None:
        rows = (row for row in rows if (row[2] or row[1]) in tips)
    if target:
        rows = (row for row in rows if target in row[1:])
    return rows


def refs_message(rows: Iterable[_Row]) -> ref_pb2.ListRefsResponse:
    """Builds a ListRefsResponse from (name, id, peeled id) rows. It creates the refs inside the
    message, which is faster than copying them into it.
    """
    message = ref_pb2.ListRefsResponse()
    for name, oid, peeled in rows:
        message.refs.add(name=name, oid=oid.hex(), peeled_oid=peeled.hex() if peeled else None)
    return message


def page_of(left: Sequence[tuple[bytes, _Row]], size: int, revisions: bytes = b"") -> Page:
    """Builds a page of a ref listing from the first `size` refs of `left`, or fewer if they do not
    fit in a message.
    """
    refs = refs_message(row for _, row in left[:size]).refs
    count = count_that_fit(refs)
    last_key = left[count - 1][0] if len(left) > count else b""
    return Page(ref_pb2.ListRefsResponse(refs=refs[:count]), last_key, revisions)


def page_by_name(
    view: RepositoryView, request: ref_pb2.ListRefsRequest, after: bytes, size: int
) -> Page:
    """Builds a page of refs sorted by name by joining cached protobuf encodings of runs of
    consecutive refs, so that Python does no work per ref.
    """
    table = view.refs_view().table.page(request.prefix, after, size + 1, request.descending)
    encoded = b"".join(map(_encoded_refs, table.blocks))
    response = ref_pb2.ListRefsResponse.FromString(encoded)
    if request.descending:
        response.refs.reverse()
    size = min(size, count_that_fit(response.refs, len(encoded)))
    del response.refs[size:]
    return Page(response, response.refs[-1].name if len(table) > size else b"")


def _encoded_refs(block: RefBlock) -> bytes:
    encoded = _encoded_blocks.get(block)
    if encoded is None:
        encoded = _encoded_blocks[block] = refs_message(block.rows()).SerializeToString()
    return encoded


def next_refs_by_name(
    rows: Iterable[_Row], after: bytes, descending: bool, count: int
) -> list[tuple[bytes, _Row]]:
    """Returns the next `count` refs after the name `after` in a listing by name, each with its sort
    key. `rows` are in order.
    """
    if after:
        rows = (row for row in rows if (row[0] < after if descending else row[0] > after))
    return [(row[0], row) for row in itertools.islice(rows, count)]


def next_refs_by_date(
    history: History,
    view: RepositoryView,
    rows: Iterable[_Row],
    after: bytes,
    revisions: bytes,
    descending: bool,
    count: int,
) -> tuple[list[tuple[bytes, _Row]], bytes]:
    """Returns the next `count` refs after the sort key `after` in a listing by date, and the
    encoded repository revisions with which the next page detects refs that changed meanwhile.

    Refs that did not change since the first page come first, because their order is stable.
    Changed refs follow by name, because earlier pages may have skipped them. So the list omits no
    ref, shows none more than twice, and ends whatever is written. If the changes are unknown,
    every ref counts as changed.
    """
    now = view.row
    found = _moved_since(view, revisions) if after else (now.counter, {})
    if found is None or after.startswith(_MOVED):
        following = _REVISIONS.pack(now.incarnation, found[0], now.counter) if found else b""
        keyed = ((_MOVED + row[0], row) for row in rows if not found or found[1].get(row[0]))
        return list(itertools.islice((p for p in keyed if p[0] > after), count)), following

    first, moved = found
    changed: list[tuple[bytes, _Row]] = []

    def dated() -> Iterator[tuple[bytes, _Row]]:
        for row in rows:
            if row[0] not in moved:
                key = _date_key(history, row)
                if not after or (key < after if descending else key > after):
                    yield key, row
            elif moved[row[0]]:
                changed.append((_MOVED + row[0], row))

    # Only one page is in memory, however many refs there are.
    unchanged = (heapq.nlargest if descending else heapq.nsmallest)(count, dated())
    return (unchanged + changed)[:count], _REVISIONS.pack(now.incarnation, first, now.counter)


def _moved_since(view: RepositoryView, revisions: bytes) -> tuple[int, dict[bytes, bool]] | None:
    """Reads from the state which refs changed since the first page. Returns that page's counter,
    and for each changed ref whether it existed then.

    Returns None if the changes are unknown: there are too many, their records were deleted, the
    incarnation differs, the view is older than the last page (a `local` read on another node), or
    the token has no revisions.
    """
    now = view.row
    if len(revisions) != _REVISIONS.size:
        return None
    incarnation, first, last = _REVISIONS.unpack(revisions)
    if incarnation != now.incarnation or not first <= last <= now.counter:
        return None
    with contextlib.closing(StateReader(view.layout)) as reader:
        changes = reader.ref_changes(view.repository_id, first, _CHANGES_MAX + 1)
        cut = reader.read(lambda state: repository_cut(state, view.repository_id))
    if len(changes) > _CHANGES_MAX or (cut is not None and cut.counter > first):
        return None
    moved: dict[bytes, bool] = {}
    for change in changes:
        if change.counter <= now.counter:
            moved.setdefault(change.name, change.old_oid is not None)
    return first, moved


def _date_key(history: History, row: _Row) -> bytes:
    oid = row[2] or row[1]
    date = -1
    if history.objects.object_type(oid) == COMMIT:
        date = min(history.date_of(oid), 2**62)
    return _DATE.pack(date + 1) + row[0]
