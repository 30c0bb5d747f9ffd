"""What users, grants and tokens cost: `python -m bench.access [--users N] [--forks N]`.

The kinds of calls take turns, so that a change in the machine's speed hits all of them alike.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import sqlite3
import statistics
import tempfile
from pathlib import Path

import grpc
from support.access import add_user, grant, mint
from support.demo import Demo
from support.git import WorkTree
from support.grpc_api import Api

from quorepo.cluster.state.sums.head import drop_sums
from quorepo.rpc.common.tokens import token_digest
from quorepo.v1 import commit_pb2, repository_pb2

PATH = "team/app"
TURNS = 40
READS_PER_TURN = 200


@contextlib.contextmanager
def connected(demo):
    """The API of n1; calls without a token of their own are the admin's."""

    class AsAdmin(Api):
        def call(self, method, request, token=""):
            is_own = token.startswith(("quorepo_", "ey"))
            return super().call(method, request, token if is_own else demo.token)

    with grpc.insecure_channel(demo.nodes["n1"].grpc) as channel:
        yield AsAdmin(None, channel)


def fill(demo, users):
    """Writes users and grants into the stopped nodes; the API would take ten minutes."""
    names = [f"u{number}" for number in range(users)]
    for node in demo.nodes.values():
        [state] = (node.data_dir / "groups" / "0").glob("state.*.sqlite3")
        with contextlib.closing(sqlite3.connect(state)) as connection, connection:
            drop_sums(connection)
            write = connection.executemany
            write("INSERT INTO users VALUES (?, 0, 0)", zip(names))
            write("INSERT INTO group_members VALUES (?, '@all')", zip(names))
            write(
                "INSERT INTO credentials VALUES (?, ?, 'token', '', 0, 0, unixepoch() * 1000)",
                [(token_digest(f"quorepo_{name}"), name) for name in names],
            )
            write("INSERT INTO grants VALUES (?, ?, 'write')", [(n, f"{n}/") for n in names[::10]])
    return [f"quorepo_{name}" for name in names]


def compare(title, pids, count, kinds):
    """Prints the CPU that these processes spend on one call of each kind; the first kind is 1."""

    def cpu_ns():
        threads = [file for pid in pids for file in Path(f"/proc/{pid}/task").glob("*/schedstat")]
        return sum(int(file.read_text().split()[0]) for file in threads)

    spent = {name: [] for name in kinds}
    for _, (name, call) in itertools.product(range(TURNS), kinds.items()):
        before = cpu_ns()
        for _ in range(count):
            call()
        spent[name].append((cpu_ns() - before) / count / 1e6)
    first = next(iter(spent.values()))
    print(f"\n| {title} | CPU, ms | ratio |\n|---|---|---|")
    for name, turns in spent.items():
        ratio = statistics.median(a / b for a, b in zip(turns, first, strict=True))
        print(f"| {name} | {statistics.median(turns):.3f} | {ratio:.3f} |")


def measure(demo, api, tokens, forks):
    request = commit_pb2.GetCommitRequest(repository=PATH, commit=b"main")
    request.consistency.local.SetInParent()
    numbers, writer = itertools.count(), add_user(api, "write", "team/").token

    def reads(tokens):
        turns = itertools.cycle(tokens)
        return lambda: api.call(api.commits.GetCommit, request, next(turns))

    def fork(token="", **fields):
        asked = repository_pb2.ForkRepositoryRequest(path=PATH, **fields)
        asked.new_path = f"team/{next(numbers)}"
        api.call(api.repositories.ForkRepository, asked, token)

    kinds = {
        "the admin of the file": reads([""]),
        "1,000 users in turn": reads(tokens[:1000]),
        "a minted token": reads([mint(api, PATH, tokens[0])]),
        "each user's first request": reads(tokens[::-1]),
    }
    compare("local GetCommit, the edge", [demo.child_pid("n1", "edge")], READS_PER_TURN, kinds)
    kinds = {
        "plain": fork,
        "with a token": lambda: fork(mint={"write": True}),
        "with a token, by a writer that becomes its admin": lambda: fork(writer, mint={}),
    }
    pids = [demo.child_pid(name, part) for name in demo.nodes for part in ("edge", "core")]
    compare("a fork, three nodes", pids, max(1, forks // TURNS), kinds)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--users", type=int, default=100_000)
    parser.add_argument("--forks", type=int, default=1000)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        demo = Demo(Path(folder) / "demo")
        with demo, connected(demo) as api:
            work = WorkTree(Path(folder) / "work")
            work.commit("first", {"README": "hello\n"})
            work.git("push", demo.url("n1", PATH), "main")
            grant(api, "@all", "read", "team/")
        tokens = fill(demo, arguments.users)
        with demo, connected(demo) as api:
            measure(demo, api, tokens, arguments.forks)


if __name__ == "__main__":
    main()
