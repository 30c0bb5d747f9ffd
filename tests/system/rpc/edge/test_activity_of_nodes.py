"""Any node shows and cancels the requests of all nodes, also without a majority."""

import contextlib
import json

import pytest
from support.lfs_http import lfs_at
from support.waiting import eventually

import quorepo

pytestmark = pytest.mark.system


def test_any_node_lists_and_cancels_requests_of_all_nodes_and_reports_dead_nodes(own_cluster):
    demo, content = own_cluster, b"x" * 1000
    demo.cli("repo", "create", "team/app")

    def begin_upload(node):
        lfs = lfs_at(demo, node, "team/app")
        connection = stack.enter_context(
            contextlib.closing(lfs.begin(lfs.link("upload", content), len(content)))
        )
        connection.send(content[:500])
        return connection

    def uploads():
        requests = client.observation.activity().requests
        return {each.node: each.id for each in requests if each.received_bytes == 500}

    with contextlib.ExitStack() as stack:
        client = stack.enter_context(quorepo.Client(demo.nodes["n1"].grpc, token=demo.token))
        connections = {node: begin_upload(node) for node in demo.nodes}
        ids = eventually(lambda: len(found := uploads()) == 3 and found)
        (app,) = client.observation.activity().repositories
        assert app.received_bytes > 1500

        assert client.observation.cancel(ids["n2"]).cancelled
        assert b"cancelled this request" in connections["n2"].getresponse().read()
        with pytest.raises(quorepo.errors.NotFound, match="is not running"):
            client.observation.cancel(ids["n2"])
        with pytest.raises(quorepo.errors.NotFound, match="there is no node 'n9'"):
            client.observation.cancel("n9/zz")

        demo.kill("n2")
        demo.kill("n3")
        eventually(lambda: not client.serves())
        result = demo.cli("top", "-o", "json")
        assert [request["id"] for request in json.loads(result.stdout)["requests"]] == [ids["n1"]]
        assert "warning: n3 is not reachable" in result.stderr
        unknown = demo.cli("top", "--cancel", ids["n3"], "--timeout=2s", check=False)
        assert (unknown.returncode, "may or may not" in unknown.stderr) == (4, True), unknown.stderr
        assert client.observation.cancel(ids["n1"]).cancelled
