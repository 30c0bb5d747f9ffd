"""The ref advertisement of v0 and v1, and the capabilities that this server offers.

Pure: a `RefsView` goes in, bytes come out. The `# service=` preamble of smart HTTP,
authentication and the choice of what a client may see belong to the edge; only refs in the view
exist here.
"""

from binascii import hexlify
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal

from quorepo.storage.git.protocol.pktline import FLUSH, encode
from quorepo.storage.git.protocol.ref_table import ListingFormat, RefTable
from quorepo.storage.objectformat import ObjectFormat
from quorepo.version import __version__

# "git": 2.41 or newer, "old git": 2.28 to 2.40. go-git refuses a capability that is given twice.
PushClient = Literal["any", "git", "old git"]

AGENT = b"quorepo/" + __version__.encode("ascii")
# Protocol v2 tells clients to ignore a capability that they do not know.
CAPABILITY_KEEPALIVE = encode(b"quorepo-keepalive\n")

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


@dataclass(frozen=True)
class RefsView:
    """The refs one client may see, at one revision.

    `head` is the full name that HEAD points to, which need not exist (an unborn branch);
    `detached_head` is the object HEAD names directly. At most one of them is set.
    `refs` are (full name, object id, peeled object id or None when it is no tag object), sorted by
    name; HEAD is not among them. Object ids are raw.
    """

    head: bytes | None
    detached_head: bytes | None
    refs: Sequence[tuple[bytes, bytes, bytes | None]]
    object_format: ObjectFormat

    def head_oid(self) -> bytes | None:
        """Returns the object id HEAD resolves to; None when it is unborn."""
        if self.detached_head is not None:
            return self.detached_head
        row = None if self.head is None else self.table.find(self.head)
        return None if row is None else row[1]

    def resolve(self, name: bytes) -> bytes | None:
        """Returns the object id of HEAD, or of a ref by its full name."""
        row = self.table.find(name)
        return self.head_oid() if name == b"HEAD" else row[1] if row else None

    @cached_property
    def table(self) -> RefTable:
        """The refs as a sorted table of ready-made protocol lines."""
        return RefTable.of(self.refs, self.object_format)

    def tips(self) -> list[bytes]:
        """Returns the distinct object ids of all refs and of a detached HEAD, in the order of the
        refs.
        """
        return list(self._tips)

    @cached_property
    def _tips(self) -> tuple[bytes, ...]:
        tips = self.table.tips()
        if self.detached_head is not None:
            tips[self.detached_head] = None
        return tuple(tips)


def advertise_upload_pack_v0(view: RefsView, version: int = 0) -> bytes:
    """Returns the ref advertisement of protocol v0 (`version` 0) or v1 (`version` 1), flush
    included.
    """
    head_oid = view.head_oid()
    first = None if head_oid is None else _ref_line(head_oid, b"HEAD")
    # git names the target of HEAD only where HEAD resolves; v2 has `unborn` for the rest.
    symbolic_head = view.head if view.detached_head is None and head_oid is not None else None
    words = upload_pack_capabilities(view.object_format, symbolic_head)
    return _advertisement(view, first, ListingFormat.V0, words, version)


def advertise_receive_pack(view: RefsView, version: int = 0) -> bytes:
    """Returns the advertisement that a push sees: refs without HEAD and without peeled values."""
    words = receive_pack_capabilities(view.object_format)
    return _advertisement(view, None, ListingFormat.PLAIN, words, version)


def with_haves(advertisement: bytes, commits: Iterable[bytes]) -> bytes:
    """Adds `.have` lines to a push's advertisement, for commits whose history the client need not
    send.
    """
    lines = (encode(_ref_line(oid, b".have") + b"\n") for oid in commits)
    return b"".join([advertisement.removesuffix(FLUSH), *lines, FLUSH])


def advertise_new_repository(version: int = 0, client: PushClient = "any") -> bytes:
    """Returns receive-pack's ref advertisement for a repository that does not exist yet, and that
    the push will create. A push by git creates it in the client's object format, and one by any
    other client with SHA-1.
    """
    view = RefsView(head=None, detached_head=None, refs=(), object_format=ObjectFormat.SHA1)
    if client == "any":
        return advertise_receive_pack(view, version)
    # The first format is that of the zero id in the first line (gitprotocol-capabilities).
    words = receive_pack_capabilities(ObjectFormat.SHA1, ObjectFormat.SHA256)
    # In a SHA-256 repository old git ends at `capabilities^{}` with the zero id of SHA-1. `.have`
    # it passes over, as every version does with objects that it lacks.
    first = _ref_line(ObjectFormat.SHA1.zero, b".have") if client == "old git" else None
    return _advertisement(view, first, ListingFormat.PLAIN, words, version)


def advertise_capabilities_v2(object_format: ObjectFormat, *, bundle_uri: bool = False) -> bytes:
    """Returns the capability advertisement of protocol v2, flush included."""
    words = capabilities_v2(object_format, bundle_uri=bundle_uri)
    lines = [b"version 2", *words]
    return b"".join(encode(line + b"\n") for line in lines) + FLUSH


def _ref_line(oid: bytes, name: bytes) -> bytes:
    return hexlify(oid) + b" " + name


def _advertisement(
    view: RefsView, first: bytes | None, form: ListingFormat, words: bytes, version: int
) -> bytes:
    """Encodes the refs. The capabilities (`words`) go on line `first`, or on the first ref's."""
    lines = view.table.lines(form)
    if first is None and lines:
        end = int(lines[0][:4], 16)
        first = lines[0][4 : end - 1]
        lines[0] = lines[0][end:]
    elif first is None:
        first = _ref_line(bytes(view.object_format.hash_bytes), b"capabilities^{}")
    packets = [encode(b"version 1\n")] if version == 1 else []
    return b"".join([*packets, encode(first + b"\0" + words + b"\n"), *lines, FLUSH])


def object_format_capability(object_format: ObjectFormat) -> bytes:
    """Returns `object-format=sha1` or `object-format=sha256`."""
    return b"object-format=" + object_format.name_bytes


def upload_pack_capabilities(object_format: ObjectFormat, head: bytes | None) -> bytes:
    """Returns the space-separated capabilities of a v0 or v1 advertisement; `head` is the ref that
    HEAD points to.
    """
    words = [*_UPLOAD_PACK]
    if head is not None:
        words.append(b"symref=HEAD:" + head)
    words += [object_format_capability(object_format), b"agent=" + AGENT]
    return b" ".join(words)


def receive_pack_capabilities(*object_formats: ObjectFormat) -> bytes:
    """Returns the space-separated capabilities of receive-pack's advertisement. Of several formats
    the first is that of the advertised ids, and the client names the one that it takes.
    """
    formats = map(object_format_capability, object_formats)
    return b" ".join([*_RECEIVE_PACK, *formats, b"agent=" + AGENT])


def capabilities_v2(object_format: ObjectFormat, *, bundle_uri: bool = False) -> tuple[bytes, ...]:
    """Returns the lines of a protocol v2 capability advertisement, after `version 2`."""
    return (
        b"agent=" + AGENT,
        b"ls-refs=unborn",
        # No ref-in-want, though it is answered: it makes git's client (2.39 to 2.56) ask for a
        # ref by name, then check the answer against the id that it was told of before. A shallow
        # clone beside a push fails by that. git's own server does not offer it by default.
        b"fetch=shallow wait-for-done filter sideband-all",
        b"server-option",
        object_format_capability(object_format),
        b"object-info=size type",  # git 2.56.0 crashes if the type is not offered
        *((b"bundle-uri",) if bundle_uri else ()),
    )
