"""The parent of a node's processes: starts them, restarts what dies or hangs, stops them in order.

It also decides the node's exit code. It imports nothing heavy and touches no data, so that it has
no reason to die itself.

If it is killed nevertheless, the kernel kills its children instantly (`process.die_with_parent`);
it never asks for the same from its own parent: a node outlives the shell or the demo that started
it.
"""

import asyncio
import contextlib
import dataclasses
import logging
import math
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from quorepo.rpc.node.child_watch import ChildWatch
from quorepo.rpc.node.systemd import feed_watchdog, notify
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import FatalError
from quorepo.storage.processes.heartbeat import HEARTBEAT_VARIABLE
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.process import (
    EXIT_OK,
    LISTENING_VARIABLE,
    PARENT_VARIABLE,
    REPORTS_VARIABLE,
    RESTART_OTHERS_SIGNAL,
)
from quorepo.storage.processes.tasks import log_failure
from quorepo.storage.workers.forked_process import WORKER_VARIABLES

log = logging.getLogger(__name__)

_NEVER_RESTARTED = frozenset({FatalError.EXIT_IO_ERROR, FatalError.EXIT_CONFIG})
# These ends do not show that a start cannot succeed. On a full disk the edge still serves.
_NO_FAILED_START = frozenset({EXIT_OK, FatalError.EXIT_NO_SPACE, -signal.SIGKILL, -signal.SIGTERM})
_REAP_AGAIN_S = 0.1
RESTART = -1  # no exit code: the runtime files were deleted, and the children have stopped
# glibc gives threads up to eight heaps for each core, and each heap keeps the memory of the largest
# buffers that it ever had. With a tier, a node grew by half a GiB in half an hour on two cores.
_FEW_ARENAS = {"MALLOC_ARENA_MAX": "2"}
_REAP_WAIT_S = 0.2  # for a killed process, which a hung network file system can hold for ever
_TURN_CPU_S_MAX = 600.0  # of the edge or a front; all its clients have long given up
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


@dataclasses.dataclass(frozen=True, slots=True)
class ChildSpec:
    """Describes a child process that the supervisor starts and keeps running."""

    name: str
    argv: tuple[str, ...]
    descriptors: tuple[int, ...] = ()  # that it inherits
    expendable: bool = False  # the node neither ends with it nor waits for it
    finish_s: float = 0.0  # how long it may continue with its work after SIGTERM, before it ends
    reports_disk_errors: bool = False  # even if it is expendable
    turn_cpu_s_max: float = math.inf  # a longer turn of its event loop counts as an endless loop
    variables: tuple[str, ...] | None = None  # the only ones that it inherits; None: all
    socket: Path | None = None  # through which the others call it, once it listens


@dataclasses.dataclass(frozen=True, slots=True)
class RestartPolicy:
    """The supervisor's backoff before it restarts a child, and its timeout for a graceful stop."""

    backoff_s_min: float = 0.1
    backoff_s_max: float = 5.0
    healthy_after_s: float = (
        10.0  # a process that ran this long starts again with the smallest wait
    )
    stop_timeout_s: float = 15.0  # for one process to end after SIGTERM, then SIGKILL
    failed_starts_max: int = 5  # of a process that was never healthy; then the node ends
    files_interval_s: float = 2.0  # between two checks of the runtime files

    def next_backoff_s(self, previous_s: float, ran_s: float) -> float:
        """Returns the wait before restarting a process that ran for `ran_s`. `previous_s` is the
        previous wait, or 0 if there was none."""
        if ran_s >= self.healthy_after_s or previous_s == 0:
            return self.backoff_s_min
        return min(previous_s * 2, self.backoff_s_max)


class ErrorWatch(Protocol):
    """The interface through which the supervisor handles its children's I/O errors.

    `reading` and `writing` are the ends of a pipe. A child reports an error there with
    `process.report_io_error`, and `settle` reads and handles the reports.
    """

    reading: int
    writing: int

    async def settle(self, stop_requested: asyncio.Event) -> None:
        """Reads and handles the I/O errors that the node's child processes have reported.

        The node does not end before this returns.
        """


