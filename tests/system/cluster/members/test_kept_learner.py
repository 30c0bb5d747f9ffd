"""Two voters and a learner: a purge reaches all of them, and the learner knows its age."""

import re

import grpc
import pytest
from support.demo import Demo, free_base_port
from support.git import git
from support.nodes.membership import add_command, lead, start_newcomer, wait_until_waiting
from support.waiting import PATIENCE_S, eventually

import quorepo
from quorepo.v1 import repository_pb2, repository_pb2_grpc

pytestmark = pytest.mark.system

LEARNER = {
    "QUOREPO_GIT__SERVE_WITHOUT_MAJORITY": "true",
    "QUOREPO_STORAGE__SWEEP_INTERVAL_S": "0.5",
}


def behind_s(demo, ask):
    with quorepo.Client(demo.nodes[ask].grpc, token=demo.token) as client:
        return client.cluster.nodes()[2].behind_s


def age_of_a_local_read_s(demo):
    with grpc.insecure_channel(demo.nodes["n3"].grpc) as channel:
        _, call = repository_pb2_grpc.RepositoryServiceStub(channel).GetRepository.with_call(
            repository_pb2.GetRepositoryRequest(path="fork", consistency={"local": {}}),
            metadata=[("authorization", f"Bearer {demo.token}")],
            timeout=PATIENCE_S,
        )
    return int(dict(call.trailing_metadata())["quorepo-state-age-ms"]) / 1000


def wait_for_an_old_clone(demo, target):
    def cloned():
        done = git("clone", demo.url("n3", "fork"), str(target), check=False)
        return done.returncode == 0 and done.stderr

    assert "what you get may be" in eventually(cloned)


def purge_and_wait(demo, client, path, *names):
    gone = client.repositories.purge(client.repositories.delete(path).repository_id).repository_id
    groups = [demo.nodes[name].data_dir / "groups" / "1" for name in names]
    folders = [
        group / kind / f"{gone}.git" for group in groups for kind in ("repositories", "retired")
    ]
    eventually(lambda: not any(folder.exists() for folder in folders))


def test_learner_applies_purges_and_reports_the_staleness_of_its_reads(tmp_path, work):
    options = ("--set", "storage.sweep_interval_s=0.5")
    with Demo(tmp_path / "demo", *options, nodes=2, base_port=free_base_port(3)) as demo:
        work.commit("first")
        work.git("push", demo.url("n1", "first"), "main")
        with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client:
            client.repositories.fork("first", "second")
            client.repositories.fork("second", "fork")
            purge_and_wait(demo, client, "first", "n1", "n2")  # so n3 gets a snapshot of format 4
            start_newcomer(demo, "n3", **LEARNER)
            wait_until_waiting(demo, "n3", "n1")
            add = [word for word in add_command(demo, "n3", "--learner") if word != "--yes"]
            unasked = demo.cli(*add, node="n1", check=False).stderr
            demo.cli(*unasked.rpartition("next: quorepo")[2].split(), node="n1")
            eventually(lambda: client.cluster.nodes()[2].ready)
            purge_and_wait(demo, client, "second", "n3")  # that snapshot pins its sender's log
        lead(demo, "n1", "n1")
        eventually(lambda: 0 < (behind_s(demo, "n1") or 0) < 3)
        assert " s behind" in demo.cli("node", "list", node="n1").stdout

        demo.kill("n2")  # the former leader stays connected to the learner
        eventually(lambda: behind_s(demo, "n1") > 5)
        wait_for_an_old_clone(demo, tmp_path / "one")
        age_s = age_of_a_local_read_s(demo)
        assert age_s > 4
        demo.kill("n3")
        assert demo.status("n1")["nodes"][2]["behind_s"] > 5

        demo.kill("n1")
        demo.restart("n3", **LEARNER)
        wait_for_an_old_clone(demo, tmp_path / "two")
        eventually(lambda: (behind_s(demo, "n3") or 0) > age_s)
        metric = re.search(r"^quorepo_learner_behind_seconds (.*)", demo.metrics("n3"), re.M)
        assert float(metric[1]) > age_s
