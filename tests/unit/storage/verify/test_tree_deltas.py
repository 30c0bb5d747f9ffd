"""A folder is checked by what a delta changes in it, with the verdict of a look at all of it."""

import random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from support.repositories.packing import tree

from quorepo.storage.errors import CorruptPack
from quorepo.storage.git.objects.deltas import make_delta
from quorepo.storage.git.objects.tree_deltas import (
    StoredTree,
    TreeEnds,
    replaced_entries,
    replaced_ranges,
)
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.verify.fsck import Fsck
from quorepo.storage.verify.fsck_policy import FsckPolicy

NAMES = [b".gitmodules", b"Makefile", b"a", b"a-b", b"a.b", b"a0", b"lib", b"z"]
# One that differs in one byte from another, and those that look like the rest of an entry.
OIDS = [bytes([1]) * 20, bytes([1]) * 19 + b"\2", b"\0" * 20, b"100644 a\0" * 2 + b"ab", b"/" * 20]
MODES = ["100644", "100755", "40000", "120000", "160000"]

entries = st.dictionaries(
    st.sampled_from(NAMES), st.tuples(st.sampled_from(MODES), st.sampled_from(OIDS)), min_size=1
)
# Replaces so many bytes at that part of the tree.
damage = st.tuples(st.floats(0, 1), st.integers(0, 24), st.binary(max_size=24))


def in_order(chosen: dict[bytes, tuple[str, bytes]]) -> bytes:
    order = sorted(chosen, key=lambda name: name + b"/" * (chosen[name][0] == "40000"))
    return tree(*((chosen[name][0], name, chosen[name][1]) for name in order))


class Checked:
    """What one check of many trees says."""

    def __init__(self) -> None:
        self.referred: set[tuple[bytes, int]] = set()
        self.fsck = Fsck(
            FsckPolicy(), ObjectFormat.SHA1, lambda oid, kind: self.referred.add((oid, kind))
        )

    def verdict(self, content: bytes, origin: StoredTree | None) -> str | None:
        try:
            self.fsck.tree(b"\7" * 20, content, origin)
        except CorruptPack as error:
            return error.message
        return None


@given(st.lists(entries | st.tuples(st.sampled_from(NAMES), st.sampled_from(OIDS)) | damage))
@example([(b"Makefile", OIDS[2]), (b"lib", OIDS[0])])  # a refused tree is no checked base
def test_deltified_trees_get_the_same_verdict_as_whole_trees(versions) -> None:
    by_delta, whole = Checked(), Checked()
    chosen = {b"Makefile": ("100644", OIDS[0]), b"lib": ("40000", OIDS[1])}
    before = in_order(chosen)
    by_delta.verdict(before, StoredTree(0, None, b""))
    whole.verdict(before, None)
    for number, change in enumerate(versions, 1):
        if isinstance(change, dict):
            chosen = change
            content = in_order(chosen)
        elif len(change) == 2:
            name, oid = change
            chosen = chosen | {name: (chosen.get(name, ("100644",))[0], oid)}
            content = in_order(chosen)
        else:
            place, removed, inserted = change
            start = int(place * len(before))
            content = before[:start] + inserted + before[start + removed :]
        origin = StoredTree(number, number - 1, make_delta(before, content))
        assert by_delta.verdict(content, origin) == whole.verdict(content, None)
        assert by_delta.referred == whole.referred
        assert by_delta.fsck.gitmodules == whole.fsck.gitmodules
        before = content


def test_only_the_entry_replaced_by_a_delta_is_checked() -> None:
    right = TreeEnds()
    old = tree(("100644", b"a", OIDS[0]), ("100644", b"b", OIDS[0]), ("40000", b"c", OIDS[0]))
    new = tree(("100644", b"a", OIDS[0]), ("100644", b"b", OIDS[1]), ("40000", b"c", OIDS[0]))
    right.keep(0, [29, 58, len(old)])
    origin = StoredTree(1, 0, make_delta(old, new))
    assert replaced_entries(origin, new, right, 20) == [tree(("100644", b"b", OIDS[1]))]
    again = StoredTree(2, 1, make_delta(new, old))
    assert replaced_entries(again, old, right, 20) == [tree(("100644", b"b", OIDS[0]))]


def test_delta_that_shifts_bytes_is_not_treated_as_an_in_place_replacement() -> None:
    old = bytes(range(200))
    assert replaced_ranges(make_delta(old, old[:100] + old[101:]), 199) is None
    assert replaced_ranges(make_delta(old, old[:100] + b"0" + old[101:]), 200) == [(100, 101)]


@pytest.mark.parametrize("seed", range(4))
def test_large_folders_with_new_and_moved_entries_are_checked_as_if_they_came_whole(seed):
    chance = random.Random(seed)
    endings = [b"", b"-x", b".c", b".h", b".o", b".py", b"0"]
    names = [bytes([letter]) + ending for letter in b"abcdefghij" for ending in endings]

    def entry(name):
        return chance.choice(["100644", "40000"]), name, chance.randbytes(20)

    def key(entry):
        return entry[1] + b"/" * (entry[0] == "40000")

    refusals, parsed, taken = set(), [], 0
    for _ in range(150):
        by_delta, whole = Checked(), Checked()
        listed = sorted(map(entry, chance.sample(names, 50)), key=key)
        before = tree(*listed)
        assert (
            by_delta.verdict(before, StoredTree(0, None, b""))
            is whole.verdict(before, None)
            is None
        )
        parse = by_delta.fsck._canonical_entries
        by_delta.fsck._canonical_entries = lambda c, parse=parse: parsed.append(c) or parse(c)
        for number in range(1, 6):
            low, high = sorted(chance.sample(range(len(listed)), 2))
            unused = sorted({*names, b".git"} - {name for _, name, _ in listed})
            listed = chance.choice([
                listed[:low] + listed[low + 2 :],
                sorted([*listed, entry(chance.choice(unused))], key=key),
                sorted([*listed, entry(chance.choice(names[:: len(endings)]))], key=key),
                listed[:high] + listed[low:],
                listed[:low] + listed[high:] + listed[low:high],
            ])  # fmt: skip
            content = tree(*listed)
            if chance.random() < 0.1:
                cut = chance.randrange(len(content))
                content = content[:cut] + content[cut + chance.randrange(1, 40) :]
            delta = make_delta(before, content)
            verdict = whole.verdict(content, None)
            assert by_delta.verdict(content, StoredTree(number, number - 1, delta)) == verdict
            if verdict is not None:
                refusals.add(verdict)
                break
            assert by_delta.referred == whole.referred
            taken += content not in parsed
            before = content
    assert taken > 50
    for message_id in ("duplicateEntries", "treeNotSorted", "badTree"):
        assert any(message_id in refusal for refusal in refusals)
