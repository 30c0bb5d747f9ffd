"""A port in use is named with its key, whichever listener wants it."""

import socket
from types import SimpleNamespace

import pytest

from quorepo.rpc.node.listeners import check_listeners
from quorepo.storage.errors import ConfigError

KEYS = ("http", "grpc", "metrics", "peer", "raft", "ssh")


@pytest.mark.parametrize("key", KEYS)
def test_port_in_use_is_reported_unless_a_previous_process_may_still_hold_it(key):
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        listen = SimpleNamespace(**dict.fromkeys(KEYS) | {key: address})

        check_listeners(listen, may_be_in_use=True)
        with pytest.raises(ConfigError, match=rf"listen\.{key} .* in use"):
            check_listeners(listen)
