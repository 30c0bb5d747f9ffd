"""What an entry of a tree is by its mode: git's reading of the type bits."""

from __future__ import annotations

import pytest

from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE


@pytest.mark.parametrize(
    ("modes", "kind"),
    [
        (("40000", "040000", "0000040000", "40755", "47777", "240000"), TREE),
        (("100644", "100755", "100664", "0100644", "120000", "120777"), BLOB),
        (("160000", "160755", "0", "644", "20000"), COMMIT),
    ],
)
def test_the_type_bits_decide(modes: tuple[str, ...], kind: int) -> None:
    for _ in range(2):  # once found out, then remembered
        assert {KIND_OF[mode.encode()] for mode in modes} == {kind}
