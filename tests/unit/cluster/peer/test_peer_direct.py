"""Connections for frames alone: who gets one, and what happens where there can be none."""

import asyncio
import gc
import logging
import select
import socket
import ssl
import struct
import warnings
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import pytest_asyncio
from grpc import aio
from support.peer_certificates import credentials_of
from support.peer_nodes import CLUSTER, KEEPALIVE, Lab, Node, connect, message, wait_until

from quorepo.cluster.peer.clients import MESSAGE_BYTES_MAX, open_channel
from quorepo.cluster.peer.direct import DirectConnections
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage.errors import FatalError


@pytest_asyncio.fixture
async def lab(tmp_path: Path) -> AsyncIterator[Lab]:
    lab = Lab(tmp_path, direct=True)
    yield lab
    await lab.close()


def caller(node: str, signed_by: str = "") -> DirectConnections:
    credentials = credentials_of(node, signed_by=signed_by)
    return DirectConnections(credentials, timeout_s=5, keepalive=KEEPALIVE)


async def closed(connection: ssl.SSLSocket) -> bool:
    """Waits until the other end has closed the connection."""
    connection.setblocking(True)
    try:
        return await asyncio.to_thread(connection.recv, 1) == b""
    except OSError:
        return True
    finally:
        connection.close()


async def test_raft_frames_use_a_dedicated_connection(lab: Lab) -> None:
    one, two = await lab.pair()
    await wait_until(lambda: len(one.inbox.direct) == len(two.inbox.direct) == 2)
    one.transport.send(two.replica_id, [message(1)])
    await wait_until(lambda: two.inbox.received)
    assert one.metrics.registry.get_sample_value("quorepo_peer_direct", {"peer": "n2"}) == 1


async def test_raft_frames_fall_back_to_grpc_if_the_direct_port_is_blocked(
    lab: Lab, caplog: pytest.LogCaptureFixture
) -> None:
    """A firewall that knows one port only, or a peer that is too old to name another."""
    caplog.set_level(logging.INFO, "quorepo")
    one, two = await lab.node("n1"), await lab.node("n2")
    (listening,) = two.transport._direct._listening
    while not two.transport._direct._tasks:
        await asyncio.sleep(0)
    for task in two.transport._direct._tasks:
        task.cancel()
    await asyncio.sleep(0)
    listening.listen(0)  # nobody accepts
    connect(one, two)
    connect(two, one)
    await wait_until(lambda: one.inbox.connected and two.inbox.connected)
    one.transport.send(two.replica_id, [message(1)])
    await wait_until(lambda: two.inbox.received)
    assert len(one.inbox.direct) == 1  # what two sends by
    assert "Raft messages use gRPC instead" in caplog.text


async def test_direct_connection_needs_the_single_use_token_of_its_own_stream(
    lab: Lab, caplog: pytest.LogCaptureFixture
) -> None:
    node = await lab.node("n1")
    port = node.transport._direct.port
    with node.transport._direct.expect("n2") as expected:
        for name, token in (("n2", bytes(16)), ("n3", expected.token), ("n2", b"short")):
            assert await closed(await caller(name).dial("n1", ["127.0.0.1"], port, token))
        assert caplog.text.count("peer refused") == 3
    with node.transport._direct.expect("n2") as expected:
        with await caller("n2").dial("n1", ["127.0.0.1"], port, expected.token):
            (await expected.arrived).close()
        again = await caller("n2").dial("n1", ["127.0.0.1"], port, expected.token)
        assert await closed(again)
    assert await closed(await caller("n2").dial("n1", ["127.0.0.1"], port, expected.token))


async def test_direct_connection_is_refused_if_the_server_or_client_certificate_is_wrong(
    lab: Lab,
) -> None:
    node = await lab.node("n1")
    port = node.transport._direct.port
    with node.transport._direct.expect("n2") as expected:
        with pytest.raises(ssl.SSLCertVerificationError):  # somebody else listens there
            await caller("n2").dial("n3", ["127.0.0.1"], port, expected.token)
        outsider = caller("n2", signed_by="other")
        try:
            connection = await outsider.dial("n1", ["127.0.0.1"], port, expected.token)
        except OSError:
            pass
        else:  # TLS 1.3: the caller hears of the refusal when he reads
            assert await closed(connection)
        assert not expected.arrived.done()


