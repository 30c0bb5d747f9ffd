"""receive-pack: parses the commands of a push, and encodes and parses its status report.

Owns the grammar of the command list (git's Documentation/gitprotocol-pack.txt, "Reference Update
Request") and of the report. Decides nothing about refs: compare-and-swap, conflicts and
permissions are the caller's, and the pack after the commands is `quorepo.storage.verify.ingest`'s.
"""

import binascii
from binascii import unhexlify
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from urllib.parse import unquote

from quorepo.storage.errors import InvalidArgument, LimitExceeded
from quorepo.storage.git.protocol.fetch_answer import BAND_ERROR, BAND_PACK, BAND_PROGRESS, sideband
from quorepo.storage.git.protocol.pktline import (
    FLUSH,
    LINE_BYTES_MAX,
    PACKET_BYTES_MAX,
    Marker,
    PktLineReader,
    encode,
)
from quorepo.storage.objectformat import ObjectFormat

# An empty frame that keeps the connection alive while a pack is verified; git sends the same.
KEEPALIVE = b"0005\x01"

_NAMED_MAX = 10  # refs in a sentence


@dataclass(frozen=True, slots=True)
class RefCommand:
    """One ref update. `old` and `new` are raw object ids; None is git's zero id: "does not
    exist".
    """

    name: bytes
    old: bytes | None
    new: bytes | None

    @property
    def deletes(self) -> bool:
        """Whether the command deletes its ref."""
        return self.new is None


@dataclass(frozen=True)
class PushCapabilities:
    """What the pushing client understands or asks for."""

    report_status: bool = False
    report_status_v2: bool = False
    side_band_64k: bool = False
    quiet: bool = False
    atomic: bool = False
    ofs_delta: bool = False
    push_options: bool = False
    agent: str = ""
    restore_to: str = ""  # our own: `quorepo restore` names the repository's final path
    override_rules: bool = False  # our own, as in UpdateRefsRequest


@dataclass(frozen=True)
class Ok:
    """The push status of a ref that was updated durably."""


@dataclass(frozen=True)
class Ng:
    """The push status of a ref that was certainly not changed. `reason` is one line."""

    reason: str


@dataclass(frozen=True)
class Unknown:
    """The push status of a ref whose outcome is unknown: the update may have been applied, or may
    still be. It gets no line in the report.
    """


RefStatus = Ok | Ng | Unknown


@dataclass(frozen=True)
class PushReport:
    """The outcome of a push, with one status per command.

    `unpack` is "ok", or why the pack was refused, or why some refs are `Unknown`.
    """

    unpack: str
    statuses: Sequence[tuple[bytes, RefStatus]]


