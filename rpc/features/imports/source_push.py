"""Pushes to another server's receive-pack, for a push mirror (gitprotocol-pack(5)).

It runs in the child process of `source.py`. The caller chooses the refs and builds the pack.
"""

import dataclasses
import itertools
import os
from collections.abc import Iterator

from msgspec.structs import replace

from quorepo.rpc.features.imports.source_client import SourceClient
from quorepo.rpc.features.imports.source_common import (
    RequestFailed,
    Retries,
    connections,
    in_one_line,
)
from quorepo.rpc.features.imports.source_messages import (
    PushListing,
    PushReport,
    RemoteSettings,
    SendPush,
)
from quorepo.storage.git.protocol.pktline import FLUSH, encode, read_all
from quorepo.storage.git.protocol.receive_pack import Ng, Unknown, parse_report

_REPORT_BYTES_MAX = 8 * 1024 * 1024
_PIECE_BYTES = 256 * 1024


def list_for_push(settings: RemoteSettings) -> PushListing:
    """Lists the remote's refs and capabilities. Raises RequestFailed."""
    client = _client(settings)
    remote = Retries.of(settings, is_mirror=True).run(client.discover)
    with client.converting_errors():
        _, refs = client.listing(remote, ())

    offers = (b"=".join(filter(None, pair)) for pair in remote.capabilities.items())
    return PushListing(
        refs=[(name, oid) for name, oid in refs.items() if name.startswith(b"refs/")],
        capabilities=[offer.decode("ascii", "replace") for offer in offers],
        url=remote.url,
    )


def send_push(settings: RemoteSettings, push: SendPush) -> PushReport:
    """Sends a push, and returns the remote's status for each ref. Raises RequestFailed.

    A push whose answer is lost may have been applied, so a new listing says what is left to send.
    The remote compares the old values again, so the retry overwrites no work of others.
    """
    attempts = itertools.count()
    retries = dataclasses.replace(Retries.of(settings, is_mirror=True), count=int(push.may_resend))
    return retries.run(lambda: (_send_rest if next(attempts) else _send_once)(settings, push))


def _send_rest(settings: RemoteSettings, push: SendPush) -> PushReport:
    """Sends the commands whose new value the remote does not have."""
    theirs = dict(list_for_push(settings).refs)
    rest = [
        (name, old, new)
        for name, old, new in push.commands
        if theirs.get(name, bytes(len(new))) != new
    ]
    verdicts = _send_once(settings, replace(push, commands=rest)) if rest else PushReport([], "")

    reasons = dict(zip((name for name, _old, _new in rest), verdicts.refused, strict=True))
    refused = [reasons.get(name, "") for name, _old, _new in push.commands]
    return PushReport(refused, verdicts.said)


def _send_once(settings: RemoteSettings, push: SendPush) -> PushReport:
    client = _client(settings)
    with client.converting_errors():
        answer = _post(client, push)
        messages = b""
        if "side-band-64k" in push.capabilities:
            answer, messages = _split_bands(answer)
        report = parse_report(_packets(answer), (name for name, _old, _new in push.commands))

    unpack_error = b"" if report.unpack == "ok" else report.unpack.encode()
    if unpack_error not in messages:
        messages += b" " + unpack_error
    said = in_one_line(settings, messages)

    refused = []
    for _name, status in report.statuses:
        if isinstance(status, Unknown):
            why = said or "no reason given"
            raise RequestFailed(
                "SourceFailed", f"the remote did not report which refs it changed: {why}"
            )
        if isinstance(status, Ng):
            refused.append(in_one_line(settings, status.reason.encode()) or "no reason given")
        else:
            refused.append("")
    return PushReport(refused, said)


def _client(settings: RemoteSettings) -> SourceClient:
    return SourceClient(connections(settings), settings, service="git-receive-pack")


def _post(client: SourceClient, push: SendPush) -> bytes:
    """Sends the commands and the pack, and returns the body of the answer."""
    lines = [f"{old.hex()} {new.hex()} ".encode() + name for name, old, new in push.commands]
    lines[0] += b"\0" + " ".join(push.capabilities).encode()
    commands = b"".join(map(encode, lines)) + FLUSH

    def body() -> Iterator[bytes]:
        yield commands
        if push.pack:
            with open(push.pack, "rb") as file:
                yield from iter(lambda: file.read(_PIECE_BYTES), b"")

    size = len(commands) + (os.path.getsize(push.pack) if push.pack else 0)
    with client.post(push.url, body(), size) as response:
        answer = response.read(_REPORT_BYTES_MAX + 1)
    if len(answer) > _REPORT_BYTES_MAX:
        raise RequestFailed(
            "SourceFailed", f"the remote's answer has more than {_REPORT_BYTES_MAX} bytes"
        )
    return answer


def _split_bands(answer: bytes) -> tuple[bytes, bytes]:
    """Returns the status report (band 1), and the messages of the other bands."""
    packets = _packets(answer)
    report = b"".join(packet[1:] for packet in packets if packet[0] == 1)
    messages = b"".join(packet[1:] for packet in packets if packet[0] != 1)
    return report, messages


def _packets(body: bytes) -> list[bytes]:
    return [packet for packet in read_all(body) if isinstance(packet, bytes) and packet]
