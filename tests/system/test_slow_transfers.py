"""Packs and LFS files cross a narrow link once, and only those who need the link wait for it."""

import contextlib
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from google.protobuf.json_format import ParseDict
from support.git import ENVIRONMENT, WorkTree
from support.git_lfs import LfsTree
from support.nodes.sites import CALM, cluster_at_sites
from support.waiting import eventually

from quorepo.rpc.edge.health.slowness import round_trips
from quorepo.v1 import cluster_pb2

pytestmark = pytest.mark.system
slow = pytest.mark.slow

MB = 10**6
# 40 packs in a repository are too few for a merge.
FILL = """
import http.client, json, ssl, sys, uuid
from concurrent.futures import ThreadPoolExecutor
def fill(path):
    tls = ssl.create_default_context(cafile=sys.argv[1])
    node = http.client.HTTPSConnection("n1", 7420, context=tls)
    token = open(sys.argv[2]).read().strip()
    def call(name, **request):
        node.request("POST", f"/quorepo.v1.{name}", json.dumps(request), {
            "Authorization": f"Bearer {token}", "Content-Type": "application/json",
            "Quorepo-Bytes": "text"})
        answer = node.getresponse()
        assert (body := answer.read()) and answer.status == 200, body
    call("RepositoryService/CreateRepository", path=path, default_branch="main")
    for n in range(40):
        call("OperationService/CommitFiles", header=dict(
            request_id=str(uuid.uuid4()), repository=path, branch="main", message=path,
            author=dict(name="a", email="a@x"), actions=[dict(kind="create", path=f"f{n}")]))
list(ThreadPoolExecutor(8).map(fill, (f"r{n}" for n in range(50))))
"""


def push(sites, node, work, size=100):
    """Pushes a new file, and returns the seconds that the push took."""
    work.commit("more", {"file.bin": os.urandom(size)})
    environment = ENVIRONMENT | getattr(work, "environment", {})
    url, began = sites.url(node, f"{work.path.name}.git"), time.monotonic()
    argv = "git", "-C", str(work.path), "-c", "pack.window=0", "push", url, "main"
    sites.client(*argv, timeout_s=300, **environment | {"GIT_SSL_CAINFO": str(sites.ca())})
    return time.monotonic() - began


def wait_until_served(sites, work):
    def refs_at(node):  # a read waits while its node receives the push's files
        url = sites.url(node, work.path.name)
        return sites.git("ls-remote", url, check=False, timeout_s=300).stdout

    for node in sites.processes:
        eventually(lambda node=node: work.head() in refs_at(node), timeout_s=200)


def wait_until_measured(sites, node, places):
    """Waits until a node's round trips show the new links, as they would at real sites."""
    far = {one for site in places.split("|") if node not in site.split() for one in site.split()}

    def measured_far():
        status = sites.api(node, "ClusterService/GetStatus")
        trips_ms = round_trips(ParseDict(status, cluster_pb2.GetStatusResponse()))
        return {one for one in sites.names if trips_ms.get((node, one), 0) > 100}

    eventually(lambda: measured_far() == far)


@contextlib.contextmanager
def crossing_once(sites, work, size):
    """Checks what the links carry until every node serves the push."""
    before = sites.carried()
    yield
    wait_until_served(sites, work)
    carried = sites.carried() - before
    print(f"{carried / MB:.1f} MB crossed for {size / MB} MB")
    assert size < carried < 1.1 * size + 7 * MB  # headers, and the first seconds of other copies


