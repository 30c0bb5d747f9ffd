"""Checks that a machine can run a node. The node's start and the doctor run these checks.

A node needs Linux, a recent SQLite, enough threads, and a data directory on a local disk, within
which files can be renamed.
"""

import dataclasses
import platform
import re
import sqlite3
import sys
from collections.abc import Iterator
from pathlib import Path

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.database import SQLITE_VERSION_MIN
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.mounts import folders_on_other_mounts, is_on_other_mount
from quorepo.storage.disk.ownership import refuse_root
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import ConfigError
from quorepo.storage.processes.machine import THREADS_MIN, threads_max

_MOUNTS = Path("/proc/self/mountinfo")
# Their locks and fsync are those of another machine, or none; SQLite's WAL needs shared memory.
_NETWORK = frozenset((
    "9p", "afs", "beegfs", "ceph", "cifs", "davfs", "glusterfs", "gpfs", "lustre", "ncpfs", "nfs",
    "nfs4", "orangefs", "smb3", "smbfs", "fuse.ceph", "fuse.davfs2", "fuse.gcsfuse",
    "fuse.glusterfs", "fuse.juicefs", "fuse.moosefs", "fuse.mount-s3", "fuse.rclone", "fuse.s3fs",
    "fuse.sshfs",
))  # fmt: skip
_IN_MEMORY = frozenset(("tmpfs", "ramfs"))

_FEW_FOLDERS = frozenset(("ext2", "ext3"))
_TO_ONE_MOUNT = (
    "stop the node, and put these folders on one mount. To use a larger disk, move the whole data "
    'directory: "Move to a larger disk" in docs/sizing.md'
)


@dataclasses.dataclass(frozen=True, slots=True)
class MachineProblem:
    """A requirement that the machine does not meet. If `prevents` is true, no node may start."""

    what: str
    next_step: str
    prevents: bool


def machine_problems(data_dir: Path, pid: int | None = None) -> Iterator[MachineProblem]:
    """Yields the requirements that this machine does not meet. `data_dir` need not exist.

    `pid` is a process of that node, if it is already running: its limits may differ from the
    caller's.
    """
    if sys.platform != "linux":
        yield MachineProblem(
            f"a node runs on Linux only, and this is {platform.system() or sys.platform}",
            "run it on a Linux machine, or in a container or a virtual machine with Linux",
            prevents=True,
        )
        return
    if sqlite3.sqlite_version_info < SQLITE_VERSION_MIN:
        wanted = ".".join(str(part) for part in SQLITE_VERSION_MIN[:2])
        yield MachineProblem(
            f"Python's SQLite is {sqlite3.sqlite_version}, and a node needs {wanted} or newer",
            "use a newer distribution, or a Python that brings its own SQLite, as that of uv, "
            "conda-forge or the image in deploy/ does",
            prevents=True,
        )
    if (limit := threads_max(pid)) < THREADS_MIN:
        yield MachineProblem(
            f"only {limit} processes and threads are allowed, so requests fail under load",
            f"allow at least {THREADS_MIN}: TasksMax=, ulimit -u, or the container's limit of pids",
            prevents=False,
        )
    yield from mount_problems(data_dir)

    kind = file_system(data_dir)
    if kind in _NETWORK:
        is_new = not exists(data_dir / "node.json", on_error=True)
        yield MachineProblem(
            f"the data directory {data_dir} is on a network file system ({kind}), which can lose "
            "or mix up what was acknowledged",
            "set node.data_dir (of a demo: --data-dir) to a folder on a disk of this machine"
            if is_new
            else "stop the node, copy its data directory to a disk of this machine, and set "
            "node.data_dir to the copy",
            prevents=is_new,
        )
    elif kind in _IN_MEMORY:
        yield MachineProblem(
            f"the data directory {data_dir} is in memory ({kind}): it is lost with the next "
            "restart of the machine",
            "set node.data_dir to a folder on a disk, unless this node is a trial",
            prevents=False,
        )

    elif kind in _FEW_FOLDERS:
        yield MachineProblem(
            f"the data directory {data_dir} is on {kind}, which allows too few subdirectories: the "
            "node stops at 32,000 to 65,000 repositories",
            "move the data directory of the stopped node to ext4 or XFS",
            prevents=False,
        )


def mount_problems(data_dir: Path) -> Iterator[MachineProblem]:
    """Yields a problem if folders of the data directory between which the node renames or links
    files are on different mounts.
    """
    layout = GroupLayout(data_dir, GROUP_STORAGE)
    try:
        stranded = next(folders_on_other_mounts(layout, (point for point, _ in _mounts())), None)
    except PermissionError:  # the node reports that itself, and the doctor names the right user
        return

    if stranded is not None:
        yield MachineProblem(
            f"{stranded} and {layout.quarantine} are on different mounts, but the node must "
            "rename files from one into the other",
            _TO_ONE_MOUNT,
            prevents=True,
        )
        return

    # Many nodes never do any of this, so they may start.
    rarely_used = {
        layout.lfs: "the first LFS upload will end the node",
        layout.damaged: "damaged packs cannot be replaced",
        layout.copies: "forks fail at the file system's limit of hard links",
        data_dir / "tmp": "callbacks cannot read the previews of pushes",
        data_dir: "quorepo node clear-disk-error --accept-state fails",
    }
    apart = {
        path: harm
        for path, harm in rarely_used.items()
        if is_on_other_mount(layout.quarantine, path)
    }
    if apart:
        what = f"{layout.repositories} is on another mount than {' and '.join(map(str, apart))}"
        yield MachineProblem(f"{what}: {'; '.join(apart.values())}", _TO_ONE_MOUNT, prevents=False)


def check_machine(data_dir: Path) -> list[MachineProblem]:
    """Raises if a node cannot run on this machine; returns the problems that are only warnings.

    Raises:
        ConfigError: a node must not start here, or not as root.
    """
    found = list(machine_problems(data_dir))
    for one in found:
        if one.prevents:
            raise ConfigError(f"{one.what}; nothing was written", next_step=one.next_step)
    refuse_root(data_dir)
    return found


def file_system(path: Path) -> str:
    """Returns the type of the file system at a path, which need not exist; empty if unknown."""
    try:
        resolved = path.resolve()
    except OSError:
        return ""
    found, depth = "", -1
    for point, kind in _mounts():
        if resolved.is_relative_to(point) and len(point.parts) >= depth:  # a later one hides it
            found, depth = kind, len(point.parts)
    return found


def _mounts() -> Iterator[tuple[Path, str]]:
    """Yields each mount point with its type of file system; none without /proc."""
    try:
        lines = _MOUNTS.read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:
        return
    for line in lines:
        # proc(5): … mount point, options, optional fields, "-", type …
        before, _, after = line.partition(" - ")
        yield Path(_unescaped(before.split(" ")[4])), after.split(" ")[0]


def _unescaped(text: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), text)
