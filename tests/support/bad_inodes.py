"""Files and folders that exist, but whose `stat` fails."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.nodes.small_disks import can_mount_ext4, namespace

_MOUNT = 'mount -o loop,errors=continue "$1" "$2" && echo mounted && exec cat'


def make_unreadable(path: Path) -> Path:
    """Puts a link to itself in a path's place, which fails with ELOOP even for root."""
    if path.is_dir():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)
    path.symlink_to(path.name)
    return path


@contextlib.contextmanager
def with_bad_inodes(folder: Path, *paths: Path) -> Iterator[Path]:
    """Yields a copy of a folder on ext4, in which the inodes of `paths` are zeroed.

    It is mounted in its own namespace. Skips the test if this machine cannot do that.
    """
    if not can_mount_ext4():
        pytest.skip("needs root, a loop device and mkfs.ext4")

    image = folder.with_name(f"{folder.name}.image")
    commands = [["mkfs.ext4", "-q", "-d", folder, image, "64M"]]
    commands += [["debugfs", "-wR", f"clri {path.relative_to(folder)}", image] for path in paths]
    for command in commands:
        subprocess.run(command, check=True, capture_output=True)

    command = [*namespace(), "sh", "-c", _MOUNT, "sh", image, folder]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"mounted\n"
        yield Path(f"/proc/{holder.pid}/root{folder}")
    image.unlink()
