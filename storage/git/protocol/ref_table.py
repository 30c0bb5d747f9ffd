"""Holds all refs of a repository at one revision as pre-encoded `ls-refs` lines, ready to send to
clients.

The refs are stored in sorted blocks of about `_BLOCK_ROWS`, each encoded once as the lines of
`ls-refs`. The table of the next revision shares every block in which nothing changed. So the first
read after a push costs as much as the push changed, however many refs there are. A table that is
read from its file (`ref_table_file.py`) is parsed only when a row is needed.

Immutable; threads may share it.
"""

import hashlib
from binascii import hexlify, unhexlify
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Enum
from itertools import accumulate, chain
from typing import overload

from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.read_budget import spend

# (full name, object id, peeled object id or None when it is no tag object).
RefRow = tuple[bytes, bytes, bytes | None]
# By name (object id, peeled), or None for a ref that is gone.
_Changes = Mapping[bytes, tuple[bytes, bytes | None] | None]
# A line's location: (number of its block, its offset there). The end is (number of blocks, 0).
_Location = tuple[int, int]

_BLOCK_ROWS = 256
_ROWS_PER_STEP = 10  # of a read budget
_PEELED = b" peeled:"
_SEARCHES_MAX = 16  # for a name in a block; parsing the block costs about twice as much
_PARSED_BLOCKS_MAX = 128  # that a `RefMap` keeps: about 4 MiB, twice the size of their lines


class ListingFormat(Enum):
    """The wire format of a ref listing: whether and where it shows peeled tags."""

    PLAIN = "plain"  # without peeled values
    PEELED = "peeled"  # protocol v2: at the end of a tag's line
    V0 = "v0"  # in a line of its own, after the tag's


