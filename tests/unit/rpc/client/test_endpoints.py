"""Endpoints as people write them, and addresses where no API is."""

import contextlib
import datetime
import ipaddress
import os
import re
import socket
import socketserver
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID
from support.cli import TOKEN, runner, serving
from support.peer_certificates import authority, now

import quorepo
from quorepo import errors
from quorepo.cluster.peer.authority import issue_listener_certificate
from quorepo.cluster.peer.certificates import CertifiedKey, key_pem, sign_certificate
from quorepo.rpc.common.endpoints import connect_failure, parse_endpoint

GET_AT_ANY_ENDPOINT = """
import dataclasses, sys, quorepo
from quorepo.rpc.client.options import make_options
options = make_options("127.0.0.1", "token", None, None, float(sys.argv[2]), 10, "linearizable")
options = dataclasses.replace(options, endpoints=(sys.argv[1],))
quorepo.Client.with_options(options).repositories.get("a")
"""


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("git1:7421", "git1:7421"),
        ("git1", "git1:7421"),
        ("http://git1:9501", "git1:9501"),
        ("https://git1.example.net", "git1.example.net:7421"),
        ("grpc://git1:7421/", "git1:7421"),
        ("HTTP://git1:7421", "git1:7421"),
        ("http://admin:secret@git1:7420/team/app.git", "git1:7420"),
        ("ssh://git@git1", "git1:7421"),
        ("::1", "[::1]:7421"),
        ("[::1]", "[::1]:7421"),
        ("[::1]:9", "[::1]:9"),
        (" 127.0.0.1 ", "127.0.0.1:7421"),
        ("unix:/run/x", "unix:/run/x"),
    ],
)
def test_endpoint_spellings_are_normalized_to_host_and_port(written: str, meant: str) -> None:
    assert parse_endpoint(written) == meant


@pytest.mark.parametrize("written", ["", "http://", ":7421", "git1:x", "git1:0", "a b", "g:70000"])
def test_invalid_endpoint_is_refused_before_any_request(written: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"HOST:PORT|port from 1"):
        parse_endpoint(written)
    if written:
        result = runner(tmp_path, "")("repo", "list", "--endpoint", written)
        assert result.exit_code == 2
        assert "nothing was tried" in result.stderr
        with pytest.raises(errors.InvalidArgument, match="nothing was tried"):
            quorepo.Client(written, token=TOKEN)


def test_https_endpoint_without_a_ca_file_is_refused(tmp_path: Path) -> None:
    result = runner(tmp_path, "")("status", "--endpoint", "https://127.0.0.1:1")
    assert (result.exit_code, "--ca-file" in result.stderr) == (2, True)
    with pytest.raises(errors.InvalidArgument, match="ca_file"):
        quorepo.Client("https://127.0.0.1:1", token=TOKEN)


def test_http_and_grpc_urls_work_as_endpoints(tmp_path: Path) -> None:
    with serving() as stub:
        stub.reset()
        run = runner(tmp_path, "")
        assert run("status", "--endpoint", f"http://{stub.address}").exit_code == 0
        assert run("repo", "list", QUOREPO_ENDPOINT=f"grpc://{stub.address}/").exit_code == 0


def certificate_of_localhost(ca: CertifiedKey) -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    return key_pem(key) + sign_certificate(
        ca,
        key.public_key(),
        common_name="localhost",
        names=[x509.IPAddress(ipaddress.ip_address("127.0.0.1"))],
        uses=[ExtendedKeyUsageOID.SERVER_AUTH],
        now=now(),
        lifetime=datetime.timedelta(days=1),
    )


@contextlib.contextmanager
def answering(greeting: bytes, answer: bytes, context: ssl.SSLContext | None) -> Iterator[str]:
    """A server that is none of gRPC."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            with contextlib.suppress(OSError):
                while True:
                    connection, _ = listener.accept()
                    with contextlib.suppress(OSError):
                        if context is not None:
                            connection = context.wrap_socket(connection, server_side=True)
                        connection.sendall(greeting)
                        connection.recv(1024)
                        connection.sendall(answer)
                    connection.close()

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)
    thread.join()


@pytest.fixture
def endless_s() -> float:
    """A timeout far above pytest's own, so a client that waits it out fails the test."""
    return 86_400.0


@pytest.mark.parametrize("protocol", ["http", "https", "ssh"])
def test_git_port_as_endpoint_fails_fast_and_is_named_as_such(
    protocol: str, tmp_path: Path, endless_s: float
) -> None:
    ca_file, context = None, None
    if protocol == "https":
        ca = authority()
        ca_file, both = tmp_path / "ca.pem", tmp_path / "server.pem"
        ca_file.write_bytes(ca.certificate_pem)
        both.write_bytes(certificate_of_localhost(ca))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(both)
    greeting = b"SSH-2.0-quorepo\r\n" if protocol == "ssh" else b""
    answer = b"" if protocol == "ssh" else b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n"
    with answering(greeting, answer, context) as address:
        run = runner(tmp_path, address)
        options = () if ca_file is None else ("--ca-file", str(ca_file))
        for command in ("status",), ("repo", "list"), ("ref", "list", "a"):
            result = run(*command, *options, f"--timeout={endless_s}")
            assert result.exit_code == 3
            assert f"{address} is git's port" in result.stderr
            assert "the API is there" in result.stderr


