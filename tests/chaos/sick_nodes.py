"""Everything that users do to repositories, while disks are slow and processes hang.

    PYTHONPATH=tests python -m chaos.sick_nodes [--seed N] [--seconds 120] [--owners 3]

Syncs are slow on one node or on all, or hang on one. A core, an edge or a node's workers stand
still. Most faults hit a leader. Each round has every kind of fault, and a run ends with a whole
round. A fault lasts up to a sixth of --seconds and at most 90 s, so only long runs reach handovers
and the killing of hung processes. Each answer is compared with what it must be
(support/load/owner.py), and calls for the same refs must be linearizable
(support/load/ref_rivals.py). Last comes a burst of fetches that time out and retry, after which the
former load must work again (support/load/bursts.py). Needs a C compiler.
"""

import contextlib
import functools
import os
import random
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support import node_logs
from support.demo import Demo
from support.git import WorkTree
from support.leave_nothing import descendants
from support.load import ref_rivals
from support.load.bursts import Bursts
from support.load.owner import check_everywhere, employ
from support.nodes.slow_disks import SlowDisks
from support.waiting import eventually

from chaos.mixed_work import EAGER, IMPORTS, parser_of

_CALLS = 100  # of each rival in one contest
_FAULT_S_MAX = 90  # clients give up after 120 s
_GROUPS = 2

Fault = Callable[[str], contextlib.AbstractContextManager[str]]


class Faults:
    """Makes nodes sick. Each fault takes a node's name, and yields its description."""

    def __init__(self, demo: Demo, disks: SlowDisks, seed: int) -> None:
        self._demo, self._disks = demo, disks
        self._chance = random.Random(seed)

    def one_round(self, longest_s: float) -> Iterator[str]:
        """Causes each kind of fault in turn, and yields what it was after its end."""
        faults: list[Fault] = [self._slow_disk, self._all_disks_slow, self._hung_disk]
        faults += [functools.partial(self._hung, kind) for kind in ("core", "edge", "workers")]
        self._chance.shuffle(faults)

        for fault in faults:
            leader = self._demo.leader(self._chance.randrange(_GROUPS))
            name = self._chance.choice([leader, leader, *self._demo.nodes])
            seconds = longest_s * self._chance.choice([0.1, 0.4, 1])
            with fault(name) as what:
                threading.Event().wait(seconds)  # how long it lasts is a part of the fault
            yield f"for {seconds:.1f} s, led by {leader}: {what}"
            threading.Event().wait(self._chance.uniform(0, 2))  # the load between two faults

    @contextlib.contextmanager
    def _slow_disk(self, name: str) -> Iterator[str]:
        sync_s = self._chance.choice([0.05, 0.25, 2.0])
        with self._disks.slow(self._demo.nodes[name].data_dir, sync_s):
            yield f"syncs of {name} took {sync_s} s"

    @contextlib.contextmanager
    def _all_disks_slow(self, _name: str) -> Iterator[str]:
        sync_s = self._chance.choice([0.01, 0.05])
        with self._disks.slow(self._demo.directory, sync_s):
            yield f"syncs of all nodes took {sync_s} s"

    @contextlib.contextmanager
    def _hung_disk(self, name: str) -> Iterator[str]:
        part = self._chance.choice(["*", "*journal", "groups/*/quarantine", "groups/*/state"])
        with self._disks.hung(self._demo.nodes[name].data_dir / part):
            yield f"syncs of {part} on {name} hung"

    @contextlib.contextmanager
    def _hung(self, kind: str, name: str) -> Iterator[str]:
        pids = eventually(lambda: self._processes(kind, name), what=f"{kind} of {name}")
        try:
            _signal(pids, signal.SIGSTOP)
            yield f"{kind} of {name} hung"
        finally:
            # The node may have killed some, and their ids may be in use again.
            own = set(descendants(self._demo.nodes[name].pid))
            _signal([pid for pid in pids if pid in own], signal.SIGCONT)

    def _processes(self, kind: str, name: str) -> list[int]:
        if kind == "workers":
            return sorted(self._demo.worker_pids(name))
        return self._demo.child_pids(name, kind)


def _signal(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):  # it has just ended
            os.kill(pid, number)


def _contest(demo: Demo, tree: WorkTree, ended: threading.Event) -> int:
    """Checks one contest after the other until `ended`. Returns the number of calls."""
    calls = 0
    while not ended.is_set():
        calls += len(ref_rivals.check(ref_rivals.start(demo, tree, f"contested/{calls}", _CALLS)))
    return calls


def work(folder: Path, seed: int, seconds: float, owners: int, *, burst: bool = True) -> None:
    """Raises what went wrong."""
    disks, demo = SlowDisks(folder / "disks"), Demo(folder / "demo")
    bursts = Bursts(folder / "bursts", seed)
    demo.environment = EAGER | IMPORTS | disks.environment | (bursts.environment if burst else {})
    with demo, ThreadPoolExecutor(1) as pool:
        faults, ended = Faults(demo, disks, seed), threading.Event()
        people = employ(demo, owners, seed, folder)
        contests = pool.submit(_contest, demo, WorkTree(folder / "contested"), ended)

        started = time.monotonic()
        try:
            while time.monotonic() < started + seconds:
                for what in faults.one_round(min(seconds / 6, _FAULT_S_MAX)):
                    print(f"{time.monotonic() - started:6.1f} s  {what}", flush=True)
                if contests.done() or any(person.failure for person in people):
                    break
        finally:
            ended.set()

        if burst and not any(person.failure for person in people):
            demo.wait_until_whole()
            print(bursts.check(demo), flush=True)  # the owners are its patient clients

        for person in people:
            person.finish()
        print(f"{contests.result()} calls were linearizable", flush=True)
        demo.wait_until_whole()
        check_everywhere(demo, people)
        demo.cli("cluster", "verify")
        assert not (alarms := node_logs.take_alarms()), alarms


def main() -> int:
    """The command line."""
    arguments = parser_of(__doc__).parse_args()
    print(f"seed {arguments.seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="quorepo-chaos-") as name:
        work(Path(name), arguments.seed, arguments.seconds, arguments.owners)
    return 0


if __name__ == "__main__":
    sys.exit(main())
