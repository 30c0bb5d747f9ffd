"""Packs and calls reach a peer wherever Raft does, whatever happens to its name."""

import asyncio
import socket
import threading

import pytest
import pytest_asyncio
from support.peer_nodes import Lab, connect, make_pack, wait_until

from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.peer.resolver import Resolver, source_ip
from quorepo.internal.v1 import core_pb2

NAME = "n2.invalid"


class Dns:
    """Answers the lookups of NAME with `answer`: IP addresses, or the number of an error."""

    def __init__(self):
        self.answer = ["127.0.0.1"]
        self.lookups = 0
        self.is_awake = threading.Event()
        self.is_awake.set()
        self._real = socket.getaddrinfo

    def __call__(self, host, *arguments, **options):
        if host != NAME:
            return self._real(host, *arguments, **options)
        self.lookups += 1
        self.is_awake.wait()
        if isinstance(self.answer, int):
            raise socket.gaierror(self.answer, "no answer")
        return [one for ip in self.answer for one in self._real(ip, *arguments, **options)]


@pytest.fixture
def dns(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", fake := Dns())
    yield fake
    fake.is_awake.set()


@pytest_asyncio.fixture
async def pair(tmp_path, dns):
    """Two nodes that are not connected yet. The second goes by NAME."""
    lab = Lab(tmp_path, direct=True)
    one, two = await lab.node("n1"), await lab.node("n2")
    await two.stop()
    two.host = NAME
    await two.start()
    yield one, two
    await lab.close()


async def link(one, two):
    connect(one, two)
    connect(two, one)
    await wait_until(lambda: one.inbox.connected and two.inbox.connected)


async def assert_reaches(one, two):
    assert one.metrics.peer(two.name).direct._value.get() == 1
    assert (await one.clients.status(two.peer, core_pb2.CoreStatusRequest(), 30)).node

    pack = make_pack(two.ip.encode() + bytes(600_000), b"index")
    pack.put(one.layout)
    await one.sender.stage(two.peer, pack.header)
    assert two.layout.quarantine_paths(pack.header.digest)[0].read_bytes() == pack.pack


async def test_first_pack_transfer_to_a_connected_peer_works_while_dns_hangs(pair, dns):
    await link(*pair)
    dns.is_awake.clear()
    await assert_reaches(*pair)


async def test_peer_with_an_unresolvable_name_is_reached_at_its_source_address(pair, dns):
    dns.answer = socket.EAI_NONAME
    await link(*pair)
    await assert_reaches(*pair)


@pytest.fixture
def refusing_port():
    """A port of 127.0.0.1 on which no test of another process can listen."""
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]


async def test_raft_switches_to_its_direct_connection_once_the_peers_name_resolves_again(
    pair, dns, refusing_port
):
    one, two = pair
    # The Raft port is not at the address that the peer calls from.
    await two.transport._direct.close()
    two.transport.listen("127.0.0.2", refusing_port)
    dns.answer = socket.EAI_AGAIN
    await link(one, two)
    is_direct = one.metrics.peer(two.name).direct._value.get
    assert not is_direct()

    dns.answer = ["127.0.0.1", "127.0.0.2"]
    await wait_until(lambda: is_direct() and one.inbox.connected)
    await assert_reaches(one, two)


async def test_calls_follow_a_dns_name_to_its_new_address(pair, dns):
    one, two = pair
    await link(one, two)
    await assert_reaches(one, two)

    await two.stop()
    await wait_until(lambda: not one.inbox.connected)
    assert not one.transport.route(two.peer)

    two.ip = "127.0.0.2"
    dns.answer = [two.ip]
    await two.start()
    await link(one, two)
    await assert_reaches(one, two)


async def test_unresponsive_address_is_skipped(pair, dns):
    silent = ("127.0.0.2", pair[1].port)
    dns.answer = ["127.0.0.2", "127.0.0.1"]
    # Linux drops the packets of further callers once the queue is full.
    with socket.create_server(silent, backlog=0), socket.create_connection(silent):
        async with asyncio.timeout(4.5):  # gRPC gives up on an address after 5 s
            await link(*pair)
            await assert_reaches(*pair)


async def test_call_to_another_address_of_a_node_does_not_use_its_raft_route(pair):
    one, two = pair
    await link(one, two)
    assert one.transport.route(two.peer)
    assert not one.transport.route(PeerAddress(two.name, f"127.0.0.2:{two.port}"))


@pytest.mark.parametrize(
    ("sources", "error", "kept"),
    [
        ("files dns", socket.EAI_AGAIN, ["127.0.0.1"]),
        ("files dns # myhostname", socket.EAI_NONAME, []),
        ("dns", socket.EAI_NONAME, []),
        (None, socket.EAI_NONAME, []),
        # glibc reports the last source's result, so here an outage looks like an unknown name.
        ("files dns myhostname", socket.EAI_NONAME, ["127.0.0.1"]),
        ("dns [NOTFOUND=return] files", socket.EAI_NONAME, ["127.0.0.1"]),
        # systemd-resolved reports a SERVFAIL as an unknown name, and other sources may do so.
        ("files myhostname resolve [!UNAVAIL=return] dns", socket.EAI_NONAME, ["127.0.0.1"]),
        ("files resolve", socket.EAI_NONAME, ["127.0.0.1"]),
        ("files mdns4_minimal [NOTFOUND=return] dns", socket.EAI_NONAME, ["127.0.0.1"]),
    ],
)
async def test_cached_address_survives_a_dns_outage_but_not_the_removal_of_the_name(
    dns, tmp_path, monkeypatch, sources, error, kept
):
    monkeypatch.setattr("quorepo.cluster.peer.resolver._NSSWITCH", tmp_path / "nsswitch.conf")
    if sources:
        (tmp_path / "nsswitch.conf").write_text(f"#hosts: dns files\nhosts:\t{sources}\nrpc: db\n")
    resolver = Resolver()
    await resolver.resolve(NAME, 30)

    dns.is_awake.clear()
    for _ in range(5):
        assert await resolver.resolve(NAME, 3600) == ["127.0.0.1"]
    assert dns.lookups == 2

    dns.answer = error
    dns.is_awake.set()
    await wait_until(lambda: resolver.failure(NAME))
    assert await resolver.resolve(NAME, 30) == kept


def test_source_address_is_parsed_for_ipv4_and_ipv6():
    assert source_ip("ipv4:192.0.2.1:5000") == "192.0.2.1"
    assert source_ip("ipv6:%5B2001:db8::1%5D:5000") == "2001:db8::1"
