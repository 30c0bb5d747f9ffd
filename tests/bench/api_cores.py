"""Shows how API reads of a real repository divide among a node's processes: in the last release,
without fronts, and with them.

    PYTHONPATH=tests python -m bench.api_cores REPOSITORY [cpu] [latency] [held] [--copies 200]

The mix asks equally often for a ref, a commit, a file, a folder, a log of 30, a commit's patch and
the branches, at random commits among the last 3,000. `held` works as in `bench.cores`.
"""

import argparse
import asyncio
import contextlib
import os
import random
import re
import statistics
import struct
import tempfile
import time
from pathlib import Path

import aiohttp
import grpc
from released.program import OURS, RELEASES
from support.demo import Demo
from support.git import git

from bench.cores import KINDS, Metered, holding, last_release, print_row
from quorepo.rpc.common.methods import method_for_request
from quorepo.v1 import commit_pb2, diff_pb2, ref_pb2

_CLIENTS = 16
_WARM_UP_S = 3
_PATCH = {"format": diff_pb2.DIFF_FORMAT_PATCH, "grouped": True}


class Queries:
    """Seeded requests. Each node has its own instance, and so gets the same ones."""

    def __init__(self, log, copies):
        entries = [entry.encode().split(b"\n") for entry in log.split("\1")[1:]]
        self._commits = [entry[0] for entry in entries]
        self._files = [(e[0], path) for e in entries for path in e[1:4] if path[:1] not in b'"']
        self._copies = copies
        self._noise = random.Random(1)

    def _repository(self):
        return f"r{self._noise.randrange(self._copies)}"

    def ref(self):
        return ref_pb2.GetRefRequest(repository=self._repository(), name=b"HEAD")

    def commit(self):
        commit = self._noise.choice(self._commits)
        return commit_pb2.GetCommitRequest(repository=self._repository(), commit=commit)

    def compare(self):
        at = self._noise.randrange(len(self._commits) - 5)
        ends = {"base": self._commits[at + 5], "head": self._commits[at], "from_merge_base": True}
        return diff_pb2.DiffRequest(repository=self._repository(), range=ends, **_PATCH)

    def mixed(self):
        commit, path = self._noise.choice(self._files)
        file = {"commit": commit, "path": path}
        kinds = [
            (ref_pb2.GetRefRequest, {"name": b"HEAD"}),
            (commit_pb2.GetCommitRequest, {"commit": commit}),
            (commit_pb2.GetTreeEntryRequest, file | {"data_bytes_max": 65536}),
            (commit_pb2.ListTreeRequest, file | {"path": os.path.dirname(path)}),
            (commit_pb2.ListCommitsRequest, {"revisions": [commit], "page_size": 30}),
            (diff_pb2.DiffRequest, {"range": {"head": self._noise.choice(self._commits)}} | _PATCH),
            (ref_pb2.ListRefsRequest, {"prefix": b"refs/heads/"}),
        ]
        kind, fields = self._noise.choice(kinds)
        return kind(repository=self._repository(), **fields)

    def page(self):
        commit, path = (each.decode() for each in self._noise.choice(self._files))
        pages = [f"tree/{commit}/{os.path.dirname(path)}", f"blob/{commit}/{path}"]
        pages += [f"commits/{commit}", f"commit/{commit}"]
        return f"/{self._repository()}.git/{self._noise.choice(pages)}"


class Node(Metered):
    """A cluster of one node, with one gRPC channel and a pool of HTTP connections."""

    def __init__(self, name, demo, queries):
        self.name = name
        self.demo = demo
        self.queries = queries
        self._login = [("authorization", f"Bearer {demo.token}")]
        self.channel = grpc.aio.insecure_channel(demo.nodes["n1"].grpc)
        self.http = aiohttp.ClientSession(
            demo.nodes["n1"].http, headers=self._login, raise_for_status=True
        )

    async def ask(self, kind, way):
        """Makes one call, and parses no answer."""
        request = getattr(self.queries, kind)()
        if kind == "page":
            async with self.http.get(request) as answer:
                return await answer.read()
        method = method_for_request(request)
        data = request.SerializeToString()
        is_stream = method.descriptor.server_streaming
        if way == "gRPC" and is_stream:
            call = self.channel.unary_stream(method.path)(data, metadata=self._login)
            return [message async for message in call]
        if way == "gRPC":
            return await self.channel.unary_unary(method.path)(data, metadata=self._login)
        headers = {"Content-Type": f"application/{'connect+' * is_stream}proto"}
        data = struct.pack(">BI", 0, len(data)) * is_stream + data
        async with self.http.post(method.path, data=data, headers=headers) as answer:
            body = await answer.read()
        assert not is_stream or body.endswith(b'{"metadata": {}}'), body[-300:]
        return body

    @contextlib.asynccontextmanager
    async def loaded(self, kind, way, clients):
        """Runs clients during the block. Yields a list that gets an item for each answer."""
        answers = []
        done = asyncio.Event()

        async def client():
            while not done.is_set():
                await self.ask(kind, way)
                answers.append(None)

        running = asyncio.gather(*(client() for _ in range(clients)))
        yield answers
        done.set()
        await running

    async def cost_ms(self, kind, way, count):
        """Returns the CPU time of one call by kind of process."""
        calls = iter(range(count))

        async def client():
            for _ in calls:
                await self.ask(kind, way)

        before = self.cpu_s()
        await asyncio.gather(*(client() for _ in range(_CLIENTS)))
        used = self.cpu_s() - before
        return [1000 * used[kind] / count for kind in KINDS]

    def memory_mib(self, kind):
        """Returns the memory of the largest process of a kind, without mapped files."""
        pids = self.demo.child_pids("n1", kind)
        texts = [Path(f"/proc/{pid}/status").read_text() for pid in pids]
        return max((int(re.search(r"RssAnon:\s+(\d+)", t)[1]) >> 10 for t in texts), default=0)


