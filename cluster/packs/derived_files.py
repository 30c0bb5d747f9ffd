"""Derived files travel behind their pack, so that no other node has to derive them again.

Owns which files are sent and how their chunks are collected. A transfer never fails because of
them: a node derives what it lacks. Must not know what the files hold.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict

from quorepo.internal.v1 import peer_pb2
from quorepo.storage.disk.layout import DERIVED_KINDS, GroupLayout, derived_path
from quorepo.storage.git.derived import stage_derived

# The limit for all files of one pack, which both sides hold in memory. 80,000 commits take 14 MiB.
_BYTES_MAX = 64 * 1024 * 1024


def derived_chunks(
    layout: GroupLayout, header: peer_pb2.PackHeader, chunk_bytes: int
) -> list[peer_pb2.DerivedChunk]:
    """The derived files that this node has of a pack. Blocks."""
    chunks = []
    left = _BYTES_MAX
    for kind in DERIVED_KINDS:
        content = _read(layout, header, kind, left)
        left -= len(content)
        chunks += [
            peer_pb2.DerivedChunk(kind=kind, data=content[start : start + chunk_bytes])
            for start in range(0, len(content), chunk_bytes)
        ]
    return chunks


def _read(layout: GroupLayout, header: peer_pb2.PackHeader, kind: str, bytes_max: int) -> bytes:
    """Empty when the file is missing or larger."""
    places = [layout.quarantine_derived(header.digest, kind)]
    if header.repository_id:
        pack, _ = layout.pack_paths(header.repository_id, header.digest)
        places.append(derived_path(pack, header.digest, kind))
    for path in places:
        with contextlib.suppress(OSError):
            return path.read_bytes() if path.stat().st_size <= bytes_max else b""
    return b""


class IncomingDerived:
    """The derived files of one transfer. False until a chunk has come."""

    def __init__(self) -> None:
        self._files: defaultdict[str, bytearray] = defaultdict(bytearray)
        self._bytes = 0

    def __bool__(self) -> bool:
        return bool(self._files)

    def take(self, chunk: peer_pb2.DerivedChunk) -> None:
        """Drops a file that is too large, or of a kind that only another version knows."""
        self._bytes += len(chunk.data)
        if chunk.kind in DERIVED_KINDS and self._bytes <= _BYTES_MAX:
            self._files[chunk.kind] += chunk.data
        else:
            self._files.pop(chunk.kind, None)

    def stage(self, layout: GroupLayout, digest: bytes) -> None:
        """Puts them beside their pack in quarantine. Blocks."""
        for kind, content in self._files.items():
            stage_derived(layout, digest, kind, content)
