"""Writes a git bundle: refs and their history as one file that git can fetch from.

Owns the header (gitformat-bundle(5)); the pack is built as for a fetch. SHA-256 needs version 3.
"""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

from quorepo.storage.errors import InvalidArgument, LimitExceeded
from quorepo.storage.git.builder.pack_builder import build_pack
from quorepo.storage.git.builder.pack_result import PackResult
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.history.history_source import History
from quorepo.storage.objectformat import ObjectFormat

_COPIED_BYTES = 256 * 1024


def write_bundle(
    history: History,
    refs: Sequence[tuple[bytes, bytes]],
    exclusions: Sequence[bytes],
    out: IO[bytes],
    pack_path: Path,
    bytes_max: int,
) -> None:
    """Writes a bundle of `refs` (name, raw id) to `out`, using `pack_path` as a temporary file.

    The bundle's reader must have the commits `exclusions`. Raises InvalidArgument when there
    is nothing to send, LimitExceeded.
    """
    if not refs:
        raise InvalidArgument("there is no ref to make a bundle of")
    common = tuple(oid for oid in exclusions)
    wants = tuple(dict.fromkeys(oid for _, oid in refs))
    if set(wants) <= set(common):
        raise InvalidArgument("the bundle would be empty: exclusions reach all of its refs")
    request = FetchRequest(
        version=2, wants=wants, haves=common, done=True, ofs_delta=True, thin_pack=bool(common)
    )
    try:
        negotiation = Negotiation(common=common)
        pack = build_pack(
            history.reader, request, negotiation, [], pack_path, by_reference=True, checks_all=True
        )
        size = pack.pack_bytes
        if size > bytes_max:
            raise LimitExceeded(
                f"the pack of this bundle has {size} bytes, api.bundle_bytes_max is {bytes_max}",
                limit="api.bundle_bytes_max",
                next_step="clone the repository",
            )

        object_format = history.objects.object_format
        out.write(_header(object_format, refs, common))
        hasher = None if pack.is_sealed else object_format.new_hash()
        for piece in _pieces(pack, pack_path):
            out.write(piece)
            if hasher:
                hasher.update(piece)
        if hasher:
            out.write(hasher.digest())
    finally:
        pack_path.unlink(missing_ok=True)


def _pieces(pack: PackResult, pack_path: Path) -> Iterator[bytes]:
    """Yields the bytes of a pack's parts, which lie in stored packs or in the file `pack_path`."""
    with contextlib.ExitStack() as stack:
        file = None
        for stored, start, end in pack.parts:
            for position in range(start, end, _COPIED_BYTES):
                stop = min(end, position + _COPIED_BYTES)
                if stored:
                    yield stored.slice(position, stop)
                else:  # these parts follow each other in the file
                    file = file or stack.enter_context(pack_path.open("rb"))
                    yield file.read(stop - position)


def _header(
    object_format: ObjectFormat,
    refs: Sequence[tuple[bytes, bytes]],
    prerequisites: Sequence[bytes],
) -> bytes:
    lines = [b"# v2 git bundle"]
    if object_format is ObjectFormat.SHA256:
        lines = [b"# v3 git bundle", b"@object-format=sha256"]
    lines += [b"-%s " % oid.hex().encode() for oid in prerequisites]
    lines += [b"%s %s" % (oid.hex().encode(), name) for name, oid in refs]
    return b"\n".join(lines) + b"\n\n"
