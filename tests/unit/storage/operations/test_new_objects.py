"""An operation reads the entries of a tree as git does."""

import pytest
from support.repositories.packing import PackStore, tree

from quorepo.storage.errors import Rejected
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.packs.packfile import TREE

OID = bytes(range(20))


def entries(tmp_path, content):
    objects = NewObjects(PackStore(tmp_path).packs)
    return objects.entries(objects.add(TREE, content))


def test_only_the_type_bits_of_a_mode_make_a_folder(tmp_path):
    modes = {"040000": 0o40000, "40755": 0o40000, "100664": 0o100664, "160000": 0o160000}
    content = tree(*((mode, mode.encode(), OID) for mode in modes))
    assert entries(tmp_path, content) == {name.encode(): (n, OID) for name, n in modes.items()}


def test_a_truncated_tree_is_refused(tmp_path):
    with pytest.raises(Rejected, match="malformed"):
        entries(tmp_path, tree(("100644", b"a", OID))[:-1])
