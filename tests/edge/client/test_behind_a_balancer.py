"""No client stays at a node that a balancer has dropped, and what runs there finishes.

system/balancer/test_running_clients.py has real nodes, HAProxy and more kinds of clients.
"""

import asyncio
import contextlib
import http.client
import socket
import time

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from support.edge import TOKEN, free_ports
from support.git import WorkTree
from support.grpc_api import serving_api
from support.waiting import PATIENCE_S, eventually

import quorepo
from quorepo.rpc.client.synchronous import transport
from quorepo.rpc.edge.grpc.transport import grpc_server
from quorepo.rpc.edge.health import readiness
from quorepo.rpc.edge.http import http_server
from quorepo.v1 import blob_pb2, blob_pb2_grpc, event_pb2, event_pb2_grpc

LOGIN = (("authorization", f"Bearer {TOKEN}"),)


class Balancer:
    """Passes each new connection to the gRPC port of `target`, over a slow link."""

    def __init__(self, target):
        self.target = target
        self.port = free_ports(1)[0]
        self.address = f"127.0.0.1:{self.port}"
        self.accepted = 0
        self.open = set()  # the numbers of the connections

    async def serve(self, reader, writer):
        self.accepted += 1
        self.open.add(number := self.accepted)
        node = await asyncio.open_connection(*self.target.edge.config.listen.grpc.split(":"))
        node[1].get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 17)
        await asyncio.gather(self._copy(reader, node[1]), self._copy(node[0], writer))
        self.open.remove(number)

    async def _copy(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while (data := await reader.read(1 << 16)) and not writer.is_closing():
                writer.write(data)
                await asyncio.sleep(0.01)


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    data_dir = tmp_path_factory.mktemp("first") / "data"
    node = {"name": "n1", "data_dir": data_dir, "stop_delay_s": 3600}
    with serving_api(data_dir, node=node, api={"watch_heartbeat_s": 0.2}) as api:
        yield api


@pytest.fixture
def node(first):
    return make_ready(first)


def make_ready(first):
    node = first.under_test
    node.core.has_leader = True
    node.core.draining = False
    eventually(lambda: serves(first.channel) and not node.edge.base.shedding.is_set())
    return node


@pytest.fixture
def balancer(node):
    balancer = Balancer(node)
    server = node.do(asyncio.start_server(balancer.serve, "127.0.0.1", balancer.port))

    async def close():
        server.close()

    yield balancer
    eventually(lambda: not balancer.open, what="the client has closed all connections")
    node.do(close())


def serves(channel):
    request = health_pb2.HealthCheckRequest(service="readiness")
    with contextlib.suppress(grpc.RpcError):  # it has crossed a GOAWAY
        answer = health_pb2_grpc.HealthStub(channel).Check(request, timeout=5)
        return answer.status == answer.SERVING


def keeps_alive(node):
    with contextlib.closing(http.client.HTTPConnection(node.edge.config.listen.http)) as connection:
        connection.request("GET", "/healthz")
        with connection.getresponse() as response:
            return not response.will_close


@pytest.fixture(scope="module")
def large(first, tmp_path_factory):
    """The request for a file that no socket buffer holds, and its content."""
    content = "0123456789abcdef" * (1 << 20)
    work = WorkTree(tmp_path_factory.mktemp("large") / "work")
    work.commit("large", {"file": content})
    make_ready(first)
    work.git("push", first.under_test.url("large"), "main")
    oid = work.git("rev-parse", "main:file").stdout.strip()
    return blob_pb2.ReadBlobRequest(repository="large", oid=oid), content.encode()


def test_the_python_client_reconnects_and_keeps_its_download(
    first, balancer, api, large, path, monkeypatch
):
    edge = first.under_test.edge
    monkeypatch.setattr(edge.api.methods, "downloads", {"so that the node sends no GOAWAY"})
    monkeypatch.setattr(transport, "_HEALTH_INTERVAL_S", 0)
    request, content = large
    with quorepo.Client(balancer.address, token=TOKEN) as client:
        download = client.call(request)
        chunks = [next(download).chunk]
        balancer.target = api.under_test
        first.under_test.core.has_leader = False
        eventually(lambda: not serves(first.channel))
        client.repositories.create(path)
        chunks += [message.chunk for message in download]
        assert b"".join(chunks) == content
        eventually(lambda: client.repositories.get(path) and 1 not in balancer.open, timeout_s=5)


def test_grpc_client_leaves_a_drained_node_only_after_its_download_completes(
    node, balancer, large, monkeypatch
):
    monkeypatch.setattr(grpc_server, "_GOAWAY_S_FIRST", 0)
    checked_at = node.edge.health.readiness._checked_at
    eventually(
        lambda: node.edge.health.readiness._checked_at > checked_at, what="the new time applies"
    )
    request, content = large
    with grpc.insecure_channel(balancer.address) as channel:
        download = blob_pb2_grpc.BlobServiceStub(channel).ReadBlob(request, metadata=LOGIN)
        chunks = [next(download).chunk, next(download).chunk]
        node.core.draining = True
        chunks += [message.chunk for message in download]
        assert b"".join(chunks) == content
        eventually(lambda: serves(channel) and balancer.accepted > 1, timeout_s=5)


def test_a_drained_node_ends_keep_alive_and_takes_pushes_during_its_delay(
    node, work, path, monkeypatch
):
    assert keeps_alive(node)
    node.core.draining = True
    eventually(lambda: not keeps_alive(node), timeout_s=5)
    work.commit("first")
    work.git("push", node.url(path), "main")
    monkeypatch.setattr(node.edge.health.readiness, "_ready_at", time.monotonic() - 3600)
    node.do(node.edge.health.readiness.check())
    assert "drained" in work.git("push", node.url(path), "main:late", check=False).stderr


def test_node_ends_keep_alive_and_watches_after_a_long_leader_loss_but_not_a_short_one(
    first, node, monkeypatch
):
    monkeypatch.setattr(readiness, "_ELECTION_S", PATIENCE_S)
    monkeypatch.setattr(readiness, "_CUT_OFF_S", PATIENCE_S)
    watch = first.events.Watch(event_pb2.WatchRequest(), metadata=LOGIN, timeout=60)
    next(watch)
    next(watch)
    node.core.has_leader = False
    eventually(lambda: not serves(first.channel))
    assert keeps_alive(node)
    assert watch.is_active()

    monkeypatch.setattr(readiness, "_ELECTION_S", 0.1)
    monkeypatch.setattr(readiness, "_CUT_OFF_S", 0.1)
    eventually(lambda: not keeps_alive(node), timeout_s=5)
    with pytest.raises(grpc.RpcError, match="gets no events"):
        list(watch)
    assert watch.code() == grpc.StatusCode.UNAVAILABLE


def test_open_watch_still_gets_events_after_a_draining_node_sends_goaway(
    node, balancer, path, monkeypatch
):
    monkeypatch.setattr(grpc_server, "_GOAWAY_S_FIRST", 0)
    with grpc.insecure_channel(balancer.address) as channel:
        watch = event_pb2_grpc.EventServiceStub(channel).Watch(
            event_pb2.WatchRequest(), metadata=LOGIN
        )
        next(watch)
        node.core.draining = True
        eventually(lambda: serves(channel) and balancer.accepted > 1, timeout_s=5)
        with quorepo.Client(balancer.address, token=TOKEN) as client:
            client.repositories.create(path)
        assert any(message.event.path == path for message in watch)
        watch.cancel()


def test_a_drained_node_closes_idle_http_connections_before_it_refuses_writes(node, monkeypatch):
    monkeypatch.setattr(http_server, "_IDLE_WHILE_SHEDDING_S", 0.1)
    address = node.edge.config.listen.http
    with contextlib.closing(http.client.HTTPConnection(address, timeout=20)) as connection:
        connection.request("GET", "/healthz")
        connection.getresponse().read()
        node.core.draining = True
        assert connection.sock.recv(1) == b""
