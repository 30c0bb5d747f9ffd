"""A demo whose nodes have small disks: a file system each, in a mount namespace of the demo's own.

The tests look at them through /proc/<pid>/root, so that nothing is mounted on the machine itself
and nothing is left when the demo ends.
"""

import contextlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from quorepo.rpc.cli.demo.demo_folder import prepare
from support.demo import Demo, DemoNode

_MOUNT = """
set -e
root=$1; size=$2; inodes=$3; shift 3
for name in n1 n2 n3; do
    mkdir "$root/$name"
    if [ "$inodes" = 0 ]; then
        mount -t tmpfs -o "size=$size,mode=700" tmpfs "$root/$name"
    else
        truncate -s "$size" "$root/$name.image"
        mkfs.ext4 -q -N "$inodes" "$root/$name.image"
        mount -o loop "$root/$name.image" "$root/$name"
        chmod 700 "$root/$name"
    fi
done
exec "$@"
"""


def namespace() -> list[str]:
    """The start of a command that runs in a mount namespace of its own."""
    user = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    return ["unshare", *user, "--mount", "--propagation", "private"]


def can_mount() -> bool:
    """Whether this machine lets a test mount a tmpfs in a namespace of its own."""
    if shutil.which("unshare") is None:
        return False
    attempt = [*namespace(), "mount", "-t", "tmpfs", "tmpfs", "/mnt"]
    return subprocess.run(attempt, capture_output=True, check=False).returncode == 0


def can_mount_ext4() -> bool:
    """Whether it lets one mount an image, too: as root, with loop devices."""
    if os.geteuid() != 0 or shutil.which("mkfs.ext4") is None or not can_mount():
        return False
    script = (
        "truncate -s 8M image && mkfs.ext4 -q image && mkdir disk && mount -o loop image disk"
        " && umount disk"
    )
    with tempfile.TemporaryDirectory() as folder:
        attempt = [*namespace(), "sh", "-c", script]
        run = subprocess.run(attempt, cwd=folder, capture_output=True, check=False)
        return run.returncode == 0


def on_small_disk(node: DemoNode, size_bytes: int) -> None:
    """From its next start a node, whose folder is empty, has a disk of its own."""
    node.data_dir.mkdir(mode=0o700, exist_ok=True)
    script = 'mount -t tmpfs -o "size=$1,mode=700" tmpfs "$2"; shift 2; exec "$@"'
    node.argv = [
        *namespace(), "sh", "-ec", script, "sh", str(size_bytes), str(node.data_dir), *node.argv,
    ]  # fmt: skip


def _beside(pid: int) -> list[str]:
    """The start of a command that sees the mounts of a process."""
    user = [] if os.geteuid() == 0 else ["--user", "--preserve-credentials"]
    return ["nsenter", "--target", str(pid), "--mount", *user]


def resize(node: DemoNode, size_bytes: int) -> None:
    """Makes the disk of a running node larger."""
    remount = ["mount", "-o", f"remount,size={size_bytes}", str(node.data_dir)]
    subprocess.run([*_beside(node.pid), *remount], check=True, capture_output=True)


class SmallDisks(Demo):
    """Three nodes with `size_bytes` of disk each."""

    inodes = 0  # as many as the memory has room for

    def __init__(self, directory: Path, *options: str, size_bytes: int) -> None:
        super().__init__(directory, *options)
        self._size_bytes = size_bytes

    def start(self) -> None:
        prepare(self.directory, 3, self.base_port)  # a demo refuses a folder of something else
        self.wrapper = [
            *namespace(), "sh", "-c", _MOUNT, "sh", str(self.directory), str(self._size_bytes),
            str(self.inodes),
        ]  # fmt: skip
        super().start()
        for node in self.nodes.values():  # a node that starts again finds its disk
            node.argv = [*_beside(self.process.pid), *node.argv]

    def disk(self, name: str) -> Path:
        """The folder of a node's disk, as the node sees it."""
        return Path(f"/proc/{self.process.pid}/root{self.nodes[name].data_dir}")

    def free_bytes(self, name: str) -> int:
        status = os.statvfs(self.disk(name))
        return status.f_bavail * status.f_frsize

    def empty(self, name: str) -> None:
        """As if the disk were new; the node must not run."""
        for path in self.disk(name).iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    def fill(self, name: str, leave_bytes: int) -> None:
        """Takes all but `leave_bytes` of what is free."""
        with (self.disk(name) / "ballast").open("ab") as ballast:
            while (left := self.free_bytes(name) - leave_bytes) >= 4096:
                ballast.write(bytes(min(left // 4096 * 4096, 1 << 20)))
                ballast.flush()

    def reclaim_space(self, name: str) -> None:
        (self.disk(name) / "ballast").unlink(missing_ok=True)


class Ext4Disks(SmallDisks):
    """The same on ext4, which has a fixed number of inodes, and can be made to hang."""

    inodes = 3000

    def stop(self) -> None:
        for name in self.nodes:
            self.thaw(name)  # nobody can end a process that waits for its disk
        super().stop()

    def take_inodes(self, name: str) -> None:
        """Makes empty files until there is no inode left."""
        folder = self.disk(name) / "many"
        folder.mkdir()
        with contextlib.suppress(OSError):
            for number in range(self.inodes):
                (folder / str(number)).touch()
        assert os.statvfs(folder).f_favail == 0

    def give_inodes_back(self, name: str) -> None:
        shutil.rmtree(self.disk(name) / "many", ignore_errors=True)

    def freeze(self, name: str) -> None:
        """From now on every write waits, as on a disk that hangs; reads go on."""
        subprocess.run(["fsfreeze", "--freeze", str(self.disk(name))], check=True)

    def thaw(self, name: str) -> None:
        """Harmless where nothing is frozen."""
        subprocess.run(
            ["fsfreeze", "--unfreeze", str(self.disk(name))], capture_output=True, check=False
        )
