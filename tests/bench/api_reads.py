"""Reads of the gRPC API next to the same questions asked of C git.

    PYTHONPATH=tests .venv/bin/python -m bench.api_reads [--quick] [--repository DIR] [--calls N]

Three nodes as real processes, one client, one call after the other, all at one node that leads
nothing. Every question is asked N times of the API (consistency `local`, where not said
otherwise), of a `git` process per call, and, where that can answer it, of one `git cat-file
--batch` that stays open: in turn, so that what disturbs one disturbs all. git has a commit-graph,
and the node has derived its tables.
Printed are p50 and p99 in milliseconds and calls per second, and the ratio of medians. The last
columns have the mean CPU time of the asked node and of git's process, and their ratio.
`--quick` is for a look: a tenth of the calls.

No row asks about the same commit, or the same commit and path, twice, so nothing is answered that
was answered before; what a node keeps of the repository (objects, parsed trees, what differs
between two versions of a file) it keeps from one question to the next. Blame has a row for files
that were never blamed before. The client is grpcio's, with the channel options of `quorepo.Client`.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import os
import random
import resource
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import grpc
from support.demo import Demo
from support.git import ENVIRONMENT
from support.waiting import eventually

from bench.generated import COMMITS, generate
from bench.raw_fetch import family
from bench.serving_bench import underived
from quorepo.rpc.client.options import CHANNEL_OPTIONS
from quorepo.v1 import (
    blob_pb2,
    blob_pb2_grpc,
    commit_pb2,
    commit_pb2_grpc,
    common_pb2,
    diff_pb2,
    diff_pb2_grpc,
)

CONSISTENCIES = {
    "local": common_pb2.Consistency(local=common_pb2.Consistency.Local()),
    "linearizable": common_pb2.Consistency(linearizable=common_pb2.Consistency.Linearizable()),
}
PATH = "bench/reads"
BATCH = 500
LARGE_FILES, LARGE_BYTES = 8, 64 * 1024
WARM_UP = 5
FILE_BYTES_MAX = 256 * 1024

Ask = Callable[[str, str], Any]


@dataclasses.dataclass
class Query:
    """One row: the same question three times; each function takes a commit and a path."""

    name: str
    api: Ask
    git: Ask
    open_git: Ask | None = None
    share: float = 1.0  # of the calls
    paths_once: bool = False  # each call is about another file
    per: int = 1  # things in one call


class Git:
    """A process per call, and one that stays open."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.batch = subprocess.Popen(
            ["git", "cat-file", "--batch"],
            cwd=folder,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def run(self, *arguments: str) -> bytes:
        return subprocess.run(
            ["git", *arguments], cwd=self.folder, env=ENVIRONMENT, capture_output=True, check=True
        ).stdout

    def object(self, name: str) -> bytes:
        assert self.batch.stdin is not None
        assert self.batch.stdout is not None
        self.batch.stdin.write(name.encode() + b"\n")
        self.batch.stdin.flush()
        size = int(self.batch.stdout.readline().split()[2])
        return self.batch.stdout.read(size + 1)[:-1]

    def close(self) -> None:
        assert self.batch.stdin is not None
        self.batch.stdin.close()
        self.batch.wait()


class Repository:
    """What there is to ask about: commits, and their files that are neither empty nor large."""

    def __init__(self, git: Git) -> None:
        self._git = git
        self.commits = git.run("rev-list", "--no-merges", "main").decode().split()[1:]
        self.paths = self.paths_of("main")

    def paths_of(self, commit: str) -> list[str]:
        lines = self._git.run("ls-tree", "-r", "--long", commit).decode().splitlines()
        entries = [(about.split(), path) for about, path in (line.split("\t") for line in lines)]
        return [
            path
            for (_, kind, _, size), path in entries
            if kind == "blob" and 0 < int(size) <= FILE_BYTES_MAX
            if not path.startswith(("large/", '"'))
        ]


