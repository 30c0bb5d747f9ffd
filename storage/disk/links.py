"""Hard-links a file, even when it has reached the file system's link limit (ext4: 65,000).

A file at the limit is copied once, into a folder of copies. Later names link to that copy, in every
process and after a restart, until the copy reaches the limit too. OSError passes through.
"""

import contextlib
import errno
import hashlib
import io
import logging
import os
import shutil
import time
import uuid
from collections.abc import Callable
from pathlib import Path

from quorepo.storage.disk.presence import matching
from quorepo.storage.errors import NO_SPACE
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_BLOCK_BYTES = 1024 * 1024
_LEFT_FREE_BYTES = 4 * 1024 * 1024  # for the journal and the state, whose failed writes are fatal
_ABANDONED_S = 3600.0


class CopyFailed(OSError):
    """Raised when a file has reached the hard link limit, and copying it instead fails.

    The disk is full, or the file is damaged. No partial copy is left.
    """


def link_or_copy(source: Path | str, target: Path | str, copies: Path, name: str = "") -> None:
    """Creates `target` as a hard link to `source`, or to a copy in the folder `copies` if `source`
    has reached the file system's link limit. The caller syncs the target's folder.

    `name` is the file's name in a repository, if the target has another one. Raises CopyFailed.
    """
    if _linked(source, target):
        return
    kept = copies / (name or Path(target).name)
    with contextlib.suppress(FileNotFoundError):  # there is no copy yet
        if _linked(kept, target):
            return
    copies.mkdir(mode=0o700, exist_ok=True)
    temporary = copies / f"{uuid.uuid4().hex}.tmp"
    try:
        _copy(Path(source), temporary, kept)
        os.link(temporary, target)  # first, because the sweep deletes a copy with only one link
        temporary.rename(kept)
    finally:
        temporary.unlink(missing_ok=True)
    log.info("copied a file that reached the hard link limit", extra=fields(file=kept.name))


def needs_copy(source: Path, copies: Path) -> bool:
    """Returns whether a file has reached the hard link limit, so that `link_or_copy` would have to
    copy it. It tries, because pathconf(3) knows the limits of only a few file systems.
    """
    copies.mkdir(mode=0o700, exist_ok=True)
    probe = copies / f"{uuid.uuid4().hex}.tmp"
    try:
        if _linked(source, probe):
            return False
        with contextlib.suppress(FileNotFoundError):
            return not _linked(copies / source.name, probe)
        return True
    except FileNotFoundError:
        return False  # a consolidation has replaced the pack
    finally:
        probe.unlink(missing_ok=True)


def sweep_copies(copies: Path, clock: Callable[[], float] = time.time) -> int:
    """Deletes the file copies that were made at the hard link limit, if no repository links to them
    or their writer died. Returns how many.
    """
    removed = 0
    for path in matching(copies, "*", on_error=()):
        with contextlib.suppress(FileNotFoundError):
            status = path.stat()
            is_abandoned = status.st_ctime < clock() - _ABANDONED_S
            if is_abandoned if path.suffix == ".tmp" else status.st_nlink == 1:
                path.unlink()
                removed += 1
    return removed


def _linked(source: Path | str, target: Path | str) -> bool:
    """Creates a hard link; returns False if the source has too many links."""
    try:
        os.link(source, target)
    except OSError as error:
        if error.errno != errno.EMLINK:
            raise
        return False
    return True


def _copy(source: Path, temporary: Path, kept: Path) -> None:
    size = source.stat().st_size
    no_space = CopyFailed(errno.ENOSPC, f"no disk space to copy {kept.name} ({size} bytes)")
    if shutil.disk_usage(kept.parent).free < size + _LEFT_FREE_BYTES:
        raise no_space
    try:
        temporary.touch(0o600)
        shutil.copyfile(source, temporary)
        with temporary.open("rb") as copy:
            os.fsync(copy.fileno())
            is_whole = _is_whole(copy, size, kept)
    except OSError as error:
        if error.errno in NO_SPACE:
            raise no_space from error
        raise
    if not is_whole:
        raise CopyFailed(errno.EBADMSG, f"{source} is damaged, and was not copied")


def _is_whole(copy: io.BufferedReader, size: int, kept: Path) -> bool:
    """Checks a copy: a pack against the digest in its name, an index against its trailing hash. Of
    a derived file it checks only the size, because every reader verifies the checksum."""
    if kept.suffix == ".pack":
        return kept.stem == f"pack-{hashlib.file_digest(copy, 'sha256').hexdigest()}"
    if kept.suffix == ".idx":
        return any(_ends_with_its_hash(copy, size, name) for name in ("sha1", "sha256"))
    return os.fstat(copy.fileno()).st_size == size


def _ends_with_its_hash(file: io.BufferedReader, size: int, algorithm: str) -> bool:
    hasher = hashlib.new(algorithm)
    file.seek(0)
    left = size - hasher.digest_size
    while left > 0 and (block := file.read(min(left, _BLOCK_BYTES))):
        hasher.update(block)
        left -= len(block)
    return file.read() == hasher.digest()
