"""Tables of refs give what a look at every ref would give, however they came about."""

import sys
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorepo.storage.git.protocol import ref_table
from quorepo.storage.git.protocol.advertise import (
    RefsView,
    advertise_receive_pack,
    advertise_upload_pack_v0,
)
from quorepo.storage.git.protocol.fetch_request import LsRefsRequest
from quorepo.storage.git.protocol.pktline import FLUSH, encode
from quorepo.storage.git.protocol.ref_table import RefBlock, RefMap, RefRow, RefTable
from quorepo.storage.git.protocol.ref_table_file import RefsOrigin, read_ref_table, write_ref_table
from quorepo.storage.git.protocol.upload_pack import ls_refs
from quorepo.storage.objectformat import ObjectFormat

NAMES = st.lists(st.sampled_from([b"a", b"b", b"\xff", b"ab", b"/x"]), min_size=1, max_size=4).map(
    lambda parts: b"refs/" + b"".join(parts)
)
VALUES = st.tuples(st.binary(min_size=20, max_size=20), st.none() | st.just(b"p" * 20))
REFS = st.dictionaries(NAMES, VALUES, max_size=12)
CHANGES = st.dictionaries(NAMES, st.none() | VALUES, max_size=6)
PREFIXES = st.lists(
    st.sampled_from([b"", b"H", b"HEAD", b"HEADS", b"refs/", b"refs/a", b"refs/ab", b"refs/\xff",
                     b"\xff", b"refs/b/x", b"z"]),
    max_size=4,
)  # fmt: skip


def rows_of(refs: dict[bytes, tuple[bytes, bytes | None]]) -> list[RefRow]:
    return [(name, oid, peeled) for name, (oid, peeled) in sorted(refs.items())]


def lines_of(rows: list[RefRow], peel: bool, prefixes: list[bytes]) -> list[bytes]:
    """One by one, as git writes them."""
    return [
        encode(
            oid.hex().encode() + b" " + name
            + (b" peeled:" + peeled.hex().encode() if peel and peeled else b"") + b"\n"
        )
        for name, oid, peeled in rows
        if not prefixes or name.startswith(tuple(prefixes))
    ]  # fmt: skip


@given(refs=REFS, steps=st.lists(CHANGES, max_size=3), prefixes=PREFIXES, data=st.data())
def test_patched_table_matches_a_plain_list_of_refs(
    refs: dict[bytes, tuple[bytes, bytes | None]],
    steps: list[dict[bytes, tuple[bytes, bytes | None] | None]],
    prefixes: list[bytes],
    data: st.DataObject,
) -> None:
    with mock.patch.object(ref_table, "_BLOCK_ROWS", data.draw(st.integers(1, 4), label="block")):
        table = RefTable.of(rows_of(refs), ObjectFormat.SHA1)
        for changes in steps:
            table = table.patched(changes)
            refs = {k: v for k, v in (refs | changes).items() if v is not None}
        rows = rows_of(refs)
        assert list(table) == rows == table[:]
        assert len(table) == len(rows)
        assert [table[place] for place in range(len(rows))] == rows
        low, high = sorted(
            data.draw(st.tuples(st.integers(0, 12), st.integers(0, 12)), label="slice")
        )
        assert table[low:high] == rows[low:high]
        after = data.draw(st.just(b"") | NAMES, label="after")
        prefix = data.draw(st.sampled_from([b"", b"refs/a", b"refs/b", b"\xff"]), label="prefix")
        found = [row for row in rows if row[0].startswith(prefix) and row[0] > after]
        assert table.page(prefix, after, 3) == found[:3]
        below = [row for row in rows if row[0].startswith(prefix)]
        assert table.starting_with(prefix) == below
        before = [row for row in below if not after or row[0] < after]
        assert table.page(prefix, after, 3, descending=True) == before[-3:]
        assert list(table.names(prefix)) == [r[0] for r in rows if r[0].startswith(prefix)]
        names = {*refs, data.draw(NAMES, label="name")}
        known = RefMap(table)
        assert {name: known.get(name) for name in names} == {
            name: refs[name][0] if name in refs else None for name in names
        }
        assert dict(known) == {name: oid for name, oid, _ in rows}
        assert {name: known.position(name) for name in names} == {
            name: sum(row[0] < name for row in rows) for name in names
        }
        assert list(table.tips()) == list(dict.fromkeys(oid for _, oid, _ in rows))
        assert list(table.tags()) == [row for row in rows if row[2]]
        hidden = data.draw(st.lists(NAMES, max_size=3), label="hidden")
        below = tuple(name + b"/" for name in hidden)
        left = [row for row in rows if row[0] not in hidden and not row[0].startswith(below)]
        assert list(table.without(hidden)) == left
        for peel in (False, True):
            request = LsRefsRequest(tuple(prefixes), peel=peel)
            view = RefsView(b"refs/none", None, table, ObjectFormat.SHA1)
            answer = b"".join(ls_refs(request, view))
            assert answer == b"".join([*lines_of(rows, peel, prefixes), FLUSH])


