"""Drills on a demo cluster, and what Prometheus would have scraped: for the tests of the alerts.

    PYTHONPATH=tests python -m prometheus.record [--list] [DRILL ...]

Each takes two to four minutes, because nothing is sped up: a scrape every 15 seconds is what users
have. The files in `drills/` are written anew. To be run again when metrics change, or what they
mean; `test_drills.py` says what must come of it.
"""

import argparse
import concurrent.futures
import contextlib
import dataclasses
import os
import signal
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.demo import Demo, DemoNode
from support.git import WorkTree
from support.nodes.membership import wipe
from support.nodes.small_disks import Ext4Disks
from support.waiting import eventually

from prometheus.series import INTERVAL_S, NOT_RECORDED, RULES, metrics_in, samples, write_recorded

STORAGE = 1
MIB = 1024 * 1024
_SCRAPE_TIMEOUT_S = 10.0  # Prometheus' default
_PUSH_INTERVAL_S = 2.0


class Clients(threading.Thread):
    """Somebody who pushes all the time, behind a load balancer that asks /readyz."""

    def __init__(self, demo: Demo, folder: Path) -> None:
        super().__init__(daemon=True)
        self._demo, self._work = demo, WorkTree(folder / "work")
        self._ended = threading.Event()

    def run(self) -> None:
        number = 0
        while not self._ended.wait(_PUSH_INTERVAL_S):
            number += 1
            self._work.commit(f"change {number}")
            for name in self._demo.nodes:
                if self._ready(name):
                    self._work.git("push", "-q", self._demo.url(name, "drill"), "main", check=False)
                    break

    def _ready(self, name: str) -> bool:
        try:
            with urllib.request.urlopen(f"{self._demo.nodes[name].http}/readyz", timeout=3):
                return True
        except OSError:
            return False

    def end(self) -> None:
        self._ended.set()
        self.join()


@dataclasses.dataclass
class Drill:
    """One cluster, and its scrapes so far."""

    demo: Demo
    scrapes: list[dict[str, float]] = dataclasses.field(default_factory=list)
    begins_s: int = 0
    _due: float = dataclasses.field(default_factory=time.monotonic)

    def happens(self) -> None:
        """From now on something is wrong."""
        self.begins_s = len(self.scrapes) * INTERVAL_S

    def scrape(self, count: int) -> None:
        """All nodes, `count` times, at the times at which Prometheus would."""
        for _ in range(count):
            while (left_s := self._due - time.monotonic()) > 0:
                time.sleep(left_s)
            self._due += INTERVAL_S
            with concurrent.futures.ThreadPoolExecutor() as threads:
                parts = threads.map(self._scrape, self.demo.nodes)
                self.scrapes.append({s: v for part in parts for s, v in part.items()})

    def _scrape(self, name: str) -> dict[str, float]:
        target = f'instance="{name}",job="quorepo"'
        try:
            found = samples(self.demo.nodes[name].metrics, _SCRAPE_TIMEOUT_S)
        except OSError:
            return {f"up{{{target}}}": 0.0}
        wanted = metrics_in(RULES.read_text()) - NOT_RECORDED
        labelled = {f"up{{{target}}}": 1.0}
        for series, value in found.items():
            metric, _, labels = series.partition("{")
            if metric in wanted:
                labelled[f"{metric}{{{target}{',' + labels if labels else '}'}"] = value
        return labelled


def leader_killed(drill: Drill) -> None:
    """the leader is killed, and does not come back"""
    leader = drill.demo.leader(STORAGE)
    drill.happens()
    drill.demo.kill(leader)
    drill.scrape(5)


def majority_lost(drill: Drill) -> None:
    """two of three nodes are lost"""
    drill.happens()
    drill.demo.kill("n2")
    drill.demo.kill("n3")
    drill.scrape(5)


def majority_recovered(drill: Drill) -> None:
    """two of three nodes are lost; after a minute, `quorepo cluster recover` on the third"""
    demo = drill.demo
    cluster = str(demo.status("n1")["cluster_id"])
    drill.happens()
    demo.kill("n2")
    demo.kill("n3")
    drill.scrape(5)
    demo.kill("n1")
    configuration = demo.nodes["n1"].argv[-1]
    sure = ("--force", "--cluster-name", cluster)
    demo.cli("cluster", "recover", "--config", configuration, *sure)
    drill.scrape(1)  # else it depends on the machine's speed whether a scrape finds all down
    demo.restart("n1")
    drill.scrape(4)


def disk_full(drill: Drill) -> None:
    """the disk of a node is full to the last byte"""
    drill.happens()
    _disks(drill).fill("n2", 0)
    drill.scrape(5)


def no_inodes(drill: Drill) -> None:
    """the disk of a node has no free inode"""
    drill.happens()
    _disks(drill).take_inodes("n2")
    drill.scrape(5)


def disk_hangs(drill: Drill) -> None:
    """the disk of the leader does not finish a write any more"""
    leader = drill.demo.leader(STORAGE)
    drill.happens()
    _disks(drill).freeze(leader)
    try:
        drill.scrape(5)
    finally:
        _disks(drill).thaw(leader)


