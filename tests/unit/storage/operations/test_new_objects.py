"""An operation reads the entries of a tree as git does."""

import pytest
from support.repositories.packing import PackStore, tree

from quorepo.storage.errors import Rejected
from quorepo.storage.operations.files import Action, edit
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.packs.packfile import BLOB, TREE

OID = bytes(range(20))


def entries(tmp_path, content):
    objects = NewObjects(PackStore(tmp_path).packs)
    return objects.entries(objects.add(TREE, content))


def test_entries_have_canonical_modes(tmp_path):
    modes = {"040000": 0o40000, "40755": 0o40000, "100664": 0o100644, "160000": 0o160000}
    content = tree(*((mode, mode.encode(), OID) for mode in modes))
    assert entries(tmp_path, content) == {name.encode(): (n, OID) for name, n in modes.items()}


def test_a_tree_with_odd_modes_keeps_its_id_until_a_write_changes_it(tmp_path):
    objects = NewObjects(PackStore(tmp_path).packs)
    old, new = objects.add(BLOB, b"old"), objects.add(BLOB, b"new")
    odd = objects.add(TREE, tree(("100664", b"a", old), ("100664", b"b", old)))

    def written(content):
        actions = [Action("write", b"a", content=content)]
        return edit(objects, odd, actions, converts=False)[0]

    assert written(b"old") == odd
    assert objects.get(written(b"new"))[1] == tree(("100644", b"a", new), ("100644", b"b", old))


def test_a_truncated_tree_is_refused(tmp_path):
    with pytest.raises(Rejected, match="malformed"):
        entries(tmp_path, tree(("100644", b"a", OID))[:-1])
