"""How long a large push to a follower waits after its last byte, beside another release.

    PYTHONPATH=tests python -m bench.push_wait OTHER_PYTHON [--history CLONE] [--mb-per-s 20]

OTHER_PYTHON is the interpreter of the other installation. Both clusters of three nodes run, and get
the same pushes in turns. Each figure is the median of the rounds.
"""

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from support.demo import Demo
from support.large_pushes import MIB, pushing, random_push
from support.raw_http import ZERO, commands

from bench.raw_fetch import WrongAnswer, pass_by
from bench.suite.processes import Process

_STORAGE_GROUP = 1


def history_push(clone, revision="HEAD"):
    """Returns the first push of a revision, as `random_push` does."""
    git = "git", "-c", "safe.directory=*", "-C", clone
    tip = subprocess.check_output([*git, "rev-parse", revision])
    packing = "pack-objects", "-q", "--revs", "--delta-base-offset", "--stdout"
    pack = subprocess.check_output([*git, *packing], input=tip)
    return commands(f"{ZERO} {tip.decode().strip()} refs/heads/main") + pack, "ok refs/heads/main"


def accepted_push(url, push, **options):
    """Sends a push that must succeed, and returns the seconds from its last byte to the answer."""
    body, accepted = push
    with pushing(url, body) as sending:
        if accepted not in (report := sending.finish(**options).report()):
            raise WrongAnswer(f"the push failed: {report}")
    return sending.waited_s


def waited_ms(url, push, bytes_per_s):
    """Returns how long a client that sends at this rate waits after its last byte."""
    began = time.monotonic()

    def pace(sent_bytes):
        pass_by(began + sent_bytes / bytes_per_s - time.monotonic())

    return 1000 * accepted_push(url, push, pace=pace)


def _start(stack, folder, python):
    demo = Demo(folder, "--set=storage.consolidate=false")
    demo.python = python
    demo.environment["PYTHONSAFEPATH"] = "1"  # or both would import the working directory
    stack.enter_context(demo).wait_until_whole()
    return demo


def _measure(demo, push, bytes_per_s, *, is_first):
    url = demo.url(demo.follower(_STORAGE_GROUP), f"{os.urandom(4).hex()}.git")
    if not is_first:
        accepted_push(url, random_push(1))
    wait_ms = waited_ms(url, push, bytes_per_s)
    Process(demo.process.pid, nodes=3).settle()
    return wait_ms


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("other", help="the Python of the other installation")
    parser.add_argument("--history", type=Path, help="a clone whose HEAD is pushed too")
    parser.add_argument("--mib", type=int, default=128, help="of a push of random files")
    parser.add_argument("--mb-per-s", type=float, default=20)
    parser.add_argument("--rounds", type=int, default=3)
    given = parser.parse_args()

    pushes = {
        "random files": lambda: random_push(given.mib),
        "random files, thin": lambda: random_push(given.mib, is_thin=True),
    }
    if given.history:
        history = history_push(given.history)
        pushes[given.history.name] = lambda: history

    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorepo-bench-")))
        ours = _start(stack, folder / "ours", sys.executable)
        other = _start(stack, folder / "other", given.other)
        print("| push | MiB | wait, ms | the other's | ratio |\n|---|---|---|---|---|")
        for name, make in pushes.items():
            waits = {ours: [], other: []}
            for _ in range(given.rounds):
                push, is_first = make(), not name.endswith("thin")
                for demo, found in waits.items():
                    found.append(_measure(demo, push, 1e6 * given.mb_per_s, is_first=is_first))
            our_ms, their_ms = map(statistics.median, waits.values())
            cells = f"{len(push[0]) / MIB:.0f} | {our_ms:.0f} | {their_ms:.0f}"
            print(f"| {name} | {cells} | {our_ms / their_ms:.2f} |", flush=True)


if __name__ == "__main__":
    main()
