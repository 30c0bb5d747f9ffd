"""Clients of all nodes move the same few refs of a repository."""

from __future__ import annotations

import pytest
from support.demo import Demo
from support.git import WorkTree
from support.load.ref_rivals import check, start
from support.nodes.mishaps import Mishaps

pytestmark = pytest.mark.system


def test_one_order_explains_every_answer(cluster: Demo, work: WorkTree) -> None:
    check(start(cluster, work, "rivals/refs", 200))


@pytest.mark.slow
def test_also_while_nodes_die(own_cluster: Demo, work: WorkTree) -> None:
    mishaps = Mishaps(own_cluster, seed=1, disks=False)
    for number in range(4):
        rivals = start(own_cluster, work, f"rivals/refs{number}", 500)
        while any(rival.works for rival in rivals):
            mishaps.happen()
        check(rivals)
        mishaps.wait_until_whole()
