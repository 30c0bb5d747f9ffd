"""Speaks to another server's receive-pack, in the process of an import (gitprotocol-pack(5)).

Owns the two requests of a push and the bounds of their answers. Must not know which refs to send.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import urljoin

import urllib3
from urllib3.exceptions import HTTPError

from quorepo.rpc.edge.imports.source_common import (
    AS_GIT,
    Failed,
    connections,
    failure_of,
    in_one_line,
    refusal,
)
from quorepo.rpc.edge.imports.source_lfs import origin_of
from quorepo.storage.git.pktline import encode

_SERVICE = "git-receive-pack"
_LISTING = f"/info/refs?service={_SERVICE}"
_LISTING_BYTES_MAX = 64 * 1024 * 1024
_REPORT_BYTES_MAX = 8 * 1024 * 1024
_PIECE_BYTES = 256 * 1024
_FLUSH = b"0000"
_REF = re.compile(rb"([0-9a-f]{40}|[0-9a-f]{64}) ([^\0\n]+)(?:\0(.*))?\n?")


def serve_push(request: dict[str, Any]) -> dict[str, Any]:
    """Sends `request["push"]`, or lists the refs if it has no command. Raises Failed."""
    host = str(origin_of(request["url"])[1])
    try:
        return _push(request) if request["push"] else _list(request)
    except (HTTPError, OSError) as error:
        raise failure_of(error, host, request["idle_timeout_s"]) from None
    except ValueError:
        raise Failed("SourceFailed", f"the answer of {host} is malformed or cut off") from None


def _list(request: dict[str, Any]) -> dict[str, Any]:
    url = request["url"].rstrip("/") + _LISTING
    with _open(request, url, {}, None) as response:
        body = _read(response, _LISTING_BYTES_MAX)
        for step in response.retries.history if response.retries else ():
            url = urljoin(url, step.redirect_location)
    if not url.endswith(_LISTING) or not body.endswith(_FLUSH):
        raise ValueError("no list of refs")
    refs: list[list[str]] = []
    offers: list[str] = []
    for line in _packets(body):
        if line.startswith(b"ERR "):
            raise Failed("SourceFailed", f"the remote says: {in_one_line(request, line[4:])}")
        if found := _REF.fullmatch(line):
            offers += (found[3] or b"").decode("ascii", "replace").split()
            if found[2].startswith(b"refs/"):
                refs.append([found[2].hex(), found[1].decode()])
        elif not line.startswith((b"# service=", b"version ", b"shallow ")):
            raise ValueError("no ref")
    return {"listed": refs, "offers": offers, "base": url.removesuffix(_LISTING)}


def _push(request: dict[str, Any]) -> dict[str, Any]:
    """Sends the push. The result's `refused` has a reason per command; empty means success."""
    names = [bytes.fromhex(name) for name, _old, _new in request["push"]]
    lines = [f"{old} {new} ".encode() + bytes.fromhex(name) for name, old, new in request["push"]]
    lines[0] += b"\0" + " ".join(request["asks"]).encode()
    commands, pack = b"".join(map(encode, lines)) + _FLUSH, request["pack_file"]

    def body() -> Iterator[bytes]:
        yield commands
        if pack:
            with open(pack, "rb") as file:
                yield from iter(lambda: file.read(_PIECE_BYTES), b"")

    headers = {
        "Content-Type": f"application/x-{_SERVICE}-request",
        "Accept": f"application/x-{_SERVICE}-result",
        "Content-Length": str(len(commands) + (os.path.getsize(pack) if pack else 0)),
    }
    with _open(request, f"{request['base']}/{_SERVICE}", headers, body()) as response:
        report, said = _read(response, _REPORT_BYTES_MAX), b""
    if "side-band-64k" in request["asks"]:
        packets = list(_packets(report))
        report = b"".join(one[1:] for one in packets if one[0] == 1)
        said = b"".join(one[1:] for one in packets if one[0] != 1)
    verdicts = {}
    for line in _packets(report):
        verdict, _, rest = line.rstrip(b"\n").partition(b" ")
        name, _, reason = rest.partition(b" ")
        if verdict in (b"ok", b"ng"):
            verdicts[name] = (
                "" if verdict == b"ok" else in_one_line(request, reason) or "no reason given"
            )
        elif verdict == b"unpack" and rest != b"ok":
            said += b" " + rest
    if not verdicts.keys() >= set(names):
        why = in_one_line(request, said) or "no reason given"
        raise Failed("SourceFailed", f"the remote did not report which refs it changed: {why}")
    return {"refused": [verdicts[name] for name in names], "said": in_one_line(request, said)}


@contextlib.contextmanager
def _open(
    request: dict[str, Any], url: str, headers: dict[str, str], body: Iterator[bytes] | None
) -> Iterator[urllib3.BaseHTTPResponse]:
    """Sends a smart HTTP request, and yields its checked response.

    As in git, only the listing follows redirects. urllib3 drops `Authorization` when a redirect
    leaves the origin.
    """
    if request["authorization"] and origin_of(url) == origin_of(request["url"]):
        headers = {**headers, "Authorization": request["authorization"]}
    method, host = "GET" if body is None else "POST", origin_of(url)[1]
    response = connections(request).request(
        method,
        url,
        headers=headers | AS_GIT,
        body=body,
        redirect=body is None,
        preload_content=False,
    )
    with contextlib.closing(response):
        if response.status != 200:
            known = {
                401: "wants another authorization",
                404: "has no git repository there",
                413: "takes no push of this size",
            }
            words = f"{host} {known.get(response.status, 'refuses the push')}"
            raise refusal(request, response, str(host), words if response.status < 500 else "")
        if not response.headers.get("Content-Type", "").startswith(f"application/x-{_SERVICE}-"):
            raise Failed("SourceFailed", f"{host} speaks no smart HTTP there")
        yield response


def _read(response: urllib3.BaseHTTPResponse, bytes_max: int) -> bytes:
    body = response.read(bytes_max + 1)
    if len(body) > bytes_max:
        raise Failed("SourceFailed", f"the remote's answer has more than {bytes_max} bytes")
    return body


def _packets(body: bytes) -> Iterator[bytes]:
    """The packets that hold data. Raises ValueError."""
    start = 0
    while start < len(body):
        size = int(body[start : start + 4], 16) or 4
        if size < 4 or start + size > len(body):
            raise ValueError("no packet")
        if size > 4:
            yield body[start + 4 : start + size]
        start += size
