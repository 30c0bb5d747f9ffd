"""How long another repository's `ls-remote` waits during writes to repositories with many refs.

    PYTHONPATH=tests python -m bench.large_writes [--refs 200000] [--nodes 1]

Each row has the CPU time of n1's core, the most CPU time of that core and of its edge during one
`ls-remote`, and the memory that the edge added. Concurrent requests are spread over all nodes.
"""

import argparse
import re
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.demo import Demo
from support.git import WorkTree, refs_of

import quorepo
from bench.raw_fetch import cpu_seconds
from quorepo.types import RefUpdate

_AT_ONCE = 8
_REFS_PER_CALL = 10_000


def memory_mib(pid, field):
    return int(re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) // 1024


def add_refs(client, path, tip, first):
    numbers = range(first, first + _REFS_PER_CALL)
    client.refs.update(path, [RefUpdate(f"refs/pull/{n}/head", tip, "") for n in numbers])


def measure(demo, name, count, write):
    """Runs `write(client, number)` concurrently, and prints a row."""
    core, edge = (demo.child_pid("n1", one) for one in ("core", "edge"))
    nodes = list(demo.nodes.values())

    def cpu_s():
        return cpu_seconds([core]), cpu_seconds([edge])

    def run(number):
        address = nodes[number % len(nodes)].grpc
        with quorepo.Client(address, token=demo.token, timeout_s=600) as client:
            write(client, number)

    Path(f"/proc/{edge}/clear_refs").write_text("5")  # resets the peak
    before_mib, began, start = memory_mib(edge, "VmRSS"), time.monotonic(), cpu_s()
    waits = []
    with ThreadPoolExecutor(count) as threads:
        writes = [threads.submit(run, number) for number in range(count)]
        while not waits or not all(one.done() for one in writes):
            before = cpu_s()
            assert refs_of(demo.url("n1", "other"))
            waits.append([now - then for now, then in zip(cpu_s(), before, strict=True)])
        for one in writes:
            one.result()

    times = time.monotonic() - began, cpu_s()[0] - start[0], *map(max, zip(*waits, strict=True))
    added_mib = memory_mib(edge, "VmHWM") - before_mib
    print(f"| {name} |", *(f"{one:.2f} |" for one in times), f"{added_mib} |", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--refs", type=int, default=200_000)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--base-port", type=int)
    options = parser.parse_args()

    with (
        tempfile.TemporaryDirectory() as root,
        Demo(Path(root, "demo"), nodes=options.nodes, base_port=options.base_port) as demo,
        quorepo.Client(demo.nodes["n1"].grpc, token=demo.token, timeout_s=600) as client,
    ):
        work = WorkTree(Path(root, "work"))
        tip = work.commit("first")
        for path in "other", "many", *(f"pushed/{n}" for n in range(_AT_ONCE)):
            work.git("push", "-q", demo.url("n1", path), "main")
        for first in range(0, options.refs, _REFS_PER_CALL):
            add_refs(client, "many", tip, first)

        def undelete(client, number):
            (deleted,) = client.repositories.list_deleted(f"forks/{number}")
            client.repositories.undelete(deleted.repository_id)

        def purge(client, number):
            client.repositories.delete(f"forks/{number}")
            client.repositories.purge(path=f"forks/{number}")

        print("| writes | seconds | core's CPU | wait, core | wait, edge | MiB |")
        measure(demo, "one fork", 1, lambda c, _: c.repositories.fork("many", "fork"))
        for name, write in {
            "forks": lambda c, n: c.repositories.fork("many", f"forks/{n}"),
            "deletions": lambda c, n: c.repositories.delete(f"forks/{n}"),
            "undeletions": undelete,
            "purges": purge,
            "forks with a pattern": lambda c, n: c.repositories.fork("many", f"{n}", only=["main"]),
            "transactions of 10,000 refs": lambda c, n: add_refs(c, f"pushed/{n}", tip, 0),
        }.items():
            measure(demo, f"{_AT_ONCE} {name}", _AT_ONCE, write)


if __name__ == "__main__":
    main()
