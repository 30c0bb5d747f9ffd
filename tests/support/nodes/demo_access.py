"""Users on a demo cluster, and what a node answers them over HTTP."""

import contextlib
import http.client
import re
from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

from support.access import unique
from support.api.api_calls import call_at
from support.demo import Demo
from support.git import WorkTree
from support.raw_http import FETCH_TYPE, packet
from support.waiting import PATIENCE_S, eventually

PATH = "access/app"


def push_app(demo: Demo, folder: Path) -> None:
    """Makes the repository at PATH, with enough objects for a bundle."""
    work = WorkTree(folder)
    work.commit("first", {f"file{number}": f"{number}\n" for number in range(600)})
    work.git("push", "-q", demo.url("n1", PATH), "main")


def new_user(demo: Demo, node: str = "n1") -> Any:
    """A user that may read everything: `.user`, `.token`, `.id` and `.change`."""
    return call_at(demo, node, "UserService/AddUser", user=unique("user"), role="ROLE_READ")


def git_status(demo: Demo, node: str, token: str, service: str = "git-upload-pack") -> int:
    """The status of the first request of a clone or a push."""
    return _ask(demo, node, f"info/refs?service={service}", token)[0]


def bundle_url(demo: Demo, node: str, token: str) -> str:
    """The URL of a bundle. A node offers none while it is making the first key."""
    body = packet(b"command=bundle-uri\n") + b"0000"

    def offered() -> list[bytes]:
        return re.findall(rb"\.uri=(\S+)", _ask(demo, node, "git-upload-pack", token, body)[1])

    return eventually(offered)[0].decode()


def download(demo: Demo, node: str, url: str) -> int:
    """The status of a bundle's download, from a node that has caught up."""
    eventually(lambda: git_status(demo, node, demo.token) == 200, what=f"{node} serves")
    return _ask(demo, node, url, "")[0]


def _ask(demo: Demo, node: str, target: str, token: str, body: bytes = b"") -> tuple[int, bytes]:
    headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2"} if body else {}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    target = urljoin(f"/{PATH}/", target)
    address = urlsplit(demo.nodes[node].http).netloc
    with contextlib.closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as connection:
        connection.request("POST" if body else "GET", target, body or None, headers)
        answer = connection.getresponse()
        return answer.status, answer.read()
