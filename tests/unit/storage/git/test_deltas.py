"""New deltas: any two contents round-trip through dulwich and git, and small changes stay small."""

import functools
import random
import zlib

import pytest
from dulwich.pack import apply_delta
from hypothesis import given
from hypothesis import strategies as st
from support.repositories.contents import SHAPES
from support.repositories.packing import PackWriter, git_bytes, object_id

from quorepo.storage.git.objects.deltas import make_delta, reverse_delta
from quorepo.storage.packs.packfile import BLOB

LINES = st.lists(st.sampled_from([b"one\n", b"two\n", b"three\r\n", b"", b"\n", b"four " * 40]))
TEXTS = st.one_of(st.binary(max_size=300), LINES.map(b"".join))


@given(base=TEXTS, target=TEXTS)
def test_delta_of_any_two_contents_round_trips(base: bytes, target: bytes) -> None:
    delta = make_delta(base, target)
    assert b"".join(apply_delta(base, delta)) == target
    assert b"".join(apply_delta(target, reverse_delta(delta, base))) == base


@given(seed=st.integers(0, 1 << 30))
def test_edited_texts_round_trip(seed: int) -> None:
    chance = random.Random(seed)
    base = b"".join(b"line %d\n" % chance.randrange(99) for _ in range(chance.randrange(600)))
    target = bytearray(base)
    for _ in range(chance.randrange(6)):
        place = chance.randrange(len(target) + 1)
        target[place : place + chance.randrange(90)] = b"edit\n" * chance.randrange(60)
    assert b"".join(apply_delta(base, make_delta(base, bytes(target)))) == target


def test_two_distant_edits_give_a_small_delta() -> None:
    lines = [b"line %d of a long text\n" % number for number in range(20_000)]
    base = b"".join(lines)
    lines[17], lines[19_900] = b"changed\n", b"changed too\n"
    assert len(make_delta(base, b"".join(lines))) < 100


def test_few_changed_entries_of_a_large_tree_give_a_small_delta() -> None:
    entries = [b"100644 file-%04d\0" % number + bytes([number % 251]) * 20 for number in range(900)]
    base = b"".join(entries)
    entries[3] = entries[3][:-20] + b"x" * 20
    entries[700] = entries[700][:-20] + b"y" * 20
    delta = make_delta(base, b"".join(entries))
    assert b"".join(apply_delta(base, delta)) == b"".join(entries)
    assert len(delta) < 120


def edited(chance, content, fresh, edits):
    """Inserts, deletes, replaces, repeats and moves pieces."""
    result = bytearray(content)
    for _ in range(edits):
        start, size = chance.randrange(len(result) + 1), chance.choice([0, 1, 20, 127, 128, 3000])
        piece = result[start : start + size]
        result[start : start + size] = chance.choice([b"", fresh(1), fresh(40), 2 * piece])
        if chance.random() < 0.3:
            place = chance.randrange(len(result) + 1)
            result[place:place] = piece
    return bytes(result)


@pytest.mark.parametrize("shape", SHAPES)
def test_git_reads_every_delta(tmp_path, shape):
    chance, writer, wanted = random.Random(shape), PackWriter(), set()
    fresh = functools.partial(SHAPES[shape], chance)
    for size in [*range(1, 40), *[3000] * 40, 0xFFFF, 0x10000, 0x10001, 300_000]:
        base = fresh(size)
        target = edited(chance, base, fresh, chance.choice([1, 3, 30])) or b"x"
        writer.ofs_delta(writer.whole(BLOB, base), make_delta(base, target))
        wanted |= {object_id(BLOB, one).hex().encode() for one in (base, target)}
    git_bytes("init", "--bare", cwd=tmp_path)
    git_bytes("unpack-objects", "--strict", cwd=tmp_path, stdin=writer.finish())
    listing = "cat-file", "--batch-all-objects", "--batch-check=%(objectname)"
    assert set(git_bytes(*listing, cwd=tmp_path).split()) == wanted


@pytest.mark.parametrize("shape", SHAPES)
def test_delta_size_is_proportional_to_the_edits_for_any_content_type(shape):
    chance = random.Random(shape)
    fresh = functools.partial(SHAPES[shape], chance)
    base = fresh(300_000)
    assert len(zlib.compress(make_delta(base, edited(chance, base, fresh, 50)))) < 50 * 100


@pytest.mark.parametrize("shape", SHAPES)
def test_a_delta_with_moved_and_overlapping_copies_is_reversed(shape):
    chance = random.Random(shape)
    fresh = functools.partial(SHAPES[shape], chance)
    base = fresh(100_000)
    for _ in range(10):
        target = edited(chance, base, fresh, 30)
        delta = reverse_delta(make_delta(base, target), base)
        assert b"".join(apply_delta(target, delta)) == base
    target = base[40_000:] + base[:60_000] + base[:50]
    assert len(reverse_delta(make_delta(base, target), base)) < 200


def test_moved_blocks_are_found_at_offsets_above_16_mib():
    base = random.Random(1).randbytes(17 << 20)
    target = base[-300_001:] + b"new" + base[:-300_001]
    delta = make_delta(base, target)
    assert len(delta) < 2500
    assert b"".join(apply_delta(base, delta)) == target
