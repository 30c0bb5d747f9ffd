"""Many agents push at once: nodes next to git's own server, in one run.

    PYTHONPATH=tests python -m bench.agents [ROW...] [--seconds 60] [--quorepo PROGRAM]

The client is push_load/main.go. It fails the run unless git finds every acknowledged push.
"""

import argparse
import contextlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from support.demo import Demo
from support.git import git

from quorepo import Client, errors

_AGENTS = 32
_STORAGE = 1
_FOLDER, _NAME = "bench", "load"
_GIT_CONFIG = (
    "[core]\nfsync = all\n[receive]\nfsckObjects = true\nautogc = false\n"
    "[http]\nreceivepack = true\n"
)

Figures = dict[str, Any]  # `result` of push_load/main.go


class Bench:
    """Runs the client against a new server each time."""

    def __init__(self, root: Path, seconds: float, program: str | None) -> None:
        self._root, self.seconds, self._program = root, seconds, program
        build = ["go", "build", "-buildvcs=false", "-o", f"{root}/", "./..."]
        subprocess.run(build, cwd=Path(__file__).parent / "push_load", check=True)

    def nodes(self, count: int, **options: object) -> Figures:
        """Loads a demo. Adds `cpu`, in words, `leader_core_ms`, and `packs`: the most that the
        repository had."""
        with tempfile.TemporaryDirectory(dir=self._root) as folder:
            demo = Demo(Path(folder, "demo"), nodes=count)
            if self._program:
                # Replaces `PYTHON -m quorepo`. Started from this tree, its nodes would import ours.
                elsewhere = ["env", "-C", folder, "-u", "PYTHONPATH"]
                demo.wrapper = [*elsewhere, "sh", "-c", 'shift 3; exec "$0" "$@"', self._program]
            with demo:
                demo.wait_until_whole()
                return self._load_demo(demo, options)

    def _load_demo(self, demo: Demo, options: dict[str, object]) -> Figures:
        leader = demo.leader(_STORAGE)
        names = sorted(demo.nodes, key=lambda name: name != leader)
        cores, edges = ([str(demo.child_pid(n, kind)) for n in names] for kind in ("core", "edge"))
        # Older releases have no template: their workers are children of the edge and the core.
        templates = [str(pid) for name in names for pid in demo.child_pids(name, "template")]
        packs = [0]
        with Client(demo.nodes[leader].grpc, token=demo.token) as client:

            def count_packs() -> None:
                with contextlib.suppress(errors.NotFound):  # not yet, or in the workload `many`
                    packs.append(client.repositories.get(f"{_FOLDER}/{_NAME}").pack_count)

            urls = [demo.url(name, _FOLDER) for name in names]
            pids = ",".join(cores + edges + templates)
            figures = self._load(urls, {"pid": pids, **options}, count_packs)
            count_packs()
        times = figures["process_cpu_ms_each"]
        others = " and ".join(f"{times[pid]['own']:.2f}" for pid in cores[1:]) or "none"
        workers = sum(time["descendants"] for time in times.values())
        workers += sum(times[pid]["own"] for pid in templates)
        figures["packs"] = max(packs)
        figures["leader_core_ms"] = times[cores[0]]["own"]
        figures["cpu"] = (
            f"leader's core {times[cores[0]]['own']:.2f}, other cores {others}, "
            f"all edges {sum(times[pid]['own'] for pid in edges):.2f}, "
            f"all workers {workers:.2f}"
            + ("" if demo.leader(_STORAGE) == leader else "; THE LEADER CHANGED")
        )
        return figures

    def git(self, path: str = os.environ["PATH"], **options: object) -> Figures:
        """Loads the `git http-backend` that is first on `path`. Adds `cpu`, in words."""
        with tempfile.TemporaryDirectory(dir=self._root) as folder:
            config = Path(folder, "config")
            config.write_text(_GIT_CONFIG)
            backend = Path(
                git("--exec-path", environment={"PATH": path}).stdout.strip(), "git-http-backend"
            )
            command = ["env", f"PATH={path}", self._root / "backend", backend, folder, config]
            create = f'git init -q --bare -b main {shlex.quote(folder)}/"$REPO".git'
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
                try:
                    url = f"http://{server.stdout.readline().strip()}"
                    figures = self._load([url], {"pid": server.pid, "create": create, **options})
                finally:
                    server.terminate()
        (time,) = figures["process_cpu_ms_each"].values()
        figures["cpu"] = f"git {time['descendants']:.2f}, its HTTP server {time['own']:.2f}"
        return figures

    def _load(
        self,
        urls: list[str],
        options: dict[str, object],
        each_second: Callable[[], None] = lambda: None,
    ) -> Figures:
        options = {"agents": _AGENTS, "seconds": self.seconds, "name": _NAME, **options}
        flags = [f"-{name}={value}" for name, value in options.items()]
        command = [self._root / "load", "-json", *flags, *urls]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as client:
            try:
                while True:
                    try:
                        output, _ = client.communicate(timeout=1)
                        break
                    except subprocess.TimeoutExpired:
                        each_second()
            finally:
                client.terminate()
        if client.returncode:
            sys.exit("the client failed; its reason is above")
        figures: Figures = json.loads(output)
        for error, count in figures["error_counts"].items():
            print(f"{count} times: {error}", file=sys.stderr)
        return figures


