"""Real nodes whose clocks were all ahead for a while."""

import json
from datetime import UTC, datetime

import pytest
from support.demo import Demo
from support.fake_time import FakeClock
from support.git import WorkTree, clone, refs_in
from support.waiting import eventually

import quorepo

pytestmark = pytest.mark.system


def health(demo):
    return json.loads(demo.cli("cluster", "health", "-o", "json", check=False).stdout)


def push(demo, work, path="app", node="n1", check=True):
    work.commit("more")
    return work.git("push", "-q", demo.url(node, path), "main", check=check)


def now():
    return datetime.now(UTC).isoformat()


def test_cluster_recovers_from_a_wrong_time_without_data_loss(tmp_path):
    clock, work = FakeClock(tmp_path / "clock"), WorkTree(tmp_path / "work")
    settings = f"backup.url={(tmp_path / 'archive').as_uri()}", "storage.sweep_interval_s=1"
    demo = Demo(tmp_path / "demo", *(f"--set={one}" for one in settings))
    demo.wrapper = clock.wrapper
    with demo, quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client:
        token = client.users.add("ada", role="read", ttl_s=86_400).token
        push(demo, work)
        push(demo, work, "gone")
        demo.cli("repo", "delete", "gone", "--yes")
        clock.set(days=200)
        eventually(lambda: push(demo, work, check=False).returncode == 0)
        during = now()
        demo.cli("backup", "now", "--base")
        clock.set(days=0)
        assert push(demo, work, check=False).returncode
        report = health(demo)
        assert report["verdict"] == "unavailable"
        assert "quorepo cluster rewind-time" in report["problems"][0]["next_step"]

        assert "undeleted again: gone" in demo.cli("cluster", "rewind-time", "--yes").stdout
        demo.cli("repo", "undelete", "gone")
        for name in demo.nodes:
            eventually(lambda name=name: push(demo, work, node=name, check=False).returncode == 0)
            url = demo.url(name, "gone").replace(demo.token, token)
            assert refs_in(clone(url, tmp_path / name, "--mirror"))
        after, tip = now(), work.git("rev-parse", "main").stdout.strip()
        push(demo, work)
        demo.cli("backup", "now")
        restore = ("restore", "--from", str(tmp_path / "archive"), "--repository=app", "--as=copy")
        assert "no reliable date" in demo.cli(*restore, "--at", during, "--yes", check=False).stderr
        demo.cli(*restore, "--at", after, "--yes")
        assert tip in work.git("ls-remote", demo.url("n1", "copy")).stdout
        demo.cli("backup", "verify", "--all")
        demo.cli("cluster", "verify")
        assert "rewind time" in demo.cli("audit", check=False).stdout
        eventually(lambda: health(demo)["verdict"] == "healthy")


def test_a_node_that_was_off_for_a_year_starts_normally(tmp_path):
    clock, work = FakeClock(tmp_path / "clock"), WorkTree(tmp_path / "work")
    with Demo(tmp_path / "demo", nodes=1) as demo:
        with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client:
            token = client.users.add("ada", role="read", ttl_s=86_400).token
            client.repositories.create("brief", expires_in_s=3600)
        clock.set(days=365)
        for _ in range(2):  # the second start sees no jump, and continues the pause
            demo.kill("n1")
            demo.restart("n1", **clock.environment)
            demo.wait_until_serving("n1")
            push(demo, work, "brief")
            assert "deletion_paused" in [one["kind"] for one in health(demo)["problems"]]
        url = demo.url("n1", "brief").replace(demo.token, token)
        assert "expired" in work.git("ls-remote", url, check=False).stderr
        assert "brief" not in demo.cli("repo", "deleted").stdout
        demo.kill("n1")
        demo.restart("n1", **clock.environment, QUOREPO_DELETION_PAUSE_S="1")
        demo.wait_until_serving("n1")
        eventually(lambda: "brief" in demo.cli("repo", "deleted").stdout)
