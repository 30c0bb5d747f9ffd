"""Sends the files computed from a pack (derived files, such as its commit graph) along with it, so
that peers need not recompute them.

Owns which files are sent and how their chunks are collected. A transfer never fails because of
them: a node derives what it lacks.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from quorepo.internal.v1 import peer_pb2
from quorepo.storage.disk.layout import DERIVED_KINDS, GroupLayout, derived_path

# The limit for all files of one pack. They take about 50 bytes for each object.
_BYTES_MAX = 1024**3


def derived_chunks(
    layout: GroupLayout, header: peer_pb2.PackHeader, chunk_bytes: int
) -> Iterator[peer_pb2.DerivedChunk]:
    """Yields the chunks of the files that this node has computed from a pack, such as its commit
    graph.

    Each step blocks.
    """
    left = _BYTES_MAX
    for kind in DERIVED_KINDS:
        places = [layout.quarantine_derived(header.digest, kind)]
        if header.repository_id:
            pack, _ = layout.pack_paths(header.repository_id, header.digest)
            places.append(derived_path(pack, header.digest, kind))
        for path in places:
            # A file truncated by an error fails its checksum, and is derived again.
            with contextlib.suppress(OSError), path.open("rb") as file:
                if (size := os.fstat(file.fileno()).st_size) <= left:
                    left -= size
                    while data := file.read(chunk_bytes):
                        yield peer_pb2.DerivedChunk(kind=kind, data=data)
                break


class IncomingDerived:
    """Receives the files that a peer computed from a pack and sends along with that pack.

    The files have temporary names until `stage` is called. An instance is falsy while it holds no
    files.
    """

    def __init__(self, layout: GroupLayout) -> None:
        self._layout = layout
        self._files: dict[str, Path] = {}
        self._left = _BYTES_MAX

    def __bool__(self) -> bool:
        return bool(self._files)

    def take(self, chunk: peer_pb2.DerivedChunk) -> None:
        """Appends a received chunk to a file that a peer computed from a pack, such as its commit
        graph.

        Drops unknown kinds and files that do not fit. Blocks.
        """
        if chunk.kind not in DERIVED_KINDS:
            return
        self._left -= len(chunk.data)
        if self._left >= 0:
            try:
                path = self._files.setdefault(chunk.kind, self._layout.new_upload())
                with path.open("ab") as file:
                    file.write(chunk.data)
            except OSError:
                self._left = -1
        if self._left < 0:
            self._drop(chunk.kind)

    def stage(self, digest: bytes) -> None:
        """Moves the received files that a peer computed from a pack next to that pack in
        quarantine.

        Blocks.
        """
        for kind, path in list(self._files.items()):
            with contextlib.suppress(OSError):
                path.replace(self._layout.quarantine_derived(digest, kind))
                del self._files[kind]

    def discard(self) -> None:
        """Deletes the received files that were not moved next to their pack in quarantine.

        Blocks.
        """
        for kind in list(self._files):
            self._drop(kind)

    def _drop(self, kind: str) -> None:
        if path := self._files.pop(kind, None):
            with contextlib.suppress(OSError):  # the sweep takes it later
                path.unlink()
