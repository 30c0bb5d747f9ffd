"""A client reaches nodes that need over a second for a connection, and leaves dead ones quickly."""

import asyncio
import contextlib
import dataclasses
import socket

import pytest
from support.cli import TOKEN, serving
from support.waiting import close_server

import quorepo
from quorepo import aio
from quorepo.rpc.client.options import make_options
from quorepo.rpc.client.synchronous import transport

CONNECT_S = 1.3  # three round trips over a satellite take longer


@pytest.fixture(scope="module")
def node():
    with serving() as stub:
        stub.reset()
        yield stub


@contextlib.asynccontextmanager
async def slow_link(target):
    """Yields an address that leads to the target, after a delay of each new connection."""

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def relay(reader, writer):
        with contextlib.closing(writer):
            await asyncio.sleep(CONNECT_S)
            far_reader, far_writer = await asyncio.open_connection(*target.split(":"))
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    relays = []
    server = await asyncio.start_server(
        lambda *streams: relays.append(asyncio.create_task(relay(*streams))), "127.0.0.1"
    )
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        await close_server(server)
        for one in relays:
            one.cancel()
        await asyncio.gather(*relays, return_exceptions=True)


@contextlib.contextmanager
def silent_node():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


async def test_clients_connect_over_a_slow_link(node):
    def call(address):
        with quorepo.Client(address, token=TOKEN, timeout_s=10) as client:
            return client.cluster.status()

    async def call_as_a_command(address):
        options = make_options(address, TOKEN, None, None, 10, 10)
        async with aio.Client.with_options(dataclasses.replace(options, one_node=True)) as client:
            return await client.cluster.status()

    async def ask_for_health(address):
        async with aio.Client(address) as client:
            return await client.serves()

    async with slow_link(node.address) as address:
        ways = asyncio.to_thread(call, address), call_as_a_command(address), ask_for_health(address)
        assert all(await asyncio.gather(*ways))


@pytest.fixture
def probes(monkeypatch):
    """The address and the timeout of each health probe."""
    made, probe = [], transport.Transport._probe

    def record(self, endpoint, timeout_s):
        made.append((endpoint.address, timeout_s))
        probe(self, endpoint, timeout_s)

    monkeypatch.setattr(transport.Transport, "_probe", record)
    return made


def test_probe_timeout_stays_1_second_for_a_silent_node_if_another_answers_not_ready(node, probes):
    node.serves(False)
    try:
        with (
            silent_node() as silent,
            quorepo.Client([node.address, silent], token=TOKEN, timeout_s=1.5) as client,
            pytest.raises(quorepo.errors.Unavailable, match="not ready"),
        ):
            client.repositories.get("a")
    finally:
        node.serves(True)
    assert max(timeout_s for address, timeout_s in probes if address == silent) == 1


async def test_extended_timeout_is_reset_once_a_node_answers_quickly_again(
    node, probes, monkeypatch
):
    monkeypatch.setattr(transport, "_HEALTH_INTERVAL_S", 0)
    monkeypatch.setattr(transport, "_QUICK_ANSWER_S", 1)  # for a busy machine

    def calls(address):
        with quorepo.Client(address, token=TOKEN) as client:
            for _ in range(3):
                client.cluster.status()

    async with slow_link(node.address) as address:
        await asyncio.to_thread(calls, address)
    timeouts = [timeout_s for _, timeout_s in probes]
    assert (max(timeouts), timeouts[-1]) == (transport._SLOW_LINK_S, 1)
