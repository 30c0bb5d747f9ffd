"""Clients race for one branch: refs/land/main at three nodes, next to git's own server.

    PYTHONPATH=tests python -m bench.landing [--clients 64] [--seconds 60] [--only land|loop]

Each client is a clone that changes a file of its own, and has one commit under way at a time. The
run fails unless the branch has every acknowledged commit exactly once.
"""

import argparse
import collections
import itertools
import multiprocessing
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from support.demo import Demo
from support.git import WorkTree, git

from bench.git_peer import GitPeer

Deliver = Callable[[Path, str, float], bool]  # (clone, URL, end): whether the commit arrived


def _land(clone: Path, url: str, _end: float) -> bool:
    git("push", "--quiet", url, "HEAD:refs/land/main", cwd=clone, timeout_s=180)
    return True


def _loop(clone: Path, url: str, end: float) -> bool:
    while time.monotonic() < end:
        git("pull", "--quiet", "--rebase", url, "main", cwd=clone, timeout_s=180)
        if git("push", url, "HEAD:main", cwd=clone, check=False, timeout_s=180).returncode == 0:
            return True
    return False


def _client(number: int, clone: Path, url: str, deliver: Deliver, end: float) -> list[float]:
    """How long each of its commits took to arrive."""
    waits: list[float] = []
    for version in itertools.count(1):
        (clone / f"app-{number}.yaml").write_text(f"{version}\n")
        git("commit", "--quiet", "--all", f"--message={number}", cwd=clone)
        asked = time.monotonic()
        if asked > end or not deliver(clone, url, end):
            break
        waits.append(time.monotonic() - asked)
    return waits


def _cpu_s(pid: int) -> float:
    """Of a process and all that run below it."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    lists = (path.read_text().split() for path in Path(f"/proc/{pid}/task").glob("*/children"))
    below = sum(_cpu_s(int(child)) for children in lists for child in children)
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK") + below


def _race(
    root: Path, urls: Sequence[str], deliver: Deliver, options: argparse.Namespace
) -> tuple[int, str]:
    """The number of commits that arrived, and the figures in words."""
    seed = WorkTree(root / "seed")
    seed.commit("first", {f"app-{number}.yaml": "0\n" for number in range(options.clients)})
    seed.git("config", "gc.auto", "0")
    seed.git("push", urls[0], "main")
    clones = [shutil.copytree(seed.path, root / f"clone-{n}") for n in range(options.clients)]
    # Processes, because threads that start programs would wait for each other.
    with multiprocessing.get_context("fork").Pool(options.clients) as pool:
        started = time.monotonic()
        end = started + options.seconds
        jobs = [(n, clone, urls[n % len(urls)], deliver, end) for n, clone in enumerate(clones)]
        waits = pool.starmap(_client, jobs, chunksize=1)
    seconds, counts = time.monotonic() - started, [len(own) for own in waits]
    seed.git("pull", "--quiet", urls[0], "main")
    found = collections.Counter(seed.git("log", "--format=%s").stdout.split())
    assert [found[str(number)] for number in range(options.clients)] == counts
    longest_s = max(itertools.chain(*waits), default=0)
    return sum(counts), (
        f"{sum(counts) / seconds:.2f} commits a second; a client landed {min(counts)} to "
        f"{max(counts)}; longest wait for a landed commit {longest_s:.1f} s"
    )


def _quorepo(root: Path, options: argparse.Namespace) -> str:
    with Demo(root / "demo") as demo:
        demo.wait_until_whole()
        before = sum(_cpu_s(node.pid) for node in demo.nodes.values())
        urls = [demo.url(name, "bench/race") for name in demo.nodes]
        count, words = _race(root, urls, _land, options)
        cpu_s = sum(_cpu_s(node.pid) for node in demo.nodes.values()) - before
        rounds = collections.Counter[str]()
        for line in "".join(map(demo.metrics, demo.nodes)).splitlines():
            if line.startswith("quorepo_landing_rounds_total"):
                rounds[line.split('"')[1]] += int(float(line.split()[-1]))
    return f"{words}; nodes' CPU {1000 * cpu_s / count:.0f} ms a commit; rounds {dict(rounds)}"


def _git(root: Path, options: argparse.Namespace) -> str:
    with GitPeer(root / "git") as peer:
        return _race(root, [peer.create("race.git")], _loop, options)[1]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--only", choices=["land", "loop"])
    options = parser.parse_args()
    for name, measure in (("land", _quorepo), ("loop", _git)):
        if options.only in (None, name):
            with tempfile.TemporaryDirectory() as folder:
                print(f"{name}: {measure(Path(folder), options)}", flush=True)


if __name__ == "__main__":
    main()
