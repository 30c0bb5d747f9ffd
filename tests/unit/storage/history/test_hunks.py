"""What is left out before libgit2 compares two texts changes nothing about what it finds."""

import random

import pygit2
from pygit2.enums import DiffOption

from quorepo.storage.common_bytes import common_prefix_length, common_suffix_length
from quorepo.storage.history.diff.hunks import hunks, patch, skippable_prefix_bytes

# Many equal ones, so that changes can be moved up and down, and blank ones, which git looks past.
WORDS = [b"\n", b"}\n", b"\t}\n", b"  x\n", b"if a:\n", b"b\n", b"\t\n"]
WORDS += [b"%d\n" % number for number in range(60)]


def plain_hunks(old: bytes, new: bytes) -> list[tuple[int, int, int, int]]:
    """As git does it: common blocks at the end are cut off (xdiff-interface.c), all else is
    compared."""
    cut = 0
    while cut + 1024 <= min(len(old), len(new)) and (
        old[len(old) - cut - 1024 : len(old) - cut] == new[len(new) - cut - 1024 : len(new) - cut]
    ):
        cut += 1024
    if cut:
        line_end = old.find(b"\n", len(old) - cut)
        cut = 0 if line_end < 0 else len(old) - line_end - 1
    found = pygit2.Patch.create_from(
        old[: len(old) - cut],
        new[: len(new) - cut],
        flag=DiffOption.INDENT_HEURISTIC | DiffOption.FORCE_TEXT,
        context_lines=0,
        interhunk_lines=0,
    )
    return [(h.old_start, h.old_lines, h.new_start, h.new_lines) for h in found.hunks]


def plain_patch(old: bytes, new: bytes, context_lines: int) -> tuple[bytes, int, int]:
    flags = DiffOption.INDENT_HEURISTIC | DiffOption.FORCE_TEXT
    found = pygit2.Patch.create_from(old, new, flag=flags, context_lines=context_lines)
    _, mark, rest = found.data.partition(b"@@ ")
    return mark + rest, *found.line_stats[1:]


def changed(chance: random.Random, lines: list[bytes], words: list[bytes]) -> list[bytes]:
    """New lines, some of those before once more, or others of the same words, in up to 3 places."""
    result = lines[:]
    for _ in range(chance.choice([1, 1, 1, 2, 3])):
        place = chance.randrange(len(result) + 1)
        count = chance.choice([0, 1, 2, 7, 40])
        new = chance.choice(
            [
                [b"n%d\n" % chance.randrange(9) for _ in range(count)],
                result[max(0, place - count) : place],
                [chance.choice(words) for _ in range(count)],
            ]
        )
        result[place : place + chance.choice([0, 0, 1, 2, 5, 30])] = new
    return result


def test_hunks_of_trimmed_texts_match_libgit2_on_the_whole_texts(monkeypatch):
    monkeypatch.setattr("quorepo.storage.history.diff.hunks._TRIMMED_BYTES_MIN", 0)
    chance = random.Random(1)
    shortened = 0
    for _ in range(3000):
        words = WORDS[: chance.choice([3, 8, 25, len(WORDS)])]
        lines = [chance.choice(words) for _ in range(chance.choice([5, 50, 400]))]
        old, new = b"".join(lines), b"".join(changed(chance, lines, words))
        old, new = (text[: len(text) - chance.choice([0, 0, 0, 1])] for text in (old, new))
        assert hunks(old, new) == plain_hunks(old, new)
        context_lines = chance.choice([0, 1, 3, 30])
        assert patch(old, new, context_lines) == plain_patch(old, new, context_lines)
        shortened += skippable_prefix_bytes(old, new) > 0
    assert shortened > 500


def test_common_prefix_and_suffix_are_measured_in_bytes() -> None:
    chance = random.Random(2)
    for _ in range(300):
        text = chance.randbytes(chance.choice([0, 1, 50, 70_000]))
        one, other = text + b"a" + text, text + b"b" + text
        assert (
            common_prefix_length(one, other)
            == common_suffix_length(one, other, len(one))
            == len(text)
        )
        assert common_prefix_length(text, one) == len(text)


def test_common_prefix_and_suffix_end_at_a_single_differing_bit_at_any_position() -> None:
    for place in range(600):
        other = bytes(place) + bytes([1 << place % 8]) + bytes(599 - place)
        assert common_prefix_length(bytes(700), other) == place
        assert common_suffix_length(bytes(700), other, 500) == min(500, 599 - place)
