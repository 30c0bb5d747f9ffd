"""Encodes the response to a fetch: acknowledgments, shallow lines and the side-band frames around
the pack.

Pure encoders; the pack itself is built by `pack_builder.py` in a worker. The order of the
sections and the acknowledgment rules are those of git's upload-pack.c.
"""

from collections.abc import Iterable

from quorepo.storage.git.protocol.fetch_request import FetchRequest, MultiAck, Negotiation
from quorepo.storage.git.protocol.pktline import (
    DELIM,
    FLUSH,
    PACKET_BYTES_MAX,
    encode,
    error_packet,
)

BAND_PACK = 1
BAND_PROGRESS = 2
BAND_ERROR = 3

# An empty frame of band 1: git and all clients skip it; proxies see that the connection is alive.
KEEPALIVE = b"0005\x01"
# With sideband-all, band 1 carries lines before the pack, and git takes an empty line for an error.
EARLY_KEEPALIVE = b"0005\x02"

_NOT_A_PACK = b"ERR "  # neither the signature of a pack, nor the length of a packet


def sends_pack(request: FetchRequest, negotiation: Negotiation) -> bool:
    """Returns whether the response includes a pack, rather than only acknowledgments of haves."""
    if not request.wants or not request.negotiates:
        return False
    if request.done:
        return True
    if request.version == 2:
        return not request.haves or (negotiation.ready and not request.wait_for_done)
    return (
        request.no_done
        and request.multi_ack is MultiAck.DETAILED
        and negotiation.ready
        and bool(negotiation.common)
    )


def fetch_preamble(request: FetchRequest, negotiation: Negotiation) -> bytes:
    """Encodes the part of a fetch response before the pack, or the whole response if no pack
    follows (`sends_pack`).
    """
    if request.version == 2:
        return _preamble_v2(request, negotiation)
    if not request.wants:
        return b""
    shallow = b""
    if request.deepens:
        lines = _shallow_lines(negotiation, line_end=b"")
        shallow = b"".join(encode(line) for line in lines) + FLUSH
    if not request.negotiates:
        return shallow
    return shallow + _acknowledgments_v0(request, negotiation)


def fetch_epilogue(request: FetchRequest) -> bytes:
    """Encodes the part of a fetch response after the pack's last byte."""
    return FLUSH if request.side_band else b""


def sideband(data: bytes, band: int, packet_bytes_max: int) -> bytes:
    """Splits `data` into side-band frames of at most `packet_bytes_max` bytes each, header
    included.
    """
    view = memoryview(data)
    step = packet_bytes_max - 5
    frames: list[bytes | memoryview] = []
    for start in range(0, len(view), step):
        piece = view[start : start + step]
        frames.append(b"%04x%c" % (len(piece) + 5, band))
        frames.append(piece)
    return b"".join(frames)


def pack_frames(request: FetchRequest, data: bytes) -> bytes:
    """Wraps pack bytes in side-band 1, or leaves them bare for a client without side-band."""
    return sideband(data, BAND_PACK, request.side_band) if request.side_band else data


def progress_frames(request: FetchRequest, text: str) -> bytes:
    """Encodes progress text in side-band 2, which git prints after `remote: `. Returns nothing for
    a client that has no side-band or wants no progress. `text` ends with a newline or a carriage
    return.
    """
    return b"" if request.no_progress else warning_frames(request, text)


def warning_frames(request: FetchRequest, text: str) -> bytes:
    """Encodes a message that the user must read as side-band frames. Every git without a terminal
    sends `no-progress`, so that option does not suppress them, and git still prints them.
    """
    if not (request.side_band and text):
        return b""
    return sideband(text.encode("utf-8", "replace"), BAND_PROGRESS, request.side_band)


def error_frames(request: FetchRequest, message: str) -> bytes:
    """Encodes an error in side-band 3, for a fetch whose response has reached the pack.

    Returns b"" for a client without side-band, which can only be disconnected.
    """
    if not request.side_band:
        return b""
    text = message.encode("utf-8", "replace")[: request.side_band - 6]
    if request.agent.startswith("git/isomorphic-git"):
        # It takes band 3 for the end of the pack, keeps the part, and reports a success. Only a
        # broken packet makes it fail, which would hide the message from other libraries.
        return sideband(text + b"\n", BAND_PROGRESS, request.side_band) + _NOT_A_PACK
    return sideband(text + b"\n", BAND_ERROR, request.side_band) + FLUSH


