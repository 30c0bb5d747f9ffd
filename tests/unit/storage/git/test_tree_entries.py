"""What differs between trees is found without reading all of them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.repositories.packing import tree

from quorepo.storage.git.objects.tree_entries import TreeEntries, named_entry, named_entry_pattern
from quorepo.storage.objectformat import ObjectFormat

NAMES = [b"Makefile", b"a", b"a-b", b"a.b", b"a0", b"lib", b"lib0", b"z"]
# Some look like the rest of an entry.
OIDS = [
    bytes([1]) * 20,
    bytes([1]) * 19 + b"\2",
    b"\0" * 20,
    b"100644 a\0" * 2 + b"ab",
    b" z\0" * 6 + b"zz",
]
MODES = ["100644", "40000", "160000"]
Z = ("100755", OIDS[0])

folders = st.dictionaries(
    st.sampled_from(NAMES), st.tuples(st.sampled_from(MODES), st.sampled_from(OIDS))
)


class Stored:
    """Trees by any name."""

    object_format = ObjectFormat.SHA1

    def __init__(self, contents) -> None:
        self.contents = contents

    def get(self, oid: bytes) -> tuple[int, bytes]:
        return 2, self.contents[oid]


def in_order(chosen: dict[bytes, tuple[str, bytes]]) -> bytes:
    order = sorted(chosen, key=lambda name: name + b"/" * (chosen[name][0] == "40000"))
    return tree(*((chosen[name][0], name, chosen[name][1]) for name in order))


@given(st.lists(folders, min_size=2, max_size=5), st.data())
def test_tree_comparison_matches_the_set_difference_of_the_entries(versions, data) -> None:
    contents = {b"%d" % number: in_order(version) for number, version in enumerate(versions)}
    trees = TreeEntries(Stored(contents))
    entries = {name: set(named_entry_pattern(20).findall(text)) for name, text in contents.items()}
    for _ in range(3):  # what is remembered of one comparison serves the next
        own, *bases = data.draw(st.permutations(sorted(contents)))[:3]
        changed, replaced = trees.compared(own, bases)
        others = [entries[base] for base in bases]
        assert set(changed) == entries[own].difference(*others)
        for _mode, name, _oid in changed:
            before = [
                (2 if mode == b"40000" else 3, oid)
                for base in others
                for mode, other, oid in base
                if other == name and mode != b"160000"
            ]
            assert replaced.get(name, []) == before


def test_entry_with_an_empty_name_does_not_affect_tree_comparison() -> None:
    # fsck can be told to let in an empty name, which is no entry here.
    odd = tree(("100644", b"", OIDS[0]), ("100644", b"a", OIDS[0]), ("100644", b"b", OIDS[0]))
    plain = tree(("100644", b"a", OIDS[1]), ("100644", b"b", OIDS[0]))
    trees = TreeEntries(Stored({b"odd": odd, b"plain": plain, b"none": b""}))
    old, new = ((b"100644", b"a", oid) for oid in OIDS[:2])
    for _ in range(2):
        assert trees.compared(b"plain", [b"odd"]) == ({new}, {b"a": [(3, OIDS[0])]})
        assert trees.compared(b"odd", [b"plain"]) == ({old}, {b"a": [(3, OIDS[1])]})
        assert trees.compared(b"odd", [b"none", b"plain"])[0] == {old}
        assert trees.compared(b"plain", [b"none", b"odd"])[0] == {new}


def test_symlink_is_not_treated_as_the_previous_version_of_a_file() -> None:
    link, file = tree(("120000", b"a", OIDS[0])), tree(("100644", b"a", OIDS[1]))
    _, replaced = TreeEntries(Stored({b"link": link, b"file": file})).compared(b"file", [b"link"])
    assert replaced == {b"a": [(0, OIDS[0])]}


@given(folders, st.sampled_from(NAMES))
def test_lookup_by_name_returns_the_right_mode_and_id(chosen, name) -> None:
    # Only the id of a gitlink can be chosen at will.
    able = {n: (m, oid if m == "160000" else OIDS[0]) for n, (m, oid) in chosen.items()}
    found = named_entry(in_order(able), name, 20)
    if found is not None:
        mode, oid = able[name]
        assert found == (int(mode, 8), oid)


def test_lookup_by_name_finds_a_middle_and_a_last_tree_entry() -> None:
    folder = in_order({b"a": ("160000", OIDS[0]), b"lib": ("40000", OIDS[1]), b"z": Z})
    assert named_entry(folder, b"lib", 20) == (0o40000, OIDS[1])
    assert named_entry(folder, b"z", 20) == (0o100755, OIDS[0])


@pytest.mark.parametrize("name", [b"100644 b", b"x100644 b", b"x" * 30 + b"40000 b"])
def test_suffix_of_a_longer_name_does_not_match(name) -> None:
    for before in ({}, {b"0": ("100644", bytes(20))}):
        assert named_entry(in_order({**before, name: Z}), b"b", 20) is None


def test_entry_with_a_zero_padded_mode_is_not_matched() -> None:
    assert named_entry(tree(("040000", b"lib", OIDS[0])), b"lib", 20) is None
