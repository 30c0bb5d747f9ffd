"""A broken connection harms no other, and a link that keeps breaking falls back to its stream."""

import asyncio
import contextlib
import fcntl
import logging
import select
import socket
import ssl
import termios
import time
from types import SimpleNamespace

import pytest
import pytest_asyncio
from support.peer_certificates import credentials_of
from support.peer_nodes import KEEPALIVE, Lab, connect, message, wait_until
from support.waiting import PATIENCE_S

from quorepo.cluster.peer import stability
from quorepo.cluster.peer.certificates import load_pair
from quorepo.cluster.peer.clients import Keepalive
from quorepo.cluster.peer.direct import DirectConnections
from quorepo.cluster.peer.frames import FrameReader, FrameWriter
from quorepo.cluster.peer.link import TransportLimits
from quorepo.internal.v1 import peer_pb2
from quorepo.rpc.common.client_tls import client_context


@pytest_asyncio.fixture(params=["Raft", "an HTTP client"])
async def connections(request):
    """Two TLS connections of this thread, each as its two ends."""
    own = credentials_of("n2")
    server = DirectConnections(credentials_of("n1"), PATIENCE_S, KEEPALIVE)
    client = DirectConnections(own, PATIENCE_S, KEEPALIVE)
    if request.param != "Raft":
        client._client = client_context(ca_pem=own.ca_pem)
        load_pair(client._client, own.certificate_pem, own.key_pem)
    server.listen("127.0.0.1", 0)
    with contextlib.ExitStack() as stack:
        pairs = []
        for _ in range(2):
            with server.expect("n2") as expected:
                near = await client.dial("n1", ["127.0.0.1"], server.port, expected.token)
                pairs.append([stack.enter_context(end) for end in (near, await expected.arrived)])
        yield pairs
    await server.close()


@pytest.mark.parametrize("failing", ["a write", "a writer's read", "a reader's read"])
async def test_a_failed_connection_does_not_break_others_of_its_thread(connections, failing):
    """Only OpenSSL 3.4 or newer can fail this, as under `make test-newest`."""
    (broken, gone), (near, far) = connections
    gone.close()
    assert select.select([broken], [], [], PATIENCE_S)[0]
    # Each write now fails with EPIPE, and so does the alert that a read sends at the abrupt end.
    socket.socket.shutdown(broken, socket.SHUT_WR)
    losses, frames = [], []

    def lost(cause, _detail):
        losses.append(cause)

    if failing == "a write":
        FrameWriter(broken, 1000, lost).send(b"")
    elif failing == "a writer's read":
        FrameWriter(broken, 1000, lost).ready()
    else:
        FrameReader(broken, frames.append, lost).ready()
    writer, reader = FrameWriter(near, 1000, lost), FrameReader(far, frames.append, lost)
    writer.ready()  # a read that has to wait would raise the other connection's error
    reader.ready()
    assert losses == ["lost"]
    writer.send(b"")
    assert select.select([far], [], [], PATIENCE_S)[0]
    reader.ready()
    assert frames == [peer_pb2.RaftFrame()]


@pytest.mark.parametrize("closes", [False, True])
async def test_all_waiting_frames_are_read_in_one_call(connections, closes):
    (near, far), _ = connections
    events = []
    writer = FrameWriter(near, 1000, lambda _, detail: pytest.fail(detail))
    writer.ready()
    for _ in range(200):
        writer.send(b"")
    await wait_until(lambda: not any(fcntl.ioctl(near, termios.TIOCOUTQ, bytes(4))))
    if closes:
        writer.stop()
        ending = select.poll()
        ending.register(far, select.POLLRDHUP)
        assert ending.poll(PATIENCE_S * 1000)

    FrameReader(far, events.append, lambda cause, _: events.append(cause)).ready()
    assert events == [peer_pb2.RaftFrame()] * 200 + ["lost"] * closes


@pytest.fixture
def clock(monkeypatch):
    """The clock of the window of breaks, which only the test advances."""
    clock = SimpleNamespace(now=time.monotonic(), monotonic=lambda: clock.now)
    monkeypatch.setattr(stability, "time", clock)
    return clock


@pytest_asyncio.fixture
async def pair(tmp_path, caplog, clock):
    """Two nodes with direct connections both ways."""
    caplog.set_level(logging.INFO, "quorepo")
    lab = Lab(tmp_path, direct=True)
    limits = TransportLimits(
        keepalive=Keepalive(PATIENCE_S, PATIENCE_S), direct_timeout_s=5, direct_retry_s=0.5
    )
    one, two = await lab.node("n1", limits=limits), await lab.node("n2", limits=limits)
    connect(one, two)
    connect(two, one)
    await wait_until(lambda: len(one.inbox.direct) == len(two.inbox.direct) == 2)
    yield one, two
    await lab.close()


async def send_until_received(one, two, term):
    async with asyncio.timeout(PATIENCE_S):
        while term not in two.inbox.terms_from(one.replica_id):
            one.transport.send(two.replica_id, [message(term)])
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("end", [FrameWriter, FrameReader])
async def test_raft_falls_back_to_grpc_while_its_direct_connection_keeps_breaking_and_retries_it(
    pair, clock, caplog, end
):
    one, two = pair

    def fail(*_):
        raise ssl.SSLError("the next bug")

    def breaking(connection):
        connection._socket.recv = connection._socket.send = fail
        working(connection)

    method = "_write" if end is FrameWriter else "ready"
    working = getattr(end, method)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(end, method, breaking)
        await send_until_received(one, two, 1)
    assert one.transport.unstable() == ["n2"] or two.transport.unstable() == ["n1"]
    assert "the link keeps breaking; Raft messages use gRPC for now" in caplog.messages
    assert any("the next bug" in str(getattr(line, "fields", "")) for line in caplog.records)
    clock.now += stability.WINDOW_S + 1
    await wait_until(lambda: len(one.inbox.direct) == len(two.inbox.direct) == 2)
    await send_until_received(one, two, 2)
    assert one.transport.unstable() == two.transport.unstable() == []


async def test_restarts_of_a_peer_do_not_make_its_link_unstable(pair, caplog):
    one, two = pair
    for start in range(stability.UNSTABLE_BREAKS + 1):
        await two.stop()
        await two.start()
        two.transport.start(two.inbox, peer_pb2.BootRecord(nonce=bytes([start])))
        connect(two, one)
        await send_until_received(one, two, start)
        assert one.transport.unstable() == []
    assert "keeps breaking" not in caplog.text


def test_a_link_stays_unstable_until_it_was_calm_for_a_whole_window(clock):
    link = stability.LinkStability()
    for _ in range(stability.UNSTABLE_BREAKS):
        assert not link.is_unstable
        link.note_break("outgoing")
    for _ in range(3):
        clock.now += stability.WINDOW_S - 1
        assert link.is_unstable
        link.note_break("incoming")
    clock.now += stability.WINDOW_S + 1
    assert not link.is_unstable


def test_link_logging_is_rate_limited_and_counts_suppressed_messages(clock, caplog):
    link, logger = stability.LinkStability(), logging.getLogger("quorepo")
    for _ in range(1000):
        link.log(logger, "lost", logging.WARNING)
    link.log(logger, "refused", logging.WARNING)
    clock.now += stability.WINDOW_S + 1
    link.log(logger, "lost", logging.WARNING)
    assert caplog.messages == ["lost"] * 10 + ["refused", "lost"]
    assert caplog.records[-1].fields == {"suppressed": 990}
