"""Hosts with several addresses: a dial tries them all, a listener stands at them all."""

import contextlib
import errno
import socket

import pytest

from quorepo.cluster.peer.sockets import connect, listening_sockets


async def test_a_dial_tries_all_addresses_of_a_name() -> None:
    """IPv6 first, as most systems do, and the node listens at IPv4 only."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        ips = ["::1", "127.0.0.2", "127.0.0.1"]
        with await connect(ips, port, 5) as made:
            assert made.getpeername() == ("127.0.0.1", port)
    with pytest.raises(ConnectionRefusedError):
        await connect(ips, port, 5)


async def test_unresponsive_address_leaves_time_to_dial_the_next() -> None:
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        port = listener.getsockname()[1]
        full = stack.enter_context(socket.create_server(("127.0.0.2", port), backlog=0))
        # Linux drops who comes to a full queue: these say nothing any more.
        for _ in range(3):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            assert waiting.connect_ex(full.getsockname()) in (0, errno.EINPROGRESS)
        ips = ["127.0.0.2", "127.0.0.1"]
        made = stack.enter_context(await connect(ips, port, 2))
        assert made.getpeername() == ("127.0.0.1", port)


def test_listener_binds_all_addresses_of_its_host() -> None:
    names = {entry[0] for *_, entry in socket.getaddrinfo("localhost", 1, type=socket.SOCK_STREAM)}
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(s) for s in listening_sockets("localhost", 0)]
        assert {s.getsockname()[0] for s in sockets} == names
        assert len({s.getsockname()[1] for s in sockets}) == 1
        with pytest.raises(OSError, match="in use"):
            listening_sockets("localhost", sockets[0].getsockname()[1])