def refusal(message: str) -> bytes:
    """Encodes an `ERR` packet in place of the answer to a fetch.

    Most clients stop there, but two skip it and expect a pack. isomorphic-git takes a missing pack
    for a success, so an invalid one follows. dulwich would wait for more until the SSH session
    times out, so the error follows again in side-band 3.
    """
    error = error_packet(message)
    pack = sideband(_NOT_A_PACK, BAND_PACK, PACKET_BYTES_MAX)
    return error + pack + sideband(error[4:] + b"\n", BAND_ERROR, PACKET_BYTES_MAX)


def request_error(request: FetchRequest, message: str) -> bytes:
    """Encodes an error for a fetch whose response has not started yet, which git prints as
    `remote error: <message>`.

    It is an `ERR` packet, or side-band 3 if the client asked for `sideband-all`.
    """
    if not request.sideband_all:
        return refusal(message)
    text = " ".join(message.split()).encode("utf-8", "replace")
    return sideband(text[: request.side_band - 5], BAND_ERROR, request.side_band)


def _preamble_v2(request: FetchRequest, negotiation: Negotiation) -> bytes:
    """Encodes the sections before the pack in protocol v2.

    With `sideband-all` every line goes into band 1; markers stay as they are (pkt-line.c,
    packet_writer_write).
    """
    sections = _sections_v2(request, negotiation)
    if not request.sideband_all:
        return b"".join(s if s in (FLUSH, DELIM) else encode(s) for s in sections)
    return b"".join(
        s if s in (FLUSH, DELIM) else sideband(s, BAND_PACK, request.side_band) for s in sections
    )


def _sections_v2(request: FetchRequest, negotiation: Negotiation) -> list[bytes]:
    """Returns the unframed lines and markers of the v2 sections that precede the pack."""
    lines: list[bytes] = []
    if not request.wants and not request.haves:
        return lines

    # A client that said `done` gets no acknowledgments (gitprotocol-v2(5)).
    if request.haves and not request.done:
        lines.append(b"acknowledgments\n")
        lines += _ack_lines(negotiation.common, b"")
        if not negotiation.common:
            lines.append(b"NAK\n")
        if not sends_pack(request, negotiation):
            return [*lines, FLUSH]  # the negotiation continues with the client's next request
        lines += [b"ready\n", DELIM]

    if not request.wants:
        return lines

    if request.deepens or request.client_shallow:
        lines.append(b"shallow-info\n")
        lines += _shallow_lines(negotiation, line_end=b"\n")
        lines.append(DELIM)

    if request.wanted_refs:
        lines.append(b"wanted-refs\n")
        lines += [
            oid.hex().encode("ascii") + b" " + name + b"\n" for oid, name in request.wanted_refs
        ]
        lines.append(DELIM)

    lines.append(b"packfile\n")
    return lines


def _acknowledgments_v0(request: FetchRequest, negotiation: Negotiation) -> bytes:
    common = negotiation.common
    mode = request.multi_ack
    packets: list[bytes] = []
    if mode is MultiAck.NONE:
        packets += _acks(common[:1], b"")
        if not common:
            packets.append(encode(b"NAK\n"))
        return b"".join(packets)
    if mode is MultiAck.DETAILED:
        packets += _acks(common, b" common")
    else:
        packets += _acks(_continued(request, negotiation), b" continue")
    if request.done:
        packets += _acks(common[-1:], b"") or [encode(b"NAK\n")]
        return b"".join(packets)
    if mode is MultiAck.DETAILED and negotiation.ready:
        packets += _acks(common[-1:], b" ready")
    packets.append(encode(b"NAK\n"))
    if sends_pack(request, negotiation):
        packets += _acks(common[-1:], b"")
    return b"".join(packets)


def _continued(request: FetchRequest, negotiation: Negotiation) -> list[bytes]:
    """Returns the haves to acknowledge with `continue`. `multi_ack` has no "ready", so once ready,
    git also acknowledges commits that it lacks, to stop the client's walk."""
    if negotiation.ready:
        return list(request.haves)
    return list(negotiation.common)


def _acks(oids: Iterable[bytes], state: bytes) -> list[bytes]:
    return [encode(line) for line in _ack_lines(oids, state)]


def _ack_lines(oids: Iterable[bytes], state: bytes) -> list[bytes]:
    return [b"ACK " + oid.hex().encode("ascii") + state + b"\n" for oid in oids]


def _shallow_lines(negotiation: Negotiation, line_end: bytes) -> list[bytes]:
    lines = [b"shallow " + oid.hex().encode("ascii") for oid in negotiation.shallow]
    lines += [b"unshallow " + oid.hex().encode("ascii") for oid in negotiation.unshallow]
    return [line + line_end for line in lines]
