"""Checks that a node can bind its addresses, and separates temporary failures from permanent ones.

gRPC does not say why it cannot bind, so the supervisor tries each address itself.
"""

import errno

from quorepo.cluster.peer.sockets import listening_sockets
from quorepo.rpc.config.config_types import split_address
from quorepo.rpc.config.listener_config import ListenSection
from quorepo.storage.errors import ConfigError, FatalError
from quorepo.storage.processes.process import EXIT_UNAVAILABLE


def check_listeners(listen: ListenSection, *, may_be_in_use: bool = False) -> None:
    """Checks that each listen address can be bound, by opening and closing a socket.

    Raises:
        ConfigError: this process may not use the port, or another one uses it.
        FatalError: the machine lacks the address or cannot resolve it; a later start may succeed.
    """
    for key in ("http", "grpc", "metrics", "peer", "raft", "ssh"):
        if (address := getattr(listen, key)) is None:
            continue
        what = f"listen.{key} {address!r} cannot be bound"
        try:
            for opened in listening_sockets(*split_address(address)):
                opened.close()
        except PermissionError as error:
            raise ConfigError(
                f"{what}: permission denied",
                next_step="choose a port above 1023, or add CAP_NET_BIND_SERVICE to the unit's "
                "AmbientCapabilities= and CapabilityBoundingSet=",
            ) from error
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise FatalError(
                    f"{what}: {error.strerror}; start the node again when this machine has the "
                    f"address, as systemd does, or correct listen.{key}",
                    exit_code=EXIT_UNAVAILABLE,
                ) from error
            if not may_be_in_use:
                raise ConfigError(
                    f"{what}: the port is in use",
                    next_step=f"stop what listens there, or change listen.{key}",
                ) from error
