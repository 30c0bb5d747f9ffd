"""Two S3 servers on 127.0.0.1: SeaweedFS, and a mock that answers as S3 is documented to.

Both put keys into the environment before they give a URL. Without keys, obstore would ask a cloud's
metadata service.
"""

import base64
import contextlib
import fnmatch
import hashlib
import hmac
import json
import os
import re
import socket
import struct
import subprocess
import threading
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from urllib.parse import parse_qsl, quote, unquote, urlsplit

import pytest

from quorepo.cluster.backup.archive.bucket import Bucket
from quorepo.cluster.backup.archive.faults import ArchiveUnavailable
from support.demo import free_base_port
from support.mock_server import MockServer
from support.waiting import eventually

WEED = Path(__file__).resolve().parents[3] / "build" / "seaweedfs" / "bin" / "weed"
_PAGE, _CHUNK_BYTES = 1000, 32 * 1024
# Transient faults. The first three come instead of the request's effect, and the others after it.
FAULTS = ("reset", "400", "409", "late reset", "late close", "late 500", "cut body")
SILENCES = ("silence", "late silence", "stalled body")  # they last until the client gives up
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
def seaweedfs(folder, monkeypatch, volume_mib=16):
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
        f"-master.volumeSizeLimitMB={volume_mib}", "-volume.max=32", "-volume.minFreeSpace=0",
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


class FakeS3(MockServer):
    """Keeps the objects of one bucket as files in `root`. It also fails on demand."""

    request_queue_size = 128

    def __init__(self, root, host="127.0.0.1"):
        super().__init__((host, 0), _Handler)
        self.root = root
        self.url = f"s3://backup?endpoint=http://{host}:{self.server_port}"
        self.refusal = lambda method, name: None  # or a status and an error code
        self.on_request = lambda method, path: None  # may wait, without holding others up
        self.fault = lambda method, name: None  # or one of FAULTS or SILENCES
        self.ignores_conditions = False
        self.old_listing = None  # an earlier result of `objects`
        self.has_object_lock = False  # with a default retention
        self.denies_taken_names = False  # as Google does to a user who may not overwrite
        self.cold = set()  # the names of objects in Glacier
        self.policies = {"operator": None}  # of each user; None allows everything
        self.bytes_per_s = None  # of the one link that all requests share
        self.lock, self._link = threading.Lock(), threading.Lock()

    def carry(self, size_bytes):
        if self.bytes_per_s:
            with self._link:
                threading.Event().wait(size_bytes / self.bytes_per_s)
            threading.Event().wait(0.0001)  # the others get their turns

    def allows(self, user, action, name=None, is_conditional=False):
        """Knows the statements that allow, and the condition that a header is present."""
        if self.policies[user] is None:
            return True
        resource = "arn:aws:s3:::backup" + ("" if name is None else f"/{name}")
        header_is_there = {"Null": {"s3:if-none-match": "false"}}
        return any(
            one["Effect"] == "Allow"
            and action in one["Action"]
            and fnmatch.fnmatchcase(resource, one["Resource"])
            and one.get("Condition") in (None, is_conditional and header_is_there)
            for one in self.policies[user]["Statement"]
        )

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
        start = int(query.get("continuation-token", 0))
        page = sorted(found)[start : start + _PAGE]
        if len(found) > start + _PAGE:
            page.append(f"<NextContinuationToken>{start + _PAGE}</NextContinuationToken>")
        return f"<ListBucketResult>{''.join(page)}</ListBucketResult>".encode()


class _Refusal(Exception):
    """A status, an error code, and maybe a message."""


