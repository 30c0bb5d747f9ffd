"""Leaders and health in a cluster whose nodes are far apart."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from google.protobuf.json_format import ParseDict
from support.git import WorkTree
from support.nodes.sites import CALM, cluster_at_sites
from support.waiting import eventually

from quorepo.rpc.edge.health.assessment import assess
from quorepo.rpc.edge.health.slowness import round_trips
from quorepo.v1 import cluster_pb2

pytestmark = [pytest.mark.system, pytest.mark.slow]


def status(sites, name):
    return ParseDict(sites.api(name, "ClusterService/GetStatus"), cluster_pb2.GetStatusResponse())


def wait_for_problems(sites, name, *kinds):
    def found():
        problems = assess(status(sites, name)).problems
        assert {problem.kind for problem in problems} == set(kinds), problems
        return str(problems)

    return eventually(found)


def test_distant_leader_is_reported_and_a_stopping_leader_hands_over_to_a_near_node(tmp_path):
    # If the link became slow later, health could know that seconds before the leader does.
    with cluster_at_sites(tmp_path, far="n1 n2 | n3") as sites:
        sites.lead("n3")
        assert "the leader n3 is 1" in wait_for_problems(sites, "n1", "leader_misplaced")
        sites.lead("n1")
        wait_for_problems(sites, "n1")
        assert "Round trips from n3: n1 1" in sites.cli("n1", "status").stdout
        for stopped, heir in (("n1", "n2"), ("n2", "n1")):
            sites.processes[stopped].terminate()
            sites.ended(stopped)
            assert sites.leaders(heir) == [heir, heir]
            sites.serve(stopped)
            sites.wait_ready(stopped)


def test_the_leadership_returns_to_the_preferred_node(tmp_path):
    settings = {**CALM, "cluster.preferred_leaders": '["n1"]'}
    with cluster_at_sites(tmp_path, settings=settings) as sites:
        sites.kill("n1")
        eventually(lambda: set(sites.leaders("n2")) <= {"n2", "n3"})
        sites.serve("n1")
        eventually(lambda: sites.leaders("n2") == ["n1", "n1"])
        wait_for_problems(sites, "n2")


def test_node_with_a_one_second_round_trip_stays_connected_and_is_reported_as_slow(tmp_path):
    with cluster_at_sites(tmp_path, settings={"cluster.preferred_leaders": '["n1"]'}) as sites:
        sites.kill("n3")
        sites.link("n1 n2 | n3", rtt_s=1.0)
        before = len(sites.log("n3"))
        sites.serve("n3")
        eventually(lambda: sites.log("n3")[before:].count('"peer connected"') == 2)
        eventually(lambda: round_trips(status(sites, "n1")).get(("n3", "n1"), 0) >= 1000)
        for asked in ("n1", "n3"):
            assert "n1 (a leader) and n3" in wait_for_problems(sites, asked, "link_slow")
        assert "use gRPC instead" not in sites.log("n3")[before:]
        assert "peer disconnected" not in sites.log("n3")[before:]


@pytest.mark.parametrize(
    ("far", "kinds"), [("n1", {"link_slow"}), ("n3", {"link_slow", "node_slow", "next_failure"})]
)
def test_low_bandwidth_link_of_a_leader_or_follower_is_reported(tmp_path, far, kinds):
    work = WorkTree(tmp_path / "work")
    work.commit("large", {"noise": os.urandom(12_000_000)})
    with ThreadPoolExecutor() as pool, cluster_at_sites(tmp_path) as sites:
        near = "n3" if far == "n1" else "n1"
        sites.link(f"{near} n2 | {far}", rtt_s=0.01, mbit=2, queue_s=0.03)
        push = pool.submit(sites.git, "-C", str(work.path), "push", sites.url("n2", "app"), "main")
        assert f"a recent copy to {far} ran at only" in wait_for_problems(sites, "n2", *kinds)
        sites.link(f"{near} n2 | {far}", rtt_s=0.01)
        push.result()
        assert "peer disconnected" not in sites.log(far)


def test_health_explains_the_outage_when_the_leader_dies_during_a_slow_pack_copy(tmp_path):
    work = WorkTree(tmp_path / "work")
    work.commit("small")
    with cluster_at_sites(tmp_path) as sites:
        sites.git("-C", str(work.path), "push", sites.url("n1", "quiet"), "main")
        work.commit("large", {"noise": os.urandom(50_000_000)})
        sites.link("n1 n2 | n3", rtt_s=0.01, mbit=2, queue_s=0.03)
        sites.git("-C", str(work.path), "push", sites.url("n1", "app"), "main")
        eventually(lambda: "if n1 or n2 fails" in assess(status(sites, "n1")).next_failure)
        assert "n3 is behind" in sites.cli("n1", "node", "drain", "n1", "--dry-run").stderr

        sites.kill("n1")
        eventually(lambda: assess(status(sites, "n2")).problems[0].kind == "majority_behind")
        for name in ("n2", "n3"):
            refused = sites.git("ls-remote", sites.url(name, "quiet"), check=False)
            assert "the leader waits for a voter that is still copying" in refused.stderr
        health = sites.cli("n2", "cluster", "health", check=False)
        assert health.returncode == 3
        assert "the leader n2 is waiting for n3, which is behind and is copying" in health.stdout
        assert "next: start n1" in health.stdout

        sites.serve("n1")
        eventually(lambda: sites.is_ready("n3"))
        assert status(sites, "n3").nodes[2].condition.lag_ms > 10_000
