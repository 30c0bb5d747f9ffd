"""Clones and pages of a large repository that changes, on one node.

    PYTHONPATH=tests python -m bench.busy PATH [ROW...] [--seconds 10] [--file NAME]

PATH is a bare clone of git/git. The client only drains the answers.
"""

import argparse
import re
import statistics
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

from support.demo import Demo
from support.git import WorkTree, git
from support.waiting import eventually

from bench.background import underived
from bench.generated import generate
from bench.histories import lines_of
from bench.raw_fetch import Target, at_once, fetch_request, objects_sent, pack_of

_JOBS = 16
_PUSHES_PER_S = 3
_SIDE_COMMITS = 10
_BRANCHES_AND_TAGS = ("refs/heads/*:refs/heads/*", "refs/tags/*:refs/tags/*")

Rows = Iterator[tuple[str, str]]


class Bench:
    """One node, and the repositories that were pushed to it."""

    def __init__(self, root: Path, demo: Demo, arguments: argparse.Namespace) -> None:
        self.root, self.demo, self.arguments = root, demo, arguments
        self._targets: dict[str, Target] = {}

    def pushed(self, name: str, source: Path) -> Target:
        """The repository at the node, once it has its derived files."""
        if name not in self._targets:
            url = self.demo.url("n1", f"bench/{name}")
            git("push", "--quiet", url, *_BRANCHES_AND_TAGS, cwd=source, timeout_s=3600)
            git("ls-remote", url)
            data_dir = self.demo.nodes["n1"].data_dir
            eventually(lambda: not underived(data_dir), timeout_s=1800, what="derived files")
            self._targets[name] = Target(name, url, time.process_time)
        return self._targets[name]

    def builds(self) -> int:
        """How many answers the node has built."""
        found = re.search(r'_answers_total{source="built"} (\d+)', self.demo.metrics("n1"))
        return int(found[1]) if found else 0


def _seconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def shallow(bench: Bench) -> Rows:
    source, seconds = bench.arguments.path, bench.arguments.seconds
    target, before = bench.pushed("real", source), bench.builds()
    body = fetch_request(lines_of(source, "rev-parse", "HEAD"), (), "deepen 1")
    target.post(body)

    def rate() -> float:
        ends = time.monotonic() + seconds

        def job() -> int:
            count = 0
            while time.monotonic() < ends:
                count += bool(target.post(body))
            return count

        return at_once(_JOBS, job) / seconds

    # The pushes are prepared, so that git's client takes no CPU from the node.
    work, pushes = WorkTree(bench.root / "work"), []
    for number in range(int(seconds * _PUSHES_PER_S)):
        oid, file = work.commit(f"push {number}", {"file": f"{number}\n"}), bench.root / "push"
        only = f"{oid}\n^{oid}~\n" if number else f"{oid}\n"
        name = git("pack-objects", "-q", "--revs", str(file), cwd=work.path, stdin=only.encode())
        pack = file.with_name(f"push-{name.stdout.strip()}.pack")
        pushes.append(([("0" * 40, oid, f"refs/heads/other-{number}")], pack))

    def push_all() -> None:
        due, left = time.monotonic(), pushes[::-1]
        while left:
            target.push(*left.pop())
            due += 1 / _PUSHES_PER_S
            time.sleep(max(0.0, due - time.monotonic()))

    quiet, pusher = rate(), threading.Thread(target=push_all)
    pusher.start()
    busy = rate()
    pusher.join()
    assert len(lines_of(source, "ls-remote", target.url, "other-*")) == 2 * len(pushes)
    figure = f"{busy / quiet:.2f} ({busy:.1f} against {quiet:.1f} a second)"
    yield "fetches of depth 1 beside pushes, without = 1", figure
    yield "builds of their pack", str(bench.builds() - before)


def deleted(bench: Bench) -> Rows:
    source = bench.root / "generated.git"
    generate(source, 20_000, seed=7)
    tips = lines_of(source, "for-each-ref", "--format=%(objectname)")
    reached = set(lines_of(source, "rev-list", "--objects", "--no-object-names", "--all"))
    side = "".join(
        f"commit refs/heads/side\ncommitter C <c@x> {1_506_000_001 + number} +0000\ndata 1\nc\n"
        + ("" if number else "from refs/heads/main~10000\n")
        + f"M 644 inline part1/side.py\ndata 2\n{number}\n"
        for number in range(_SIDE_COMMITS)
    )
    git("fast-import", "--quiet", cwd=source, stdin=side.encode())
    git("repack", "-adfq", cwd=source, timeout_s=600)
    target, answer = bench.pushed("generated", source), bench.root / "answer"

    def clones(wants: list[str]) -> list[float]:
        return [_seconds(lambda: target.post(fetch_request(wants))) for _ in range(6)]

    before = clones([*tips, *lines_of(source, "rev-parse", "side")])
    git("push", "--quiet", target.url, ":side", cwd=source)
    after = clones(tips)
    target.post(fetch_request(tips), answer)
    assert objects_sent(pack_of(answer), bench.root / "check", source, strict=True) == reached
    for what, pick in (("first", lambda times: times[0]), ("median", statistics.median)):
        now, then = pick(after), pick(before)
        figure = f"{now / then:.2f} ({now * 1e3:.0f} against {then * 1e3:.0f} ms)"
        yield f"{what} of six clones after a branch was deleted, before = 1", figure
    yield "that first clone, a cached one = 1", f"{after[0] / statistics.median(after[1:]):.2f}"


def history(bench: Bench) -> Rows:
    source, name = bench.arguments.path, bench.arguments.file
    bench.pushed("real", source)
    [branch] = lines_of(source, "symbolic-ref", "--short", "HEAD")
    url = f"{bench.demo.nodes['n1'].http}/bench/real.git/commits/{branch}/{name}"
    bench.demo.cli("access", "grant", "@anyone", "read", "bench/real")
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    commits = lines_of(source, "rev-list", branch, "--", name)

    def visit() -> None:
        with direct.open(url) as answer:
            page = answer.read().decode()
        assert all(oid in page for oid in commits)

    times = ", ".join(f"{_seconds(visit):.2f}" for _ in range(3))
    yield f"three visits of the history of {name}, {len(commits)} commits, s", times


ROWS = {row.__name__: row for row in (shallow, deleted, history)}


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("path", type=Path)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"default: {' '.join(ROWS)}")
    parser.add_argument("--seconds", type=float, default=10, help="of each rate")
    parser.add_argument("--file", default="LGPL-2.1", help="that has less than a page of commits")
    arguments = parser.parse_args()
    if unknown := set(arguments.rows) - ROWS.keys():
        parser.error(f"no row {min(unknown)!r}; there are: {' '.join(ROWS)}")
    with (
        tempfile.TemporaryDirectory(prefix="quorepo-bench-") as root,
        Demo(Path(root, "demo"), nodes=1) as demo,
    ):
        bench = Bench(Path(root), demo, arguments)
        for name in arguments.rows or ROWS:
            for what, figure in ROWS[name](bench):
                print(f"| {what} | {figure} |", flush=True)


if __name__ == "__main__":
    main()