class TestOneCluster:
    @pytest.fixture(scope="class")
    @staticmethod
    def shared(tmp_path_factory):
        with cluster_at_sites(tmp_path_factory.mktemp("sites"), learners=["far"]) as sites:
            yield sites

    @pytest.fixture
    def sites(self, shared):
        shared.link()
        shared.lead("n1")
        with shared.told_on_failure():
            yield shared

    @pytest.fixture
    def folder(self, tmp_path):
        return tmp_path / os.urandom(8).hex()

    @pytest.mark.parametrize(
        ("places", "node", "tree", "size", "mbit"),
        [
            ("n1 n2 n3 | far", "far", WorkTree, 15 * MB, 20),
            pytest.param("n1 n2 n3 | far", "far", WorkTree, 50 * MB, 20, marks=slow),
            pytest.param("n1 n2 far | n3", "n3", WorkTree, 50 * MB, 20, marks=slow),
            pytest.param("n1 | n2 n3 far", "n2", WorkTree, 12 * MB, 4, marks=slow),
            pytest.param("n1 | n2 n3 far", "n1", WorkTree, 12 * MB, 4, marks=slow),
            # That takes longer than git-lfs accepts silence.
            pytest.param("n1 n2 n3 | far", "far", LfsTree, 15 * MB, 3, marks=slow),
        ],
    )
    def test_push_over_a_low_bandwidth_link_succeeds_and_sends_its_pack_across_only_once(
        self, sites, folder, places, node, tree, size, mbit
    ):
        sites.link(places, mbit=mbit)
        wait_until_measured(sites, node, places)
        with crossing_once(sites, work := tree(folder), size):
            print(f"{push(sites, node, work, size):.1f} s")

    @slow
    def test_push_to_a_node_that_is_still_receiving_a_large_pack_waits_and_succeeds(
        self, sites, folder
    ):
        large, other = WorkTree(folder), WorkTree(folder.with_name("other"))
        push(sites, "n3", other)
        # So narrow that n3 still lacks most of the pack when a busy machine reaches its push.
        sites.link("n1 n2 far | n3", mbit=2)
        wait_until_measured(sites, "n1", "n1 n2 far | n3")
        with crossing_once(sites, large, 50 * MB):
            push(sites, "n1", large, 50 * MB)
            sites.api("n1", "ClusterService/TransferLeader", check=False, to_node="n3")
            assert sites.leaders("n1") == ["n1", "n1"]
            sites.link("n1 n2 far | n3", mbit=20)
            assert push(sites, "n3", other) > 10, "it must outlast a proposal's usual timeout"
        wait_until_served(sites, other)

    @slow
    @pytest.mark.parametrize(
        ("places", "node"), [("n1 n2 far | n3", "n3"), ("n1 n2 n3 | far", "far")]
    )
    def test_node_still_receiving_a_large_pack_serves_reads_of_other_repositories(
        self, sites, folder, places, node
    ):
        large, other = WorkTree(folder), WorkTree(folder.with_name(f"quiet-{node}"))
        push(sites, node, other)
        sites.link(places, mbit=20)
        push(sites, "n1", large, 50 * MB)
        ready, times = f"https://{node}:7420/readyz", []
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(sites.git, "ls-remote", sites.url(node, folder.name))
            while not wait([waiting], timeout=0.5).done:
                began = time.monotonic()
                assert (
                    other.head() in sites.git("ls-remote", sites.url(node, other.path.name)).stdout
                )
                times.append(time.monotonic() - began)
                sites.client(
                    "curl", "--fail-with-body", "--noproxy", "*", "--cacert", str(sites.ca()), ready
                )
        assert large.head() in waiting.result().stdout
        print(f"the slowest of {len(times)} reads took {max(times):.1f} s")
        assert len(times) > 5
        assert max(times) < 2

    @slow
    def test_push_waits_past_the_usual_timeout_for_a_lagging_voter_needed_for_the_majority(
        self, sites, folder
    ):
        large, other = WorkTree(folder), WorkTree(folder.with_name("patient"))
        push(sites, "n1", other)
        sites.link("n1 n2 far | n3", mbit=8)
        push(sites, "n1", large, 30 * MB)
        sites.kill("n2")
        try:
            assert push(sites, "n1", other) > 15, "it must outlast a proposal's usual timeout"
        finally:
            sites.serve("n2")
            sites.wait_ready("n2")
        wait_until_served(sites, other)

    @slow
    def test_lfs_waits_no_longer_for_a_slow_voter_than_for_a_dead_one(self, sites, folder):
        push(sites, "n1", work := LfsTree(folder))
        sites.link("n1 n2 far | n3", rtt_s=0.002, mbit=2)
        with crossing_once(sites, work, 15 * MB):
            slow_s = push(sites, "n1", work, 15 * MB)
        sites.link()
        sites.kill("n3")
        dead_s = push(sites, "n1", work, 15 * MB)
        sites.serve("n3")
        sites.wait_ready("n3")
        print(f"{slow_s:.1f} s with a slow voter, {dead_s:.1f} s with a dead one")
        assert slow_s < 2 * dead_s + 1


@slow
def test_a_node_joins_and_takes_pushes_at_a_round_trip_of_one_second(tmp_path):
    with cluster_at_sites(tmp_path, voters=["n1"], spare=["far"]) as sites:
        trees = WorkTree(tmp_path / "plain"), LfsTree(tmp_path / "lfs")
        for work in trees * 8:  # so many entries that the new node gets a snapshot
            push(sites, "n1", work)
        sites.link("n1 | far", rtt_s=1, mbit=20)
        sites.add_learner("far")
        for work in trees:
            wait_until_served(sites, work)
            push(sites, "far", work, 3 * MB)
            wait_until_served(sites, work)
        assert "snapshot installed" in sites.log("far")
        nodes = json.loads(sites.cli("n1", "cluster", "verify", "-o", "json").stdout)["nodes"]
        assert [node["faults"] for node in nodes] == [[], []]


REPLAYS_LONG_LOGS = """
from quorepo.cluster.raft.interface import RaftConfig
RaftConfig.replayed_entries_max = 10_000
"""


@slow
@pytest.mark.parametrize("way", ["snapshot", "log", "beside the log"])
def test_a_far_node_gets_2000_tiny_packs_in_20_seconds(tmp_path, way, monkeypatch):
    settings = dict(CALM)
    if way != "snapshot":
        (tmp_path / "sitecustomize.py").write_text(REPLAYS_LONG_LOGS)
        monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    if way == "beside the log":
        settings["limits.inline_pack_bytes_max"] = 0
    with cluster_at_sites(tmp_path, voters=["n1"], spare=["far"], settings=settings) as sites:
        token = sites.folder("n1") / "secrets/admin-token"
        sites.client(sys.executable, "-c", FILL, str(sites.ca()), str(token), timeout_s=600)
        sites.link("n1 | far", rtt_s=0.15)
        sites.add_learner("far")

        def packs():
            names = {name for _, _, names in os.walk(sites.folder("far")) for name in names}
            return sum(name.endswith(".pack") for name in names)

        eventually(packs)
        began = time.monotonic()
        eventually(lambda: packs() >= 2000, timeout_s=200)
        print(f"{(seconds := time.monotonic() - began):.1f} s")
        sites.wait_ready("far")
        assert ("snapshot installed" in sites.log("far")) == (way == "snapshot")
        assert seconds < 20
