"""Runs collected tests in a fork of this process, so that no trial pays for imports again."""

import contextlib
import json
import math
import os
import resource
import select
import shutil
import signal
import tempfile
import time
from dataclasses import dataclass, field

from _pytest.runner import runtestprotocol


@dataclass
class Outcome:
    """What one test did. One that hung has failed."""

    test: str
    has_failed: bool
    cpu_s: float = 0.0
    wall_s: float = 0.0
    reached: list = field(default_factory=list)  # [file, name] of mutants


def run_tests(switch, items, *, mutant=None, cpu_s=None, wall_s=None):
    """Returns the tests' outcomes, up to the first failure. The limits are for all of them."""
    folder = tempfile.mkdtemp(prefix="mut")  # short, for the paths of unix sockets
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            _isolate(folder, cpu_s)
            switch.active = mutant
            _run(switch, items, writer)
        finally:
            os._exit(0)

    os.close(writer)
    try:
        outcomes = _read(reader, len(items), wall_s)
    finally:
        os.close(reader)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        os.kill(child, signal.SIGKILL)  # in case it has no group yet
        os.waitpid(child, 0)
        shutil.rmtree(folder, ignore_errors=True)  # a killed worker may still write there

    if len(outcomes) < len(items) and not (outcomes and outcomes[-1].has_failed):
        outcomes.append(Outcome(items[len(outcomes)].nodeid, has_failed=True))
    return outcomes


def _isolate(folder, cpu_s):
    os.setsid()
    os.environ["TMPDIR"] = tempfile.tempdir = folder
    nowhere = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1, 2):
        os.dup2(nowhere, stream)
    if cpu_s is not None:
        resource.setrlimit(resource.RLIMIT_CPU, (math.ceil(cpu_s),) * 2)


def _run(switch, items, writer):
    with open(writer, "w", buffering=1, encoding="utf-8") as pipe:
        for item, following in zip(items, [*items[1:], None], strict=True):
            cpu_s, wall_s = _cpu_s(), time.monotonic()
            reports = runtestprotocol(item, log=False, nextitem=following)

            outcome = Outcome(item.nodeid, any(report.failed for report in reports))
            outcome.cpu_s, outcome.wall_s = _cpu_s() - cpu_s, time.monotonic() - wall_s
            if switch.active is None:
                outcome.reached = [[one.file, one.name] for one in switch.take_reached()]
            print(json.dumps(vars(outcome)), file=pipe)


def _cpu_s():
    return sum(os.times()[:4])


def _read(reader, count, wall_s):
    deadline = None if wall_s is None else time.monotonic() + wall_s
    outcomes, rest = [], b""
    while len(outcomes) < count:
        left_s = None if deadline is None else max(0, deadline - time.monotonic())
        if not select.select([reader], [], [], left_s)[0] or not (data := os.read(reader, 1 << 20)):
            break

        *lines, rest = (rest + data).split(b"\n")
        for line in lines:
            outcomes.append(Outcome(**json.loads(line)))
            if outcomes[-1].has_failed:
                return outcomes
    return outcomes