class ReceivePackParser:
    """Incrementally parses the commands and push options that precede a push's pack.

    Call `feed` with each piece of the body, and `close` at the end. `feed` returns the bytes that
    belong to the pack, so it returns none until `finished` is set. All errors are InvalidArgument
    or LimitExceeded, and mean that nothing was changed.
    """

    def __init__(
        self,
        object_format: ObjectFormat = ObjectFormat.SHA1,
        *,
        is_unborn: bool = False,
        refs_per_push_max: int = 1_000_000,
        ref_name_bytes_max: int = 1024,
        push_options_max: int = 64,
        push_options_bytes_max: int = 65_536,
    ) -> None:
        self.object_format = object_format  # with `is_unborn` the client's, once it has named it
        self._is_unborn = is_unborn
        self._refs_per_push_max = refs_per_push_max
        self._ref_name_bytes_max = ref_name_bytes_max
        self._push_options_max = push_options_max
        self._push_options_bytes_max = push_options_bytes_max
        self._reader = PktLineReader()
        self._in_options = False
        self._first_line = True
        self._option_bytes = 0
        self.finished = False
        self.commands: list[RefCommand] = []
        self.capabilities = PushCapabilities()
        self.push_options: list[str] = []
        self.shallow: list[bytes] = []

    @property
    def expects_pack(self) -> bool:
        """Whether a pack follows: always, unless all commands delete."""
        return any(not command.deletes for command in self.commands)

    def feed(self, data: bytes) -> bytes:
        """Consumes the next piece of the body; returns the part of it that belongs to the pack."""
        if self.finished:
            return data
        self._reader.feed(data)
        while not self.finished:
            packet = self._reader.next_packet()
            if packet is None:
                return b""
            if isinstance(packet, Marker):
                self._take_marker(packet)
            elif self._in_options:
                self._take_option(packet)
            else:
                self._take_line(packet)
        return self._reader.take_rest()

    def close(self) -> None:
        """Raises InvalidArgument when the body ended before its commands did."""
        if not self.finished:
            raise InvalidArgument("protocol error: the push ends inside its command list")

    def _take_marker(self, marker: Marker) -> None:
        if marker is not Marker.FLUSH:
            raise InvalidArgument("protocol error: expected a flush after the push commands")
        if self.capabilities.push_options and self.commands and not self._in_options:
            self._in_options = True
            return
        self.finished = True

    def _take_option(self, packet: bytes) -> None:
        self._option_bytes += len(packet)
        if len(self.push_options) >= self._push_options_max:
            raise LimitExceeded(
                f"push has more than {self._push_options_max} options, see limits.push_options_max",
                limit="limits.push_options_max",
            )
        if self._option_bytes > self._push_options_bytes_max:
            raise LimitExceeded(
                f"push options have more than {self._push_options_bytes_max} bytes, "
                "see limits.push_options_bytes_max",
                limit="limits.push_options_bytes_max",
            )
        self.push_options.append(packet.rstrip(b"\n").decode("utf-8", "replace"))

    def _take_line(self, packet: bytes) -> None:
        line, separator, features = packet.partition(b"\0")
        line = line.removesuffix(b"\n")
        if line.startswith(b"push-cert"):
            raise InvalidArgument(
                "signed pushes (push certificates) are not supported by this server",
                next_step="push with --no-signed",
            )
        if separator and self._first_line:
            self.capabilities = _parse_capabilities(features)  # first: they frame a refusal
            if self._is_unborn:
                self.object_format = _named_format(features)
            _check_format(features, self.object_format)
        if line.startswith(b"shallow "):
            if self._is_unborn and not self.commands:  # these come before the format is named
                self.object_format = _format_of(line[8:])
            self.shallow.append(self._oid(line[8:], line))
        else:
            self._take_command(line)
            self._first_line = False
        if len(self.commands) + len(self.shallow) > self._refs_per_push_max:
            raise LimitExceeded(
                f"push has more than {self._refs_per_push_max} commands, "
                "see limits.refs_per_push_max",
                limit="limits.refs_per_push_max",
                next_step="push fewer refs at a time",
            )

    def _take_command(self, line: bytes) -> None:
        parts = line.split(b" ", 2)
        if len(parts) != 3 or not parts[2]:
            raise InvalidArgument(
                f"protocol error: expected old/new/ref, got '{_shown(line)}'",
            )
        old, new, name = self._oid(parts[0], line), self._oid(parts[1], line), parts[2]
        if len(name) > self._ref_name_bytes_max:
            raise LimitExceeded(
                f"ref name has {len(name)} bytes, limits.ref_name_bytes_max is "
                f"{self._ref_name_bytes_max}: '{_shown(name[:80])}…'",
                limit="limits.ref_name_bytes_max",
            )
        zero = bytes(self.object_format.hash_bytes)
        self.commands.append(
            RefCommand(name, None if old == zero else old, None if new == zero else new),
        )

    def _oid(self, text: bytes, line: bytes) -> bytes:
        try:
            oid = unhexlify(text)
        except binascii.Error:
            oid = b""
        if len(oid) != self.object_format.hash_bytes:
            raise InvalidArgument(
                f"protocol error: expected old/new/ref, got '{_shown(line)}'",
            )
        return oid


def report_status(report: PushReport, capabilities: PushCapabilities) -> bytes:
    """Encodes the `report-status` that ends the response to a push, in side-band frames if the
    client supports them.

    Versions 1 and 2 of the report differ in option lines only, for refs that the server stored
    under other names than commanded, which does not happen here.
    """
    error = _error_of(report)
    if not (capabilities.report_status or capabilities.report_status_v2):
        # Such a client takes silence for success.
        if error := error or _first_refusal(report):
            return _encode_error(error, capabilities)
        return FLUSH if capabilities.side_band_64k else b""

    packets = [encode(b"unpack " + (error or b"ok") + b"\n")]
    for name, status in report.statuses:
        if isinstance(status, Ok):
            packets.append(encode(b"ok " + name + b"\n"))
        elif isinstance(status, Ng):
            packets.append(encode(b"ng " + name + b" " + _one_line(status.reason) + b"\n"))
    body = b"".join(packets) + FLUSH
    if not capabilities.side_band_64k:
        return body

    # libgit2 drops the text of the `unpack` line, but raises that of the error band.
    end = _encode_error(error, capabilities) if error else FLUSH
    return sideband(body, BAND_PACK, PACKET_BYTES_MAX) + end


