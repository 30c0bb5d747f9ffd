"""A connection goes to the first address that answers, and leaves no other socket open."""

import os
import socket

import pytest
from support.silent_address import SILENT, silent_port

from quorepo.rpc.common import connecting
from quorepo.rpc.common.connecting import connect_to_first, resolve

ENDLESS_S = 86_400
REFUSING = "127.0.0.3"


@pytest.fixture
def entries():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with silent_port(port):
            yield lambda *hosts: [resolve(host, port)[0] for host in hosts]


def test_silent_refused_and_unsupported_addresses_are_passed_over(entries, monkeypatch):
    monkeypatch.setattr(connecting, "_NEXT_ADDRESS_S", 0.001)
    unsupported = (255, socket.SOCK_STREAM, 0, "", ("::1", 1))
    addresses = [unsupported, *entries(*[SILENT] * 30, REFUSING, "127.0.0.1")]
    before = len(os.listdir("/proc/self/fd"))

    with connect_to_first(addresses, ENDLESS_S) as connection:
        assert connection.getpeername()[0] == "127.0.0.1"
        assert connection.gettimeout() == ENDLESS_S
    assert len(os.listdir("/proc/self/fd")) <= before


def test_connection_refused_is_raised_only_if_every_address_refused(entries):
    with pytest.raises(ConnectionRefusedError):
        connect_to_first(entries(REFUSING, REFUSING), ENDLESS_S)
    with pytest.raises(TimeoutError):
        connect_to_first(entries(SILENT, REFUSING), 0.4)


def test_other_address_family_is_tried_second(monkeypatch):
    found = [resolve(host, 1)[0] for host in ("::1", "::2", "::3", "127.0.0.1")]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: found)
    assert [entry[4][0] for entry in resolve("name", 1)] == ["::1", "127.0.0.1", "::2", "::3"]
