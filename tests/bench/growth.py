"""A history arrives one commit at a time: one node next to git's server with its usual gc.

    PYTHONPATH=tests python -m bench.growth PATH [--commits 2000] [--release]

The first commits on the line of first parents of `PATH`'s HEAD are pushed one by one. All servers
are measured after automatic maintenance alone, and again after `repo optimize` or `git gc`.
"""

import argparse
import contextlib
import itertools
import os
import statistics
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from released.mixed import MixedDemo
from released.program import OURS, RELEASES, provide
from support.edge import free_ports
from support.git import ENVIRONMENT, git
from support.waiting import eventually

from bench.api_reads import PATH, Node
from bench.raw_fetch import cpu_seconds, family, pass_by
from bench.serving_bench import NO_CACHE, Idleness, lines_of
from quorepo.rpc.client.options import CHANNEL_OPTIONS

_CLONES, _FILES, _BLAMES = 5, 200, 10
_REPACK_WAIT_S = 35.0  # a repack waits until the pushes have paused


class Quorepo:
    """One node, which caches no answers."""

    def __init__(self, stack, folder, program):
        self._demo = demo = stack.enter_context(MixedDemo(folder, program, *NO_CACHE, nodes=1))
        self._node, self._stack = demo.nodes["n1"], stack
        self.url, self.folder = demo.url("n1", PATH), self._node.data_dir / "groups/1/repositories"
        self.maintenance_s = 0.0

    @contextlib.contextmanager
    def maintained(self):
        """Counts the CPU of the processes that the node starts within the block: those that build
        and check merged packs. Then restarts the node, so that it has read nothing."""
        pid = self._node.pid
        eventually(Idleness(pid), timeout_s=600, what="an idle node")
        serving = family(pid)
        self.maintenance_s -= cpu_seconds(serving, own=False)
        yield
        pass_by(_REPACK_WAIT_S)
        eventually(Idleness(pid), timeout_s=600, what="an idle node")
        self.maintenance_s += cpu_seconds(serving, own=False)
        self.maintenance_s += cpu_seconds([one for one in family(pid) if one not in serving])
        self._demo.switch("n1", self._demo.programs["n1"])
        channel = self._stack.enter_context(grpc.insecure_channel(self._node.grpc, CHANNEL_OPTIONS))
        self._api = Node(channel, self._demo.token)
        git("ls-remote", self.url)  # the first read starts the derivation of tables
        eventually(Idleness(self._node.pid), timeout_s=600, what="an idle node")

    def after_push(self, number):
        """The node needs no call."""

    def optimize(self):
        with self._demo.client("n1") as client:
            client.repositories.optimize(PATH)

    def read(self, path):
        self._api.entry("main", path)

    def blame(self, path):
        self._api.blame("main", path)


class Git:
    """`git daemon` with its defaults. The benchmark calls `gc --auto` itself, to count its CPU."""

    maintained = contextlib.nullcontext

    def __init__(self, stack, folder):
        (port,) = free_ports(1)
        self.url = f"git://127.0.0.1:{port}/peer.git"
        self.folder, self.maintenance_s = folder / "peer.git", 0.0
        git("init", "--bare", "--initial-branch=main", str(self.folder))
        git("config", "receive.autogc", "false", cwd=self.folder)
        daemon = [Path(git("--exec-path").stdout.strip(), "git-daemon"), f"--base-path={folder}"]
        daemon += ["--listen=127.0.0.1", f"--port={port}", "--reuseaddr"]
        daemon += ["--export-all", "--enable=receive-pack"]
        stack.callback(stack.enter_context(subprocess.Popen(daemon, env=ENVIRONMENT)).terminate)
        eventually(
            lambda: not git("ls-remote", self.url, check=False).returncode, what="git daemon"
        )

    def after_push(self, number):
        if number % 50 == 0:
            self.optimize("--auto")

    def optimize(self, *options):
        command = ["git", "-c", "gc.autoDetach=false", "gc", "--quiet", *options]
        with subprocess.Popen(command, cwd=self.folder, env=ENVIRONMENT) as process:
            _, status, used = os.wait4(process.pid, 0)
        assert status == 0
        self.maintenance_s += used.ru_utime + used.ru_stime

    def read(self, path):
        git("cat-file", "blob", f"main:{path}", cwd=self.folder)

    def blame(self, path):
        git("blame", "--porcelain", "main", "--", path, cwd=self.folder)


def clone_mb(server, *options):
    with tempfile.TemporaryDirectory() as copy:
        git("clone", "--bare", *options, server.url, copy, timeout_s=600)
        return sum(pack.stat().st_size for pack in Path(copy).rglob("*.pack")) / 1e6


def median_ms(servers, action, arguments):
    """The servers take turns, and each goes first equally often."""
    times = {server: [] for server in servers}
    for argument, order in zip(arguments, itertools.cycle(itertools.permutations(servers))):
        for server in order:
            began = time.perf_counter()
            action(server, argument)
            times[server].append(1000 * (time.perf_counter() - began))
    return map(statistics.median, times.values())


def rows(servers, files):
    yield "CPU of maintenance so far, s", [server.maintenance_s for server in servers]
    yield (
        "disk, MB",
        [sum(p.stat().st_blocks for p in s.folder.rglob("*")) * 512e-6 for s in servers],
    )
    yield "first read of a file, ms", median_ms(servers, lambda s, path: s.read(path), files)
    yield "first blame, ms", median_ms(servers, lambda s, path: s.blame(path), files[:_BLAMES])
    yield "clone of depth 1, ms", median_ms(servers, clone_mb, ["--depth=1"] * _CLONES)
    yield "full clone, ms", median_ms(servers, clone_mb, ["--quiet"] * 3)
    yield "full clone, MB", map(clone_mb, servers)


def newest_files(source, tip):
    """The files that changed last, but no empty ones."""
    listed = git("ls-tree", "-rlz", tip, cwd=source).stdout.split("\0")[:-1]
    present = {one.partition("\t")[2] for one in listed if one.split()[3] not in ("0", "-")}
    changed = git("log", "-z", "-2000", "--name-only", "--format=", tip, cwd=source).stdout
    return [path for path in dict.fromkeys(changed.split("\0")) if path in present][:_FILES]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("path", type=Path)
    parser.add_argument("--commits", type=int, default=2000)
    parser.add_argument("--release", action="store_true", help="also measure the last release")
    given = parser.parse_args()
    commits = lines_of(given.path, "rev-list", "--first-parent", "--reverse", "HEAD")[
        : given.commits
    ]
    files = newest_files(given.path, commits[-1])

    def replay(server):
        with server.maintained():
            for number, commit in enumerate(commits, 1):
                git("push", "-q", server.url, f"{commit}:refs/heads/main", cwd=given.path)
                server.after_push(number)

    def optimize(server):
        with server.maintained():
            server.optimize()

    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        servers = {
            "quorepo": Quorepo(stack, folder / "ours", OURS),
            "git": Git(stack, folder / "git"),
        }
        if given.release:
            last = RELEASES[-1]
            servers[last.version] = Quorepo(stack, folder / "last", provide(last, folder))
        for title, step in ((f"after {len(commits)} pushes", replay), ("optimized", optimize)):
            with ThreadPoolExecutor() as pool:
                list(pool.map(step, servers.values()))
            print(f"\n| {title} | {' | '.join(servers)} |\n|---|{'---|' * len(servers)}")
            for what, figures in rows(list(servers.values()), files):
                print(f"| {what} | {' | '.join(f'{one:.2f}' for one in figures)} |", flush=True)


if __name__ == "__main__":
    main()
