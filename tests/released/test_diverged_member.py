"""A member whose release has no sums is still compared, by revision."""

import json

import pytest
from support.git import refs_of
from support.nodes.damaged_states import edit, state_of
from support.waiting import eventually

from released.mixed import MixedDemo
from released.program import OURS, RELEASES, provide

pytestmark = [pytest.mark.system, pytest.mark.damages_state]


def test_a_diverged_member_of_0_11_0_is_found_and_stops_serving(pytestconfig, tmp_path, work):
    release = next(one for one in RELEASES if one.version == "0.11.0")
    former = provide(release, pytestconfig.cache.mkdir("released"))
    with MixedDemo(tmp_path / "demo", former) as demo:
        demo.switch("n1", OURS)
        demo.switch("n2", OURS)
        commit = work.commit("first")
        work.git("push", "-q", demo.url("n3", "app"), "main")
        for name in demo.nodes:
            assert refs_of(demo.url(name, "app"))["refs/heads/main"] == commit

        edit(state_of(demo, "n3"), "UPDATE refs SET name = CAST('refs/heads/wrong' AS BLOB)")
        found = demo.cli("cluster", "verify", "-o", "json", node="n1", check=False)

        nodes = json.loads(found.stdout)["nodes"]
        faults = [(node["node"], fault["kind"]) for node in nodes for fault in node["faults"]]
        assert (found.returncode, faults) == (6, [("n3", "diverged")])
        eventually((demo.nodes["n3"].data_dir / "wrong-disk").exists, what="n3 is out of service")
