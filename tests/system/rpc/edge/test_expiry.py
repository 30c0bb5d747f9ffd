"""In a real cluster an end deletes its repository once, also if the leader dies before it."""

import re

import pytest
from support.waiting import eventually

import quorepo
from quorepo import errors

pytestmark = [pytest.mark.system, pytest.mark.any_cluster]


def test_new_leader_deletes_an_expired_repository_once_and_every_node_enforces_a_quota(
    reused_cluster, path
):
    demo = reused_cluster
    leader = demo.leader(1)
    one, two = (name for name in demo.nodes if name != leader)

    def client(name):
        return quorepo.Client(demo.nodes[name].grpc, token=demo.token)

    with client(one) as first, client(two) as second:
        first.rules.set(f"{path}/", "*", max_repositories=2)
        first.repositories.create(f"{path}/app")
        fork = second.repositories.fork(f"{path}/app", f"{path}/fork", expires_in_s=3600)
        with pytest.raises(errors.PermissionDenied, match="2 of 2 exist"):
            first.repositories.create(f"{path}/third")
        first.repositories.expire(fork.path, 1)
        demo.kill(leader)
        eventually(lambda: not second.repositories.exists(fork.path), what="the end")
        first.repositories.create(f"{path}/third")
        audit = [r for page in first.audit.pages(f"{path}/") for r in page.records]
        [record] = [r for r in audit if r.user.startswith("node:")]
        assert (record.action, record.path) == ("delete", fork.path)
        assert fork.repository_id in [d.repository_id for d in first.repositories.list_deleted()]

    def expired(name):
        return float(re.search(r"\nquorepo_repositories_expired_total (.+)", demo.metrics(name))[1])

    eventually(lambda: expired(one) + expired(two) == 1, what="one node has counted it")