def node_children(
    config: Path, runtime_dir: Path, changes: int, edge_finish_s: float = 0.0, fronts: int = 0
) -> tuple[ChildSpec, ...]:
    """Returns a node's child processes in the order of their start; they stop in reverse.

    `changes` is the descriptor of a file that the processes share (cluster/state/changes.py).
    """
    arguments = (
        *("--config", str(config), "--runtime-dir", str(runtime_dir)),
        *("--changes-fd", str(changes)),
    )

    def child(name: str, *more: str) -> ChildSpec:
        # -P: nothing in the working directory may shadow a module.
        module = f"quorepo.rpc.node.{name}_main"
        argv = (sys.executable, "-P", "-m", module, *arguments, *more)
        turn_cpu_s_max = math.inf if name == "core" else _TURN_CPU_S_MAX
        return ChildSpec(name, argv, (changes,), turn_cpu_s_max=turn_cpu_s_max)

    def front(name: str) -> ChildSpec:
        spec = child("front", *count, "--name", name)
        return dataclasses.replace(spec, name=name, expendable=True, reports_disk_errors=True)

    count = ("--fronts", str(fronts)) if fronts else ()
    edge = dataclasses.replace(child("edge", *count), finish_s=edge_finish_s)
    template = ChildSpec(
        "template",
        (sys.executable, "-P", "-m", "quorepo.storage.worker_template"),
        expendable=True,
        variables=WORKER_VARIABLES,
    )
    core = dataclasses.replace(child("core"), socket=runtime_dir / "core.sock")
    return (template, core, *(front(f"front-{n + 1}") for n in range(fronts)), edge)


def archiver_child(config: Path, runtime_dir: Path) -> ChildSpec:
    """Describes the archiver process, which runs only with a backup.url or a tier.url."""
    module = "quorepo.rpc.node.archiver_main"
    arguments = ("--config", str(config), "--runtime-dir", str(runtime_dir))
    return ChildSpec("archiver", (sys.executable, "-P", "-m", module, *arguments), expendable=True)