async def test_number_of_pending_handshakes_is_limited(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorepo.cluster.peer.direct._HANDSHAKES_MAX", 2)
    node = await lab.node("n1")
    direct = node.transport._direct
    monkeypatch.setattr(direct, "_timeout_s", 60.0)
    silent = [await asyncio.open_connection("127.0.0.1", direct.port) for _ in range(5)]
    for reader, _ in silent[2:]:
        assert await reader.read() == b""
    for reader, writer in silent:
        assert reader.at_eof() == ((reader, writer) not in silent[:2])
        writer.close()
    await wait_until(lambda: len(direct._tasks) == 1)
    with direct.expect("n2") as expected:
        connection = await caller("n2").dial("n1", ["127.0.0.1"], direct.port, expected.token)
        (await expected.arrived).close()
        connection.close()


async def speak(node: Node, data: bytes) -> tuple[str, str]:
    """Opens a stream as n2 and says `data` on the connection that belongs to it."""
    async with open_channel(node.peer, credentials_of("n2"), KEEPALIVE) as channel:
        method = channel.stream_stream(
            "/quorepo.internal.v1.Peer/Raft",
            request_serializer=peer_pb2.RaftFrame.SerializeToString,
            response_deserializer=peer_pb2.RaftHello.FromString,
        )
        call = method()
        await call.write(
            peer_pb2.RaftFrame(from_replica="n2@d1", cluster_id=CLUSTER, to_node=node.name)
        )
        hello: Any = await call.read()
        connection = await caller("n2").dial(
            node.name, ["127.0.0.1"], hello.direct_port, hello.direct_token
        )
        connection.setblocking(True)
        await asyncio.to_thread(connection.sendall, data)
        assert await closed(connection)
        return (await call.code()).name, await call.details()


@pytest.mark.parametrize(
    ("data", "told"),
    [
        (b"\0\0\0\3\xff\xff\xff", "received an invalid frame"),
        (b"GET / HTTP/1.1\r\n\r\n", f"a frame of {int.from_bytes(b'GET ', 'big')} bytes"),
        ((MESSAGE_BYTES_MAX + 1).to_bytes(4, "big"), f"a frame of {MESSAGE_BYTES_MAX + 1} bytes"),
    ],
)
async def test_garbage_on_the_direct_connection_ends_the_raft_stream_and_delivers_nothing(
    lab: Lab, data: bytes, told: str
) -> None:
    node = await lab.node("n1")
    assert await speak(node, data) == ("FAILED_PRECONDITION", told)
    assert not node.inbox.received


async def test_messages_from_a_removed_replica_are_refused(lab: Lab) -> None:
    node = await lab.node("n1")
    # Not of the configuration, so it is heard as a guest.
    two = await lab.node("n2")
    connect(two, node)
    await wait_until(lambda: len(node.inbox.direct) == 2 and two.inbox.connected)
    node.configuration = log_pb2.Configuration(removed_replica_ids=["n2@d1"])
    two.transport.send(node.replica_id, [message(1)])
    await wait_until(lambda: not node.inbox.connected)
    assert not node.inbox.received


async def test_port_in_use_is_a_configuration_error(lab: Lab) -> None:
    node = await lab.node("n1")
    with pytest.raises(FatalError, match=r"cannot listen.*change listen\.raft") as failure:
        caller("n2").listen("127.0.0.1", node.transport._direct.port)
    assert failure.value.exit_code == FatalError.EXIT_CONFIG


@pytest.mark.parametrize("turns", range(6))
async def test_closing_the_listener_right_after_a_connect_leaks_no_socket(turns: int) -> None:
    receiver = caller("n1")
    receiver.listen("127.0.0.1", 0)
    await asyncio.sleep(0)
    with socket.create_connection(("127.0.0.1", receiver.port)):
        for _ in range(turns):
            await asyncio.sleep(0)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            await receiver.close()
            await asyncio.sleep(0)
            gc.collect(1)
    assert [str(warning.message) for warning in caught] == []


@pytest.mark.parametrize("side", ["accepts", "dials"])
async def test_a_reset_before_the_handshake_leaves_no_socket_open(side, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as listening:
        own = socket.create_connection(listening.getsockname())
        with listening.accept()[0] as other:
            other.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    select.select([own], [], [])
    monkeypatch.setattr("quorepo.cluster.peer.direct.connect", mock.AsyncMock(return_value=own))
    with own, warnings.catch_warnings(record=True, action="always") as caught:
        if side == "accepts":
            await caller("n1")._admit(own, "127.0.0.1")
        else:
            with pytest.raises(ConnectionResetError):
                await caller("n1").dial("n2", ["127.0.0.1"], 1, b"")
        gc.collect()
    assert not caught


@pytest.mark.parametrize("ending", ["the stream breaks", "the node stops"])
async def test_stream_that_ends_right_after_the_hello_leaks_no_connection(lab, ending):
    transport = (await lab.node("n1")).transport
    two = await lab.node("n2")
    accepted = []

    async def write(hello):
        expected = transport._direct._expected[hello.direct_token]
        with await caller("n2").dial("n1", ["127.0.0.1"], hello.direct_port, hello.direct_token):
            accepted.append(await expected.arrived)
        if ending == "the stream breaks":
            raise asyncio.CancelledError
        await transport.close()

    first = peer_pb2.RaftFrame(
        from_replica=two.replica_id, cluster_id=CLUSTER, to_node="n1", from_address=two.address
    )
    context = mock.AsyncMock(write=write, peer=lambda: "ipv4:127.0.0.1:1")
    context.read.side_effect = [first, aio.EOF]
    context.abort.side_effect = aio.AbortError
    with pytest.raises((asyncio.CancelledError, aio.AbortError)):
        await transport.serve(context, "n2")
    assert [connection.fileno() for connection in accepted] == [-1]
    assert not transport._links
