"""Uncached reads of a repository with pull requests, later pushes and a fork: one node next to git.

    PYTHONPATH=tests python -m bench.lived_in [--rows REGEX] [--keep DIR] [--release] PATH

PATH is a `git clone --mirror`. The command exits with 1 if an answer is wrong, or if a row needs
more than twice git's CPU or 1.3 times its bytes. It always allows 20 ms and 14 kB more than git's.
"""

import argparse
import json
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from released.program import OURS, RELEASES, provide
from support.demo import free_base_port

from bench.lived_in_relay import Relay
from bench.lived_in_rows import Rows
from bench.lived_in_state import Node, prepare, repack, run_git
from bench.raw_fetch import WrongAnswer

_CPU_RATIO_MAX, _CPU_SLACK_S = 2, 0.02
_BYTES_RATIO_MAX, _SLACK_BYTES = 1.3, 14_000
_RUNS_MIN = 3
_REPEATED_CPU_S_MAX = 3
_COLUMNS = (
    "row", "ms", "git, ms", "CPU ratio", "kB", "git, kB", "bytes ratio",
    "objects", "git's objects", "requests",
)  # fmt: skip


def measure(relay, rows, row, fsck):
    """Runs a row with each of its inputs, and returns the run with the median ratio of CPU."""
    runs = []
    for one in row.inputs:
        client = rows.new_client(row.client)
        runs.append(relay.begin())
        row.action(client, one)
        if fsck and any(client.iterdir()):
            run_git(client, "fsck", "--connectivity-only", "--no-dangling")
        if runs[0].ours.cpu_s > _REPEATED_CPU_S_MAX:
            return runs[0]
    while len(runs) < _RUNS_MIN and runs[0].requests:  # a replay saves the client's time
        runs.append(relay.begin())
        for request in runs[0].requests:
            relay.ask_both(*request)
    return sorted(runs, key=lambda run: run.cpu_ratio)[(len(runs) - 1) // 2]


def report(name, run):
    """Prints a row, with a star at each ratio beyond its limit. Returns whether there is none."""
    ours, theirs = run.ours, run.theirs
    is_slow = run.cpu_ratio > _CPU_RATIO_MAX and ours.cpu_s - theirs.cpu_s > _CPU_SLACK_S
    is_large = run.bytes_ratio > _BYTES_RATIO_MAX and ours.bytes - theirs.bytes > _SLACK_BYTES
    cells = [name, round(ours.cpu_s * 1000), round(theirs.cpu_s * 1000)]
    cells.append(f"{run.cpu_ratio:.1f}" + " *" * is_slow)
    if theirs.bytes:
        cells += round(ours.bytes / 1000), round(theirs.bytes / 1000)
        cells.append(f"{run.bytes_ratio:.2f}" + " *" * is_large)
    if run.requests:
        cells += ours.objects, theirs.objects, len(run.requests)
    _print_cells(cells)
    return not (is_slow or is_large)


def _print_cells(cells):
    padded = [*cells, *[""] * (len(_COLUMNS) - len(cells))]
    print("|", " | ".join(map(str, padded)), "|", flush=True)


def save_requests(folder, name, run):
    """Writes a run's requests as a JSON list of (URL path, body), for a profiler."""
    folder.mkdir(exist_ok=True)
    bodies = [(path, body.decode("latin-1")) for path, body, _ in run.requests if body]
    (folder / (re.sub(r"\W+", "-", name) + ".json")).write_text(json.dumps(bodies))


def run_rows(relay, arguments, folder):
    """Measures the selected rows, and returns the exit code."""
    rows = Rows(relay)
    passed = {}
    _print_cells(_COLUMNS)
    _print_cells(["---"] * len(_COLUMNS))
    for is_optimized, group in ((False, rows.as_pushed()), (True, rows.optimized())):
        chosen = [row for row in group if arguments.rows.search(row.name) and row.inputs]
        if not chosen:
            continue
        if is_optimized:
            relay.node.api("RepositoryService/OptimizeRepository", path="real")
            repack(relay.peer)
        rows.warm_up()
        for row in chosen:
            try:
                run = measure(relay, rows, row, arguments.fsck)
            except (WrongAnswer, AssertionError, OSError) as error:
                _print_cells([row.name, f"WRONG: {error}"])
                passed[row.name] = False
            else:
                passed[row.name] = report(row.name, run)
                save_requests(folder / "requests", row.name, run)
    if not passed:
        sys.exit(f"no row matches {arguments.rows.pattern!r}")
    failed = [name for name in passed if not passed[name]]
    print(f"\n{len(failed)} of {len(passed)} rows are wrong or beyond a limit", *failed, sep="\n  ")
    return 1 if failed else 0


def prepared_node(folder, program, arguments):
    """Returns a stopped node on a fresh copy of the state, which it prepares if there is none."""
    root, kept, note = folder / "lived-in-run", folder / "lived-in-state", folder / "lived-in.json"
    path = arguments.path.resolve()
    options = {"path": str(path), "pushes": arguments.pushes, "repack": arguments.repack}
    shutil.rmtree(root, ignore_errors=True)
    if not note.exists():
        shutil.rmtree(kept, ignore_errors=True)
        root.mkdir(parents=True)
        port = arguments.base_port or free_base_port(1)
        prepare(Node(root, program, port), path, arguments.pushes, arguments.repack)
        root.rename(kept)
        note.write_text(json.dumps({"options": options, "port": port}))
    saved = json.loads(note.read_text())
    if saved["options"] != options:
        sys.exit(f"{folder} was prepared with {saved['options']}; use another folder")
    subprocess.run(["cp", "-a", kept, root], check=True)  # keeps the fork's hard links
    return Node(root, program, saved["port"])


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("path", type=Path)
    parser.add_argument("--rows", type=re.compile, default="", help="only the rows that match")
    parser.add_argument("--pushes", type=int, default=200, help="changes that arrive one by one")
    parser.add_argument("--repack", action="store_true", help="`git repack -adf` on a copy first")
    parser.add_argument("--keep", type=Path, help="a folder that keeps the state for the next run")
    parser.add_argument("--fsck", action="store_true", help="check each client with `git fsck`")
    parser.add_argument("--release", action="store_true", help="measure the last release instead")
    parser.add_argument("--base-port", type=int, help="the first of ten ports for a new state")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as name:
        folder = (arguments.keep or Path(name)).resolve()
        program = provide(RELEASES[-1], Path(name)) if arguments.release else OURS
        with prepared_node(folder, program, arguments) as node, Relay(node) as relay:
            return run_rows(relay, arguments, folder)


if __name__ == "__main__":
    sys.exit(main())