class Node:
    """The calls of one node."""

    def __init__(self, channel: grpc.Channel, token: str) -> None:
        self.commits = commit_pb2_grpc.CommitServiceStub(channel)
        self.blobs = blob_pb2_grpc.BlobServiceStub(channel)
        self.diffs = diff_pb2_grpc.DiffServiceStub(channel)
        self._metadata = (("authorization", f"Bearer {token}"),)

    def ask(self, method: Any, request: Any, consistency: str = "local") -> Any:
        request.repository = PATH
        request.consistency.CopyFrom(CONSISTENCIES[consistency])
        return method(request, metadata=self._metadata, timeout=600)

    def commit(self, commit: str, consistency: str = "local") -> Any:
        request = commit_pb2.GetCommitRequest(commit=commit.encode())
        return self.ask(self.commits.GetCommit, request, consistency)

    def entry(self, commit: str, path: str) -> Any:
        request = commit_pb2.GetTreeEntryRequest(
            commit=commit.encode(), path=path.encode(), data_bytes_max=1 << 20
        )
        answer = self.ask(self.commits.GetTreeEntry, request)
        assert answer.data
        return answer

    def tree(self, commit: str) -> Any:
        request = commit_pb2.ListTreeRequest(commit=commit.encode())
        return self.ask(self.commits.ListTree, request)

    def is_ancestor(self, commit: str) -> Any:
        request = commit_pb2.IsAncestorRequest(ancestor=commit.encode(), descendant=b"main")
        return self.ask(self.commits.IsAncestor, request)

    def log(self, commit: str) -> Any:
        request = commit_pb2.ListCommitsRequest(revisions=[commit.encode()])
        return self.ask(self.commits.ListCommits, request)

    def diff(self, commit: str) -> Any:
        request = diff_pb2.DiffRequest(
            range=diff_pb2.DiffRange(head=commit.encode()),
            format=diff_pb2.DIFF_FORMAT_PATCH,
            grouped=True,
        )
        return list(self.ask(self.diffs.Diff, request))

    def blame(self, commit: str, path: str) -> Any:
        request = commit_pb2.BlameRequest(commit=commit.encode(), path=path.encode(), grouped=True)
        return list(self.ask(self.commits.Blame, request))

    def search(self, commit: str, pattern: str) -> Any:
        request = commit_pb2.SearchContentRequest(
            commit=commit.encode(), pattern=pattern.encode(), matches_max=1
        )
        return self.ask(self.commits.SearchContent, request)

    def batch(self, oids: Sequence[str]) -> Any:
        items = [blob_pb2.BatchGetBlobsRequest.Item(oid=oid) for oid in oids]
        request = blob_pb2.BatchGetBlobsRequest(items=items, grouped=True)
        return list(self.ask(self.blobs.BatchGetBlobs, request))


