"""Profiles all processes of this node: starts the stack sampler in each, and merges their reports.

storage/processes/sampler.py describes the other side.
"""

import asyncio
import collections
import contextlib
import dataclasses
import json
import logging
import math
import os
import time
from pathlib import Path
from typing import Any

from quorepo.rpc.edge.health.process_metrics import Process, node_pids
from quorepo.storage.errors import Rejected
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.sampler import FIFO_NAME, SOCKET_NAME
from quorepo.v1.observation_pb2 import ProfileResponse

log = logging.getLogger(__name__)

_LAST_REPORTS_S = 2.0
_LINE_BYTES_MAX = 4 * 1024 * 1024
_STACKS_MAX = 10_000  # keeps an answer below gRPC's 4 MiB

_Frame = tuple[str, str, int]  # function, file, line
_NATIVE: _Frame = ("(native threads)", "", 0)
_SILENT: _Frame = ("(no samples)", "", 0)
_RARE: _Frame = ("(rare stacks)", "", 0)


@dataclasses.dataclass
class _Reported:
    """The sum of the stack samples that one process has reported."""

    name: str = ""
    pid: int = 0
    cpu_ns: int = 0
    is_whole: bool = False
    frames: list[_Frame] = dataclasses.field(default_factory=list)
    stacks: collections.Counter[tuple[str, tuple[_Frame, ...]]] = dataclasses.field(
        default_factory=collections.Counter
    )

    def add(self, line: dict[str, Any]) -> None:
        self.name, self.pid, self.cpu_ns = line["name"], line["pid"], line["cpu_ns"]
        self.is_whole = line["is_last"]
        self.frames += map(tuple, line["frames"])
        for thread, numbers, used_ns in line["stacks"]:
            self.stacks[thread, tuple(self.frames[number] for number in numbers)] += used_ns


class Profiler:
    """Samples the stacks of all processes of this node. It takes one profile at a time."""

    def __init__(self, node: str, folder: str | None) -> None:
        """`folder`: the node's private folder; None if no supervisor started this edge."""
        self._node, self._folder = node, folder
        self._ends_at: float | None = None

    async def take(self, duration_s: float) -> ProfileResponse:
        """Samples the node's processes for `duration_s`, or until cancelled. Raises Rejected."""
        if self._folder is None:
            raise Rejected(f"node {self._node} was not started by `quorepo serve`")
        if self._ends_at is not None:
            left_s = max(1, math.ceil(self._ends_at - time.monotonic()))
            raise Rejected(
                f"a profile of {self._node} is already running",
                next_step=f"try again in {left_s} s",
            )
        began = time.monotonic()
        self._ends_at = began + duration_s
        log.info("profile begins", extra=fields(duration_s=duration_s))
        try:
            before = await asyncio.to_thread(_cpu_times)
            reports = await _listen(Path(self._folder), duration_s)
        except OSError as error:
            raise Rejected(f"node {self._node} cannot take a profile: {error}") from error
        finally:
            self._ends_at = None
            log.info("profile has ended")
        answer = ProfileResponse(node=self._node, duration_s=duration_s)
        return await asyncio.to_thread(_join, answer, reports, before)


async def _listen(folder: Path, duration_s: float) -> list[_Reported]:
    reports: list[_Reported] = []
    readers: dict[asyncio.StreamWriter, asyncio.Task[None]] = {}

    def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not server.is_serving():
            writer.close()
            return
        reports.append(_Reported())
        readers[writer] = asyncio.create_task(_read(reader, reports[-1]), name="profile")

    path = folder / SOCKET_NAME
    server = await asyncio.start_unix_server(
        connected, path, limit=_LINE_BYTES_MAX, start_serving=False
    )
    try:
        await server.start_serving()
        fifo = os.open(folder / FIFO_NAME, os.O_RDWR)  # on Linux this never waits (fifo(7))
        try:
            await asyncio.sleep(duration_s)
        finally:
            os.close(fifo)
        server.close()
        for writer in readers:
            if not writer.is_closing():
                with contextlib.suppress(OSError):  # the process has just ended
                    writer.write_eof()
        if readers:
            done, _ = await asyncio.wait(readers.values(), timeout=_LAST_REPORTS_S)
            for task in done:
                task.result()
    finally:
        server.close()
        for writer, task in readers.items():
            task.cancel()
            writer.close()
    return [report for report in reports if report.pid]


async def _read(reader: asyncio.StreamReader, report: _Reported) -> None:
    with contextlib.suppress(ConnectionError):  # a process may end at any time, also within a line
        while (line := await reader.readline()).endswith(b"\n"):
            report.add(json.loads(line))


def _cpu_times() -> dict[int, tuple[str, int]]:
    """Name and nanoseconds of each process, as the kernel reports them."""
    found = {}
    for part, pids in node_pids().items():
        for pid in pids:
            with contextlib.suppress(OSError):  # it has just ended
                name = part if pid == pids[0] else "worker"
                found[pid] = (name, round(Process.read(pid).cpu_s * 1e9))
    return found


def _join(
    answer: ProfileResponse, reports: list[_Reported], before: dict[int, tuple[str, int]]
) -> ProfileResponse:
    """Adds the CPU time that has no samples, so that each process's stacks sum up to its time."""
    by_pid = {report.pid: report for report in reports}
    for report in reports:
        if (native_ns := report.cpu_ns - report.stacks.total()) > 0:
            report.stacks["native", (_NATIVE,)] = native_ns
    # A process that is stopped, or whose native code keeps the GIL, cannot report.
    for pid, (name, now_ns) in _cpu_times().items():
        report = by_pid.setdefault(pid, _Reported(name, pid))
        silent_ns = now_ns - before.get(pid, ("", 0))[1] - report.cpu_ns
        if not report.is_whole and silent_ns > 0:
            report.stacks["unknown", (_SILENT,)] = silent_ns
    _fill(answer, sorted(by_pid.values(), key=lambda report: -report.stacks.total()))
    return answer


def _fill(answer: ProfileResponse, reports: list[_Reported]) -> None:
    ranked = sorted(
        ((used_ns, at, key) for at, r in enumerate(reports) for key, used_ns in r.stacks.items()),
        reverse=True,
    )
    for used_ns, at, key in ranked[_STACKS_MAX:]:
        reports[at].stacks[key[0], (_RARE,)] += used_ns
        reports[at].stacks[key] -= used_ns
    numbers: dict[_Frame, int] = {}
    for report in reports:
        cpu_s = report.stacks.total() / 1e9
        process = answer.processes.add(name=report.name, pid=report.pid, cpu_s=cpu_s)
        for (thread, stack), used_ns in (+report.stacks).most_common():
            frames = [numbers.setdefault(frame, len(numbers)) for frame in stack]
            process.stacks.add(thread=thread, frames=frames, cpu_s=used_ns / 1e9)
    for function, file, line in numbers:
        answer.frames.add(function=function, file=file, line=line)
