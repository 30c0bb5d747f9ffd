"""Nodes that a release left stopped at the fork without a free link start again, and have it."""

import random

import pytest
from support.git import WorkTree, clone, refs_in
from support.links import use_up_links
from support.waiting import eventually

from quorepo import errors
from released.mixed import MixedDemo
from released.program import OURS, RELEASES, provide

pytestmark = pytest.mark.system

STOPS = next(release for release in RELEASES if release.level == 6)


def test_fork_that_crashed_old_nodes_at_the_hard_link_limit_completes_after_the_upgrade(
    pytestconfig, tmp_path
):
    with MixedDemo(tmp_path / "demo", provide(STOPS, pytestconfig.cache.mkdir("released"))) as demo:
        work = WorkTree(tmp_path / "work")
        tip = work.commit("large", {"large": random.Random(0).randbytes(300_000)})
        work.git("push", "-q", demo.url("n1", "template"), "main")
        for name, node in demo.nodes.items():
            clone(demo.url(name, "template"), tmp_path / name)  # this node has applied the push
            (pack,) = node.data_dir.glob("groups/1/repositories/*/objects/pack/*.pack")
            use_up_links(pack, tmp_path / "earlier")
        with demo.client("n1", timeout_s=3) as client, pytest.raises(errors.ApiError):
            client.repositories.fork("template", "first")
        eventually(
            lambda: sum(node.alive() for node in demo.nodes.values()) < 2, what="no majority"
        )
        for name in demo.nodes:
            if demo.nodes[name].alive():  # it never heard that the entry was committed
                demo.kill(name)
            demo.start_node(name, OURS)
        demo.wait_ready(*demo.nodes)
        with demo.client("n2") as client:
            client.repositories.fork("template", "second")
        for name, node in demo.nodes.items():
            for fork in ("first", "second"):
                copy = clone(demo.url(name, fork), tmp_path / f"{name}-{fork}", "--mirror")
                assert refs_in(copy)["refs/heads/main"] == tip
            packs = node.data_dir.glob("groups/1/repositories/*/objects/pack/*.pack")
            assert len({pack.stat().st_ino for pack in packs}) == 2