class RefBlock:
    """A sorted run of refs within a ref table, stored as ready-made `ls-refs` lines."""

    __slots__ = (
        "__weakref__",
        "_digest",
        "_forms",
        "_tags",
        "_tips",
        "count",
        "first",
        "has_tags",
        "width",
    )

    def __init__(self, lines: bytes, count: int, has_tags: bool, width: int) -> None:
        """Creates a block from ref lines in `ListingFormat.PEELED`. An id has `width` bytes."""
        self._forms: dict[ListingFormat, bytes] = {ListingFormat.PEELED: lines}
        if not has_tags:
            self._forms |= {ListingFormat.PLAIN: lines, ListingFormat.V0: lines}
        self.count = count
        self.has_tags = has_tags
        self.width = width
        line = lines[: int(lines[:4], 16) - 1]
        self.first = line[5 + 2 * width :].partition(_PEELED)[0]
        self._digest: bytes | None = None
        self._tips: tuple[bytes, ...] | None = None
        self._tags: tuple[RefRow, ...] | None = None

    @classmethod
    def of(cls, rows: Sequence[RefRow], width: int) -> RefBlock:
        """Encodes one or more sorted refs (name, id, peeled id) as a run of `ls-refs` lines;
        `width` is the bytes of an id.
        """
        size = 2 * width + len("0000 \n")
        lines = []
        has_tags = False
        for name, oid, peeled in rows:
            if peeled is not None:
                has_tags = True
                name = b"%b peeled:%b" % (name, hexlify(peeled))
            lines.append(b"%04x%b %b\n" % (size + len(name), hexlify(oid), name))
        return cls(b"".join(lines), len(rows), has_tags, width)

    def lines(self, form: ListingFormat) -> bytes:
        """Returns this run of refs as pkt-lines in the wire format `form`, and caches them."""
        found = self._forms.get(form)
        if found is None:
            found = self._forms[form] = b"".join(_line(row, form) for row in self.rows())
        return found

    @property
    def stored(self) -> bytes:
        """The refs of this block as encoded `ls-refs` lines, including peeled tags."""
        return self._forms[ListingFormat.PEELED]

    def rows(self) -> list[RefRow]:
        """Parses this run of ref lines into (name, id, peeled id) tuples, one for each ref. The
        result is not cached.
        """
        middle = 4 + 2 * self.width
        lines = self._forms[ListingFormat.PEELED].split(b"\n")
        del lines[-1]
        if not self.has_tags:
            return [(line[middle + 1 :], unhexlify(line[4:middle]), None) for line in lines]
        rows: list[RefRow] = []
        for line in lines:
            name, _, peeled = line[middle + 1 :].partition(_PEELED)
            rows.append((name, unhexlify(line[4:middle]), unhexlify(peeled) if peeled else None))
        return rows

    def counted_rows(self) -> list[RefRow]:
        """Returns this block's refs as (name, id, peeled id) tuples, and counts the parsing against
        the current request's work limit, so that a scan of many refs can be interrupted.
        """
        spend(self.count / _ROWS_PER_STEP)
        return self.rows()

    def place(self, name: bytes) -> int:
        """Returns the byte offset of the first ref line whose name is >= `name`, or the end of the
        lines.

        Bisects the bytes, because parsing the rows costs thirty times as much.
        """
        lines = self._forms[ListingFormat.PEELED]
        low, high = 0, len(lines)
        while low < high:
            start = lines.rfind(b"\n", low, (low + high) // 2) + 1 or low
            end = lines.index(b"\n", start)
            if lines[start + 5 + 2 * self.width : end].partition(_PEELED)[0] < name:
                low = end + 1
            else:
                high = start
        return low

    def span(self, name: bytes) -> tuple[int, int]:
        """Returns the start and end offsets of a ref's line within this run of ref lines.

        For a missing ref, both are the offset at which its line would be inserted.
        """
        lines, start = self.stored, self.place(name)
        end = lines.find(b"\n", start)
        line = lines[start + 5 + 2 * self.width : end]
        return start, end + 1 if end >= 0 and line.partition(_PEELED)[0] == name else start

    def patched(self, changes: _Changes) -> list[RefBlock]:
        """Applies ref updates and deletions to this block of sorted refs, and returns the zero or
        more blocks that replace it.
        """
        if len(changes) > _SEARCHES_MAX or self.count + len(changes) > 2 * _BLOCK_ROWS:
            return _merged(self.rows(), changes, self.width)
        block = self
        # Deletions come last, so that a block that becomes empty stays so.
        for name, value in sorted(changes.items(), key=lambda change: change[1] is None):
            start, end = block.span(name)
            line = b"" if value is None else RefBlock.of([(name, *value)], self.width).stored
            lines = block.stored[:start] + line + block.stored[end:]
            if not lines:
                return []
            has_tags = (block.has_tags or _PEELED in line) and _PEELED in lines
            block = RefBlock(lines, block.count + bool(line) - (end > start), has_tags, self.width)
        return [block]

    def part(self, start: int, end: int) -> RefBlock:
        """Returns a new block with only the refs whose encoded lines lie between two byte offsets
        of this one. The range must not be empty.
        """
        lines = self._forms[ListingFormat.PEELED]
        if end - start == len(lines):
            return self
        lines = lines[start:end]
        return RefBlock(lines, lines.count(b"\n"), _PEELED in lines, self.width)

    @property
    def digest(self) -> bytes:
        """The SHA-256 of this run of ref lines, with their peeled values."""
        if self._digest is None:
            self._digest = hashlib.sha256(self._forms[ListingFormat.PEELED]).digest()
        return self._digest

    @property
    def tips(self) -> tuple[bytes, ...]:
        """The distinct object ids that the refs in this block point to."""
        if self._tips is None:
            self._tips = tuple(dict.fromkeys(oid for _, oid, _ in self.rows()))
        return self._tips

    @property
    def tags(self) -> tuple[RefRow, ...]:
        """The (name, id, peeled id) of each annotated tag in this run of refs."""
        if self._tags is None:
            rows = self.rows() if self.has_tags else ()
            self._tags = tuple(row for row in rows if row[2] is not None)
        return self._tags


class RefTable(Sequence[RefRow]):
    """A repository's refs, sorted by name, both as rows and as ready-made protocol lines."""

    __slots__ = ("_firsts", "_starts", "blocks", "object_format")

    def __init__(self, blocks: Sequence[RefBlock], object_format: ObjectFormat) -> None:
        self.blocks = tuple(blocks)
        self.object_format = object_format
        self._firsts = [block.first for block in self.blocks]
        self._starts = [0, *accumulate(block.count for block in self.blocks)]

    @classmethod
    def of(cls, rows: Sequence[RefRow], object_format: ObjectFormat) -> RefTable:
        """Builds a ref table from (name, id, peeled id) tuples that are sorted by name."""
        if isinstance(rows, RefTable):
            return rows
        return cls(_blocks(rows, object_format.hash_bytes), object_format)

    def patched(self, changes: _Changes) -> RefTable:
        """Returns a new table with `changes` applied. Blocks without a change are shared."""
        if not self.blocks:
            return RefTable(_merged((), changes, self.object_format.hash_bytes), self.object_format)
        by_block: dict[int, dict[bytes, tuple[bytes, bytes | None] | None]] = {}
        for name, value in changes.items():
            number = max(0, self.block_of(name))
            by_block.setdefault(number, {})[name] = value
        blocks: list[RefBlock] = []
        taken = 0
        for number, news in sorted(by_block.items()):
            blocks += self.blocks[taken:number]
            taken = number + 1
            blocks += self.blocks[number].patched(news)
        blocks += self.blocks[taken:]
        return RefTable(blocks, self.object_format)

    def without(self, hidden: Sequence[bytes]) -> RefTable:
        """Returns the table without the refs of these names and those below them."""
        ranges = self._ranges([name + b"/" for name in hidden])
        ranges += [(self._place(name), self._place(name + b"\0")) for name in hidden]
        kept: list[RefBlock] = []
        place = 0, 0
        for low, high in [*sorted(ranges), (self._end, self._end)]:
            kept += self._cut(place, low)
            place = max(place, high)
        return RefTable(kept, self.object_format)

    def find(self, name: bytes) -> RefRow | None:
        """Returns (name, id, peeled id) of the ref with this full name, or None."""
        # No ref name has a zero byte.
        found = next(self._cut(self._place(name), self._place(name + b"\0")), None)
        return None if found is None else found.rows()[0]

    def block_of(self, name: bytes) -> int:
        """Returns the index of the block (a sorted slice of the table's refs) in which the ref
        `name` belongs; -1 if it sorts before all refs.
        """
        return bisect_right(self._firsts, name) - 1

    def starting_with(self, prefix: bytes) -> RefTable:
        """Returns a table of the refs whose names start with `prefix`."""
        return self._between(self._place(prefix), self._place(_after(prefix)))

    def names(self, prefix: bytes) -> Iterator[bytes]:
        """Yields the ref names that start with `prefix`, in order."""
        for block in self._cut(self._place(prefix), self._place(_after(prefix))):
            yield from (name for name, _, _ in block.rows())

    def page(self, prefix: bytes, after: bytes, limit: int, descending: bool = False) -> RefTable:
        """Returns the next page of at most `limit` refs with this prefix, continuing after the name
        `after`.

        The result is sorted by name in either direction, and shares its inner blocks.
        """
        start, stop = self.position(prefix), self.position(_after(prefix))
        if descending:
            stop = min(stop, self.position(after)) if after else stop
            start = max(start, stop - limit)
        else:
            start = max(start, self.position(after + b"\0")) if after else start
            stop = min(stop, start + limit)
        return self._between(self._place_of_row(start), self._place_of_row(stop))

    def position(self, name: bytes | None) -> int:
        """Returns how many refs sort before `name`; for None, the number of all refs."""
        number, start = self._place(name)
        before = self.blocks[number].stored.count(b"\n", 0, start) if start else 0
        return self._starts[number] + before

    def lines(self, form: ListingFormat, prefixes: Sequence[bytes] = ()) -> list[bytes]:
        """Returns the protocol lines of the refs whose names start with one of `prefixes`; without
        prefixes, of all refs.
        """
        if not prefixes or b"" in prefixes:
            return [block.lines(form) for block in self.blocks]
        return [
            block.lines(form)
            for low, high in self._ranges(prefixes)
            for block in self._cut(low, high)
        ]

    @property
    def digest(self) -> bytes:
        """A digest of all refs. Equal tables share it only if one was derived from the other."""
        return hashlib.sha256(b"".join(block.digest for block in self.blocks)).digest()

    def tips(self) -> dict[bytes, None]:
        """Returns the object ids of all refs, each once, in their order."""
        return dict.fromkeys(chain.from_iterable(block.tips for block in self.blocks))

    def tags(self) -> Iterator[RefRow]:
        """Yields (name, id, peeled id) for each annotated tag."""
        return chain.from_iterable(block.tags for block in self.blocks)

    def __len__(self) -> int:
        return self._starts[-1]

    def __iter__(self) -> Iterator[RefRow]:
        return chain.from_iterable(block.rows() for block in self.blocks)

    @overload
    def __getitem__(self, place: int) -> RefRow: ...
    @overload
    def __getitem__(self, place: slice) -> list[RefRow]: ...
    def __getitem__(self, place: int | slice) -> RefRow | list[RefRow]:
        if isinstance(place, slice):
            return list(self)[place]
        index = range(len(self))[place]
        number = bisect_right(self._starts, index) - 1
        return self.blocks[number].rows()[index - self._starts[number]]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]

    @property
    def _end(self) -> _Location:
        return len(self.blocks), 0

    def _place(self, name: bytes | None) -> _Location:
        """Returns (block, offset) of the first ref with a name >= `name`; the end for None."""
        if name is None:
            return self._end
        number = self.block_of(name)
        if number < 0:
            return 0, 0
        start = self.blocks[number].place(name)
        return (number, start) if start < len(self.blocks[number].stored) else (number + 1, 0)

    def _ranges(self, prefixes: Sequence[bytes]) -> list[tuple[_Location, _Location]]:
        """Returns the sorted, disjoint ranges of the refs that match any of the prefixes."""
        ranges: list[tuple[_Location, _Location]] = []
        end = 0, 0
        for prefix in sorted(prefixes):
            low, high = max(end, self._place(prefix)), self._place(_after(prefix))
            if low < high:
                ranges.append((low, high))
                end = high
        return ranges

    def _cut(self, low: _Location, high: _Location) -> Iterator[RefBlock]:
        """Yields the blocks from `low` to `high`, the first and the last trimmed to that range."""
        while low < high:
            number, start = low
            block = self.blocks[number]
            yield block.part(start, high[1] if number == high[0] else len(block.stored))
            low = number + 1, 0

    def _between(self, low: _Location, high: _Location) -> RefTable:
        return RefTable(list(self._cut(low, high)), self.object_format)

    def _place_of_row(self, position: int) -> _Location:
        number = bisect_right(self._starts, position) - 1
        skipped = position - self._starts[number]
        if not skipped:
            return number, 0
        lines = self.blocks[number].stored
        return number, len(lines) - len(lines.split(b"\n", skipped)[-1])


