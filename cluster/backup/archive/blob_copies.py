"""Uploads and downloads the archive's large files, such as packs, which are named by their digest
and called blobs here.

A blob is a pack with its index behind it, an LFS file, or a file of a base. It is stored in pieces,
`<kind>/<2 hex>/<digest>.<copy>.<piece>`, because a conditional write must fit into one request. So
an interrupted upload also continues where it stopped. Nothing is overwritten: if a copy is marked,
the writer makes the next copy.
"""

import contextlib
import dataclasses
import hashlib
import itertools
import os
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

from quorepo.cluster.backup.archive.archive import Archive, parallel_map
from quorepo.cluster.backup.archive.derived_piece import upload_derived
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.internal.v1 import archive_pb2, log_pb2
from quorepo.storage.disk.lfs_files import lfs_oid

PACKS, LFS, STATES = "packs", "lfs", "states"
PIECE_BYTES = 8 * 1024**2  # part of the format
_PARALLEL_PIECES = 4
_SMALL_BYTES = 1024**2

# Where this disk may have the files of a pack's blob, given a repository id and a digest.
PackLocator = Callable[[str, bytes], Iterable[Sequence[Path]]]


@dataclasses.dataclass(frozen=True, slots=True)
class Blob:
    """The name, digests and sizes of a large archived file: a pack, LFS file or base file."""

    kind: str
    files: tuple[tuple[bytes, int], ...]  # the SHA-256 and the size of each

    @classmethod
    def of_pack(cls, pack: log_pb2.PackAddition) -> Blob:
        """Returns the digests and sizes under which a pack with its index, or an LFS file, is
        archived.
        """
        if oid := lfs_oid(pack.digest):
            return cls(LFS, ((oid, pack.pack_bytes),))
        return cls(PACKS, ((pack.digest, pack.pack_bytes), (pack.index_digest, pack.index_bytes)))

    @classmethod
    def of_base(cls, file: archive_pb2.BaseFile) -> Blob:
        """Returns the digest and size under which a state snapshot's file is archived."""
        return cls(STATES, ((file.digest, file.size_bytes),))

    @property
    def name(self) -> str:
        """The prefix of all object names of this archived file: `<kind>/<2 hex>/<digest>`."""
        digest = self.files[0][0].hex()
        return f"{self.kind}/{digest[:2]}/{digest}"

    @property
    def size_bytes(self) -> int:
        """The size of the archived file; for a pack, including its index."""
        return sum(size for _, size in self.files)

    def copy_names(self) -> Iterator[str]:
        """Yields the names for this file's first upload to the archive and for each upload that
        replaces it: `<name>.0`, `<name>.1` and so on.

        A mark applies to one copy.
        """
        return (f"{self.name}.{number}" for number in itertools.count())

    def current_copy(self, marks: Container[str]) -> str:
        """Returns the name of the archived copy of this file that writers should use: the first
        that is not marked (in `marks`) as damaged, expired or purged.
        """
        return next(name for name in self.copy_names() if name not in marks)

    def pieces(self, copy: str) -> list[str]:
        """Returns the names of the fixed-size objects (pieces) into which one copy of this archived
        file is split.
        """
        return [f"{copy}.{number}" for number in range(-(-self.size_bytes // PIECE_BYTES))]

    def derived_piece(self, copy: str) -> str:
        """Returns the name of the optional object, stored after a large pack in the archive, that
        holds files computed from the pack, such as its commit graph.
        """
        return f"{copy}.{len(self.pieces(copy))}"


def lacking_pieces(archive: Archive, blob: Blob) -> tuple[str, list[int]]:
    """Returns what is left to upload of a large file: the name of its first archived copy not
    marked as unreliable, and the numbers of that copy's missing pieces.
    """
    # The mark comes first here, and goes last in an expiry. So a copy that is being deleted never
    # looks both whole and unmarked.
    copy = next(name for name in blob.copy_names() if not archive.is_marked(name))
    present = parallel_map(archive.bucket.exists, blob.pieces(copy))
    return copy, [number for number, exists in enumerate(present) if not exists]


def upload(archive: Archive, blob: Blob, places: Iterable[Sequence[Path]]) -> bool:
    """Uploads a large file to the archive in fixed-size pieces, skipping those that an earlier
    upload has stored in a copy not marked as unreliable.

    `places` are where this disk may have the blob's files. Returns False if the archive lacks the
    blob and no place has the right bytes.
    """
    copy, lacking = lacking_pieces(archive, blob)
    if not lacking:
        return True
    pieces = blob.pieces(copy)
    with _opened(blob, places) as files:
        if not files:
            return False
        if blob.kind == PACKS:  # first, because nobody adds to a whole copy
            upload_derived(archive, blob.derived_piece(copy), Path(files[0].name), blob.files[0][0])

        def send(number: int) -> bool:
            piece = _read_piece(blob, files, number * PIECE_BYTES)
            return archive.create(pieces[number], piece, compress=blob.kind == STATES)

        list(parallel_map(send, lacking, _PARALLEL_PIECES))
    return True


def copy_blob(source: Archive, target: Archive, blob: Blob) -> bool:
    """Copies a large file, such as a pack, from one object store to another, without using the
    disk.

    Returns False if both lack the blob.
    """
    copy, lacking = lacking_pieces(target, blob)
    if not lacking:
        return True
    sound = next((one for one in stored_copies(source, blob) if is_intact(source, blob, one)), None)
    if sound is None:
        return False
    with contextlib.suppress(ArchiveDamaged):  # no copy needs its derived files
        if blob.kind == PACKS and (derived := source.read(blob.derived_piece(sound))):
            target.create(blob.derived_piece(copy), derived, compress=False)

    def send(number: int) -> bool:
        try:
            piece = source.read(f"{sound}.{number}")
        except ArchiveDamaged:
            piece = None
        if piece is not None:
            target.create(f"{copy}.{number}", piece, compress=False)
        return piece is not None

    sent = list(parallel_map(send, lacking, _PARALLEL_PIECES))
    return all(sent)


def upload_packs(
    archive: Archive, packs: Sequence[tuple[str, log_pb2.PackAddition]], places: PackLocator
) -> list[tuple[str, bytes]]:
    """Uploads packs, given as (repository id, pack), to the archive.

    Returns those that neither disk nor archive has.
    """

    def lost(item: tuple[str, log_pb2.PackAddition]) -> tuple[str, bytes] | None:
        key = item[0], item[1].digest
        return None if upload(archive, Blob.of_pack(item[1]), places(*key)) else key

    return [key for key in by_size(lost, packs, lambda item: item[1]) if key]


def by_size[A, B](
    work: Callable[[A], B], items: Sequence[A], pack_of: Callable[[A], log_pb2.PackAddition]
) -> Iterator[B]:
    """Maps `work` over packs in parallel: many small ones at a time, then a few large ones."""
    yield from parallel_map(work, (i for i in items if pack_of(i).pack_bytes <= _SMALL_BYTES))
    yield from parallel_map(work, (i for i in items if pack_of(i).pack_bytes > _SMALL_BYTES), 4)


def has_content(blob: Blob, paths: Sequence[Path]) -> bool:
    """Returns whether the local files at `paths` exist and have the SHA-256 digests in `blob`."""
    with _opened(blob, [paths]) as files:
        return bool(files)


@contextlib.contextmanager
def _opened(blob: Blob, places: Iterable[Sequence[Path]]) -> Iterator[Sequence[BinaryIO]]:
    """Opens the blob's files at the first location where their digests match.

    They stay readable if they move.
    """
    for paths in places:
        with contextlib.ExitStack() as stack:
            try:
                files = [stack.enter_context(path.open("rb")) for path in paths]
            except FileNotFoundError:
                continue
            digests = [hashlib.file_digest(file, "sha256").digest() for file in files]
            if digests == [digest for digest, _ in blob.files]:
                yield files
                return
    yield ()


def _read_piece(blob: Blob, files: Sequence[BinaryIO], offset: int) -> bytes:
    piece = b""
    for file, (_, size) in zip(files, blob.files, strict=True):
        piece += os.pread(file.fileno(), PIECE_BYTES - len(piece), offset)
        offset = max(0, offset - size)
    return piece


def download(archive: Archive, blob: Blob, targets: Sequence[Path]) -> str:
    """Downloads a large file, or a pack and its index, from the first intact copy in the archive,
    and returns that copy's name.

    Raises ArchiveDamaged if no copy is intact.
    """

    def read(name: str) -> memoryview:
        piece = archive.view(name)
        if piece is None:
            raise ArchiveDamaged(f"{name} is missing")
        return piece

    faults = []
    for copy in stored_copies(archive, blob):
        try:
            write_checked(blob, parallel_map(read, blob.pieces(copy), _PARALLEL_PIECES), targets)
        except ArchiveDamaged as fault:
            faults.append(fault)
        else:
            return copy
    raise faults[-1]


def is_intact(archive: Archive, blob: Blob, copy: str) -> bool:
    """Downloads one archived copy of a large file, and returns whether its digests match."""
    pieces = parallel_map(archive.view, blob.pieces(copy), _PARALLEL_PIECES)
    coming, rest = (piece or b"" for piece in pieces), memoryview(b"")
    try:
        for expected, left in blob.files:
            digest = hashlib.sha256()
            while left and (rest := rest or memoryview(next(coming, b""))):
                taken, rest = rest[:left], rest[left:]
                digest.update(taken)
                left -= len(taken)
            if digest.digest() != expected:
                return False
    except ArchiveDamaged:
        return False
    return True


def stored_copies(archive: Archive, blob: Blob) -> Iterator[str]:
    """Yields the names under which the archive may have a copy of a large file."""
    first = next(blob.copy_names())
    yield first  # almost always the only copy
    listed = archive.bucket.listing(blob.name.rpartition("/")[0], after=blob.name)
    names = {one.name.rpartition(".")[0] for one in listed if one.name.startswith(blob.name)}
    yield from sorted(names - {first})


def write_checked(
    blob: Blob, chunks: Iterable[bytes | memoryview], targets: Sequence[Path]
) -> None:
    """Writes downloaded `chunks` to the files `targets`, and verifies them against the digests in
    `blob`; does not fsync.

    A file gets its name only if its digest is right.

    Raises ArchiveDamaged.
    """
    coming, rest = iter(chunks), memoryview(b"")
    for target, (expected, left) in zip(targets, blob.files, strict=True):
        digest, partial = hashlib.sha256(), target.with_name(f"{target.name}.tmp")
        try:
            with open(partial, "wb", opener=lambda path, how: os.open(path, how, 0o600)) as file:
                while left and (rest := rest or memoryview(next(coming, b""))):
                    taken, rest = rest[:left], rest[left:]
                    digest.update(taken)
                    left -= file.write(taken)
                    if left:
                        _start_writeback(file)
            if digest.digest() != expected:
                raise ArchiveDamaged(f"{blob.name} is damaged: its digest differs")
            partial.replace(target)
        except BaseException:
            partial.unlink(missing_ok=True)
            raise


def _start_writeback(file: BinaryIO) -> None:
    """Starts flushing the last piece, so that the disk works during the download."""
    if hasattr(os, "posix_fadvise"):
        start = max(0, file.tell() - PIECE_BYTES)
        os.posix_fadvise(file.fileno(), start, 0, os.POSIX_FADV_DONTNEED)
