"""A stand-in for the Kubernetes API on loopback, and the service account of a pod that calls it."""

import contextlib
import http.server
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from quorepo.cluster.peer.authority import issue_listener_certificate
from quorepo.rpc.common import kubernetes
from support.peer_certificates import authority, now


class Api(http.server.HTTPServer):
    """Holds objects by their paths."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects: dict[str, dict[str, Any]] = {}
        self.token = "first"
        self.before_update: Callable[[], None] = lambda: None

    def put(self, path: str, **content: Any) -> None:
        version = int(self.objects.get(path, {}).get("metadata", {}).get("resourceVersion", 0))
        metadata = {"name": path.rpartition("/")[2], "resourceVersion": str(version + 1)}
        metadata = content.get("metadata", {}) | metadata
        self.objects[path] = {"kind": "Object", **content, "metadata": metadata}


class _Handler(http.server.BaseHTTPRequestHandler):
    server: Api

    def do_GET(self) -> None:
        api = self.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status = 200 if self.path in api.objects else 404
        if self.headers["Authorization"] != f"Bearer {api.token}":
            status = 401
        if status == 200 and self.command == "PUT":
            api.before_update()
            sent = json.loads(body)
            stored = api.objects[self.path]
            if sent["metadata"]["resourceVersion"] == stored["metadata"]["resourceVersion"]:
                api.put(self.path, **sent)
            else:
                status = 409
        refusal = {"kind": "Status", "message": http.HTTPStatus(status).phrase}
        answer = json.dumps(api.objects[self.path] if status == 200 else refusal).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    do_PUT = do_GET

    def log_message(self, *arguments: Any) -> None:
        pass


@contextlib.contextmanager
def in_a_pod(account: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Api]:
    """This process runs in the namespace `git`, and has its service account in that folder."""
    listener = issue_listener_certificate(authority("kubernetes"), ["127.0.0.1"], now())
    account.mkdir()
    (account / "server.pem").write_bytes(listener.certificate_pem + listener.key_pem)
    (account / "ca.crt").write_bytes(authority("kubernetes").certificate_pem)
    (account / "token").write_text("first")
    (account / "namespace").write_text("git")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(account / "server.pem")
    with Api() as api:
        api.socket = tls.wrap_socket(api.socket, server_side=True)
        monkeypatch.setattr(kubernetes, "SERVICE_ACCOUNT", account)
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(api.server_port))
        thread = threading.Thread(target=api.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield api
        finally:
            api.shutdown()
            thread.join()