class RefMap(Mapping[bytes, bytes]):
    """A view of a ref table as a mapping from names to object ids, sorted by name."""

    __slots__ = ("_found", "_searches", "_table")

    def __init__(self, table: RefTable) -> None:
        self._table = table
        self._searches = 0
        # Parsed blocks, once so many names were asked for that parsing pays.
        self._found: dict[int, dict[bytes, bytes]] = {}

    def __getitem__(self, name: bytes) -> bytes:
        number = self._table.block_of(name)
        if number < 0:
            raise KeyError(name)
        found = self._found.get(number)
        if found is None:
            if len(self._found) >= _PARSED_BLOCKS_MAX:
                # Searching again for a while bounds the cost of lookups in a scattered order.
                self._found, self._searches = {}, 0

            block = self._table.blocks[number]
            self._searches += 1
            if self._searches <= _SEARCHES_MAX * min(len(self._table.blocks), _PARSED_BLOCKS_MAX):
                start, end = block.span(name)
                if start == end:
                    raise KeyError(name)
                return unhexlify(block.stored[start + 4 : start + 4 + 2 * block.width])
            found = self._found[number] = {row[0]: row[1] for row in block.rows()}
        return found[name]

    def __iter__(self) -> Iterator[bytes]:
        return (name for name, _, _ in self._table)

    def __len__(self) -> int:
        return len(self._table)

    def position(self, name: bytes) -> int:
        """Returns how many ref names sort before `name`."""
        return self._table.position(name)

    def starting_with(self, prefix: bytes) -> Iterator[bytes]:
        """Yields the names with this prefix, in order."""
        return self._table.names(prefix)


