"""Writes the files of a tree as tar, tar.gz or zip.

Owns the formats: names under a prefix, git's modes as `git archive` widens them, and the
time of the commit. `storage/history/archives/archive_files.py` chooses the files.
"""

import gzip
import io
import shutil
import time
import zipfile
from collections.abc import Callable, Sequence
from typing import IO

from quorepo.storage.history.archives.archive_files import ArchiveFiles, Export
from quorepo.storage.history.archives.archive_lfs import LfsContents
from quorepo.storage.history.archives.tar_writer import TarWriter
from quorepo.storage.history.history_source import History

FORMATS = ("tar", "tar.gz", "zip")
_UTF8_NAME = 0x800  # the flag of the ZIP format for a name in UTF-8
_DOS_FIRST_S, _DOS_LAST_S = 315_532_800, 4_354_819_199  # zip knows the years 1980 to 2107


def write_archive(
    history: History,
    tree: bytes,
    out: IO[bytes],
    *,
    kind: str,
    prefix: bytes,
    moment: int,
    comment: str,
    bytes_max: int,
    paths: Sequence[bytes] = (),
    export: Export | None = None,
    lfs: LfsContents | None = None,
) -> None:
    """Writes everything below `tree` as a tar, tar.gz or zip file to `out`, which need not be
    seekable.

    `moment` in seconds since 1970 for every entry. `comment` is the commit's id, or empty.
    `ArchiveFiles` explains the other arguments, and raises LimitExceeded.
    """
    entries = ArchiveFiles(history, tree, export, paths, bytes_max, lfs)
    if kind == "zip":
        _write_zip(entries, out, prefix, moment, comment)
    elif kind == "tar":
        _write_tar(entries, out, prefix, moment, comment)
    else:
        with gzip.GzipFile(fileobj=out, mode="wb", mtime=0, filename="", compresslevel=6) as packed:
            _write_tar(entries, packed, prefix, moment, comment)


def _write_tar(
    entries: ArchiveFiles,
    out: IO[bytes] | gzip.GzipFile,
    prefix: bytes,
    moment: int,
    comment: str,
) -> None:
    archive = TarWriter(out.write, moment, comment, by_record=isinstance(out, gzip.GzipFile))
    for path, mode in _folders_of(prefix):
        archive.begin(path, mode)

    for (path, mode, _), content in entries:
        if not isinstance(content, bytes):
            with content:
                archive.begin(prefix + path, mode, content.size)
                shutil.copyfileobj(content, archive)
        elif mode == 0o120000:
            archive.begin(prefix + path, mode, link=content)
        else:
            archive.begin(prefix + path, mode, len(content))
            archive.write(content)
    archive.finish()


def _write_zip(
    entries: ArchiveFiles,
    out: IO[bytes],
    prefix: bytes,
    moment: int,
    comment: str,
) -> None:
    stamp = time.gmtime(min(max(moment, _DOS_FIRST_S), _DOS_LAST_S))[:6]
    with zipfile.ZipFile(_Unseekable(out.write), "w", zipfile.ZIP_DEFLATED) as archive:
        archive.comment = comment.encode("ascii")
        for path, mode in _folders_of(prefix):
            archive.mkdir(_zip_entry(path, mode, stamp))
        for entry, content in entries:
            info = _zip_entry(prefix + entry.path, entry.mode, stamp)
            if not entry.is_blob:
                # `writestr` puts the size behind the entry, where a reader of a stream finds it
                # only if the entry is deflated.
                archive.mkdir(info)
            elif isinstance(content, bytes):
                archive.writestr(info, content)
            else:
                info.file_size = content.size  # tells zipfile whether the entry needs 64 bits
                with content, archive.open(info, "w") as member:
                    shutil.copyfileobj(content, member)


class _ZipEntry(zipfile.ZipInfo):
    """A zip entry that keeps a non-UTF-8 name as it is and unflagged, as `git archive` does."""

    def _encodeFilenameFlags(self) -> tuple[bytes, int]:
        # zipfile has no public way, and by itself takes code page 437 for some names.
        # A test compares the outcome with git's.
        name, flags = self.filename.encode("utf-8", "surrogateescape"), self.flag_bits & ~_UTF8_NAME
        try:
            self.filename.encode("utf-8")
        except UnicodeEncodeError:
            return name, flags
        return name, flags if name.isascii() else flags | _UTF8_NAME


def _zip_entry(path: bytes, mode: int, stamp: tuple[int, ...]) -> zipfile.ZipInfo:
    is_folder = mode in (0o040000, 0o160000)
    name = path.decode("utf-8", "surrogateescape")
    name += "/" if is_folder and not name.endswith("/") else ""
    info = _ZipEntry(name, (stamp[0], stamp[1], stamp[2], stamp[3], stamp[4], stamp[5]))
    info.CRC = 0  # `mkdir` sets none
    info.create_system = 3  # Unix: the mode counts
    info.external_attr = (0o040755 if is_folder else mode) << 16 | (0x10 if is_folder else 0)
    info.compress_type = zipfile.ZIP_STORED if is_folder else zipfile.ZIP_DEFLATED
    return info


def _folders_of(prefix: bytes) -> list[tuple[bytes, int]]:
    """Returns the entry for the folder that `prefix` names, if it ends with a slash."""
    return [(prefix.rstrip(b"/"), 0o040000)] if prefix.endswith(b"/") else []


class _Unseekable(io.RawIOBase):
    """An unseekable output, which makes zipfile write sizes after the content."""

    def __init__(self, write: Callable[[bytes], int]) -> None:
        self._write = write

    def writable(self) -> bool:
        return True

    def write(self, data: object) -> int:
        content = bytes(data)  # type: ignore[call-overload]
        self._write(content)
        return len(content)