def test_refused_connections_fail_without_waiting_for_the_timeout(
    tmp_path: Path, endless_s: float
) -> None:
    with socket.socket() as one, socket.socket() as other:
        addresses = []
        for refusing in one, other:
            refusing.bind(("127.0.0.1", 0))
            addresses.append(f"127.0.0.1:{refusing.getsockname()[1]}")
        with (
            quorepo.Client(addresses, token=TOKEN, timeout_s=endless_s) as client,
            pytest.raises(errors.Unavailable, match="nothing was changed"),
        ):
            client.repositories.get("a")
        run = runner(tmp_path, addresses[0])
        for command in ("ref", "list", "a"), ("status",):
            assert run(*command, f"--timeout={endless_s}").exit_code == 3


def test_node_without_a_majority_suggests_cluster_health(tmp_path: Path) -> None:
    with serving() as stub:
        stub.serves(False)
        result = runner(tmp_path, stub.address)("ref", "list", "a", "--timeout", "0.5")
    assert result.exit_code == 3
    assert "next: quorepo cluster health" in result.stderr


@pytest.mark.parametrize(
    ("fault", "cause", "advice"),
    [
        ("another CA", "not signed by a trusted CA", "CA file"),
        ("another name", "for other host names", "grpc.tls.names"),
        ("expired", "has expired", "clock"),
    ],
)
def test_untrusted_certificate_fails_fast_with_its_cause(fault, cause, advice, tmp_path, endless_s):
    ca = authority()
    both = certificate_of_localhost(ca)
    if fault != "another CA":
        age = datetime.timedelta(days=3 if fault == "expired" else 0)
        issued = issue_listener_certificate(ca, ["n1"], now() - age, datetime.timedelta(days=1))
        both = issued.key_pem + issued.certificate_pem
    (tmp_path / "ca.pem").write_bytes(
        (authority("other") if fault == "another CA" else ca).certificate_pem
    )
    with serving(grpc.ssl_server_credentials([(both, both)])) as stub:
        options = ("--ca-file", str(tmp_path / "ca.pem"), f"--timeout={endless_s}")
        result = runner(tmp_path, stub.address)("status", *options)
    assert (result.exit_code, stub.requests) == (3, [])
    assert cause in result.stderr
    assert advice in result.stderr.partition("next: ")[2]


def test_unknown_host_fails_without_waiting_for_the_timeout(endless_s):
    class NoSuchName(socketserver.BaseRequestHandler):
        def handle(self):
            query, server = self.request
            server.sendto(query[:2] + b"\x81\x83" + query[4:], self.client_address)

    with socketserver.UDPServer(("127.0.0.1", 0), NoSuchName) as dns:
        threading.Thread(target=dns.serve_forever, args=(0.01,), daemon=True).start()
        endpoint = f"dns://127.0.0.1:{dns.server_address[1]}/typo.test:7421"
        # A process chooses its resolver once, and a command in this one may have chosen another.
        done = subprocess.run(
            [sys.executable, "-c", GET_AT_ANY_ENDPOINT, endpoint, str(endless_s)],
            env=os.environ | {"GRPC_DNS_RESOLVER": "ares"},
            capture_output=True,
            text=True,
            check=False,
        )
        dns.shutdown()

    assert re.search(r"Unavailable: .*\(unknown host\)", done.stderr), done.stderr


@pytest.mark.parametrize(
    ("words", "is_final"),
    [
        ("Name or service not known", True),
        ("Name does not resolve", True),
        ("nodename nor servname provided, or not known", True),
        ("No such host is known.", True),
        ("Temporary failure in name resolution", False),
    ],
)
def test_unknown_host_is_a_final_error_but_a_dns_outage_is_not(words, is_final):
    details = f"errors resolving a:1: [Address lookup failed for a:1 os_error: {words} syscall: …]"
    assert connect_failure("a:1", details).is_final == is_final


def test_unavailable_error_lists_the_cause_for_each_endpoint():
    with serving() as stub, socket.socket() as refusing:
        stub.serves(False)
        refusing.bind(("127.0.0.1", 0))
        closed = f"127.0.0.1:{refusing.getsockname()[1]}"
        with (
            quorepo.Client([stub.address, closed], token=TOKEN, timeout_s=0.9) as client,
            pytest.raises(errors.Unavailable) as raised,
        ):
            client.repositories.get("a")
    assert f"{stub.address} (not ready)" in str(raised.value)
    assert f"{closed} (connection refused)" in str(raised.value)


def test_the_client_tells_whether_any_node_serves() -> None:
    with serving() as first, serving() as second:
        first.serves(False)
        for ready in (False, True):
            second.serves(ready)
            with quorepo.Client([first.address, second.address], token=TOKEN) as client:
                assert client.serves() is ready