def _line(row: RefRow, form: ListingFormat) -> bytes:
    name, oid, peeled = row
    text = hexlify(oid)
    line = b"%04x%b %b\n" % (len(text) + len(name) + 6, text, name)
    if peeled is None or form is ListingFormat.PLAIN:
        return line
    text = hexlify(peeled)
    return line + b"%04x%b %b^{}\n" % (len(text) + len(name) + 9, text, name)


def _blocks(rows: Sequence[RefRow], width: int) -> list[RefBlock]:
    if len(rows) <= 2 * _BLOCK_ROWS:
        return [RefBlock.of(rows, width)] if rows else []
    starts: Iterable[int] = range(0, len(rows), _BLOCK_ROWS)
    return [RefBlock.of(rows[start : start + _BLOCK_ROWS], width) for start in starts]


def _merged(rows: Iterable[RefRow], changes: _Changes, width: int) -> list[RefBlock]:
    values = {**{name: (oid, peeled) for name, oid, peeled in rows}, **changes}
    return _blocks([(name, *value) for name, value in sorted(values.items()) if value], width)


def _after(prefix: bytes) -> bytes | None:
    """The first string after all that begin with `prefix`; None when there is none."""
    shortened = prefix.rstrip(b"\xff")
    if not shortened:
        return None
    return shortened[:-1] + bytes([shortened[-1] + 1])
