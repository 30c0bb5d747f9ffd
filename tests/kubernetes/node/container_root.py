"""Builds the file system of a container, enters it and becomes the container's command.

Runs as root and as PID 1 in the container's new namespaces. The standard input has the plan.
"""

import ctypes
import json
import os
import socket
import sys

_READ_ONLY, _REMOUNT, _BIND = 1, 32, 4096  # mount(2)
_libc = ctypes.CDLL(None, use_errno=True)


def _mount(source, target, kind="", flags=0):
    if _libc.mount(source.encode(), target.encode(), kind.encode(), flags, None):
        raise OSError(ctypes.get_errno(), f"cannot mount {source}", target)


def _bind(source, target, read_only):
    os.makedirs(target if os.path.isdir(source) else os.path.dirname(target), exist_ok=True)
    if not os.path.exists(target):
        os.mknod(target)
    _mount(source, target, flags=_BIND)
    if read_only:
        _mount("", target, flags=_REMOUNT | _BIND | _READ_ONLY)


def main(plan):
    root = plan["root"]
    socket.sethostname(plan["hostname"])
    _mount("none", root, "tmpfs")
    os.chmod(root, 0o755)
    for folder, kind in (("/proc", "proc"), ("/sys", "sysfs"), ("/dev/shm", "tmpfs")):
        os.makedirs(root + folder)
        _mount("none", root + folder, kind, _READ_ONLY if kind == "sysfs" else 0)
    os.symlink("/proc/self/fd", f"{root}/dev/fd")
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        os.symlink(f"/proc/self/fd/{number}", f"{root}/dev/{name}")
    for folder in ("/tmp", plan["folder"]):
        os.makedirs(root + folder, exist_ok=True)
    for target, source, read_only in sorted(plan["mounts"]):
        _bind(source, root + target, read_only)
    _mount("", root, flags=_REMOUNT | _BIND | _READ_ONLY)
    os.chroot(root)
    os.chdir(plan["folder"])
    os.dup2(os.open("/dev/null", os.O_RDONLY), 0)
    os.execve(plan["argv"][0], plan["argv"], plan["environment"])


if __name__ == "__main__":
    main(json.load(sys.stdin))
