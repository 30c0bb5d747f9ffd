"""Reads of large trees, files and lists of refs cost in proportion, and never hold the loop."""

import asyncio
import contextlib
import gc
import os
import time
from itertools import islice
from pathlib import Path

import pytest
from support.edge import TOKEN
from support.git import WorkTree
from support.pages import Browser
from support.repositories.packing import git_bytes

from quorepo.types import DiffOptions, RefUpdate

pytestmark = pytest.mark.slow

SIZES = 1000, 10_000
HELD_S_MAX = 0.1
FILE = "new/file"
PAGES = (
    "tree/main", "tree/main/new", f"blob/main/{FILE}", f"blame/main/{FILE}", f"raw/main/{FILE}",
    "commits/main", f"commits/main/{FILE}", "commit/main", "compare/main~1...main", "tags",
    "branches", "ref-log", "lfs", "search?q=7",
)  # fmt: skip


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


def push(api, work, path, first, second):
    head = "commit refs/heads/main\ncommitter a <a@b> 1 +0000\ndata 0\n"
    stream = head + first + head + put(FILE, "text\n") + second
    git_bytes("fast-import", "--quiet", cwd=work.path, stdin=stream.encode())
    work.git("push", api.under_test.url(path), "main")


def reads(client, browser, path):
    def page(url):
        assert browser.get(f"/{path}.git/{url}").status == 200, url

    ends, renames = (path, "main~1", "main"), DiffOptions(renames=True)
    return {f"/{url}": lambda url=url: page(url) for url in PAGES} | {
        "changes": lambda: next(client.diffs.changes(*ends, options=renames).pages()),
        "patches": lambda: list(islice(client.diffs.patches(*ends, options=renames), 3000)),
        "stats": lambda: client.commits.stats(path, "main"),
        "tree": lambda: list(client.commits.tree(path, "main", "new")),
        "last commits": lambda: next(
            client.commits.tree(path, "main", "new", with_last_commit=True).pages()
        ),
        "files": lambda: list(client.commits.files(path, "main")),
        "blobs": lambda: list(client.blobs.list(path, "main")),
        "blame": lambda: list(client.commits.blame(path, FILE, "main")),
        "search": lambda: client.commits.search(path, "absent", "main"),
        "refs": lambda: list(client.refs.list(path)),
        "containing": lambda: list(client.refs.containing(path, "main~1")),
        "ref log": lambda: next(client.refs.log(path).pages()),
        "checksum": lambda: client.repositories.checksum(path),
        "archive": lambda: list(client.repositories.archive(path, "main")),
        "merge check": lambda: client.operations.merge_check(*ends),
    }


def cpu_s(pid="self"):
    """Returns the CPU time of a process and all its descendants."""
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
    children = []
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            children += file.read_text().split()
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + sum(map(cpu_s, children))


@pytest.fixture
def turns(monkeypatch):
    """The CPU seconds of each callback that an event loop runs."""
    found, run = [], asyncio.Handle._run

    def timed(handle):
        start_s = time.thread_time()
        run(handle)
        found.append(time.thread_time() - start_s)

    monkeypatch.setattr(asyncio.Handle, "_run", timed)
    gc.disable()  # it would charge the objects of pytest and the client to the edge
    yield found
    gc.enable()


@pytest.mark.parametrize("shape", SHAPES)
def test_reads_grow_linearly_and_leave_the_loop_free(api, client, tmp_path, turns, shape):
    browser = Browser(api.under_test.address).sign_in(TOKEN)
    costs, held = {}, {}
    for size in SIZES:
        path = f"{shape}-{size}"
        push(api, WorkTree(tmp_path / path), path, *SHAPES[shape](size))
        if shape == "tags":
            tip = client.commits.get(path, "main").oid
            for major in range(size // 1000):
                names = (f"refs/tags/v{major}.{n}" for n in range(1000))
                client.refs.update(path, [RefUpdate(name, tip, "") for name in names])
        for name, read in reads(client, browser, path).items():
            turns.clear()
            start_s = cpu_s()
            read()
            costs.setdefault(name, []).append(round(cpu_s() - start_s, 2))
            read()  # full caches let more work start on the loop
            held[name] = max(turns)  # the small size also compiles templates
    assert {name: held_s for name, held_s in held.items() if held_s > HELD_S_MAX} == {}
    # The constant leaves room for the start of a worker.
    assert {name: cost for name, cost in costs.items() if cost[1] > 20 * cost[0] + 1.5} == {}
