"""Real nodes with broken links behave like the model in tests/support/link_model.py."""

import contextlib
import os
import subprocess
import sys
import time

import pytest
from google.protobuf.json_format import ParseDict
from support.git import WorkTree
from support.nodes.sites import CALM, cluster_at_sites
from support.waiting import eventually

from quorepo.rpc.edge.health.assessment import assess
from quorepo.v1 import cluster_pb2

pytestmark = pytest.mark.system

THREE = ("n1", "n2", "n3")
FIVE = (*THREE, "n4", "n5")
LAB = "10.99.0.254"  # the address of what runs beside the machines
RECEIVER = f"""
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])).decode(), flush=True)
        self.send_response(204)
        self.end_headers()

HTTPServer(("{LAB}", 8000), Handler).serve_forever()
"""


@pytest.fixture
def three(tmp_path):
    settings = CALM | {"callbacks.allow_http": "true", "callbacks.allow_private": "true"}
    with cluster_at_sites(tmp_path, settings=settings) as sites:
        yield sites


@contextlib.contextmanager
def webhook(sites, folder, file):
    """Adds a webhook whose events go into a file."""
    argv = sites.argv_beside([sys.executable, "-c", RECEIVER])
    with file.open("w") as output, subprocess.Popen(argv, stdout=output) as receiver:
        try:
            url = f"http://{LAB}:8000/"
            sites.api("n1", "WebhookService/AddWebhook", path=folder, url=url, secret="s" * 32)
            yield
        finally:
            receiver.kill()


def health(sites, name):
    answer = sites.api(name, "ClusterService/GetStatus")
    return assess(ParseDict(answer, cluster_pb2.GetStatusResponse()))


def named_links(sites, name):
    return [one.what for one in health(sites, name).problems if one.kind == "disconnected"]


def ready(sites, service=""):
    return {name for name in sites.names if sites.is_ready(name, service)}


def push_large(sites, work, name, path):
    commit = work.commit(f"at {name}", {"noise": os.urandom(1_000_000)})
    sites.git("-C", str(work.path), "push", sites.url(name, path), "main")
    return commit


def test_all_nodes_serve_again_after_the_link_between_two_raft_groups_leaders_is_cut(
    three, tmp_path
):
    three.lead("n2", group=1)
    events = tmp_path / "events"
    with webhook(three, "team/", events), three.broken_links(("n1", "n2")):
        eventually(lambda: three.leaders("n3") == ["n3", "n3"], what="both leaders at n3")
        eventually(lambda: ready(three) == set(THREE))
        work = WorkTree(tmp_path / "work")
        commits = [push_large(three, work, name, "team/bridged") for name in THREE]
        eventually(lambda: all(one in events.read_text() for one in commits), what="the webhooks")

        for asked in ("n1", "n3"):
            down = ["the link between n1 and n2 is down in both directions"]
            eventually(lambda asked=asked, down=down: named_links(three, asked) == down)
        assert health(three, "n3").next_failure.startswith("if n3 fails, pushes could stop")
    eventually(lambda: health(three, "n3").verdict == "healthy")


@pytest.mark.slow
def test_every_node_reports_a_one_way_firewall_and_none_claims_fault_tolerance(three):
    with three.firewall("n2", "n3"):
        for asked in THREE:
            blocked = ["n2 cannot connect to n3, although both are running"]
            eventually(lambda asked=asked, blocked=blocked: named_links(three, asked) == blocked)
            assert "may fail" not in health(three, asked).next_failure
        assert three.leaders("n1") == ["n1", "n1"]
    eventually(lambda: health(three, "n1").verdict == "healthy")


@pytest.mark.slow
def test_leadership_and_readiness_of_five_voters_adapt_to_broken_links(tmp_path):
    work = WorkTree(tmp_path / "work")
    with cluster_at_sites(tmp_path, voters=FIVE) as sites:
        with sites.broken_links(("n5", "n2"), ("n5", "n3"), ("n5", "n4")):
            eventually(lambda: ready(sites, "best") == set(FIVE) - {"n5"})
            assert not sites.is_ready("n5")
            assert sites.is_ready("n5", "git-upload-pack")
            assert sites.leaders("n1") == ["n1", "n1"]
        eventually(lambda: ready(sites) == set(FIVE))

        # n4 reaches the most nodes, but not the leader. n2 and n3 reach no more than the leader.
        cuts = [("n1", "n4"), ("n1", "n5"), ("n2", "n3"), ("n2", "n5"), ("n3", "n5")]
        with sites.broken_links(*cuts):
            eventually(lambda: sites.leaders("n2") == ["n4", "n4"], timeout_s=120)
            eventually(lambda: ready(sites) == {"n2", "n3", "n4"})
            assert sites.is_ready("n5", "git-upload-pack")
            push_large(sites, work, "n2", "far")

            ends = time.monotonic() + 15  # longer than a handover takes
            while time.monotonic() < ends:
                assert sites.leaders("n2") == ["n4", "n4"]
                time.sleep(2)
