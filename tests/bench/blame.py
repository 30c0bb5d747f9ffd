"""Blame of the files with the longest histories of a repository, next to `git blame`.

    PYTHONPATH=tests .venv/bin/python -m bench.blame [--files N] PATH

`PATH` is a bare repository. One node as real processes; it gets the branch that HEAD names, and is
asked once it has derived its tables. Every file is asked about once, over gRPC, and of one `git
blame --porcelain` with a commit-graph, right after. Printed are the CPU times of all processes of
the node and of git, in milliseconds, their ratio, and the median of the ratios. The answers are
compared.
"""

from __future__ import annotations

import argparse
import collections
import re
import resource
import statistics
import subprocess
import tempfile
from pathlib import Path

import grpc
from support.demo import Demo
from support.waiting import eventually

from bench.api_reads import PATH, Git, Node, copy_branch
from bench.raw_fetch import cpu_seconds, family
from bench.serving_bench import Idleness, underived
from quorepo.rpc.client.options import CHANNEL_OPTIONS

_REPEATED = 3  # of git: it asks nothing that it has kept


def longest_histories(git: Git, count: int) -> list[str]:
    """The files of `main` that the most commits change."""
    present = git.run("ls-tree", "-r", "-z", "--name-only", "main").decode().split("\0")
    names = git.run("log", "--no-merges", "-z", "--name-only", "--format=", "main")
    changes = collections.Counter(names.decode().replace("\n", "").split("\0"))
    return sorted(filter(None, present), key=lambda path: -changes[path])[:count]


def git_cpu_s(git: Git, path: str) -> tuple[float, list[str]]:
    """The time of one call, and the commit of each line."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    for _ in range(_REPEATED):
        output = git.run("blame", "--porcelain", "main", "--", path)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    used = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    commits = re.findall(rb"^([0-9a-f]{40,64}) \d+ \d+(?: \d+)?$", output, re.MULTILINE)
    return used / _REPEATED, [commit.decode() for commit in commits]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=20)
    parser.add_argument("path", type=Path)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as name:
        folder = Path(name)
        peer = folder / "git"
        copy_branch(arguments.path, peer)
        subprocess.run(["git", "commit-graph", "write", "--reachable"], cwd=peer, check=True)
        with Demo(folder / "demo", nodes=1) as demo:
            (node,) = demo.nodes.values()
            push = ["git", "push", "-q", demo.url(node.name, PATH), "refs/heads/main"]
            subprocess.run(push, cwd=peer, check=True)
            with grpc.insecure_channel(node.grpc, CHANNEL_OPTIONS) as channel:
                client = Node(channel, demo.token)
                client.commit("main")
                eventually(lambda: not underived(node.data_dir), timeout_s=600, what="tables")
                eventually(Idleness(node.pid), timeout_s=600, what="an idle node")
                client.search("main", "a")  # a worker has started then, as it has on a node in use
                table(client, Git(peer), node.pid, arguments.files)


def table(client: Node, git: Git, pid: int, files: int) -> None:
    """Prints all rows."""
    ratios = []
    for path in longest_histories(git, files):
        before = cpu_seconds(family(pid))
        groups = client.blame("main", path)
        used = cpu_seconds(family(pid)) - before
        hunks = [hunk for message in groups for hunk in message.group.hunks]
        found = [hunk.commit_oid for hunk in hunks for _ in range(hunk.line_count)]
        git_used, expected = git_cpu_s(git, path)
        assert found == expected, path
        ratios.append(used / git_used)
        print(f"{path:40} {used * 1000:7.0f} {git_used * 1000:7.0f} {ratios[-1]:6.2f}", flush=True)
    print(f"median {statistics.median(ratios):.2f}")
    git.close()


if __name__ == "__main__":
    main()