@given(refs=REFS, data=st.data())
def test_advertisements_match_git(
    refs: dict[bytes, tuple[bytes, bytes | None]], data: st.DataObject
) -> None:
    rows = rows_of(refs)
    head = data.draw(st.sampled_from([None, b"refs/unborn", *refs]), label="head")
    view = RefsView(head, None, rows, ObjectFormat.SHA1)
    zero = b"0" * 40 + b" capabilities^{}"
    expected = [b"%b %b" % (oid.hex().encode(), name) for name, oid, _ in rows]
    for answer, lines in (
        (advertise_receive_pack(view), expected),
        (advertise_upload_pack_v0(view), with_head(rows, head)),
    ):
        with_words, _, rest = answer.partition(b"\0")
        assert with_words[4:] == (lines or [zero])[0]
        assert rest.partition(b"\n")[2] == b"".join(encode(li + b"\n") for li in lines[1:]) + FLUSH


def with_head(rows: list[RefRow], head: bytes | None) -> list[bytes]:
    lines = [b"%b HEAD" % oid.hex().encode() for name, oid, _ in rows if name == head]
    for name, oid, peeled in rows:
        lines.append(b"%b %b" % (oid.hex().encode(), name))
        if peeled:
            lines.append(b"%b %b^{}" % (peeled.hex().encode(), name))
    return lines


def test_updating_two_refs_rewrites_only_the_two_table_blocks_that_hold_them() -> None:
    rows: list[RefRow] = [(b"refs/heads/b%05d" % n, b"%020d" % n, None) for n in range(5000)]
    table = RefTable.of(rows, ObjectFormat.SHA1)
    new = table.patched({b"refs/heads/b02500x": (b"n" * 20, None), b"refs/heads/b00001": None})
    assert len(set(table.blocks) - set(new.blocks)) == 2
    assert len(new) == len(table)
    assert new.digest != table.digest


def test_lookup_parses_only_the_matching_refs(monkeypatch: pytest.MonkeyPatch) -> None:
    """A push of 2000 new tags parsed 4000 whole blocks on the event loop, 256 refs each."""
    refs: list[RefRow] = [(b"refs/tags/v%05d" % n, b"%020d" % n, None) for n in range(5000)]
    table = RefTable.of(refs, ObjectFormat.SHA1)
    parsed: list[RefRow] = []
    parse = RefBlock.rows

    def rows(block: RefBlock) -> list[RefRow]:
        parsed.extend(found := parse(block))
        return found

    monkeypatch.setattr(RefBlock, "rows", rows)
    for name, *_ in refs[::50]:
        assert not list(table.names(name + b"/"))
        assert table.position(name + b"x") == table.position(name) + 1
    assert not table.lines(ref_table.ListingFormat.PEELED, [name + b"/" for name, *_ in refs[::50]])
    assert not parsed
    found = [table.find(name) for name, *_ in refs[::50]]
    assert found == parsed == refs[::50]


def test_a_stored_table_is_read_back_and_a_damaged_one_is_not(tmp_path: Path) -> None:
    rows: list[RefRow] = [(b"refs/heads/b%05d" % n, b"%020d" % n, None) for n in range(1000)]
    rows.append((b"refs/tags/v1", b"t" * 20, b"p" * 20))
    origin = RefsOrigin("r" * 32, 1, 7, 3)
    path = tmp_path / "refs-table"
    assert read_ref_table(path) is None
    write_ref_table(path, origin, RefTable.of(rows, ObjectFormat.SHA1))
    found = read_ref_table(path)
    assert found is not None
    assert found[0] == origin
    assert list(found[1]) == rows
    content = bytearray(path.read_bytes())
    for place in (0, 20, len(content) // 2, len(content) - 1):
        damaged = bytearray(content)
        damaged[place] ^= 1
        path.write_bytes(damaged)
        assert read_ref_table(path) is None
    path.write_bytes(b"")
    assert read_ref_table(path) is None


def test_failure_to_store_the_ref_table_is_only_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write_ref_table(
        tmp_path / "gone" / "refs-table",
        RefsOrigin("r" * 32, 1, 7, 3),
        RefTable.of([], ObjectFormat.SHA1),
    )
    assert "could not write" in caplog.text


@pytest.mark.parametrize("step", [1, 7919], ids=["in order", "scattered"])
def test_looking_up_every_ref_leaves_only_a_few_blocks_parsed(monkeypatch, step):
    monkeypatch.setattr(ref_table, "_PARSED_BLOCKS_MAX", 2)
    rows = [(b"refs/heads/%05d" % n, n.to_bytes(20), None) for n in range(10_000)]
    table = RefTable.of(rows, ObjectFormat.SHA1)
    refs = RefMap(table)

    before = sys.getallocatedblocks()
    for n in range(len(rows)):
        name, oid, _ = rows[n * step % len(rows)]
        assert refs[name] == oid
        assert name + b"x" not in refs

    assert sys.getallocatedblocks() - before < len(rows) / 4
