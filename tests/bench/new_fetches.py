"""Fetches that nobody has asked for before, on a real history: one node next to `git upload-pack`.

    PYTHONPATH=tests python -m bench.new_fetches [--arrivals pushed,…] [--release] PATH

The node gets the branch that HEAD names in three ways: in one push, in one push followed by
`repo optimize`, and with its last 1,300 commits pushed one by one. git has one pack with bitmaps,
and a commit-graph. Every answer is counted, and the last of each row is checked.
"""

import argparse
import resource
import signal
import subprocess
import sys
import tempfile
import time
from bisect import bisect_left
from pathlib import Path

from released.mixed import MixedDemo
from released.program import OURS, RELEASES, provide
from support.git import ENVIRONMENT, git

from bench.raw_fetch import Target, exact_cpu_seconds, fetch_request, objects_sent, pack_of
from bench.serving_bench import lines_of, objects_of, settle

ARRIVALS = "pushed", "optimized", "grown"
_ROWS = {10: 4, 100: 2, 1000: 1}  # commits, and the number of tips; short rows are noisy
_FETCHES = 8  # for each tip
_GROWN_COMMITS = 1300


def behind(peer, line, commits):
    """The place on the line of first parents from which its first commit is so many ahead."""

    def ahead(oid):
        return int(lines_of(peer, "rev-list", "--count", f"{oid}..{line[0]}")[0])

    return bisect_left(line, commits, hi=min(commits, len(line) - _FETCHES - 1), key=ahead)


def publish(demo, peer, arrival):
    line = lines_of(peer, "rev-list", "--first-parent", "HEAD")
    first = behind(peer, line, _GROWN_COMMITS) if arrival == "grown" else 0
    for oid in reversed(line[: first + 1]):
        push = "push", "--quiet", demo.url("n1", arrival), f"{oid}:refs/heads/main"
        git("-c", "push.useBitmaps=false", *push, cwd=peer, timeout_s=3600)
    if arrival == "optimized":
        with demo.client("n1") as client:
            client.repositories.optimize(arrival)


def measure(url, pid, peer, folder):
    """Returns a cell for each row: our CPU, and the ratios of CPU and bytes."""
    node = Target("quorepo", url, lambda: exact_cpu_seconds(pid))
    line = lines_of(peer, "rev-list", "--first-parent", "HEAD")
    for more in (0, 1):  # the first read makes the node build its tables
        node.post(fetch_request(line[5:6], [line[behind(peer, line, 300) + more]]))
        idle = settle(pid)
    cells = []
    for commits, tips in _ROWS.items():
        firsts = {tip: tip + behind(peer, line[tip:], commits) for tip in range(tips)}
        pairs = [(line[tip], line[firsts[tip] + n]) for tip in firsts for n in range(_FETCHES)]
        bodies = [fetch_request([want], [have]) for want, have in pairs]
        our_s, began = -exact_cpu_seconds(pid), time.monotonic()
        our_bytes = sum(map(node.post, bodies))
        our_s += exact_cpu_seconds(pid) - idle * (time.monotonic() - began)
        their_s = -sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        their_bytes = sum(len(_answer_of_git(peer, body)) for body in bodies)
        their_s += sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        _check(node, peer, *pairs[-1], folder)
        ratios = f"{our_s / their_s:.1f} ({our_bytes / their_bytes:.2f})"
        cells.append(f"{our_s / len(bodies) * 1e3:.0f} ms: {ratios}")
    return cells


def _answer_of_git(peer, body):
    command = ["git", "upload-pack", "--stateless-rpc", str(peer)]
    variables = {**ENVIRONMENT, "GIT_PROTOCOL": "version=2"}
    return subprocess.run(
        command, input=body, env=variables, capture_output=True, check=True
    ).stdout


def _check(node, peer, want, have, root):
    with tempfile.TemporaryDirectory(dir=root) as name:
        answer = Path(name, "answer")
        node.post(fetch_request([want], [have]), answer)
        sent = objects_sent(pack_of(answer), Path(name, "check.git"), peer, strict=False)
    assert objects_of(peer, want) - objects_of(peer, have) <= sent, "the answer lacks objects"


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("path", type=Path)
    parser.add_argument("--arrivals", default=",".join(ARRIVALS), help="which of them")
    parser.add_argument("--release", action="store_true", help="measure the last release instead")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as name:
        root, peer = Path(name), Path(name, "peer.git")
        options = "--quiet", "--bare", "--single-branch", "--no-tags", "--no-local"
        git("clone", *options, str(arguments.path), str(peer), timeout_s=3600)
        git("repack", "-adbq", cwd=peer, timeout_s=3600)
        git("commit-graph", "write", "--reachable", cwd=peer, timeout_s=3600)
        program = provide(RELEASES[-1], root) if arguments.release else OURS
        print("| arrival |", *(f"{commits} commits: CPU ratio (bytes) |" for commits in _ROWS))
        with MixedDemo(root / "demo", program, nodes=1) as demo:
            for arrival in arguments.arrivals.split(","):
                publish(demo, peer, arrival)
                cells = measure(demo.url("n1", arrival), demo.nodes["n1"].pid, peer, root)
                print("", arrival, *cells, "", sep=" | ", flush=True)


if __name__ == "__main__":
    main()
