"""The faults of a disk, applied to one file.

Read errors are real. The data directory then lies in a btrfs image that has one block with a wrong
checksum, and a reflink puts that block into any file. The image is mounted in its own namespace.
"""

import contextlib
import fcntl
import os
import random
import shutil
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

from support.demo import DemoNode
from support.nodes.small_disks import can_mount_ext4, namespace

FAULTS = ("zeroed", "flipped", "cut", "missing", "unreadable")
_BLOCK = 4096
_FICLONERANGE = 0x4020940D
_MOUNT = 'mount -o loop,max_inline=0 "$1" "$2" && chmod 700 "$2" && echo mounted && exec cat'


def can_fail_reads() -> bool:
    has_btrfs = shutil.which("mkfs.btrfs") and "btrfs" in Path("/proc/filesystems").read_text()
    return bool(has_btrfs) and can_mount_ext4()


def damage(path: Path, fault: str, chance: random.Random, bad_block: int | None) -> None:
    """Damages a file in place, and keeps its time of change. `bad_block` is of `failing_disk`."""
    if fault == "missing":
        path.unlink()
        return

    with path.open("r+b", buffering=0) as file:
        descriptor, before = file.fileno(), os.fstat(file.fileno())
        content = file.read()
        # A byte that is in use: a journal ends with zeros, and some tables have runs of them.
        start = chance.randrange(len(content.rstrip(b"\0")) or 1)
        at = (len(content) - len(content[start:].lstrip(b"\0"))) % len(content)
        block = at - at % _BLOCK
        if fault == "zeroed":
            os.pwrite(descriptor, bytes(min(_BLOCK, len(content) - block)), block)
        elif fault == "flipped":
            os.pwrite(descriptor, bytes([content[at] ^ 1 << chance.randrange(8)]), at)
        elif fault == "cut":
            file.truncate(block or at // 2)
        else:
            fcntl.ioctl(file, _FICLONERANGE, struct.pack("qQQQ", bad_block, 0, _BLOCK, block))
        os.utime(descriptor, ns=(before.st_atime_ns, before.st_mtime_ns))


@contextlib.contextmanager
def failing_disk(node: DemoNode, image: Path) -> Iterator[int]:
    """Moves a stopped node onto a new image. Yields the descriptor of an unreadable block there."""
    with image.open("wb") as file:
        file.truncate(20 << 30)
    subprocess.run(["mkfs.btrfs", "-q", image], check=True, capture_output=True)

    command = [*namespace(), "sh", "-c", _MOUNT, "sh", image, node.data_dir]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"mounted\n"
        mounted = Path(f"/proc/{holder.pid}/root{node.data_dir}")
        with (mounted / "bad").open("w+b", buffering=0) as bad:
            bad.write(content := os.urandom(_BLOCK))
            os.fsync(bad.fileno())
            os.unlink(bad.name)
            _overwrite(image, content)

            shutil.copytree(node.data_dir, mounted, dirs_exist_ok=True)
            node.argv = ["nsenter", f"--target={holder.pid}", "--mount", *node.argv]
            node.data_dir = mounted
            yield bad.fileno()
    image.unlink()


def _overwrite(image: Path, block: bytes) -> None:
    with image.open("r+b", buffering=0) as file:
        at = 0
        while True:
            at = os.lseek(file.fileno(), at, os.SEEK_DATA)  # raises if the block is not there
            if os.pread(file.fileno(), _BLOCK, at) == block:
                os.pwrite(file.fileno(), bytes(_BLOCK), at)
                return
            at += _BLOCK