class _Handler(BaseHTTPRequestHandler):
    def _serve(self):
        store, body = self.server, bytearray()
        while left := int(self.headers.get("Content-Length", 0)) - len(body):
            if not (chunk := self.rfile.read(min(left, _CHUNK_BYTES))):
                return
            store.carry(len(chunk))
            body += chunk
        store.on_request(self.command, self.path)
        fault = store.fault(self.command, self.path)
        if fault == "reset":
            self._reset()
            return
        if fault == "silence":
            self.rfile.read()
            return
        try:
            if fault == "400":
                raise _Refusal(400, "RequestTimeout")
            if fault == "409":
                raise _Refusal(409, "ConditionalRequestConflict")
            with store.lock:
                status, answer = 200, self._answer(store, body)
        except _Refusal as refusal:
            status, code, message, *_ = *refusal.args, ""
            quoted = f"<CanonicalRequest>{self.headers}</CanonicalRequest>"  # as Amazon does
            text = f"<Error><Code>{code}</Code><Message>{message}</Message>{quoted}</Error>"
            answer = text.encode()
        if fault == "late reset":
            self._reset()
        elif fault not in ("late close", "late silence"):
            is_cut = fault in ("cut body", "stalled body")
            self._send(500 if fault == "late 500" else status, answer, is_cut=is_cut)
        if fault in SILENCES:
            self.rfile.read()

    def _reset(self):
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        os.close(self.connection.detach())

    def _send(self, status, answer, *, is_cut):
        store, size_bytes = self.server, len(answer)
        rest = re.match(r"bytes=(\d+)-", self.headers.get("Range", "")) if status == 200 else None
        self.send_response(206 if rest else status)
        if rest:  # a client resumes a download
            self.send_header("Content-Range", f"bytes {rest[1]}-{size_bytes - 1}/{size_bytes}")
            answer = answer[int(rest[1]) :]
        self.send_header("Content-Length", str(len(answer)))
        self.send_header("ETag", '"1"')
        self.end_headers()
        if is_cut:
            answer = answer[: len(answer) // 2]
        for start in range(0, 0 if self.command == "HEAD" else len(answer), _CHUNK_BYTES):
            store.carry(len(chunk := answer[start : start + _CHUNK_BYTES]))
            self.wfile.write(chunk)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve

    def _answer(self, store, body):
        url = urlsplit(self.path)
        bucket, _, name = unquote(url.path).lstrip("/").partition("/")
        if self.command == "POST":  # deletes a list of one object
            name = body.decode().partition("<Key>")[2].partition("</Key>")[0]
        if refusal := store.refusal(self.command, name):
            raise _Refusal(*refusal)
        user, path = self._signer(url), store.root / name
        if bucket != "backup":
            raise _Refusal(404, "NoSuchBucket")

        def need(*right):
            if not store.allows(user, *right):
                raise _Refusal(403, "AccessDenied")

        if self.command in ("POST", "DELETE"):
            if not store.allows(user, "s3:DeleteObject", name):  # within an answer of 200
                fault = "<Code>AccessDenied</Code><Message>Access Denied</Message>"
                return (
                    f"<DeleteResult><Error><Key>{name}</Key>{fault}</Error></DeleteResult>".encode()
                )
            path.unlink(missing_ok=True)
            return f"<DeleteResult><Deleted><Key>{name}</Key></Deleted></DeleteResult>".encode()
        if self.command == "PUT":
            need("s3:PutObject", name, "If-None-Match" in self.headers)
            return self._put(store, path, body)
        if not name:
            need("s3:ListBucket")
            return store.listing(dict(parse_qsl(url.query)))
        need("s3:GetObject", name)
        if not path.is_file():
            need("s3:ListBucket")  # only a user who may list learns that a name is absent
            raise _Refusal(404, "NoSuchKey")
        if name in store.cold and self.command == "GET":
            raise _Refusal(403, "InvalidObjectState")
        return path.read_bytes()

    def _put(self, store, path, body):
        checksum = self.headers.get("x-amz-checksum-sha256")
        if checksum and base64.b64decode(checksum) != hashlib.sha256(body).digest():
            raise _Refusal(400, "BadDigest")
        if store.has_object_lock and not re.search("x-amz-checksum-", str(self.headers), re.I):
            needed = "Content-MD5 OR x-amz-checksum- HTTP header is required"
            raise _Refusal(400, "InvalidRequest", needed)
        if path.exists() and store.denies_taken_names:
            raise _Refusal(403, "AccessDenied")
        if "If-None-Match" in self.headers and path.exists() and not store.ignores_conditions:
            raise _Refusal(412, "PreconditionFailed")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(body)
        return b""

    def _signer(self, url):
        """The user, by Signature Version 4."""
        pattern = r"Credential=([^/]+)/(\S+), SignedHeaders=(\S+), Signature=(\w+)"
        user, scope, names, signature = re.search(pattern, self.headers["Authorization"]).groups()
        if user not in self.server.policies:
            raise _Refusal(403, "InvalidAccessKeyId")
        pairs = sorted(parse_qsl(url.query, keep_blank_values=True))
        request = (
            self.command,
            url.path,
            "&".join(f"{key}={quote(value, safe='')}" for key, value in pairs),
            "".join(f"{name}:{self.headers[name]}\n" for name in names.split(";")),
            names,
            self.headers["x-amz-content-sha256"],
        )
        digest = hashlib.sha256("\n".join(request).encode()).hexdigest()
        text = f"AWS4-HMAC-SHA256\n{self.headers['x-amz-date']}\n{scope}\n{digest}"
        key = f"AWS4secret-of-{user}".encode()
        for part in (*scope.split("/"), text):
            key = hmac.digest(key, part.encode(), "sha256")
        if key.hex() != signature:
            raise _Refusal(403, "SignatureDoesNotMatch")
        return user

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
