"""The peer: C git's own smart HTTP server, as careful about the disk as we are."""

import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from support.mock_server import request_body

# By default git's push never syncs and skips the checks that we make.
CAREFUL = {
    "core.fsync": "all",
    "receive.unpackLimit": "1",
    "receive.fsckObjects": "true",
    "http.receivepack": "true",
    "gc.auto": "0",
    "receive.autogc": "false",
}


class GitPeer:
    """`git http-backend` behind a threading HTTP server on loopback; use as a context manager."""

    def __init__(self, root: Path) -> None:
        self.root = root
        root.mkdir(parents=True, exist_ok=True)

    def __enter__(self) -> GitPeer:
        root = self.root

        class Handler(_CgiHandler):
            project_root = root

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def create(self, name: str) -> str:
        """A bare repository; returns its URL."""
        path = self.root / name
        subprocess.run(
            ["git", "init", "--quiet", "--bare", "--object-format=sha1", str(path)], check=True
        )
        for key, value in CAREFUL.items():
            subprocess.run(["git", "--git-dir", str(path), "config", key, value], check=True)
        return f"http://127.0.0.1:{self._server.server_address[1]}/{name}"


class _CgiHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    project_root: Path

    def do_GET(self) -> None:
        self._run(b"")

    def do_POST(self) -> None:
        self._run(request_body(self))

    def _run(self, body: bytes) -> None:
        path, _, query = self.path.partition("?")
        environment = {
            "PATH": "/usr/bin:/bin:/usr/local/bin",
            "GIT_PROJECT_ROOT": str(self.project_root),
            "GIT_HTTP_EXPORT_ALL": "1",
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "CONTENT_LENGTH": str(len(body)),
            "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            "REMOTE_USER": "bench",
            "REMOTE_ADDR": "127.0.0.1",
        }
        answer = subprocess.run(
            ["git", "http-backend"], input=body, env=environment, capture_output=True, check=False
        ).stdout
        head, _, content = answer.partition(b"\r\n\r\n")
        headers = [line.split(": ", 1) for line in head.decode().split("\r\n") if line]
        status = next((int(v.split()[0]) for k, v in headers if k == "Status"), 200)
        self.send_response(status)
        for key, value in headers:
            if key != "Status":
                self.send_header(key, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *args: object) -> None:
        """Quiet: the benchmark prints what matters."""
