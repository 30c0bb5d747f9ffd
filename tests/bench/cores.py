"""Shows how a node's work divides among its processes: without fronts, with them, and in the last
release.

    PYTHONPATH=tests python -m bench.cores [cpu] [held] [--fronts 4] [--share 0.1]

`cpu` prints the CPU time of an operation by process. `held` gives each process the same small
share of a core, so that two cores stand in for many, and prints what the node then serves.
"""

import argparse
import base64
import collections
import contextlib
import http.client
import itertools
import multiprocessing
import os
import random
import re
import signal
import ssl
import statistics
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from released.program import OURS, RELEASES, ROOT, provide
from support.demo import Demo
from support.fronts import VARIABLE
from support.git import WorkTree, git
from support.other_clients import ten_commits
from support.ssh import make_key, ssh_command, with_key
from support.waiting import PATIENCE_S, eventually

from bench.raw_fetch import Target, fetch_request, v2_request

_MIB = 1 << 20
_LARGE_MIB = 16
_TICK_S = 0.005
_SAVED_S = 0.1  # a held process saves its unused share for this long, like a cgroup's period
_WARM_UP_S = 4
KINDS = ("edge", "front", "core", "other")


class Inputs:
    """The keys and repositories that all nodes get."""

    def __init__(self, root):
        self.root, self.key, self.certificate = root, root / "key", root / "tls.pem"
        make_key(self.key)
        command = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365"
            " -subj /CN=bench -addext subjectAltName=IP:127.0.0.1 -keyout tls.key -out tls.pem"
        )
        subprocess.run(command.split(), cwd=root, check=True, capture_output=True)
        self.tls = ssl.create_default_context(cafile=self.certificate)
        self.small, self.large = ten_commits(root / "small"), WorkTree(root / "large")
        noise = random.Random(1)
        self.large.commit("all", {str(n): noise.randbytes(_MIB) for n in range(_LARGE_MIB)})
        self.small_head = self.small.head()
        self.large_request = fetch_request([self.large.head()])

    def git(self, *arguments):
        trust = {"GIT_SSL_CAINFO": str(self.certificate), "GIT_SSL_CAPATH": str(self.root)}
        environment = with_key(self.key) | trust
        return git(*arguments, cwd=self.small.path, environment=environment).stdout.strip()


class Metered:
    """The processes of the node n1 of `demo`."""

    def processes(self):
        """Returns the kind of each process by its id."""
        kinds, pids = {}, [self.demo.nodes["n1"].pid]
        for pid in pids:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a worker has ended
                main = re.search(
                    r"(edge|front|core)_main", Path(f"/proc/{pid}/cmdline").read_text()
                )
                kinds[pid] = main[1] if main else "other"
                for children in Path(f"/proc/{pid}/task").glob("*/children"):
                    pids += map(int, children.read_text().split())
        return kinds

    def cpu_s(self):
        """Returns the CPU time so far by kind of process. Ended workers count as `other`."""
        used = collections.Counter()
        for pid, kind in self.processes().items():
            with contextlib.suppress(OSError):
                stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
                used[kind] += _cpu_s(pid)
                used["other"] += (int(stat[13]) + int(stat[14])) / os.sysconf("SC_CLK_TCK")
        return used


