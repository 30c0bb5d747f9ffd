"""What an entry of a tree is by its mode: git's reading of the type bits."""

import pytest
from support.repositories.packing import git_bytes, tree

from quorepo.storage.git.objects.tree_modes import KIND_OF, MODE_OF
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE


@pytest.mark.parametrize(
    ("modes", "kind"),
    [
        (("40000", "040000", "0000040000", "40755", "47777", "240000"), TREE),
        (("100644", "100755", "100664", "0100644", "120000", "120777"), BLOB),
        (("160000", "160755", "0", "644", "20000"), COMMIT),
    ],
)
def test_object_type_follows_from_the_modes_type_bits(modes: tuple[str, ...], kind: int) -> None:
    for _ in range(2):  # once found out, then remembered
        assert {KIND_OF[mode.encode()] for mode in modes} == {kind}


def test_modes_are_interpreted_as_git_lists_them(tmp_path) -> None:
    modes = ["040000", "40755", "100664", "100700", "100611", "0100644", "120777", "160755", "644"]
    content = tree(*((mode, mode.encode(), b"\1" * 20) for mode in modes))
    git_bytes("init", "--quiet", "--object-format=sha1", cwd=tmp_path)
    write = "hash-object", "-w", "-t", "tree", "--literally", "--stdin"
    oid = git_bytes(*write, cwd=tmp_path, stdin=content).decode().strip()

    rows = [row.split() for row in git_bytes("ls-tree", oid, cwd=tmp_path).splitlines()]
    assert [MODE_OF[mode.encode()] for mode in modes] == [int(row[0], 8) for row in rows]