def queries(node: Node, git: Git, chance: random.Random) -> list[Query]:
    lines = git.run("ls-tree", "-r", "--format=%(objecttype) %(objectname)", "main").splitlines()
    ids = [line.split()[1].decode() for line in lines if line.startswith(b"blob")]
    oids = [chance.choice(ids) for _ in range(BATCH)]

    def large(_path: str) -> str:
        return f"large/{chance.randrange(LARGE_FILES)}"

    return [
        Query(
            "GetCommit / git cat-file",
            lambda c, p: node.commit(c),
            lambda c, p: git.run("cat-file", "commit", c),
            lambda c, p: git.object(c),
        ),
        Query(
            "GetCommit, linearizable, follower",
            lambda c, p: node.commit(c, "linearizable"),
            lambda c, p: git.run("cat-file", "commit", c),
            lambda c, p: git.object(c),
        ),
        Query(
            "GetTreeEntry / git cat-file",
            lambda c, p: node.entry(c, p),
            lambda c, p: git.run("cat-file", "blob", f"{c}:{p}"),
            lambda c, p: git.object(f"{c}:{p}"),
        ),
        Query(
            "GetTreeEntry, blob of 64 KiB",
            lambda c, p: node.entry("main", large(p)),
            lambda c, p: git.run("cat-file", "blob", f"main:{large(p)}"),
            lambda c, p: git.object(f"main:{large(p)}"),
        ),
        Query(
            "ListTree / git ls-tree",
            lambda c, p: node.tree(c),
            lambda c, p: git.run("ls-tree", c),
            lambda c, p: git.object(f"{c}^{{tree}}"),
        ),
        Query(
            "IsAncestor / git merge-base",
            lambda c, p: node.is_ancestor(c),
            lambda c, p: git.run("merge-base", "--is-ancestor", c, "main"),
        ),
        Query(
            "ListCommits, 100 / git log",
            lambda c, p: node.log(c),
            lambda c, p: git.run("log", "-100", "--format=raw", c),
        ),
        Query(
            "Diff, patch / git diff-tree -p -M",
            lambda c, p: node.diff(c),
            lambda c, p: git.run("diff-tree", "-p", "-M", c),
        ),
        Query(
            "Blame / git blame, new files",
            lambda c, p: node.blame("main", p),
            lambda c, p: git.run("blame", "--porcelain", "main", "--", p),
            paths_once=True,
        ),
        Query(
            "Blame / git blame, other commits",
            lambda c, p: node.blame(c, p),
            lambda c, p: git.run("blame", "--porcelain", c, "--", p),
            share=0.5,
        ),
        Query(
            f"BatchGetBlobs, {BATCH}, each",
            lambda c, p: node.batch(oids),
            lambda c, p: subprocess.run(
                ["git", "cat-file", "--batch"],
                cwd=git.folder,
                input="\n".join(oids).encode(),
                capture_output=True,
                check=True,
            ),
            lambda c, p: [git.object(oid) for oid in oids],
            share=0.1,
            per=BATCH,
        ),
    ]


def subjects(question: Query, repository: Repository, calls: int) -> list[tuple[str, str]]:
    """What a row asks about: a commit, and a path that it has. No pair twice, and no commit."""
    chance = random.Random(question.name)
    count = max(10, round(calls * question.share)) + WARM_UP
    if question.paths_once:
        paths = chance.sample(repository.paths, min(count, len(repository.paths)))
        return [("main", path) for path in paths]
    commits = chance.sample(repository.commits, min(count, len(repository.commits)))
    return [(one, chance.choice(paths)) for one in commits if (paths := repository.paths_of(one))]


def cpu_ms(pids: Sequence[int]) -> tuple[float, float]:
    """Returns the CPU time of these processes, and that of this one's ended children."""
    used_s = 0.0
    for pid in pids:
        with contextlib.suppress(OSError):  # a worker that has ended
            used_s += time.clock_gettime(~pid << 3 | 2)  # the id from clock_getcpuclockid(3)
    return used_s * 1000, sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) * 1000


def measure(question: Query, repository: Repository, calls: int, pid: int) -> None:
    """Prints a row."""
    asks = [ask for ask in (question.api, question.git, question.open_git) if ask is not None]
    taken: list[list[float]] = [[] for _ in asks]
    used: list[list[float]] = [[], []]  # by the node, and by git's process
    pids = family(pid)
    for number, (commit, path) in enumerate(subjects(question, repository, calls)):
        for side, (ask, times) in enumerate(zip(asks, taken, strict=True)):
            before, started = cpu_ms(pids), time.perf_counter()
            ask(commit, path)
            if number >= WARM_UP:
                times.append((time.perf_counter() - started) * 1000 / question.per)
                if side < len(used):
                    used[side].append((cpu_ms(pids)[side] - before[side]) / question.per)
    medians = [statistics.median(times) for times in taken]
    cells = [
        f"{median:7.3f} {sorted(times)[int(len(times) * 0.99)]:7.3f} {1000 / median:6.0f}"
        for median, times in zip(medians, taken, strict=True)
    ]
    ratio = medians[0] / medians[1]
    against_open = medians[0] / medians[2] if len(medians) > 2 else None
    cells += [" " * 22] * (3 - len(cells))
    cells += [f"{ratio:5.2f}", " " * 6 if against_open is None else f"{against_open:6.2f}"]
    ours, gits = map(statistics.mean, used)
    cells.append(f"{ours:7.2f} {gits:7.2f} {ours / gits:5.2f}")
    print(f"{question.name:34} {'  '.join(cells)}".rstrip(), flush=True)


