"""Pushes of random files, and a client that sends them at a chosen pace."""

import base64
import hashlib
import http.client
import random
import time
import zlib
from urllib.parse import urlsplit

from quorepo.storage.git.objects.pack_entries import encode_header
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from support.raw_http import PUSH_TYPE, ZERO, Answer, blob_id, commands
from support.repositories.packing import PackWriter, commit, copy, delta, insert, object_id, tree
from support.waiting import PATIENCE_S

MIB = 1024 * 1024
BASE = b"a file that each push has, unless it builds on it\n"


def random_push(files, size=MIB, *, is_thin=False, name=b"base"):
    """Returns the body of a push that creates a branch, and the line that accepts it.

    A thin one has a delta of `BASE`, which an earlier push must have brought. `name` is the path of
    that file.
    """
    contents = [random.randbytes(size) for _ in range(files)]
    base = BASE + b"more\n" if is_thin else BASE
    named = {name: base} | {b"f%05d" % n: content for n, content in enumerate(contents)}
    root = tree(*(("100644", path, bytes.fromhex(blob_id(named[path]))) for path in sorted(named)))
    tip = commit(object_id(TREE, root))

    writer = PackWriter()
    writer.whole(COMMIT, tip)
    writer.whole(TREE, root)
    if is_thin:
        change = delta(len(BASE), len(base), copy(0, len(BASE)), insert(b"more\n"))
        writer.ref_delta(object_id(BLOB, BASE), change)
    else:
        writer.whole(BLOB, base)
    for content in contents:
        writer.raw(encode_header(BLOB, size) + zlib.compress(content, 0))  # as git stores noise

    ref = f"refs/heads/{hashlib.sha1(tip).hexdigest()[:8]}"
    return commands(f"{ZERO} {object_id(COMMIT, tip).hex()} {ref}") + writer.finish(), f"ok {ref}"


class Sending:
    """A request whose body the caller sends in parts. `url` may have a user and a token."""

    def __init__(self, url, body, method="POST", headers=None):
        parts = urlsplit(url)
        self._rest = memoryview(body)
        self._connection = http.client.HTTPConnection(parts.hostname, parts.port, PATIENCE_S)
        login = base64.b64encode(f"{parts.username}:{parts.password}".encode()).decode()
        usual = {"Authorization": f"Basic {login}", "Content-Type": PUSH_TYPE}
        length = {"Content-Length": str(len(body))}
        self._connection.request(method, parts.path, None, usual | length | (headers or {}))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._connection.close()

    def send(self, size):
        self._connection.send(self._rest[:size])
        self._rest = self._rest[size:]

    def finish(self, pace=lambda sent_bytes: None):
        """Sends the rest, and returns the answer. `waited_s` then counts from the last byte."""
        total = len(self._rest)
        while self._rest:
            pace(total - len(self._rest))
            self.send(MIB // 4)
        sent_at = time.monotonic()
        answer = Answer(self._connection.getresponse())
        self.waited_s = time.monotonic() - sent_at
        return answer


def pushing(url, body):
    """Begins a push to a repository's URL."""
    return Sending(f"{url}/git-receive-pack", body)
