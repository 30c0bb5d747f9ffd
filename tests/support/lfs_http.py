"""git-lfs's requests by hand, to an edge under test or to a node."""

import hashlib
import http.client
import json
from types import SimpleNamespace
from urllib.parse import urlsplit

from support.edge import TOKEN
from support.raw_http import Answer, request
from support.waiting import PATIENCE_S

_AS_GIT_LFS = {"User-Agent": "git-lfs/3.7.1"}  # whose downloads the node does not check


def named(content: bytes) -> dict:
    return {"oid": hashlib.sha256(content).hexdigest(), "size": len(content)}


class Lfs:
    """The LFS API of one repository at HOST:PORT, for one caller. An empty token sends none."""

    def __init__(self, address: str, path: str, token: str = TOKEN) -> None:
        self.address, self.path = address, path
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}

    def ask(self, method: str, target: str, body=None, headers=None) -> Answer:
        server = SimpleNamespace(address=self.address)
        return request(server, method, target, body, headers, authorized=False)

    def batch(self, operation: str, *objects: bytes | dict, headers=None, **more) -> Answer:
        listed = [named(each) if isinstance(each, bytes) else each for each in objects]
        body = json.dumps({"operation": operation, "objects": listed, **more})
        target = f"/{self.path}.git/info/lfs/objects/batch"
        return self.ask("POST", target, body, self.headers | (headers or {}))

    def objects(self, operation: str, *objects: bytes | dict, **more) -> list[dict]:
        answer = self.batch(operation, *objects, **more)
        assert answer.status == 200, answer.body
        return json.loads(answer.body)["objects"]

    def codes(self, operation: str, *objects: bytes | dict) -> list[int | str]:
        """For each file its error's code, "link" or "nothing"."""
        return [
            told["error"]["code"] if "error" in told else "link" if "actions" in told else "nothing"
            for told in self.objects(operation, *objects)
        ]

    def link(self, operation: str, content: bytes | dict, **more) -> dict:
        return self.objects(operation, content, **more)[0]["actions"][operation]

    def follow(self, link: dict, body=None, **headers: str) -> Answer:
        """At this address, whichever node gave the link."""
        method = "GET" if body is None else "PUT"
        headers = link["header"] | (_AS_GIT_LFS if body is None else {}) | headers
        return self.ask(method, urlsplit(link["href"]).path, body, headers)

    def begin(self, link: dict, size: int | None = None) -> http.client.HTTPConnection:
        """Sends only the headers: of an upload of `size` bytes, or of a download."""
        connection = http.client.HTTPConnection(self.address, timeout=PATIENCE_S)
        headers = link["header"] | (_AS_GIT_LFS if size is None else {"Content-Length": str(size)})
        method = "GET" if size is None else "PUT"
        connection.request(method, urlsplit(link["href"]).path, headers=headers)
        return connection

    def upload(self, content: bytes) -> None:
        # A busy node may give a link without a token. git-lfs then sends its own credential.
        answer = self.follow({"header": self.headers} | self.link("upload", content), content)
        assert answer.status == 200, answer.body

    def download(self, content: bytes) -> bytes:
        answer = self.follow(self.link("download", content))
        assert answer.status == 200, answer.body
        return answer.body

    def lock(self, file: str) -> Answer:
        body = json.dumps({"path": file})
        return self.ask("POST", f"/{self.path}/info/lfs/locks", body, self.headers)


def add_files_and_locks(server, path: str, count: int) -> None:
    """Gives a repository of an edge under test something to list."""
    lfs = Lfs(server.address, path)
    for number in range(count):
        lfs.upload(b"file %d" % number)
        assert lfs.lock(f"{number}.bin").status == 201


def lfs_at(demo, name: str, path: str) -> Lfs:
    """The repository's LFS API on one node of a demo."""
    return Lfs(urlsplit(demo.nodes[name].http).netloc, path, demo.token)


def message(answer: Answer) -> tuple[int, str]:
    assert answer.headers["Content-Type"] == "application/vnd.git-lfs+json"
    return answer.status, json.loads(answer.body)["message"]
