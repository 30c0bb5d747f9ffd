"""The resources that this node's processes use, for /metrics.

The names are those of every Prometheus client, with a label `process`: supervisor, core, edge,
archiver, template, front-1 and so on, and workers, which are all that these start. The edge reads
them from /proc, of itself and of the others: so no name is declared twice behind one /metrics, and
a core that hangs is shown too.
"""

import contextlib
import dataclasses
import os
import threading
from collections.abc import Iterator

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from quorepo.storage.processes.hangs import hung_kills
from quorepo.storage.processes.log_relay import dropped_lines
from quorepo.storage.processes.process_tree import children, descendants

_MAIN_MODULES = {
    f"quorepo.rpc.node.{name}_main": name for name in ("core", "edge", "archiver", "front")
} | {"quorepo.storage.worker_template": "template"}


@dataclasses.dataclass(frozen=True, slots=True)
class Process:
    """The CPU time, memory and open files of one process at one moment."""

    cpu_s: float
    ended_children_cpu_s: float
    started_s: float  # Unix time
    memory_bytes: int
    open_files: int
    open_files_max: int

    @classmethod
    def read(cls, pid: int) -> Process:
        """Reads a process's resource usage. Raises OSError if the process has ended."""
        import psutil  # not at the edge's start

        try:
            process = psutil.Process(pid)
            with process.oneshot():
                times = process.cpu_times()
                return cls(
                    cpu_s=times.user + times.system,
                    ended_children_cpu_s=times.children_user + times.children_system,
                    started_s=process.create_time(),
                    memory_bytes=process.memory_info().rss,
                    open_files=process.num_fds(),
                    open_files_max=process.rlimit(psutil.RLIMIT_NOFILE)[0],
                )
        except psutil.Error as error:
            raise OSError(str(error)) from error


class ProcessMetrics(Collector):
    """Collects Prometheus metrics of the resources that this node's processes use.

    Collecting blocks for some milliseconds, so it must not run in an event loop.
    """

    def __init__(self) -> None:
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(self)
        self._workers_cpu_s = 0.0
        self._counted: dict[str, tuple[int, float]] = {}  # a part's pid, and its workers' CPU time
        self._lock = threading.Lock()

    def text(self) -> bytes:
        """Returns the metrics of the node's processes in Prometheus' text format."""
        with self._lock:  # two scrapes must not add the same increase
            return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        """Yields the Prometheus metrics of the CPU time, memory, open files and start time of this
        node's processes.
        """
        named, workers = self._measure()
        cpu = CounterMetricFamily(
            "process_cpu_seconds", "CPU time, of the user and the system.", labels=["process"]
        )
        memory = GaugeMetricFamily(
            "process_resident_memory_bytes", "Memory in use.", labels=["process"]
        )
        files = GaugeMetricFamily("process_open_fds", "Open files.", labels=["process"])
        files_max = GaugeMetricFamily(
            "process_max_fds", "Files that may be open at a time.", labels=["process"]
        )
        started = GaugeMetricFamily(
            "process_start_time_seconds", "When it was started, Unix time.", labels=["process"]
        )
        for name, process in named.items():
            cpu.add_metric([name], process.cpu_s)
            memory.add_metric([name], process.memory_bytes)
            files.add_metric([name], process.open_files)
            files_max.add_metric([name], process.open_files_max)
            started.add_metric([name], process.started_s)
        cpu.add_metric(["workers"], self._workers_cpu_s)
        memory.add_metric(["workers"], sum(worker.memory_bytes for worker in workers))
        files.add_metric(["workers"], sum(worker.open_files for worker in workers))
        yield from (cpu, memory, files, files_max, started)
        yield CounterMetricFamily(
            "quorepo_log_lines_dropped",
            "Log lines of all processes that were lost because standard error was blocked.",
            value=dropped_lines(),
        )

        killed = CounterMetricFamily(
            "quorepo_hung_processes_killed",
            "Hung processes that the node killed: core, edge, front, archiver, template, worker.",
            labels=["kind"],
        )
        for kind, count in hung_kills().items():
            killed.add_metric([kind], count)
        yield killed

    def _measure(self) -> tuple[dict[str, Process], list[Process]]:
        """Returns the usage of the main processes, by name, and of the workers. Also updates the
        workers' total CPU time."""
        named, workers = {}, []
        for name, (pid, *below) in node_pids().items():
            try:
                named[name] = parent = Process.read(pid)
            except OSError:  # it has just ended
                continue
            now_s = 0.0 if name == "supervisor" else parent.ended_children_cpu_s
            for worker_pid in below:
                with contextlib.suppress(OSError):
                    workers.append(worker := Process.read(worker_pid))
                    now_s += worker.cpu_s + worker.ended_children_cpu_s
            counted_pid, counted_s = self._counted.get(name, (pid, 0.0))
            if counted_pid != pid:  # a restarted process counts its workers from 0 again
                counted_s = 0.0
            # A worker that ends during the check is missed once, and a counter must not go back.
            self._workers_cpu_s += max(0.0, now_s - counted_s)
            self._counted[name] = (pid, max(now_s, counted_s))
        return named, workers


def node_pids() -> dict[str, list[int]]:
    """Maps the name of each of this node's main processes, such as `edge`, to its PID, followed by
    the PIDs of its workers.
    """
    supervisor = os.getppid()
    pids = {"edge": [os.getpid(), *descendants(os.getpid())]}
    for pid in children(supervisor):
        if (name := _main_module(pid)) not in ("", "edge"):
            pids |= {"supervisor": [supervisor], name: [pid, *descendants(pid)]}
    return pids


def _main_module(pid: int) -> str:
    """Returns the name of the part of a node that a process runs; empty for any other process."""
    import psutil  # not at the edge's start

    try:
        arguments = psutil.Process(pid).cmdline()
    except psutil.Error, OSError:  # it has just ended
        return ""
    name = next((_MAIN_MODULES[a] for a in arguments if a in _MAIN_MODULES), "")
    return arguments[arguments.index("--name") + 1] if name == "front" else name
