"""Small pushes, forks and LFS uploads on three nodes whose syncs are slow. Needs a C compiler.

    PYTHONPATH=tests .venv/bin/python -m bench.slow_disks [--python OTHER/.venv/bin/python]

The first table has the median time of a lone client, and the rate of many that use all nodes. The
second has the syncs for each of their requests, on the leader and on a follower. Each client pushes
to its own repository. The requests are those of git and git-lfs, without their processes.
"""

import argparse
import contextlib
import itertools
import json
import os
import statistics
import sys
import tempfile
import time
import timeit
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support import raw_http
from support.demo import Demo
from support.git import WorkTree
from support.lfs_http import Lfs, lfs_at
from support.nodes.slow_disks import SlowDisks

from bench.task_site import OwnPack

_STORAGE = 1
_PACKS = 30  # of the repository that is forked
_LFS_BYTES = 10_000
_LONE_REQUESTS = 3
_SETTINGS = {
    # Neither a merge of packs nor an election may fall into a measurement.
    "QUOREPO_STORAGE__PACKS_MAX": "1000",
    "QUOREPO_RAFT__ELECTION_TIMEOUT_S_MIN": "2",
    "QUOREPO_RAFT__ELECTION_TIMEOUT_S_MAX": "3",
    "QUOREPO_RAFT__LEADER_FALLBACK_TIMEOUT_S": "5",
}

Request = Callable[[int], None]


class Overloaded(Exception):
    """Raised when a node gives up on a request."""


class Clients:
    """Makes requests in the name of numbered clients. Client 0 uses the leader."""

    def __init__(self, demo: Demo, work: WorkTree, count: int) -> None:
        self._demo, self.count = demo, count
        self._numbers = itertools.count()
        leader = demo.leader(_STORAGE)
        self.nodes = sorted(demo.nodes, key=lambda name: name != leader)

        self._parent = work.commit("first")
        self._tree = work.git("rev-parse", "HEAD^{tree}").stdout.strip()
        work.git("push", demo.url(leader, "template"), "main")
        for client in range(count):
            self.fork(client, f"own/{client}")
            self.push(client)
        for _ in range(_PACKS - 1):
            self.push(0, "template")

    def push(self, client: int, path: str = "") -> None:
        path, number = path or f"own/{client}", next(self._numbers)
        own, ref = OwnPack.make(self._tree, self._parent, number), f"refs/heads/b{number}"
        body = raw_http.commands(f"{raw_http.ZERO} {own.oid.hex()} {ref}") + own.pack

        self._ask(client, f"/{path}.git/info/refs?service=git-receive-pack")
        answer = self._ask(client, f"/{path}.git/git-receive-pack", body, raw_http.PUSH_TYPE)
        assert answer.report() == ["unpack ok", f"ok {ref}"], answer.body

    def fork(self, client: int, path: str = "") -> None:
        body = {"path": "template", "new_path": path or f"forks/{next(self._numbers)}"}
        self._ask(client, "/quorepo.v1.RepositoryService/ForkRepository", json.dumps(body))

    def upload(self, client: int) -> None:
        self._link(client).upload(os.urandom(_LFS_BYTES))

    def wait_for_all_nodes(self) -> None:
        """Returns when each node has applied all writes, and has synced their packs."""
        # Apply syncs all packs before it removes a repository.
        self.fork(0, path := f"deleted/{next(self._numbers)}")
        body = json.dumps({"path": path})
        self._ask(0, "/quorepo.v1.RepositoryService/DeleteRepository", body)
        for client in range(len(self.nodes)):
            self._ask(client, "/template.git/info/refs?service=git-receive-pack")

    def _link(self, client: int) -> Lfs:
        return lfs_at(self._demo, self.nodes[client % len(self.nodes)], f"own/{client}")

    def _ask(self, client, target, body=None, content_type="application/json") -> raw_http.Answer:
        link = self._link(client)
        headers = link.headers | {"Content-Type": content_type}
        answer = link.ask("POST" if body else "GET", target, body, headers)
        if answer.status >= 500:
            raise Overloaded(answer.body)
        assert answer.status == 200, answer.body
        return answer


def _lone_ms(request: Request) -> float:
    seconds = timeit.repeat(lambda: request(0), number=1, repeat=_LONE_REQUESTS)
    return 1000 * statistics.median(seconds)


def _load(request: Request, clients: int, seconds: float) -> tuple[int, float]:
    """Returns the number of requests, and their rate."""
    began = time.monotonic()

    def repeat(client: int) -> int:
        done = 0
        while time.monotonic() < began + seconds:
            request(client)
            done += 1
        return done

    with ThreadPoolExecutor(clients) as pool:
        done = sum(pool.map(repeat, range(clients)))
    return done, done / (time.monotonic() - began)


def _measure(
    demo: Demo, disks: SlowDisks, clients: Clients, request: Request, ms: int, seconds: float
) -> tuple[str, str]:
    """Returns a cell for each table."""
    try:
        with disks.recording() as synced:
            with disks.slow(demo.directory, ms / 1000):
                done, rate = _load(request, clients.count, seconds)
            clients.wait_for_all_nodes()
        with disks.slow(demo.directory, ms / 1000):
            lone_ms = _lone_ms(request)
    except Overloaded as error:
        print(f"{request.__name__} at {ms} ms: {error}", file=sys.stderr)
        return "fails", "fails"
    finally:
        clients.wait_for_all_nodes()
    assert demo.leader(_STORAGE) == clients.nodes[0], "the leader has changed"

    counts = []
    for name in clients.nodes[:2]:
        own = [path for path in synced if path.is_relative_to(demo.nodes[name].data_dir)]
        journal = sum(path.parent.name == "journal" for path in own)
        counts.append(f"{len(own) / done:.1f} ({journal / done:.2f})")
    return f"{lone_ms:,.0f} ms, {rate:.0f}/s", " / ".join(counts)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", default=sys.executable, help="has the release to measure")
    parser.add_argument("--sync-ms", type=int, nargs="+", default=[2, 10, 50])
    parser.add_argument("--clients", type=int, default=24)
    parser.add_argument("--seconds", type=float, default=3, help="of each load")
    options = parser.parse_args()
    python = os.path.abspath(options.python)

    # In a checkout, `-m quorepo` would find that checkout instead of the other release.
    with tempfile.TemporaryDirectory() as name, contextlib.chdir(name):
        folder = Path(name).resolve()
        disks, demo = SlowDisks(folder / "disks"), Demo(folder / "demo")
        demo.python, demo.environment = python, disks.environment | _SETTINGS
        with demo:
            clients = Clients(demo, WorkTree(folder / "work"), options.clients)
            clients.wait_for_all_nodes()
            requests = (clients.push, clients.fork, clients.upload)
            rows = {
                ms: [_measure(demo, disks, clients, one, ms, options.seconds) for one in requests]
                for ms in options.sync_ms
            }

    for table, title in enumerate(("time and rate", "syncs (of the journal): leader / follower")):
        print(f"\n{title}\n\n| one sync | small push | fork | LFS upload |\n|---|---|---|---|")
        for ms, cells in rows.items():
            print(f"| {ms} ms |", *(f"{cell[table]} |" for cell in cells))


if __name__ == "__main__":
    main()
