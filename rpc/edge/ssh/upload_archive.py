"""Serves `git archive --remote=ssh://…`: sends the files of a ref as a tar or zip archive.

Options and framing follow git's builtin/upload-archive.c and builtin/archive.c. Like git's own
server by default, it accepts refs but no other commits.
"""

import contextlib
import posixpath
from collections.abc import Sequence

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.archives import Archive
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.reply import Reply
from quorepo.storage.errors import InvalidArgument, NotFound, QuorepoError
from quorepo.storage.git.protocol.fetch_answer import BAND_ERROR, sideband
from quorepo.storage.git.protocol.pktline import FLUSH, PktLineReader, encode
from quorepo.storage.history import streams
from quorepo.storage.history.archives.archive import FORMATS

_ACK = encode(b"ACK\n") + FLUSH
_BAND_DATA = 1
_PACKET_BYTES_MAX = 65_520
_KINDS = {**{kind: kind for kind in FORMATS}, "tgz": "tar.gz"}
_REF_PREFIXES = (b"", b"refs/", b"refs/tags/", b"refs/heads/")  # gitrevisions(7)


async def send_archive(
    reads: Reads, history: HistoryReads, api: ApiSection, path: str, request: bytes, reply: Reply
) -> None:
    """Serves `git archive --remote`: parses the client's arguments, and streams the archive.

    Raises:
        NotFound, InvalidArgument, LimitExceeded, Unavailable, DamagedPack
    """
    view = await reads.open_alone(path)
    arguments = _arguments(request)
    if arguments in ([b"-l"], [b"--list"]):
        formats = "".join(f"{kind}\n" for kind in _KINDS).encode()
        await reply.write(_ACK + sideband(formats, _BAND_DATA, _PACKET_BYTES_MAX) + FLUSH)
        return
    archive = _parse(arguments, view)
    stream = await history.read(
        view, lambda read: archive.stream(read, view, api.archive_bytes_max)
    )
    parts = history.stream(view, streams.Archive, lambda _: stream, api.read_timeout_s)
    begin = _ACK
    try:
        async with contextlib.aclosing(parts):
            async for part in parts:
                assert isinstance(part, bytes)
                with Phase("send"):
                    await reply.write(begin + sideband(part, _BAND_DATA, _PACKET_BYTES_MAX))
                begin = b""
    except QuorepoError as error:
        if not begin:  # git now reads only side-bands, and would not show the session's `ERR`
            await reply.write(sideband(f"{error}\n".encode(), BAND_ERROR, _PACKET_BYTES_MAX))
        raise
    await reply.write(begin + FLUSH)


def _arguments(request: bytes) -> list[bytes]:
    reader = PktLineReader()
    reader.feed(request)
    found = []
    while isinstance(packet := reader.next_packet(), bytes):
        word, _, argument = packet.rstrip(b"\n").partition(b" ")
        if word != b"argument":
            raise InvalidArgument("git archive sends arguments only")
        found.append(argument)
    return found


def _parse(arguments: Sequence[bytes], view: RepositoryView) -> Archive:
    """Returns the archive that `[options] <ref>[:<folder>] [<path>...]` asks for."""
    kind, prefix, names = _parse_options(arguments)
    if not names:
        raise InvalidArgument("git archive needs a ref")

    ref, colon, folder = names[0].partition(b":")
    values = (view.resolve(start + ref) for start in _REF_PREFIXES)
    oid = next(filter(None, values), None)
    if oid is None:
        raise NotFound(f"no such ref: {ref[:200].decode('utf-8', 'backslashreplace')}")

    cleaned = [name and posixpath.normpath(name) for name in names[1:]]
    paths = [objects.normal_path(b"" if name == b"." else name) for name in cleaned]
    return Archive(
        oid.hex().encode(),
        objects.normal_path(folder),
        kind,
        prefix,
        paths,
        is_own_tree=bool(colon),
    )


def _parse_options(arguments: Sequence[bytes]) -> tuple[str, bytes, list[bytes]]:
    """Returns the format, the prefix, and the arguments that are not options.

    It accepts and ignores `--verbose` and compression levels such as `-9`.
    """
    kind = "tar"
    prefix = b""
    names: list[bytes] = []

    rest = iter(arguments)
    for argument in rest:
        option, equals, value = argument.partition(b"=")
        if option in (b"--format", b"--prefix") and not equals:
            following = next(rest, None)
            if following is None:
                raise InvalidArgument(f"{option.decode()} needs a value")
            value = following

        if argument in (b"--", b"--end-of-options"):
            names.extend(rest)
        elif not argument.startswith(b"-"):
            names.append(argument)
        elif option == b"--format":
            kind = _KINDS.get(value.decode("ascii", "replace"), "")
        elif option == b"--prefix":
            prefix = value
        elif option not in (b"-v", b"--verbose") and not argument[1:].isdigit():
            shown = argument[:64].decode("utf-8", "backslashreplace")
            raise InvalidArgument(f"git archive --remote does not support {shown!a}")

    # The last `--format` wins, so an unknown one before it is no error.
    if not kind:
        raise InvalidArgument(f"the archive formats are {', '.join(sorted(_KINDS))}")
    return kind, prefix, names
