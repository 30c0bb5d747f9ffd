"""The CPU time of history reads on a real repository, next to git and to another release.

    PYTHONPATH=tests .venv/bin/python -m bench.history_reads [--release PYTHON] [--calls N] PATH

`PATH` is a repository. One node of this tree gets the branch that HEAD names, and so does one of
the release whose interpreter is `PYTHON`. Both are asked, once they have derived their tables, the
same seeded questions about the files that the last 3,000 commits of the branch changed. Their
answers and page tokens must be equal. git has a commit-graph with path filters, and a process for
each call; for the last commits of a folder, one for each entry.

Printed are milliseconds of CPU for a call, in all processes of a node, less what it uses when idle.
Each row is first warmed up with other questions.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import re
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from support.demo import Demo
from support.waiting import eventually

from bench.api_reads import PATH, Git, Node, copy_branch
from bench.raw_fetch import cpu_seconds, family
from bench.serving_bench import Idleness, underived
from quorepo.rpc.client.options import CHANNEL_OPTIONS
from quorepo.v1 import commit_pb2, diff_pb2

_PAGE = 30
_ROUNDS = 4  # the nodes and git take turns, so that what disturbs one disturbs all
_IDLE_LOOKS = 10  # of half a second each


class Subject(NamedTuple):
    """A commit, a file that it changed, and the fifth commit before it."""

    commit: str
    path: str
    base: str


def subjects_of(git: Git) -> list[Subject]:
    options = ("-3000", "--first-parent", "-m", "--name-only", "--diff-filter=AM")
    log = git.run("log", *options, "--format=%x01%H", "main").decode()
    commits = [part.split("\n") for part in log.split("\1")[1:]]
    return [
        Subject(lines[0], path, earlier[0])
        for lines, earlier in zip(commits, commits[5:], strict=False)
        for path in lines[2:4]
        if path and not path.startswith('"')
    ]


def log(node: Node, one: Subject, *paths: str) -> list[Any]:
    request = commit_pb2.ListCommitsRequest(
        revisions=[one.commit.encode()], paths=map(str.encode, paths), page_size=_PAGE
    )
    return [node.ask(node.commits.ListCommits, request)]


def folder(node: Node, one: Subject) -> list[Any]:
    request = commit_pb2.ListTreeRequest(
        commit=one.commit.encode(), path=os.path.dirname(one.path).encode(), with_last_commit=True
    )
    return [node.ask(node.commits.ListTree, request)]


def folder_by_git(git: Git, one: Subject) -> None:
    below = os.path.dirname(one.path) or "."
    listing = git.run("ls-tree", "-z", "--name-only", one.commit, f"{below}/")
    for path in listing.decode().split("\0")[:-1][:100]:
        git.run("log", "-1", one.commit, "--", path)


def compare(node: Node, one: Subject) -> list[Any]:
    ends = diff_pb2.DiffRange(
        base=one.base.encode(), head=one.commit.encode(), from_merge_base=True
    )
    request = diff_pb2.DiffRequest(range=ends, format=diff_pb2.DIFF_FORMAT_PATCH, grouped=True)
    return list(node.ask(node.diffs.Diff, request))


class Row(NamedTuple):
    """One question, as a node and git are asked it."""

    api: Callable[[Node, Subject], list[Any]]
    git: Callable[[Git, Subject], object]
    share: float = 1.0  # of the calls


ROWS = {
    "log of a path": Row(
        lambda node, one: log(node, one, one.path),
        lambda git, one: git.run("log", f"-{_PAGE}", one.commit, "--", one.path),
    ),
    "folder with last commits": Row(folder, folder_by_git, 0.4),
    "blame": Row(
        lambda node, one: node.blame(one.commit, one.path),
        lambda git, one: git.run("blame", "--porcelain", one.commit, "--", one.path),
    ),
    "compare": Row(compare, lambda git, one: git.run("diff", f"{one.base}...{one.commit}")),
    "log of 30": Row(log, lambda git, one: git.run("log", f"-{_PAGE}", one.commit), 2),
}


class Server:
    """A node that has the repository, and the CPU time that it uses for calls."""

    def __init__(self, client: Node, pid: int) -> None:
        self.client = client
        self.used_s = 0.0
        self._pid = pid
        before, started = cpu_seconds(family(pid)), time.monotonic()
        for _ in range(_IDLE_LOOKS):
            eventually(Idleness(pid), timeout_s=600, what="an idle node")
        self._idle_share = (cpu_seconds(family(pid)) - before) / (time.monotonic() - started)

    def answers(self, row: Row, subjects: list[Subject]) -> list[str]:
        """Asks about each subject, and adds the time to `used_s`."""
        before, started = cpu_seconds(family(self._pid)), time.monotonic()
        found = [self._answer(row, one) for one in subjects]
        self.used_s += cpu_seconds(family(self._pid)) - before
        self.used_s -= self._idle_share * (time.monotonic() - started)
        return found

    def _answer(self, row: Row, one: Subject) -> Any:
        try:
            return row.api(self.client, one)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.RESOURCE_EXHAUSTED:  # a file too large to blame
                raise
            return error.details()


@contextlib.contextmanager
def server(folder: Path, python: Path, git: Git, base_port: int | None) -> Iterator[Server]:
    demo = Demo(folder, nodes=1, base_port=base_port)
    # In another folder, or `-m quorepo` would find this tree.
    demo.wrapper = ["sh", "-c", 'cd /; shift; exec "$0" "$@"', str(python.absolute())]
    with demo:
        (node,) = demo.nodes.values()
        git.run("push", "-q", demo.url(node.name, PATH), "refs/heads/main")
        with grpc.insecure_channel(node.grpc, CHANNEL_OPTIONS) as channel:
            client = Node(channel, demo.token)
            client.commit("main")
            eventually(lambda: not underived(node.data_dir), timeout_s=1800, what="tables")
            client.search("main", "a")  # a worker has started then, as it has on a node in use
            eventually(Idleness(node.pid), timeout_s=600, what="an idle node")
            yield Server(client, node.pid)


def measure(row: Row, servers: list[Server], git: Git, subjects: list[Subject]) -> list[float]:
    """Returns the milliseconds of each server and of git. The first fifth only warms up."""
    size = len(subjects) // (_ROUNDS + 1)
    git_s = 0.0
    for number in range(_ROUNDS + 1):
        some = subjects[number * size : (number + 1) * size]
        answers = [each.answers(row, some) for each in servers]
        for one, ours, *others in zip(some, *answers, strict=True):
            assert all(ours == theirs for theirs in others), one
        if not number:
            for each in servers:
                each.used_s = 0.0
            continue
        git_s -= sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        for one in some:
            row.git(git, one)
        git_s += sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    return [used * 1000 / size / _ROUNDS for used in (*(one.used_s for one in servers), git_s)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", type=Path, metavar="PYTHON")
    parser.add_argument("--calls", type=int, default=100)
    parser.add_argument("--rows", default="", help="a regular expression")
    parser.add_argument("--base-port", type=int)
    parser.add_argument("path", type=Path)
    arguments = parser.parse_args()
    pythons = [Path(sys.executable), *filter(None, [arguments.release])]
    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as name, contextlib.ExitStack() as on:
        copy_branch(arguments.path, Path(name, "git"))
        git = on.enter_context(contextlib.closing(Git(Path(name, "git"))))
        git.run("commit-graph", "write", "--reachable", "--changed-paths")
        servers = []
        for number, python in enumerate(pythons):
            port = arguments.base_port and arguments.base_port + 10 * number
            servers.append(on.enter_context(server(Path(name, f"n{number}"), python, git, port)))
        peers = ["release", "git"][-len(servers) :]
        heads = ["this tree", *peers, *(f"/ {peer}" for peer in peers)]
        print(f"{'ms of CPU a call':25}", *(f"{head:>10}" for head in heads))
        subjects = subjects_of(git)
        for title, row in ROWS.items():
            if re.search(arguments.rows, title):
                count = round(arguments.calls * row.share / _ROUNDS) * (_ROUNDS + 1)
                chosen = random.Random(title).sample(subjects, min(count, len(subjects)))
                ours, *others = measure(row, servers, git, chosen)
                cells = [ours, *others, *(ours / other for other in others)]
                print(f"{title:25}", *(f"{cell:10.2f}" for cell in cells), flush=True)
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
