"""The capabilities that this server offers. A test shows each of them working with git.

The request parsers read which capabilities a client chose.
"""

from __future__ import annotations

from quorepo.storage.objectformat import ObjectFormat
from quorepo.version import __version__

AGENT = b"quorepo/" + __version__.encode("ascii")

_UPLOAD_PACK = (
    b"multi_ack",
    b"thin-pack",
    b"side-band",
    b"side-band-64k",
    b"ofs-delta",
    b"shallow",
    b"deepen-since",
    b"deepen-not",
    b"deepen-relative",
    b"no-progress",
    b"include-tag",
    b"multi_ack_detailed",
    b"no-done",
    # Safe to offer: `reachability.py` proves that a visible tip reaches such a want.
    b"allow-reachable-sha1-in-want",
    b"filter",
)

_RECEIVE_PACK = (
    b"report-status",
    b"report-status-v2",
    b"delete-refs",
    b"side-band-64k",
    b"quiet",
    b"atomic",
    b"ofs-delta",
    b"push-options",
)


def object_format_capability(object_format: ObjectFormat) -> bytes:
    """`object-format=sha1` or `object-format=sha256`."""
    return b"object-format=" + object_format.name_bytes


def upload_pack_capabilities(object_format: ObjectFormat, head: bytes | None) -> bytes:
    """The space-separated list of a v0 or v1 advertisement; `head` is what HEAD points to."""
    words = [*_UPLOAD_PACK]
    if head is not None:
        words.append(b"symref=HEAD:" + head)
    words += [object_format_capability(object_format), b"agent=" + AGENT]
    return b" ".join(words)


def receive_pack_capabilities(*object_formats: ObjectFormat) -> bytes:
    """The space-separated list of receive-pack's advertisement. Of several formats the first is
    that of the advertised ids, and the client names the one that it takes."""
    formats = map(object_format_capability, object_formats)
    return b" ".join([*_RECEIVE_PACK, *formats, b"agent=" + AGENT])


def capabilities_v2(object_format: ObjectFormat, *, bundle_uri: bool = False) -> tuple[bytes, ...]:
    """The lines of a protocol v2 capability advertisement, after `version 2`."""
    return (
        b"agent=" + AGENT,
        b"ls-refs=unborn",
        # No ref-in-want, though it is answered: it makes git's client (2.39 to 2.56) ask for a
        # ref by name, then check the answer against the id that it was told of before. A shallow
        # clone beside a push fails by that. git's own server does not offer it by default.
        b"fetch=shallow wait-for-done filter sideband-all",
        b"server-option",
        object_format_capability(object_format),
        b"object-info=size",
        *((b"bundle-uri",) if bundle_uri else ()),
    )
