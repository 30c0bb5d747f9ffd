"""Speaks to another server's receive-pack, in the process of an import (gitprotocol-pack(5)).

Owns the two requests of a push and the bounds of their answers. Must not know which refs to send.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from quorepo.rpc.edge.imports.source_client import SourceClient
from quorepo.rpc.edge.imports.source_common import Failed, connections, in_one_line
from quorepo.storage.git.protocol.pktline import FLUSH, encode, read_all

_REPORT_BYTES_MAX = 8 * 1024 * 1024
_PIECE_BYTES = 256 * 1024


def serve_push(request: dict[str, Any]) -> dict[str, Any]:
    """Sends `request["push"]`, or lists the refs if it has no command. Raises Failed."""
    client = SourceClient(connections(request), request, service="git-receive-pack")
    with client.translated():
        return _push(client, request) if request["push"] else _list(client)


def _list(client: SourceClient) -> dict[str, Any]:
    _, refs = client.listing(remote := client.discover(), ())
    offers = (b"=".join(filter(None, pair)) for pair in remote.capabilities.items())
    return {
        "listed": [[n.hex(), oid.hex()] for n, oid in refs.items() if n.startswith(b"refs/")],
        "offers": [offer.decode("ascii", "replace") for offer in offers],
        "base": remote.url,
    }


def _push(client: SourceClient, request: dict[str, Any]) -> dict[str, Any]:
    """Sends the push. The result's `refused` has a reason per command; empty means success."""
    names = [bytes.fromhex(name) for name, _old, _new in request["push"]]
    lines = [f"{old} {new} ".encode() + bytes.fromhex(name) for name, old, new in request["push"]]
    lines[0] += b"\0" + " ".join(request["asks"]).encode()
    commands, pack = b"".join(map(encode, lines)) + FLUSH, request["pack_file"]

    def body() -> Iterator[bytes]:
        yield commands
        if pack:
            with open(pack, "rb") as file:
                yield from iter(lambda: file.read(_PIECE_BYTES), b"")

    size = len(commands) + (os.path.getsize(pack) if pack else 0)
    with client.post(request["base"], body(), size) as response:
        report, said = response.read(_REPORT_BYTES_MAX + 1), b""
    if len(report) > _REPORT_BYTES_MAX:
        raise Failed("SourceFailed", f"the remote's answer has more than {_REPORT_BYTES_MAX} bytes")
    if "side-band-64k" in request["asks"]:
        packets = _packets(report)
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


def _packets(body: bytes) -> list[bytes]:
    return [packet for packet in read_all(body) if isinstance(packet, bytes) and packet]
