"""The tier's commands on a demo that has just started."""

import json
import os

import pytest
from support.demo import Demo
from support.git import clone, git, refs_of

pytestmark = pytest.mark.system


def packs_of(demo, name):
    return list((demo.nodes[name].data_dir / "groups/1").rglob("*.pack"))


def test_evicted_repository_lists_refs_without_downloading_packs_and_clones_from_every_node(
    tmp_path, work
):
    with Demo(tmp_path / "demo", f"--set=tier.url={(tmp_path / 'tier').as_uri()}") as demo:
        work.commit("large", {"large": os.urandom(9 * 2**20)})
        work.git("push", demo.url("n1", "team/app"), "main")
        work.commit("small", {"small": "text"})
        work.git("tag", "-a", "-m", "first", "v1")
        work.git("push", demo.url("n2", "team/app"), "main", "v1")
        refs = refs_of(demo.url("n1", "team/app"))
        demo.cli("tier", "enable", "--yes")
        demo.cli("tier", "evict", "team/app", "--yes")
        status = json.loads(demo.cli("tier", "status", "-o", "json").stdout)
        assert (status["stored_bytes"] > 9 * 2**20, status["backlog_bytes"]) == (True, 0)
        for name in demo.nodes:
            assert refs_of(demo.url(name, "team/app")) == refs
            assert packs_of(demo, name) == []
        for name in demo.nodes:
            copy = clone(demo.url(name, "team/app"), tmp_path / name)
            git("fsck", "--strict", cwd=copy)
            assert (copy / "small").read_text() == "text"