def clock_off(drill: Drill) -> None:
    """the clock of a node goes wrong by two days"""
    drill.happens()
    folder = Path(os.environ["PYTHONPATH"].partition(":")[0])
    (folder / "new").write_text(str(48 * 3600))
    (folder / "new").rename(folder / "n2.offset")
    drill.scrape(5)


def node_paused(drill: Drill) -> None:
    """a node stands still, and its connections stay open (SIGSTOP, a virtual machine that hangs)"""
    demo = drill.demo
    processes = [demo.nodes["n2"].pid, *(demo.child_pid("n2", name) for name in ("core", "edge"))]
    drill.happens()
    for process in processes:
        os.kill(process, signal.SIGSTOP)
    try:
        drill.scrape(5)
    finally:
        for process in processes:
            os.kill(process, signal.SIGCONT)


def disk_emptied(drill: Drill) -> None:
    """a node starts on an empty disk, and nobody says that it is to come back"""
    demo = drill.demo
    drill.happens()
    demo.kill("n2")
    wipe(demo, "n2")
    drill.scrape(1)
    demo.restart("n2", QUOREPO_CLUSTER__REJOIN_EMPTY="false")
    drill.scrape(5)


def disk_replaced(drill: Drill) -> None:
    """a node starts on an empty disk, and `quorepo node replace` brings it back after a minute"""
    disk_emptied(drill)
    drill.demo.cli("node", "replace", "n2", "--yes", node="n1")
    drill.scrape(5)


def all_down(drill: Drill) -> None:
    """all nodes are down"""
    drill.happens()
    for name in drill.demo.nodes:
        drill.demo.kill(name)
    drill.scrape(2)


def rolling_restart(drill: Drill) -> None:
    """planned: one node after the other is stopped, and started again"""
    demo = drill.demo
    drill.happens()
    for name in demo.nodes:
        _stop(demo.nodes[name])
        drill.scrape(1)
        demo.restart(name)
        drill.scrape(2)


def node_drained(drill: Drill) -> None:
    """planned: a node is drained"""
    drill.happens()
    drill.demo.cli("node", "drain", "n2", node="n1")
    drill.scrape(5)


def machine_off(drill: Drill) -> None:
    """planned: a node is drained, and a minute later its machine is off for maintenance"""
    node_drained(drill)
    _stop(drill.demo.nodes["n2"])
    drill.scrape(4)


def _stop(node: DemoNode) -> None:
    os.kill(node.pid, signal.SIGTERM)
    eventually(lambda: not node.alive(), what=f"{node.name} ended")


def _disks(drill: Drill) -> Ext4Disks:
    assert isinstance(drill.demo, Ext4Disks)
    return drill.demo


_SMALL = {disk_full, no_inodes, disk_hangs}
DRILLS: dict[str, Callable[[Drill], None]] = {
    drill.__name__.replace("_", "-"): drill
    for drill in (
        leader_killed, majority_lost, majority_recovered, disk_full, no_inodes, disk_hangs,
        clock_off, node_paused, disk_emptied, disk_replaced, all_down, rolling_restart,
        node_drained, machine_off,
    )
}  # fmt: skip


@contextlib.contextmanager
def _cluster(run: Callable[[Drill], None], folder: Path) -> Iterator[Demo]:
    if run in _SMALL:
        reserves = (f"storage.reserve_bytes={4 * MIB}", "storage.reserve_inodes=400")
        options = [option for reserve in reserves for option in ("--set", reserve)]
        with Ext4Disks(folder / "demo", *options, size_bytes=96 * MIB) as disks:
            yield disks
        return
    if run is clock_off:
        from system.cluster.raft.test_clocks import SHIFTED_CLOCK

        (folder / "sitecustomize.py").write_text(SHIFTED_CLOCK)
        path = {"PYTHONPATH": f"{folder}:{os.environ.get('PYTHONPATH', '')}"}
        with mock.patch.dict(os.environ, path), Demo(folder / "demo") as demo:
            yield demo
        return
    with Demo(folder / "demo") as demo:
        yield demo


def record(name: str) -> None:
    """Runs one drill, and writes its file."""
    run = DRILLS[name]
    with tempfile.TemporaryDirectory() as folder, _cluster(run, Path(folder)) as demo:
        clients = Clients(demo, Path(folder))
        clients.start()
        drill = Drill(demo)
        _settle(demo)
        drill.scrape(3)
        run(drill)
        clients.end()
        what = " ".join((run.__doc__ or "").split())
        write_recorded(name, what, drill.begins_s, drill.scrapes)
    print(f"{name}: {what}", flush=True)


def _settle(demo: Demo) -> None:
    """Until every node has seen that all is well."""
    healthy = 'quorepo_health{verdict="healthy"} 1.0'
    eventually(lambda: all(healthy in demo.metrics(name) for name in demo.nodes), what="healthy")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--list", action="store_true", help="name the drills, and run none")
    parser.add_argument("drills", nargs="*", metavar="DRILL", help="default: all")
    arguments = parser.parse_args()
    for name in arguments.drills or DRILLS:
        if arguments.list:
            print(f"{name:20} {DRILLS[name].__doc__}")
        else:
            record(name)
    return 0


if __name__ == "__main__":
    sys.exit(main())
