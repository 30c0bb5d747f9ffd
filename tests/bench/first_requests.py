"""A real repository, pushed whole and then asked for at once: what a new user does first.

    PYTHONPATH=tests python -m bench.first_requests [PATH]

PATH is any repository; without, one is generated that has a folder of 600 files.

Three nodes next to `git http-backend`, both empty. Each kind of request is made once, right after
the push, on a node that did not take it: nothing is cached, and what nodes derive in the background
takes their time meanwhile. CPU and memory are those of all nodes. The later fetches come when that
work is done; nobody asked for them before either.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from bisect import bisect_right
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.demo import Demo
from support.git import git

from bench.generated import generated
from bench.raw_fetch import Sample, Target, fetch_request, measure, peak_memory
from bench.serving_bench import Bench, Results, Work, configure, lines_of, post
from bench.streaming_peer import StreamingPeer

_NOBODY = "0" * 40
_COMMITS = 1500


def requests(source: Path) -> dict[str, bytes]:
    """One of each kind, as git's client sends them."""
    tips = lines_of(source, "for-each-ref", "--format=%(objectname)", "refs/heads", "refs/tags")
    wants = list(dict.fromkeys(tips))
    head = lines_of(source, "rev-parse", "HEAD")
    return {
        "clone": fetch_request(wants),
        "clone --depth=1": fetch_request(head, (), "deepen 1"),
        "clone --filter=blob:none": fetch_request(wants, (), "filter blob:none"),
        "clone --filter=tree:0": fetch_request(wants, (), "filter tree:0"),
        "clone --single-branch": fetch_request(head),
        f"fetch of {_COMMITS} commits": fetch_of(source, _COMMITS),
    }


def fetch_of(source: Path, commits_max: int) -> bytes:
    """The longest fetch of HEAD that brings no more commits, merged ones counted."""
    line = lines_of(source, "rev-list", "--first-parent", f"--max-count={commits_max + 1}", "HEAD")

    def behind(oid: str) -> int:
        return int(lines_of(source, "rev-list", "--count", f"{oid}..HEAD")[0])

    return fetch_request(line[:1], [line[bisect_right(line, commits_max, key=behind) - 1]])


def run(root: Path, source: Path) -> None:
    """All rows, printed as they come."""
    name = "first"
    [pack] = (source / "objects" / "pack").glob("*.pack")
    shown = "--format=%(objectname) %(refname)"
    refs = lines_of(source, "for-each-ref", shown, "refs/heads", "refs/tags")
    updates = [(_NOBODY, oid, ref) for oid, ref in zip(refs[::2], refs[1::2], strict=True)]
    (root / "peer").mkdir()
    with Demo(root / "demo") as demo, StreamingPeer(root / "peer") as peer:
        bench = Bench(root, demo, peer, 1, Results())
        repository = bench.peer_path(name)
        git("init", "--quiet", "--bare", str(repository))
        configure(repository)
        nodes = sorted(demo.nodes)
        theirs = bench.targets(name, plain=False)[1]
        ours = [bench.ours(node, name) for node in nodes]
        cpu_s = ours[0].cpu_s()

        def row(job: str, own: Target, work: Work) -> None:
            samples: list[Sample] = []
            peak = peak_memory(own, lambda: samples.append(measure(own, partial(work, own))), 0.25)
            _show(job, samples[0], measure(theirs, partial(work, theirs)), peak)

        asked = requests(source)
        print("| job | s | git s | wall | CPU s | git CPU s | bytes | MB above idle |")
        row("push", ours[0], lambda target: target.push(updates, pack))
        for number, (job, body) in enumerate(asked.items()):
            row(f"first {job}", ours[1 + number % 2], post(body))
        for node in nodes:
            bench.settle(node)
        print(f"CPU of all nodes for all of it: {ours[0].cpu_s() - cpu_s:.1f} s")
        for commits in (_COMMITS - 100, 500, 100):
            row(f"later fetch of {commits} commits", ours[2], post(fetch_of(source, commits)))


def _show(job: str, own: Sample, git_s: Sample, memory_bytes: int) -> None:
    print(
        f"| {job} | {own.wall_s:.2f} | {git_s.wall_s:.2f} | {own.wall_s / git_s.wall_s:.2f} "
        f"| {own.cpu_s:.1f} | {git_s.cpu_s:.1f} | {own.bytes / git_s.bytes:.2f} "
        f"| {memory_bytes / 1e6:.0f} |",
        flush=True,
    )


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("path", type=Path, nargs="?", help="a repository, not a generated one")
    parser.add_argument("--cache", type=Path, help="where the generated repository is kept")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as folder:
        root = Path(folder)
        given = arguments.path or generated("wide", arguments.cache or root)
        source = root / "source.git"
        # Only branches and tags are pushed, so the pack must hold nothing else.
        git("clone", "--quiet", "--bare", "--no-local", str(given), str(source), timeout_s=1800)
        git("repack", "-adq", cwd=source, timeout_s=1800)
        run(root, source)
    return 0


if __name__ == "__main__":
    sys.exit(main())