Rows = Iterator[tuple[str, str]]


def _ratio(one: float, other: float, unit: str) -> str:
    ratio = f"{one / other:.2f}" if other else "none"
    return f"{ratio} ({one:.1f} against {other:.1f} {unit})"


def _rates(one: Figures, other: Figures) -> str:
    rates = _ratio(one["per_second"], other["per_second"], "a second")
    return f"{rates}; errors {one['errors']} and {other['errors']}"


def rate(bench: Bench) -> Rows:
    ours, peer = bench.nodes(3), bench.git()
    yield "three nodes, pushes a second, git = 1", _rates(ours, peer)
    yield "CPU of a push, ms", ours["cpu"]
    yield "CPU of a push into git, ms", peer["cpu"]
    yield "highest number of packs", str(ours["packs"])


def lasting(bench: Bench) -> Rows:
    ours = bench.nodes(3, seconds=10 * bench.seconds, every=f"{bench.seconds}s")
    rates, what = ours["per_second_by_interval"], f"{10 * bench.seconds:g} s"
    last = f"{_ratio(rates[-1], rates[0], 'a second')}; errors {ours['errors']}"
    yield f"the rate in the last tenth of {what}, first tenth = 1", last
    yield f"CPU of a push over {what}, ms", ours["cpu"]
    yield f"highest number of packs in {what}", str(ours["packs"])


def crowd(bench: Bench) -> Rows:
    many_agents, few = bench.nodes(1, agents=128), bench.nodes(1)
    busy = sum(count for error, count in many_agents["error_counts"].items() if "busy" in error)
    yield "128 agents on one node, 32 = 1", _rates(many_agents, few)
    yield "refusals as busy with 128 agents", f"{busy} for {many_agents['done']} pushes"


def branches(bench: Bench) -> Rows:
    yield "5,000 other branches, none = 1", _rates(bench.nodes(1, branches=5000), bench.nodes(1))


def lone(bench: Bench) -> Rows:
    ours, peer = bench.nodes(3, agents=1), bench.git(agents=1)
    yield "a lone push, median time, git = 1", _ratio(ours["p50_ms"], peer["p50_ms"], "ms")


def many(bench: Bench) -> Rows:
    ours, peer = bench.nodes(3, workload="many"), bench.git(workload="many")
    yield "a repository for each agent, git = 1", _rates(ours, peer)


def clone(bench: Bench) -> Rows:
    ours, peer = bench.nodes(3, workload="clone"), bench.git(workload="clone")
    yield "clones of depth 1, git = 1", _rates(ours, peer)


ROWS = {row.__name__: row for row in (rate, lasting, crowd, branches, lone, many, clone)}


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"default: {' '.join(ROWS)}")
    parser.add_argument("--seconds", type=float, default=60, help="of each measurement")
    parser.add_argument("--quorepo", help="the program to measure; default: that of this tree")
    arguments = parser.parse_args()
    if unknown := set(arguments.rows) - ROWS.keys():
        parser.error(f"no row {min(unknown)!r}; there are: {' '.join(ROWS)}")
    program = None
    if arguments.quorepo:
        found = shutil.which(arguments.quorepo) or parser.error(f"cannot run {arguments.quorepo}")
        program = str(Path(found).absolute())
    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as root:
        bench = Bench(Path(root), arguments.seconds, program)
        print(f"| | {program or 'this tree'} |\n|---|---|", flush=True)
        for name in arguments.rows or ROWS:
            for what, figure in ROWS[name](bench):
                print(f"| {what} | {figure} |", flush=True)


if __name__ == "__main__":
    main()
