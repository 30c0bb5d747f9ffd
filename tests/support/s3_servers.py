"""Two S3 servers on 127.0.0.1: SeaweedFS, and a small fake that fails on demand.

Both put keys into the environment before they give a URL. Without keys, obstore would ask a cloud's
metadata service.
"""

import contextlib
import json
import os
import subprocess
import threading
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

from quorepo.cluster.archive.bucket import Bucket
from quorepo.cluster.archive.faults import ArchiveUnavailable
from support.demo import free_base_port
from support.waiting import eventually

WEED = Path(__file__).resolve().parents[2] / "build" / "seaweedfs" / "bin" / "weed"
_ALLOWED = {
    "operator": ["s3:*"],
    "node": ["s3:GetObject", "s3:ListBucket", "s3:PutObject"],
    "reader": ["s3:GetObject", "s3:ListBucket"],
}


def use_keys(monkeypatch, user, secret=None):
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", user)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", secret or f"secret-of-{user}")


def _write_users(folder):
    users, policies = [], []
    for name, actions in _ALLOWED.items():
        keys = {"accessKey": name, "secretKey": f"secret-of-{name}"}
        rights = {"actions": ["Admin"]} if name == "operator" else {"policyNames": [name]}
        users.append({"name": name, "credentials": [keys], **rights})
        statement = {"Effect": "Allow", "Action": actions, "Resource": ["arn:aws:s3:::backup*"]}
        document = {"Version": "2012-10-17", "Statement": [statement]}
        policies.append({"name": name, "document": document})
    sts = {
        "issuer": "tests",
        "signingKey": "A" * 44,
        "tokenDuration": "1h",
        "maxSessionLength": "1h",
    }
    iam = {
        "sts": sts,
        "policy": {"defaultEffect": "Deny", "storeType": "memory"},
        "policies": policies,
    }
    (folder / "users.json").write_text(json.dumps({"identities": users}))
    (folder / "iam.json").write_text(json.dumps(iam))


@contextlib.contextmanager
def seaweedfs(folder, monkeypatch):
    """Gives an archive's URL. The users are `operator`, `node` (cannot delete) and `reader`."""
    if not WEED.exists():
        pytest.skip("no SeaweedFS here; `make seaweedfs` gets it")
    use_keys(monkeypatch, "operator")
    folder.mkdir()
    _write_users(folder)
    port, parts = free_base_port(1), ("s3", "master", "volume", "filer")
    listeners = [f"{part}.{kind}" for part in parts for kind in ("port", "port.grpc")]
    command = [
        WEED, "-logtostderr", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1",
        "-master.telemetry=false", "-master.raftHashicorp", "-master.electionTimeout=1s",
        "-master.volumeSizeLimitMB=16", "-volume.max=32", "-volume.minFreeSpace=0",
        "-s3", "-s3.ip.bind=127.0.0.1", "-s3.config=users.json", "-s3.port.iceberg=0",
        "-s3.iam.config=iam.json", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock",
        *(f"-{name}={number}" for number, name in enumerate(listeners, port)),
    ]  # fmt: skip
    url, log = f"s3://backup/site?endpoint=http://127.0.0.1:{port}", folder / "weed.log"

    def takes_writes():
        assert server.poll() is None, log.read_text()
        with contextlib.suppress(ArchiveUnavailable):
            # An admin's first write creates the bucket.
            Bucket(url.replace("/site", "/probe")).replace("ready", b"ready")
            return True

    with (
        log.open("wb") as out,
        subprocess.Popen(command, cwd=folder, env={}, stdout=out, stderr=out) as server,
    ):
        try:
            eventually(takes_writes, timeout_s=120, what="SeaweedFS")
            yield url
        finally:
            server.kill()
            for part in parts:  # no option moves these sockets
                number = port + listeners.index(f"{part}.port.grpc")
                Path(f"/tmp/seaweedfs-{part}-grpc-{number}.sock").unlink(missing_ok=True)


class FakeS3(ThreadingHTTPServer):
    """Keeps the objects of one bucket as files in `root`."""

    request_queue_size = 128

    def __init__(self, root):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.root = root
        self.url = f"s3://backup?endpoint=http://127.0.0.1:{self.server_port}"
        self.refusal = lambda method, name: None  # or a status and an error code
        self.on_request = lambda method, path: None  # may wait, without holding others up
        self.ignores_conditions = False
        self.old_listing = None  # an earlier result of `objects`
        self.lock = threading.Lock()

    def objects(self, prefix=""):
        files = (path for path in (self.root / prefix).rglob("*") if path.is_file())
        return {str(path.relative_to(self.root)): path.stat() for path in files}

    def listing(self, query):
        prefix, found = query.get("prefix", ""), set()
        for name, stat in (self.old_listing or self.objects(prefix)).items():
            if not name.startswith(prefix) or name <= query.get("start-after", ""):
                continue
            folder, slash, _ = name.removeprefix(prefix).partition("/")
            if slash and "delimiter" in query:
                found.add(f"<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>")
            else:
                time = datetime.fromtimestamp(stat.st_mtime, UTC).isoformat()
                found.add(
                    f"<Contents><Key>{name}</Key><Size>{stat.st_size}</Size>"
                    f"<LastModified>{time}</LastModified></Contents>"
                )
        return f"<ListBucketResult>{''.join(sorted(found))}</ListBucketResult>".encode()


class _Handler(BaseHTTPRequestHandler):
    def _serve(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.on_request(self.command, self.path)
        with self.server.lock:
            status, answer = self._answer(self.server, body)
        self.send_response(status)
        self.send_header("Content-Length", str(len(answer)))
        self.send_header("ETag", '"1"')
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(answer)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve

    def _answer(self, store, body):
        url = urlsplit(self.path)
        name = unquote(url.path).removeprefix("/backup").lstrip("/")
        if self.command == "POST":  # deletes a list of one object
            name = body.decode().partition("<Key>")[2].partition("</Key>")[0]
        path = store.root / name
        if refusal := store.refusal(self.command, name):
            quoted = f"<CanonicalRequest>{self.headers}</CanonicalRequest>"  # as Amazon does
            return refusal[0], f"<Error><Code>{refusal[1]}</Code>{quoted}</Error>".encode()
        if self.command in ("POST", "DELETE"):
            path.unlink(missing_ok=True)
            deleted = f"<Deleted><Key>{name}</Key></Deleted>"
            return 200, f"<DeleteResult>{deleted}</DeleteResult>".encode()
        if self.command == "PUT":
            if "If-None-Match" in self.headers and path.exists() and not store.ignores_conditions:
                return 412, b""
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(body)
            return 200, b""
        if not name:
            return 200, store.listing(dict(parse_qsl(url.query)))
        return (200, path.read_bytes()) if path.is_file() else (404, b"")

    def log_message(self, *_):
        """Keeps the tests' output clean."""


@contextlib.contextmanager
def fake_s3(root, monkeypatch):
    use_keys(monkeypatch, "operator")
    with FakeS3(root) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
