"""Stores Git LFS files on a node's disk, once per Raft group, named by their SHA-256.

    groups/<group>/lfs/<first two digits>/<sha256>

A file gets that name only when it is complete, has that hash and is durable. Blocking code; OSError
passes through.
"""

import contextlib
import hashlib
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from quorepo.storage.disk.growing_file import GrowingFile
from quorepo.storage.disk.layout import DIGEST_BYTES, GroupLayout, write_new
from quorepo.storage.disk.presence import is_dir, matching
from quorepo.storage.disk.syncing import fsync_paths
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.failpoints import failpoint

_TAG = b"L"
_durable_folders: set[Path] = set()  # this process has synced the folders above them


class WrongContent(InvalidArgument):
    """Raised when the bytes of an LFS file do not have the announced size or hash."""

    http_status = 422


def lfs_name(oid: bytes) -> bytes:
    """Returns an LFS file's id with a marker byte added, which distinguishes it from a pack digest
    where both are listed together. It is one byte longer than the digest of any pack.
    """
    return _TAG + oid


def lfs_oid(name: bytes) -> bytes | None:
    """Returns the LFS object id in `name`, which is either such an id with a marker byte
    (`lfs_name`) or a pack digest; None for a pack digest.
    """
    return name[1:] if len(name) == DIGEST_BYTES + 1 and name.startswith(_TAG) else None


def describe_stored_file(name: bytes) -> str:
    """Formats the id of a pack or an LFS file for a message, as "pack DIGEST" or "LFS file OID"."""
    oid = lfs_oid(name)
    return f"pack {name.hex()}" if oid is None else f"LFS file {oid.hex()}"


def check_content(oid: bytes, size: int, found_oid: bytes, found_size: int) -> None:
    """Raises WrongContent unless the file that arrived is the file that was announced."""
    if found_size != size:
        arrived = "more" if found_size > size else found_size
        raise WrongContent(f"LFS file {oid.hex()}: {size} bytes were announced, {arrived} arrived")
    if found_oid != oid:
        raise WrongContent(f"LFS file {oid.hex()}: its bytes have the SHA-256 {found_oid.hex()}")


class LfsWriter:
    """Writes an incoming LFS file to disk, and verifies its size and hash.

    Call `write` for each piece, then `finish` or `discard`, on any thread.
    """

    def __init__(
        self, layout: GroupLayout, oid: bytes, size: int, temporary: Path | None = None
    ) -> None:
        self.temporary = temporary or layout.new_upload()
        self._layout = layout
        self._oid = oid
        self._size = size
        self._lock = threading.Lock()  # a discard may overtake a write that is under way
        self._closed = False
        self._file = GrowingFile(self.temporary)
        self._hash = hashlib.sha256()

    def write(self, chunks: Sequence[bytes]) -> None:
        """Appends to the file. Raises WrongContent beyond the announced size."""
        with self._lock:
            self._write(chunks)

    def finish(self, chunks: Sequence[bytes] = ()) -> None:
        """Writes the last chunks, verifies the file, and moves it durably to its final path. Raises
        WrongContent.
        """
        with self._lock:
            self._write(chunks)
            check_content(self._oid, self._size, self._hash.digest(), self._file.size_bytes)
            install_lfs_files(self._layout, {self._oid: self.temporary}, self._file.descriptor)
            self._close()

    def restart(self) -> None:
        """Discards the bytes written so far, so that the transfer can start again from the
        beginning.
        """
        with self._lock:
            self._file.discard()
            self._hash = hashlib.sha256()

    def discard(self) -> None:
        """Removes the temporary file; harmless after `finish`."""
        with self._lock:
            self._close()

    def _write(self, chunks: Sequence[bytes]) -> None:
        if self._closed:
            raise InvalidArgument("the transfer was aborted")
        if (size := self._file.size_bytes + sum(map(len, chunks))) > self._size:
            check_content(self._oid, self._size, b"", size)
        for chunk in chunks:
            self._hash.update(chunk)
        self._file.write(chunks)

    def _close(self) -> None:
        self._closed = True
        self._file.discard()


def store_lfs_files(layout: GroupLayout, contents: Mapping[bytes, bytes]) -> None:
    """Durably writes small LFS files, given as contents by object id, and batches their fsyncs. The
    caller has checked their hashes.
    """
    temporaries = {oid: layout.new_upload() for oid in contents}
    try:
        for oid, temporary in temporaries.items():
            write_new(temporary, contents[oid], 0o600, sync=False)
        install_lfs_files(layout, temporaries)
    except BaseException:
        for temporary in temporaries.values():
            temporary.unlink(missing_ok=True)
        raise


def install_lfs_files(
    layout: GroupLayout, temporaries: Mapping[bytes, Path], descriptor: int | None = None
) -> None:
    """Syncs temporary LFS files and renames them to their final paths, durably.

    Replaces a file that exists: it may be damaged, or the sweep may be about to delete it.
    """
    failpoint("lfs.store.before_fsync")
    if descriptor is None:
        fsync_paths(temporaries.values())
    else:
        os.fsync(descriptor)
    folders = set()
    for oid, temporary in temporaries.items():
        target = layout.lfs_path(oid)
        folders.add(folder := target.parent)
        if not is_dir(folder):
            _durable_folders.discard(folder)
            layout.lfs.mkdir(mode=0o700, exist_ok=True)
            folder.mkdir(mode=0o700, exist_ok=True)
        failpoint("lfs.store.before_rename")
        os.rename(temporary, target)
    failpoint("lfs.store.before_dir_fsync")
    above = () if folders <= _durable_folders else (layout.lfs, layout.state_dir)
    fsync_paths([*folders, *above])
    _durable_folders.update(folders)


def lfs_file_exists(layout: GroupLayout, oid: bytes, size: int) -> bool:
    """Returns whether the LFS file exists on disk and has the expected size."""
    try:
        return layout.lfs_path(oid).stat().st_size == size
    except FileNotFoundError:
        return False


def lfs_folders(layout: GroupLayout) -> list[Path]:
    """Returns the subfolders in which a Raft group's LFS files are stored on this disk."""
    return matching(layout.lfs, "??")


def lfs_oids_in(folder: Path) -> Iterator[bytes]:
    """Yields the ids of the LFS files that are on disk in one subfolder of the LFS store."""
    for name in os.listdir(folder):
        if len(name) == 2 * DIGEST_BYTES:
            with contextlib.suppress(ValueError):  # not a file of quorepo
                yield bytes.fromhex(name)