def _print_rows(title, rows):
    """Prints each node's figures, and the ratio of the first one to the row above."""
    above = None
    for node, (first, *others) in rows.items():
        ratio = f"{first / above:.2f}" if above else ""
        print_row(title, node.name, f"{first:.2f}", ratio, *(f"{each:.2f}" for each in others))
        above = first


async def cpu(nodes, arguments):
    """Prints the mean cost. The nodes take turns, so they meet the same noise."""
    print_row("ms of CPU", "node", "all", "ratio to the row above", *KINDS)
    for kind, way, count in (
        ("mixed", "gRPC", 500),
        ("mixed", "Connect", 500),
        ("page", "HTTP", 32),
    ):
        turns = {node: [] for node in nodes}
        for node in nodes * (1 + arguments.turns):
            costs = await node.cost_ms(kind, way, count)
            turns[node].append([sum(costs), *costs])
        means = {node: map(statistics.mean, zip(*turns[node][1:], strict=True)) for node in nodes}
        _print_rows(f"{kind}, {way}", means)


async def latency(nodes, arguments):
    """Prints the median time of small calls: alone, and beside clients that compare."""
    print_row("ms", "node", "median", "ratio to the row above")
    for kind, way, others in (
        *((kind, way, 0) for kind in ("ref", "commit") for way in ("gRPC", "Connect")),
        ("ref", "gRPC", 2),
    ):
        times = {node: [] for node in nodes}
        for node in nodes * 3 * arguments.turns:
            async with node.loaded("compare", way, others):
                for _ in range(10 if others else 40):
                    began = time.perf_counter()
                    await node.ask(kind, way)
                    times[node].append(1000 * (time.perf_counter() - began))
        medians = {node: [statistics.median(times[node])] for node in nodes}
        _print_rows(f"{kind}, {way}, beside {others} others", medians)


async def held(nodes, arguments):
    """Prints the rates of mixed reads while every process, the core too, is held to the share."""
    print_row("a second", "node", "rate", "ratio to the row above", *(f"{k}, cores" for k in KINDS))
    for way in ("gRPC", "Connect"):
        rows = {}
        for node in nodes:
            async with node.loaded("mixed", way, 4 * _CLIENTS) as answers:
                with holding(node, arguments.share):
                    await asyncio.sleep(_WARM_UP_S)
                    answers.clear()
                    before = node.cpu_s()
                    began = time.monotonic()
                    await asyncio.sleep(arguments.seconds)
                    seconds = time.monotonic() - began
                    used = node.cpu_s() - before
                    rows[node] = [len(answers) / seconds, *(used[k] / seconds for k in KINDS)]
        _print_rows(f"mixed, {way}", rows)


async def _settle(node):
    """Waits until a node has derived the tables of its packs."""
    for _ in range(600):
        before = node.cpu_s()
        await asyncio.sleep(2)
        if (node.cpu_s() - before)["other"] < 0.02:
            return
    raise TimeoutError(f"{node.name} stays busy")


async def measure(root, tables, programs, arguments):
    source = arguments.repository
    command = "log -3000 --first-parent -m --name-only --diff-filter=AM --format=%x01%H"
    log = git(*command.split(), cwd=source).stdout
    async with contextlib.AsyncExitStack() as stack:
        nodes = []
        for name, program, fronts in programs:
            demo = Demo(root / name.replace(" ", "-"), f"--set=workers.fronts={fronts}", nodes=1)
            demo.wrapper = program.wrapper
            stack.enter_context(demo)
            for number in range(arguments.copies):  # a fork would add walks to each read
                git("push", demo.url("n1", f"r{number}"), "refs/heads/*", "refs/tags/*", cwd=source)
            nodes.append(node := Node(name, demo, Queries(log, arguments.copies)))
            stack.push_async_callback(node.channel.close)
            stack.push_async_callback(node.http.close)
        for node in nodes:
            await _settle(node)
            await node.cost_ms("mixed", "gRPC", arguments.warm_up)
            await _settle(node)
        for table in tables:
            print(f"\n{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
            await table(nodes, arguments)
        print()
        print_row("MiB", "edge", "largest front")
        for node in nodes:
            print_row(node.name, *(str(node.memory_mib(kind)) for kind in ("edge", "front")))


def main():
    """The command line."""
    tables = {"cpu": cpu, "latency": latency, "held": held}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("repository", type=Path)
    parser.add_argument("tables", nargs="*", metavar="TABLE", help="default: all")
    parser.add_argument("--fronts", type=int, default=4)
    parser.add_argument("--copies", type=int, default=1, help="repositories to read from")
    parser.add_argument("--warm-up", type=int, default=2000, help="calls before the tables")
    parser.add_argument("--turns", type=int, default=4, help="cpu and latency")
    parser.add_argument("--share", type=float, default=0.2, help="held: of a core")
    parser.add_argument("--seconds", type=float, default=12, help="held: for each row")
    arguments = parser.parse_args()
    if unknown := set(arguments.tables) - tables.keys():
        parser.error(f"no table {min(unknown)!r}; there are: {' '.join(tables)}")
    programs = [
        (RELEASES[-1].version, last_release(), 0),
        ("no fronts", OURS, 0),
        (f"{arguments.fronts} fronts", OURS, arguments.fronts),
    ]
    chosen = [tables[name] for name in arguments.tables or tables]
    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as root:
        asyncio.run(measure(Path(root), chosen, programs, arguments))


if __name__ == "__main__":
    main()
