"""Repositories with large trees, files and lists of refs, and the measure of what they cost."""

import contextlib
import os
from pathlib import Path

from quorepo.types import RefUpdate
from support.repositories.packing import git_bytes

SIZES = 1000, 10_000
HELD_S_MAX = 0.1
FILE = "new/file"


def put(path, text):
    return f"M 644 inline {path}\ndata {len(text)}\n{text}\n"


def tree(folder, size, per_folder=100):
    return "".join(put(f"{folder}/{n // per_folder}/{n}", f"{n}\n") for n in range(size))


def lines(size, changed):
    return "".join(f"{n}{changed * (n % 10 == 0)}\n" for n in range(5 * size))


# What `git fast-import` gets after the heads of two commits.
SHAPES = {
    "moved": lambda size: (tree("old", size) + put("old/file", "moved\n"), "D new\nR old new\n"),
    "vendored": lambda size: ("", tree("new", size, 10)),
    "flat": lambda size: ("", "".join(put(f"new/{n}", f"{n}\n") for n in range(size))),
    "long": lambda size: (put(FILE, lines(size, "")), put(FILE, lines(size, "x"))),
    "tags": lambda size: ("", ""),
}


def build(work, first, second):
    head = "commit refs/heads/main\ncommitter a <a@b> 1 +0000\ndata 0\n"
    stream = head + first + head + put(FILE, "text\n") + second
    git_bytes("fast-import", "--quiet", cwd=work.path, stdin=stream.encode())


def add_tags(client, path, size):
    tip = client.commits.get(path, "main").oid
    for major in range(size // 1000):
        names = (f"refs/tags/v{major}.{n}" for n in range(1000))
        client.refs.update(path, [RefUpdate(name, tip, "") for name in names])


def cpu_s(pid="self"):
    """Returns the CPU time of a process and all its descendants."""
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
    children = []
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            children += file.read_text().split()
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + sum(map(cpu_s, children))
