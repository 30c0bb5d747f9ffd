"""The audit merges the files of all nodes, and names the nodes that are missing."""

import json

import pytest
from support.waiting import eventually

import quorepo

pytestmark = pytest.mark.system


def test_any_node_returns_the_audit_records_of_all_nodes_and_reports_a_dead_node(own_cluster):
    demo = own_cluster
    demo.cli("repo", "create", "team/app")
    for node in demo.nodes.values():
        with quorepo.Client(node.grpc, token=demo.token) as client:
            client.repositories.get("team/app")
            client.refs.exists("team/app", "refs/heads/main")
    with quorepo.Client([node.grpc for node in demo.nodes.values()], token=demo.token) as client:

        def complete(size):
            pages = list(client.audit.pages("team/", page_size=size))
            answered = [node.name for node in pages[-1].nodes if node.answered]
            return answered == list(demo.nodes) and [r for page in pages for r in page.records]

        records = eventually(lambda: complete(100))
        assert [record.node for record in records] == ["", "n1", "n1", "n2", "n2", "n3", "n3"]
        assert eventually(lambda: complete(1)) == records
    demo.kill("n3")

    def without_n3():
        result = demo.cli("audit", "--path", "team/", "-o", "json", check=False)
        return "n2 has reads since" in result.stderr and result

    result = eventually(without_n3)
    assert (result.returncode, "n3 did not answer" in result.stderr) == (7, True)
    assert {record["node"] for record in json.loads(result.stdout)["records"]} == {"", "n1", "n2"}