def copy_branch(source: Path, peer: Path) -> None:
    """Makes a bare repository whose only ref is `main`, at the commit of the source's HEAD."""
    name = ["git", "rev-parse", "--show-object-format"]
    object_format = subprocess.check_output(name, cwd=source, text=True).strip()
    init = ["git", "init", "-q", "--bare", "-b", "main", f"--object-format={object_format}"]
    subprocess.run([*init, str(peer)], check=True)
    fetch = ["git", "fetch", "-q", "--keep", "--no-tags", str(source.resolve()), "HEAD:main"]
    subprocess.run(fetch, cwd=peer, check=True)


def prepare(source: Path, peer: Path) -> None:
    """A bare copy with large files on `main`, packed, with a commit-graph."""
    run: dict[str, Any] = {"check": True, "capture_output": True}
    copy_branch(source, peer)
    stream = bytearray(
        b"commit refs/heads/main\ncommitter B <b@example.org> 1700000000 +0000\ndata 6\nlarge\n\n"
    )
    stream += b"from refs/heads/main^0\n"
    chance = random.Random(2)
    for number in range(LARGE_FILES):
        text = b"".join(b"%063d\n" % chance.randrange(1 << 60) for _ in range(LARGE_BYTES // 64))
        stream += b"M 644 inline large/%d\ndata %d\n%s\n" % (number, len(text), text)
    subprocess.run(["git", "fast-import", "--quiet"], cwd=peer, input=bytes(stream), **run)
    subprocess.run(["git", "repack", "-adq"], cwd=peer, **run)
    subprocess.run(["git", "commit-graph", "write", "--reachable"], cwd=peer, **run)


def follower(demo: Demo) -> str:
    """A node that leads as little as there is; best nothing."""
    leaders = [demo.leader(0), demo.leader(1)]
    return min(demo.nodes, key=leaders.count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repository", type=Path, help="a bare one; default: 5k objects made here")
    parser.add_argument("--calls", type=int, default=300)
    parser.add_argument("--quick", action="store_true", help="a tenth of the calls")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--base-port", type=int)
    arguments = parser.parse_args()
    calls = arguments.calls // 10 if arguments.quick else arguments.calls
    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as name:
        folder = Path(name)
        source = arguments.repository
        if source is None:
            source = folder / "source"
            generate(source, COMMITS["5k"], 1)
        peer = folder / "git"
        prepare(source, peer)
        with Demo(folder / "demo", nodes=arguments.nodes, base_port=arguments.base_port) as demo:
            asked = follower(demo)
            push = ["git", "push", "-q", demo.url(asked, PATH), "refs/heads/main"]
            subprocess.run(push, cwd=peer, check=True, capture_output=True)
            git = Git(peer)
            with grpc.insecure_channel(demo.nodes[asked].grpc, CHANNEL_OPTIONS) as channel:
                node = Node(channel, demo.token)
                eventually(lambda: node.commit("main"), what="the push is on the follower")
                data_dir = demo.nodes[asked].data_dir
                eventually(lambda: not underived(data_dir), timeout_s=1800, what="tables")
                node.search("main", "a")  # a worker has started then, as it has on a node in use
                table(node, git, calls, demo.nodes[asked].pid)
            git.close()
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")


def table(node: Node, git: Git, calls: int, pid: int) -> None:
    """Prints all rows."""
    repository = Repository(git)
    columns = "p50     p99    c/s"
    heads = (f"{head:^22} " for head in ("API", "git process per call", "open cat-file"))
    print(f"{'ms':34}", *heads, f" ratio to {'CPU':>18}")
    print(f"{'':34}", *[f"{columns:>22} "] * 3, " proc    open     node     git ratio")
    for question in queries(node, git, random.Random(3)):
        measure(question, repository, calls, pid)


if __name__ == "__main__":
    main()
