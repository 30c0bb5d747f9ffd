"""A folder and an S3 server that are slow, are down, or lose uploads while a block runs."""

import contextlib
import fcntl
import http.client
import signal
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from urllib.parse import urlsplit

from support.mock_server import MockServer
from support.waiting import PATIENCE_S

_KINDS = ("packs", "lfs")
_DELAY_S = 1.5
_POLL_S = 0.05


class BadFolder:
    """It may lose an upload after the node has read it back, so the cluster needs a backup."""

    def __init__(self, root: Path) -> None:
        self.url, self.lost_uploads, self._root = root.as_uri(), 0, root

    @contextlib.contextmanager
    def slow(self) -> Iterator[None]:
        """Whoever opens an object waits until the block ends, because of a lease of the kernel."""
        with contextlib.ExitStack() as stack:
            for path in (self._root / "tier", *self._pieces()):
                with contextlib.suppress(FileNotFoundError, BlockingIOError):  # expired, or open
                    file = stack.enter_context(path.open("rb"))
                    fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # SIGIO would end this process
                    fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            yield

    @contextlib.contextmanager
    def down(self) -> Iterator[None]:
        """The folder is gone, as when it is not mounted."""
        away = self._root.rename(self._root.with_suffix(".away"))
        try:
            yield
        finally:
            away.rename(self._root)

    @contextlib.contextmanager
    def losing(self) -> Iterator[None]:
        ended, older = threading.Event(), self._pieces()

        def lose() -> None:
            while not ended.wait(_POLL_S):
                for path in self._pieces() - older:
                    path.unlink(missing_ok=True)
                    self.lost_uploads += 1

        (thread := threading.Thread(target=lose)).start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def _pieces(self) -> set[Path]:
        return {path for kind in _KINDS for path in self._root.glob(f"{kind}/*/*")}


class BadGateway(MockServer):
    """A context manager on 127.0.0.1 that passes requests on to the S3 server of `url`."""

    request_queue_size = 128

    def __init__(self, url: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        bucket, _, endpoint = url.partition("?endpoint=")
        self.url = f"{bucket}?endpoint=http://127.0.0.1:{self.server_port}"
        self.behind, self.fault, self.lost_uploads = urlsplit(endpoint).netloc, "", 0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def slow(self) -> contextlib.AbstractContextManager[None]:
        return self._with("slow")

    def down(self) -> contextlib.AbstractContextManager[None]:
        return self._with("down")

    def losing(self) -> contextlib.AbstractContextManager[None]:
        return self._with("losing")

    @contextlib.contextmanager
    def _with(self, fault: str) -> Iterator[None]:
        self.fault = fault
        try:
            yield
        finally:
            self.fault = ""


class _Handler(BaseHTTPRequestHandler):
    server: BadGateway

    def _serve(self) -> None:
        gateway, size = self.server, int(self.headers.get("Content-Length", 0))
        if len(body := self.rfile.read(size)) < size or gateway.fault == "down":
            return  # closes the connection without an answer
        if gateway.fault == "slow":
            threading.Event().wait(_DELAY_S)
        is_upload = self.command == "PUT" and self.path.split("/")[3] in _KINDS
        if gateway.fault == "losing" and is_upload:
            gateway.lost_uploads += 1
            self._answer(200, [("ETag", '"1"'), ("Content-Length", "0")], b"")
            return
        connection = http.client.HTTPConnection(gateway.behind, timeout=PATIENCE_S)
        with contextlib.closing(connection):  # the signature covers Host, so that header stays
            connection.request(self.command, self.path, body or None, dict(self.headers))
            answer = connection.getresponse()
            self._answer(answer.status, answer.getheaders(), answer.read())

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve

    def _answer(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("transfer-encoding", "connection"):
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Keeps the output clean."""