class Node(Metered):
    """A cluster of one node, and its clients. An operation yields its progress: a count or MiB."""

    def __init__(self, name, inputs, stack, program, fronts=0):
        self.name, self.inputs, self._pushes = name, inputs, itertools.count()
        demo = Demo(inputs.root / name.replace(" ", "-"), f"--ssh-key={inputs.key}.pub", nodes=1)
        demo.wrapper = program.wrapper
        stack.enter_context(demo)
        pushes = {"small": inputs.small, "pushed": inputs.small, "large": inputs.large}
        for path, work in pushes.items():
            work.git("push", demo.url("n1", path), "main")
        self.demo = demo
        self.urls = {
            "HTTPS": demo.url("n1", "").replace("http:", "https:").rstrip("/"),
            "SSH": f"ssh://git@{demo.status()['nodes'][0]['ssh']}",
        }
        demo.kill("n1")
        demo.restart(
            "n1",
            QUOREPO_HTTP__TLS__CERTIFICATE_FILE=str(inputs.certificate),
            QUOREPO_HTTP__TLS__KEY_FILE=str(inputs.root / "tls.key"),
            **program.environment | ({VARIABLE: str(fronts)} if fronts else {}),
        )
        demo.wait_until_serving("n1")
        eventually(lambda: len(demo.child_pids("n1", "front")) == fronts, what="all fronts")

    def poll(self, way):
        assert self.inputs.small_head in self.inputs.git("ls-remote", f"{self.urls[way]}/small")
        yield 1

    def small_clone(self, way):
        with tempfile.TemporaryDirectory(dir=self.inputs.root) as copy:
            self.inputs.git("clone", "-q", "--bare", "--template=", f"{self.urls[way]}/small", copy)
        yield 1

    def small_push(self, way):
        number = next(self._pushes)
        commit = self.inputs.git("commit-tree", "-p", "main", "-m", str(number), "main^{tree}")
        self.inputs.git("push", f"{self.urls[way]}/pushed", f"+{commit}:refs/heads/b{number % 32}")
        yield 1

    def large_clone(self, way):
        """Drains a clone without parsing it."""
        request, size = self.inputs.large_request, 0
        if way == "HTTPS":
            size = Target("", f"{self.urls[way]}/large", float, tls=self.inputs.tls).post(request)
            yield size / _MIB
        else:
            command = ssh_command(self.inputs.key, "SetEnv=GIT_PROTOCOL=version=2")
            command += [self.urls[way], "git-upload-pack '/large'"]
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as ssh:
                ssh.stdin.write(request)
                ssh.stdin.close()
                while piece := ssh.stdout.read(_MIB // 8):
                    size += len(piece)
                    yield len(piece) / _MIB
        assert size > _LARGE_MIB * _MIB

    def light_clone(self, _way):
        """Sends the requests of a small clone on a new connection. git would fill both cores."""
        login = base64.b64encode(f"admin:{self.demo.token}".encode()).decode()
        headers = {
            "Authorization": f"Basic {login}",
            "Content-Type": "application/x-git-upload-pack-request",
            "Git-Protocol": "version=2",
        }
        connection = http.client.HTTPSConnection(
            "127.0.0.1", self.demo.base_port, timeout=PATIENCE_S, context=self.inputs.tls
        )
        with contextlib.closing(connection):
            for path, body, expected in (
                ("info/refs?service=git-upload-pack", None, b"version 2"),
                ("git-upload-pack", v2_request("ls-refs", ["peel", "symrefs"]), b"refs/heads/main"),
                ("git-upload-pack", fetch_request([self.inputs.small_head]), b"PACK"),
            ):
                connection.request("POST" if body else "GET", f"/small/{path}", body, headers)
                assert expected in connection.getresponse().read()
                yield 1 / 3  # the clients move in step, so whole clones would end in waves


def _cpu_s(pid):
    return time.clock_gettime(~pid << 3 | 2)  # the id that clock_getcpuclockid(3) gives


def print_row(*cells):
    print(f"| {' | '.join(cells)} |", flush=True)


def _cost_ms(node, operation, way, count):
    """Returns the CPU time of one operation by kind of process, with eight clients at a time."""
    before = node.cpu_s()
    with ThreadPoolExecutor(8) as clients:
        amount = sum(clients.map(sum, [operation(node, way) for _ in range(count)]))
    used = node.cpu_s() - before
    return {kind: 1000 * used[kind] / amount for kind in KINDS}


def cpu(nodes, arguments):
    """Prints the turn with the median cost. The nodes take turns, so they meet the same noise."""
    print_row("ms of CPU", "node", *KINDS, "all", "edge's share", "ratio to the row above")
    operations = {
        "poll": Node.poll,
        "small clone": Node.small_clone,
        "MiB cloned": Node.large_clone,
        "small push": Node.small_push,
    }
    for (name, operation), way in itertools.product(operations.items(), ("HTTPS", "SSH")):
        count = max(1, arguments.count // (3 if operation is Node.large_clone else 1))
        _warm_up, *turns = (
            {node: _cost_ms(node, operation, way, count) for node in nodes}
            for _ in range(1 + arguments.turns)
        )
        above = None
        for node in nodes:
            by_total = {sum(turn[node].values()): turn[node] for turn in turns}
            total = statistics.median_low(by_total)
            times = (f"{ms:.1f}" for ms in (*by_total[total].values(), total))
            share = f"{by_total[total]['edge'] / total:.0%}"
            print_row(
                f"{name}, {way}", node.name, *times, share, f"{total / above:.2f}" if above else ""
            )
            above = total


def _hold(pids, share, begun, released):
    """Stops each process while it has used more than its share. Unlike cgroups it needs no root."""
    allowed, last = {pid: _cpu_s(pid) for pid in pids}, time.monotonic()
    stopped = set()
    begun.set()
    try:
        while not released.wait(_TICK_S):
            passed = time.monotonic() - last
            last += passed
            for pid in pids:
                with contextlib.suppress(OSError):  # an idle worker has ended
                    used = _cpu_s(pid)
                    allowed[pid] = min(allowed[pid] + share * passed, used + share * _SAVED_S)
                    if (used > allowed[pid]) != (pid in stopped):
                        stopped ^= {pid}
                        os.kill(pid, signal.SIGSTOP if pid in stopped else signal.SIGCONT)
    finally:
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def holding(node, share):
    """Holds each of a node's processes to a share of a core."""
    spawning = multiprocessing.get_context("spawn")  # gRPC's threads do not survive a fork
    begun = spawning.Event()
    released = spawning.Event()
    # A thread would wait for the clients' interpreter lock.
    holder = spawning.Process(target=_hold, args=(list(node.processes()), share, begun, released))
    holder.start()
    try:
        assert begun.wait(PATIENCE_S)
        yield
    finally:
        released.set()
        holder.join()
    assert holder.exitcode == 0


def _held_rate(node, operation, way, clients, arguments):
    """Returns the progress per second, and the cores that each kind of process really used."""
    progress, done = [], threading.Event()

    def client():
        while not done.is_set():
            for amount in operation(node, way):
                progress.append(amount)  # it is read meanwhile

    _cost_ms(node, operation, way, 8)  # fills the caches
    with ThreadPoolExecutor(clients) as threads, holding(node, arguments.share):
        try:
            running = [threads.submit(client) for _ in range(clients)]
            done.wait(_WARM_UP_S)
            before, first, began = node.cpu_s(), len(progress), time.monotonic()
            done.wait(arguments.seconds)
            amount, seconds = sum(progress[first:]), time.monotonic() - began
            used = node.cpu_s() - before
        finally:
            done.set()
    for one in running:
        one.result()
    return amount / seconds, [used[kind] / seconds for kind in KINDS]


def held(nodes, arguments):
    """Prints the rates while every process, the core too, is held to the share."""
    print_row("a second", "node", "rate", "ratio to the row above", *(f"{k}, cores" for k in KINDS))
    for name, operation, way, clients in (
        ("small clones", Node.light_clone, "HTTPS", 32),
        ("MiB cloned", Node.large_clone, "SSH", 16),
    ):
        above = None
        for node in nodes:
            rate, cores = _held_rate(node, operation, way, clients, arguments)
            ratio = f"{rate / above:.2f}" if above else ""
            print_row(
                f"{name}, {way}", node.name, f"{rate:.1f}", ratio, *(f"{c:.2f}" for c in cores)
            )
            above = rate


def last_release():
    """Returns the program of the last release."""
    cache = ROOT / ".pytest_cache/d/released"  # as in tests/released; an install is slow
    cache.mkdir(parents=True, exist_ok=True)
    return provide(RELEASES[-1], cache)


def main():
    """The command line."""
    tables = {"cpu": cpu, "held": held}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tables", nargs="*", metavar="TABLE", help="default: cpu held")
    parser.add_argument("--fronts", type=int, default=4)
    parser.add_argument("--count", type=int, default=24, help="cpu: operations in a turn")
    parser.add_argument("--turns", type=int, default=3, help="cpu: after one to warm up")
    parser.add_argument("--share", type=float, default=0.1, help="held: of a core")
    parser.add_argument("--seconds", type=float, default=8, help="held: for each row")
    arguments = parser.parse_args()
    if unknown := set(arguments.tables) - tables.keys():
        parser.error(f"no table {min(unknown)!r}; there are: {' '.join(tables)}")
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorepo-bench-")))
        inputs = Inputs(root)
        nodes = [
            Node(RELEASES[-1].version, inputs, stack, last_release()),
            Node("no fronts", inputs, stack, OURS),
            Node(f"{arguments.fronts} fronts", inputs, stack, OURS, arguments.fronts),
        ]
        for name in arguments.tables or tables:
            print(f"\n{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
            tables[name](nodes, arguments)


if __name__ == "__main__":
    main()
