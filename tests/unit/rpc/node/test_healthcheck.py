"""The image's health check repeats what the node's gRPC listener says, and tells why it fails."""

from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from click.testing import CliRunner
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from support.edge import free_ports
from support.waiting import PATIENCE_S

from quorepo.rpc.cli.main import root
from quorepo.rpc.config.node_config import load_config
from quorepo.rpc.edge.access.tls import ListenerCertificate
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.node import healthcheck
from quorepo.rpc.node.enrol import enrol


@pytest.mark.parametrize("demands_a_certificate", [False, True])
def test_exit_code_follows_the_readiness_of_the_grpc_listener(
    tmp_path, monkeypatch, capsys, demands_a_certificate
):
    path = tmp_path / "quorepo.toml"
    CliRunner().invoke(root, ["init", str(tmp_path), "--bootstrap", "--name=n1", "--advertise=n1"])
    monkeypatch.setenv("QUOREPO_LISTEN__GRPC", f"127.0.0.1:{free_ports(1)[0]}")
    if demands_a_certificate:
        monkeypatch.setenv("QUOREPO_GRPC__TLS__CLIENT_CA_FILE", "tls/ca.pem")
        monkeypatch.setenv("QUOREPO_API__OVER_HTTP", "false")
    monkeypatch.setattr("sys.argv", ["healthcheck", "--config", str(path)])
    monkeypatch.setattr(healthcheck, "_TIMEOUT_S", PATIENCE_S)
    config = load_config(path)
    enrol(config, path)
    tls = ListenerCertificate("grpc", config.grpc.tls, config.cluster.tls, ["n1"], EdgeMetrics())
    server, answers = grpc.server(ThreadPoolExecutor(1)), health.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(answers, server)
    server.add_secure_port(config.listen.grpc, tls.grpc_credentials())
    server.start()
    try:
        answers.set("readiness", health_pb2.HealthCheckResponse.SERVING)
        assert healthcheck.main() == 0
        answers.set("readiness", health_pb2.HealthCheckResponse.NOT_SERVING)
        assert healthcheck.main() == 1
        assert "the node is not ready" in capsys.readouterr().err
    finally:
        server.stop(None).wait()
    assert healthcheck.main() == 1
    assert "the node does not answer" in capsys.readouterr().err
