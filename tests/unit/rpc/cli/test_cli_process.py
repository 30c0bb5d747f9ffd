"""What the command prints as a real process, with raw arguments and gRPC's own logging."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from support.certificate_chains import Certificate
from support.cli import TOKEN

from quorepo.cluster.peer.certificates import key_pem


@pytest.fixture
def errors_of(tmp_path):
    """Runs the command against an untrusted server. The CA file's name is not UTF-8."""
    ca_file = tmp_path / "caf\udce9.pem"
    ca_file.write_bytes(Certificate("root").pem)
    own = Certificate("other").server()
    server = grpc.server(ThreadPoolExecutor(1))
    credentials = grpc.ssl_server_credentials([(key_pem(own.key), own.pem)])
    port = server.add_secure_port("127.0.0.1:0", credentials)
    command = [sys.executable, "-m", "quorepo", "--ca-file", ca_file]

    def run(*arguments, host="127.0.0.1", **variables):
        variables |= {"HOME": str(tmp_path), "LC_ALL": "C", "QUOREPO_TOKEN": TOKEN}
        variables["QUOREPO_ENDPOINT"] = f"{host}:{port}"
        done = subprocess.run([*command, *arguments], env=variables, capture_output=True, text=True)
        assert done.returncode
        return done.stderr

    server.start()
    yield run
    server.stop(None).wait()


def test_non_utf8_argument_gets_a_clear_error(errors_of):
    said = errors_of("repo", "create", b"t/caf\xe9")
    assert said.startswith("quorepo: ")
    assert "0xe9" in said


def test_grpc_logs_a_failed_handshake_only_on_request(errors_of):
    said = errors_of("repo", "list")
    assert "not signed by a trusted CA" in said.splitlines()[0]
    assert ".cc:" in errors_of("repo", "list", GRPC_VERBOSITY="INFO")


def test_grpc_uses_the_system_dns_resolver_unless_overridden(errors_of):
    traced = {"host": "localhost", "GRPC_VERBOSITY": "INFO", "GRPC_TRACE": "cares_resolver"}
    assert "c-ares resolver" not in errors_of("repo", "list", **traced)
    assert "c-ares resolver" in errors_of("repo", "list", **traced, GRPC_DNS_RESOLVER="ares")


def test_output_that_is_cut_short_fails_the_command_also_without_buffering(tmp_path):
    with (tmp_path / "out").open("wb") as out:
        done = subprocess.run(
            ["sh", "-c", 'ulimit -f 1; exec "$0" -m quorepo --help', sys.executable],
            stdout=out,
            stderr=subprocess.PIPE,
            env=os.environ | {"PYTHONUNBUFFERED": "1", "PYTHONDONTWRITEBYTECODE": "1"},
            check=False,
        )
    assert done.returncode != 0
    assert b"File too large" in done.stderr
