"""Finds the folders of a data directory that are on another mount, so that renames and hard links
into them fail with EXDEV. Writes nothing.

Only files of repositories move between folders (layout.py). So the journal, the votes, the audit
log and a group's folder as a whole may each be on a mount of their own.
"""

import errno
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.presence import is_dir


def is_on_other_mount(one: Path, other: Path) -> bool:
    """Returns whether two folders are on different mounts, so that a rename between them fails.

    A folder that does not exist yet counts as the one in which it would be created.
    """
    one, other = _existing(one), _existing(other)
    try:
        # Linux never renames ".", but compares the mounts first. Unlike st_dev, that also tells
        # two bind mounts of one file system apart.
        os.rename(f"{one}/.", f"{other}/.")
    except OSError as error:
        if error.errno == errno.EXDEV:
            return True
    return one.stat().st_dev != other.stat().st_dev  # subvolumes of Btrfs share a mount


def folders_on_other_mounts(layout: GroupLayout, mount_points: Iterable[Path]) -> Iterator[Path]:
    """Yields the data folders that are on a different mount than the quarantine folder, which is a
    misconfiguration: files must be renamed into them.

    Every file starts in the quarantine. The node exits when such a move fails.
    """
    needed = [layout.repositories, layout.retired, layout.retired_pack_folder]
    if is_dir(layout.lfs, on_error=False):  # only the first LFS file creates it
        needed.append(layout.lfs)
    yield from (folder for folder in needed if is_on_other_mount(layout.quarantine, folder))

    points = list(mount_points)
    for root in (folder for folder in needed if is_dir(folder, on_error=False)):
        with os.scandir(root) as entries:
            links = [Path(entry) for entry in entries if entry.is_symlink()]
        real = root.resolve()
        mounted = [point for point in points if point.is_relative_to(real)]

        for folder in (*links, *mounted):
            if is_dir(folder, on_error=False) and is_on_other_mount(layout.quarantine, folder):
                yield folder


def _existing(path: Path) -> Path:
    return next(
        folder for folder in (path, *path.absolute().parents) if is_dir(folder, on_error=False)
    )
