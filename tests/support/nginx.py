"""Debian's nginx on loopback, with the file of deploy/nginx. `make clients` gets the program."""

import contextlib
import dataclasses
import subprocess
from pathlib import Path

from support.edge import free_ports
from support.other_clients import ROOT, installed
from support.waiting import eventually, listens


@dataclasses.dataclass
class Nginx:
    pid: int
    address: str
    certificate: Path
    key: Path


def shipped_server(node_address):
    """The shipped file, for a node at HOST:PORT."""
    text = (ROOT / "deploy/nginx/quorepo.conf").read_text()
    return _replaced(text, "127.0.0.1:7426", node_address)


@contextlib.contextmanager
def running_nginx(folder, server):
    """One process that serves this `server` block on a free port, with a new certificate."""
    program = installed("nginx-1.22.1/usr/sbin/nginx")
    (port,) = free_ports(1)
    certificate, key = folder / "quorepo.pem", folder / "quorepo.key"
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256",
         "-nodes", "-subj", "/CN=127.0.0.1", "-addext", "subjectAltName=IP:127.0.0.1",
         "-out", certificate, "-keyout", key],
        check=True, capture_output=True,
    )  # fmt: skip
    server = _replaced(server, "listen 7420", f"listen 127.0.0.1:{port}")
    server = _replaced(server, "/etc/nginx/", f"{folder}/")
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = "".join(f"{kind}_temp_path bodies;" for kind in kinds)
    (folder / "nginx.conf").write_text(
        "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}\n"
        f"http {{ access_log off; {temporary}\n{server}}}\n"
    )

    with subprocess.Popen([program, "-e", "stderr", "-p", folder, "-c", "nginx.conf"]) as process:
        try:
            eventually(
                lambda: process.poll() is not None or listens(f"127.0.0.1:{port}"),
                what="nginx listens",
            )
            assert process.poll() is None
            yield Nginx(process.pid, f"127.0.0.1:{port}", certificate, key)
        finally:
            process.kill()


def _replaced(text, old, new):
    assert old in text
    return text.replace(old, new)