class Supervisor:
    """Keeps a node's processes running until it is told to stop, or one fails permanently."""

    def __init__(
        self,
        children: Sequence[ChildSpec],
        policy: RestartPolicy | None = None,
        watch: ErrorWatch | None = None,
        stops_on_hangup: bool = False,
        runtime_file: Path | None = None,
    ) -> None:
        """Creates a supervisor. SIGHUP reloads the children's files, unless `stops_on_hangup`.

        If `runtime_file` or a child's socket is gone, the children cannot open new connections to
        each other. The supervisor then stops them all, and `run` returns `RESTART`.
        """
        self._runtime_file = runtime_file
        self._stops_on_hangup = stops_on_hangup
        self._listening_since: dict[str, float] = {}  # by child, in the loop's time
        self._children = tuple(children)
        self._policy = policy or RestartPolicy()
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._stopping = asyncio.Event()
        self._stop_requested = asyncio.Event()
        self._kill_now = asyncio.Event()
        self._watch = watch
        self._settling: asyncio.Task[None] | None = None
        self._exit_code = EXIT_OK
        self._starting = 0  # processes whose ids are not known yet

    async def run(self) -> int:
        """Starts the node's processes, and returns the node's exit code once all have ended.

        Must run on the main thread: the kernel ties a child's life to the thread that started it.
        """
        loop = asyncio.get_running_loop()
        for number in _STOP_SIGNALS:
            loop.add_signal_handler(number, self.stop)
        loop.add_signal_handler(signal.SIGHUP, self._hang_up)
        loop.add_signal_handler(RESTART_OTHERS_SIGNAL, self._restart_others)
        if os.getpid() == 1:
            loop.add_signal_handler(signal.SIGCHLD, self._reap_orphans)
            self._reap_orphans()
        if self._watch is not None:
            loop.add_reader(self._watch.reading, self._give_up, self._watch)
        watchdog = asyncio.create_task(feed_watchdog())
        files = asyncio.create_task(self._watch_files())
        log_failure(files, "watch the runtime files")
        keepers = {spec.name: asyncio.create_task(self._keep(spec)) for spec in self._children}
        try:
            stopping = asyncio.create_task(self._stopping.wait())
            await asyncio.wait((stopping, *keepers.values()), return_when=asyncio.FIRST_COMPLETED)
            self._stopping.set()
            # After STOPPING, systemd kills the node within TimeoutStopSec and restarts it. That
            # would forget a disk error that is not recorded yet.
            if self._settling is not None:
                notify("STATUS=out of service after an I/O error")
            elif self._exit_code == RESTART:
                notify("STATUS=restarting its processes")
            else:
                notify("STOPPING=1", "STATUS=")
            for spec in reversed(self._children):
                await self._end(spec)
                if not spec.expendable:
                    await keepers[spec.name]
            await asyncio.wait(keepers.values(), timeout=_REAP_WAIT_S)
            if self._settling is not None:
                await self._settling
        finally:
            watchdog.cancel()
            files.cancel()
            self._kill_all()
            for number in (*_STOP_SIGNALS, signal.SIGHUP, RESTART_OTHERS_SIGNAL):
                loop.remove_signal_handler(number)
        return self._exit_code

    def stop(self) -> None:
        """Begins a graceful shutdown; a second call kills the processes."""
        if self._exit_code == RESTART:
            self._exit_code = EXIT_OK
        elif self._stopping.is_set():
            self._kill_now.set()
        self._stopping.set()
        self._stop_requested.set()

    async def _watch_files(self) -> None:
        """Restarts the children once a cleanup of the temporary folder has taken their files."""
        missing_before: set[tuple[Path, float]] = set()
        while not self._stopping.is_set():
            missing = {
                (spec.socket, self._listening_since[spec.name])
                for spec in self._children
                if spec.socket
                and spec.name in self._listening_since
                and not exists(spec.socket, on_error=False)
            }
            # Twice in one run of the child, because it removes its socket just before it exits.
            if self._has_lost_files() or missing & missing_before:
                self._restart_all()
            missing_before = missing
            await self._pause(self._policy.files_interval_s)

    def _has_lost_files(self) -> bool:
        return self._runtime_file is not None and not exists(self._runtime_file, on_error=False)

    def _restart_all(self) -> None:
        log.error("runtime files were deleted, restarting; exclude them from cleanups")
        self._exit_code = RESTART
        self._stopping.set()

    def _hang_up(self) -> None:
        if self._stops_on_hangup:
            log.info("got SIGHUP on a terminal, stopping")
            if not self._stop_requested.is_set():  # the shell and the kernel each send one
                self.stop()
            return
        log.info("got SIGHUP, reloading")
        for name in self._listening_since:  # the signal would kill a child that is still starting
            with contextlib.suppress(ProcessLookupError):
                self._processes[name].send_signal(signal.SIGHUP)

    def _restart_others(self) -> None:
        """Kills the processes that have cached a state which the core has repaired."""
        log.info("restarting the other processes after a repair")
        for name, process in self._processes.items():
            if name not in ("core", "template") and process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()

    def _give_up(self, watch: ErrorWatch) -> None:
        """Kills all processes after an I/O error, even during a stop, so that none writes more."""
        asyncio.get_running_loop().remove_reader(watch.reading)
        self._exit_code = FatalError.EXIT_IO_ERROR
        self._stopping.set()
        self._kill_now.set()
        self._kill_all()
        self._settling = asyncio.create_task(watch.settle(self._stop_requested))

    async def _keep(self, spec: ChildSpec) -> None:
        loop = asyncio.get_running_loop()
        backoff_s, failed_starts, was_healthy = 0.0, 0, False
        while not self._stopping.is_set():
            started = loop.time()
            try:
                code, listened_s = await self._run_once(spec)
            except OSError as error:
                if not spec.expendable:
                    raise
                log.error("process did not start", extra=fields(child=spec.name, error=str(error)))
                await self._pause(self._policy.backoff_s_max)
                continue
            if self._stopping.is_set():
                return
            if self._has_lost_files():
                self._restart_all()
                return
            was_healthy |= listened_s >= self._policy.healthy_after_s
            # A client has asked for an unreadable block. The core must stay up to repair the file.
            met_bad_block = code == -signal.SIGBUS and listened_s > 0
            failed_starts += not (was_healthy or met_bad_block or code in _NO_FAILED_START)
            cannot_start = failed_starts >= self._policy.failed_starts_max
            if (code in _NEVER_RESTARTED or cannot_start) and not spec.expendable:
                log.error("process gave up", extra=fields(child=spec.name, exit_code=code))
                self._exit_code = code if code in _NEVER_RESTARTED else FatalError.EXIT_BUG
                self._stopping.set()
                return
            backoff_s = self._policy.next_backoff_s(backoff_s, loop.time() - started)
            log.warning(
                "process ended, restarting",
                extra=fields(child=spec.name, ended=_describe(code), backoff_s=backoff_s),
            )
            await self._pause(backoff_s)

    async def _run_once(self, spec: ChildSpec) -> tuple[int, float]:
        """Runs a child until it ends. Returns its exit code, and the seconds that it listened."""
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as stack:
            reading, writing = os.pipe()
            stack.callback(os.close, reading)
            stack.callback(os.close, writing)
            watch = ChildWatch(spec.name, spec.turn_cpu_s_max)
            stack.callback(watch.close)

            process = await self._start(spec, writing, watch.writing)
            loop.add_reader(reading, self._note_listening, spec, reading)
            stack.callback(loop.remove_reader, reading)
            watching = asyncio.create_task(watch.run(process, self._stopping))
            log_failure(watching, "watch a process")
            stack.callback(watching.cancel)

            if self._stopping.is_set():  # told to stop while the process was being started
                await self._end(spec)
            code = await process.wait()
            return code, loop.time() - self._listening_since.pop(spec.name, loop.time())

    def _note_listening(self, spec: ChildSpec, pipe: int) -> None:
        os.read(pipe, 1)
        self._listening_since[spec.name] = asyncio.get_running_loop().time()
        needed = {each.name for each in self._children if not each.expendable}
        if needed <= self._listening_since.keys() and not self._stopping.is_set():
            notify("READY=1", "STATUS=listening")

    async def _pause(self, pause_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stopping.wait(), pause_s)

    def _reap_orphans(self) -> None:
        """Reaps the zombies that process 1 of a container inherits, such as a killed
        template's workers."""
        while True:
            try:
                ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            except ChildProcessError:
                return
            if ended is None:
                return
            own = {process.pid for process in self._processes.values()}
            if self._starting or ended.si_pid in own:  # asyncio asks for these, and must find them
                asyncio.get_running_loop().call_later(_REAP_AGAIN_S, self._reap_orphans)
                return
            os.waitpid(ended.si_pid, os.WNOHANG)

    async def _start(
        self, spec: ChildSpec, listening: int, heartbeat: int
    ) -> asyncio.subprocess.Process:
        names = os.environ if spec.variables is None else os.environ.keys() & spec.variables
        environment = _FEW_ARENAS | {name: os.environ[name] for name in names}
        environment[PARENT_VARIABLE] = str(os.getpid())
        environment[LISTENING_VARIABLE] = str(listening)
        environment[HEARTBEAT_VARIABLE] = str(heartbeat)
        descriptors = (*spec.descriptors, listening, heartbeat)
        if self._watch is not None and (spec.reports_disk_errors or not spec.expendable):
            environment[REPORTS_VARIABLE] = str(self._watch.writing)
            descriptors += (self._watch.writing,)
        self._starting += 1
        try:
            process = await asyncio.create_subprocess_exec(
                *spec.argv,
                stdin=asyncio.subprocess.DEVNULL,
                env=environment,
                pass_fds=descriptors,
            )
            self._processes[spec.name] = process
        finally:
            self._starting -= 1
        log.info("process started", extra=fields(child=spec.name, pid=process.pid))
        return process

    async def _end(self, spec: ChildSpec) -> None:
        process = self._processes.get(spec.name)
        if process is None or process.returncode is not None:
            return
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(signal.SIGKILL if spec.expendable else signal.SIGTERM)
        if spec.expendable:
            return
        ended = asyncio.create_task(process.wait())
        hurry = asyncio.create_task(self._kill_now.wait())
        await asyncio.wait(
            (ended, hurry),
            timeout=spec.finish_s + self._policy.stop_timeout_s,
            return_when=asyncio.FIRST_COMPLETED,
        )
        hurry.cancel()
        if not ended.done():
            log.warning("process did not exit in time, killing", extra=fields(child=spec.name))
            with contextlib.suppress(ProcessLookupError):
                process.kill()
        await ended

    def _kill_all(self) -> None:
        for process in self._processes.values():
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()


def _describe(code: int) -> str:
    if code < 0:
        return f"killed by {signal.Signals(-code).name}"
    return f"exit code {code}"
