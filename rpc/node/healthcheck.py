"""The health check for containers: exits with 0 if the configured node serves, else with 1.

`python -m quorepo.rpc.node.healthcheck --config F` asks the node's own gRPC listener on this
machine. It needs no token.
"""

import argparse
import sys
from pathlib import Path

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from quorepo.rpc.config.config_types import is_wildcard, split_address
from quorepo.rpc.config.node_config import NodeConfig, load_config
from quorepo.rpc.edge.access.tls import api_credentials
from quorepo.rpc.node.default_paths import DEFAULT_CONFIG
from quorepo.storage.errors import QuorepoError

_TIMEOUT_S = 4.0


def own_endpoint(config: NodeConfig) -> tuple[str, str]:
    """Returns the local address of the node's API, and a host name in its certificate.

    Any such name will do, because the address is this machine's own.
    """
    host, port = split_address(config.listen.grpc)
    address = f"127.0.0.1:{port}" if is_wildcard(host) else config.listen.grpc
    return address, split_address(config.advertise.grpc_address)[0]


def _own_channel(config: NodeConfig) -> grpc.Channel:
    address, name = own_endpoint(config)
    options: list[tuple[str, str | int]] = [("grpc.enable_http_proxy", 0)]
    if config.grpc.tls is None:
        return grpc.insecure_channel(address, options=options)
    options.append(("grpc.ssl_target_name_override", name))
    return grpc.secure_channel(address, api_credentials(config), options=options)


def _why_not_serving(config: NodeConfig) -> str | None:
    """Asks the node, and returns why it does not serve; None if it does."""
    with _own_channel(config) as channel:
        request = health_pb2.HealthCheckRequest(service="readiness")
        try:
            answer = health_pb2_grpc.HealthStub(channel).Check(request, timeout=_TIMEOUT_S)
        except grpc.RpcError as error:
            return f"the node does not answer: {error.details()}"
    if answer.status == health_pb2.HealthCheckResponse.SERVING:
        return None
    return "the node is not ready; see its log, or run: quorepo cluster health"


def main() -> int:
    """Checks the local node, and returns the exit code: 0 if it serves, else 1."""
    parser = argparse.ArgumentParser(prog="quorepo healthcheck")
    parser.add_argument("--config", type=Path, default=Path(DEFAULT_CONFIG))
    try:
        obstacle = _why_not_serving(load_config(parser.parse_args().config))
    except (QuorepoError, OSError) as error:
        obstacle = str(error)
    if obstacle is None:
        return 0
    print(f"quorepo healthcheck: {obstacle}", file=sys.stderr)  # noqa: T201
    return 1


if __name__ == "__main__":
    sys.exit(main())