def _error_of(report: PushReport) -> bytes:
    """Returns the error of the whole push, or b"" if the refs' own lines say everything.

    An `Unknown` ref is such an error, because go-git, libgit2 and dulwich take a missing line for
    a success, and every client takes `ng` for a refusal.
    """
    unknown = [name for name, status in report.statuses if isinstance(status, Unknown)]
    if not unknown:
        return b"" if report.unpack == "ok" else _one_line(report.unpack)

    names = ", ".join(map(_shown, unknown[:_NAMED_MAX]))
    if len(unknown) > _NAMED_MAX:
        names += f" and {len(unknown) - _NAMED_MAX} more"
    cause = "the outcome is not known" if report.unpack == "ok" else report.unpack
    advice = f"{names} may have been applied, and it is safe to repeat the push"
    # isomorphic-git leaves the first line out of its message, and shows this one as a ref's.
    return _one_line(cause) + b"\n - " + _one_line(advice)


def _first_refusal(report: PushReport) -> bytes:
    """Returns a sentence about the first refused ref, or b"" if there is none."""
    for name, status in report.statuses:
        if isinstance(status, Ng):
            return _one_line(f"{_shown(name)} was refused: {status.reason}")
    return b""


def parse_report(lines: Iterable[bytes], names: Iterable[bytes]) -> PushReport:
    """Parses the pkt-lines of a status report, for a push of the refs `names`.

    Only a ref's own line decides: without one it is `Unknown`, whatever `unpack` says.
    """
    unpack = ""
    found: dict[bytes, RefStatus] = {}
    for line in lines:
        word, _, rest = line.rstrip(b"\n").partition(b" ")
        name, _, reason = rest.partition(b" ")
        if word == b"unpack":
            unpack = rest.decode("utf-8", "replace")
        elif word == b"ok":
            found[name] = Ok()
        elif word == b"ng":
            found[name] = Ng(reason.decode("utf-8", "replace"))
    return PushReport(unpack, [(name, found.get(name, Unknown())) for name in names])


def push_progress(text: str, capabilities: PushCapabilities) -> bytes:
    """Encodes text that the user sees during a push (`remote: …`); empty if the client has no
    side-band or is quiet.
    """
    if not capabilities.side_band_64k or capabilities.quiet:
        return b""
    return sideband(text.encode("utf-8", "replace"), BAND_PROGRESS, PACKET_BYTES_MAX)


def push_error(message: str, capabilities: PushCapabilities) -> bytes:
    """Encodes an error that fails the whole push, in place of a report. git prints it."""
    return _encode_error(_one_line(message), capabilities)


def _encode_error(error: bytes, capabilities: PushCapabilities) -> bytes:
    if not capabilities.side_band_64k:
        return encode(b"ERR " + error) + FLUSH
    return sideband(error + b"\n", BAND_ERROR, PACKET_BYTES_MAX) + FLUSH


def _format_of(oid: bytes) -> ObjectFormat:
    is_long = len(oid) == ObjectFormat.SHA256.hex_bytes
    return ObjectFormat.SHA256 if is_long else ObjectFormat.SHA1


def _named_format(features: bytes) -> ObjectFormat:
    """The client's object format. Raises InvalidArgument for a format that was not offered."""
    named = [word[14:] for word in features.split() if word.startswith(b"object-format=")]
    return ObjectFormat.from_name(named[-1]) if named else ObjectFormat.SHA1


def _check_format(features: bytes, object_format: ObjectFormat) -> None:
    client_format = b"sha1"
    for word in features.rstrip(b"\n").split(b" "):
        if word.startswith(b"object-format="):
            client_format = word[14:]
    if client_format != object_format.name_bytes:
        raise InvalidArgument(
            f"mismatched object format: server {_shown(object_format.name_bytes)}; "
            f"client {_shown(client_format)}",
            next_step="push to a repository that was made for it: quorepo repo create "
            "--object-format",
            client_format=_shown(client_format),
        )


def _parse_capabilities(features: bytes) -> PushCapabilities:
    words = features.rstrip(b"\n").split(b" ")
    agent = restore_to = ""
    for word in words:
        name, _, value = word.partition(b"=")
        if name == b"agent":
            agent = _shown(value)
        elif name == b"restore-to":
            restore_to = unquote(value)
    return PushCapabilities(
        report_status=b"report-status" in words,
        report_status_v2=b"report-status-v2" in words,
        side_band_64k=b"side-band-64k" in words,
        quiet=b"quiet" in words,
        atomic=b"atomic" in words,
        ofs_delta=b"ofs-delta" in words,
        push_options=b"push-options" in words,
        agent=agent,
        restore_to=restore_to,
        override_rules=b"override-rules" in words,
    )


def _one_line(text: str) -> bytes:
    line = " ".join(text.replace("\0", " ").split())
    return line.encode("utf-8", "replace")[: LINE_BYTES_MAX // 2]


def _shown(value: bytes) -> str:
    return value[:200].decode("utf-8", "replace")
