"""Starts the nodes of a demo, waits until they serve, watches them, and stops all of them.

Each node runs in its own POSIX session, so that a Ctrl-C reaches the demo alone, which then stops
the nodes in order. A node that ends is reported and never started again: killing a node is what the
demo is for. A node that a user started again by hand is found by its pid file and stopped too.
"""

import asyncio
import contextlib
import fcntl
import os
import signal
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from quorepo import aio, errors
from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.node_phase import NodePhase
from quorepo.rpc.cli.demo.demo_folder import DemoLayout, DemoNode
from quorepo.rpc.cli.demo.guide import guide, majority_hint
from quorepo.rpc.client.options import ClientOptions
from quorepo.rpc.config.config_types import split_address
from quorepo.rpc.node.pid_file import RunningNode, find_running
from quorepo.storage.errors import ConfigError, Unavailable
from quorepo.v1 import cluster_pb2

READY_WAIT_S = 180.0  # a few seconds are normal, but a busy machine can need over a minute
_STOP_WAIT_S = 40.0  # two processes of a node may take 15 s each
_STATUS_WAIT_S = 15.0  # the node first waits for members that do not answer
_POLL_INTERVAL_S = 0.1
_LOG_TAIL_LINES = 15
_LOG_LINE_CHARACTERS_MAX = 500  # a traceback is one line
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

Say = Callable[[str], None]


def run_demo(
    layout: DemoLayout, say: Say, restore: Callable[[DemoLayout], None] | None = None
) -> int:
    """Runs the demo in the foreground until it is told to stop.

    Args:
        restore: Fills the first node's data directory; the other nodes then join that node.

    Returns:
        0 when it was told to stop.

    Raises:
        ConfigError: ports are taken, or the demo or a node of it is running; nothing was started.
        Unavailable: the nodes did not become ready; all were stopped again.
    """
    with _lock(layout.root):
        _refuse_running(layout.nodes)  # before the `try`: running nodes must keep their files
        layout.json_path.unlink(missing_ok=True)
        try:
            check_ports_free(layout.nodes)
            if restore is not None:
                restore(layout)
            asyncio.run(_Demo(layout, say, is_restored=restore is not None).run())
        finally:
            layout.json_path.unlink(missing_ok=True)  # its process ids mean nothing any more
            if layout.ephemeral:
                layout.remove_data()
    return 0


def check_ports_free(nodes: Sequence[DemoNode]) -> None:
    """Raises ConfigError if a port that a demo node needs is already in use."""
    taken = [
        f"{address} ({what} of {node.name})"
        for node in nodes
        for what, address in node.addresses
        if _is_taken(address)
    ]
    if taken:
        more = f" and {len(taken) - 1} more" if len(taken) > 1 else ""
        other = " and --data-dir" if nodes[0].data_dir.exists() else ""
        raise ConfigError(
            f"already in use: {taken[0]}{more}; nothing was started",
            next_step=f"stop what listens there, or choose another --base-port{other}",
        )


def _refuse_running(nodes: Sequence[DemoNode]) -> None:
    running = [(node, found) for node in nodes if (found := find_running(node.pid_file))]
    if running:
        who = ", ".join(f"{node.name} (process {found.pid})" for node, found in running)
        pids = " ".join(str(found.pid) for _node, found in running)
        raise ConfigError(
            f"nodes of this demo are already running: {who}; nothing was started",
            next_step=f"kill {pids}",
        )


def _is_taken(address: str) -> bool:
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind(split_address(address))
        except OSError:
            return True
    return False


def _listens(address: str) -> bool:
    with socket.socket() as caller:
        caller.settimeout(_POLL_INTERVAL_S)
        return caller.connect_ex(split_address(address)) == 0


@contextlib.contextmanager
def _lock(root: Path) -> Iterator[None]:
    descriptor = os.open(root / "run" / "demo.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ConfigError(
                f"another demo runs on {str(root)!r}; nothing was started",
                next_step="stop it or choose another --data-dir and --base-port",
            ) from None
        yield
    finally:
        os.close(descriptor)


class _Demo:
    def __init__(self, layout: DemoLayout, say: Say, *, is_restored: bool) -> None:
        self._is_restored = is_restored
        self._layout = layout
        self._say = say
        self._stop = asyncio.Event()
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._watchers: list[asyncio.Task[None]] = []

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        for number in _STOP_SIGNALS:
            loop.add_signal_handler(number, self._on_stop_signal)
        started = time.monotonic()
        try:
            for node in self._layout.nodes:
                await self._start(node)
            problem = await self._wait_ready()
            if problem is None:
                return
            if problem:
                raise Unavailable(f"node {problem}")
            pids = [self._processes[node.name].pid for node in self._layout.nodes]
            status = await self._status(self._layout.nodes[0])
            self._layout.write_json(pids)
            self._say(self._guide(status, pids, time.monotonic() - started))
            self._watchers = [
                asyncio.create_task(self._report_end(node)) for node in self._layout.nodes
            ]
            await self._stop.wait()
        finally:
            for watcher in self._watchers:
                watcher.cancel()
            await self._stop_nodes()

    def _on_stop_signal(self) -> None:
        """Begins an orderly stop at the first signal, and kills the nodes at the next."""
        if self._stop.is_set():
            for process in self._processes.values():
                if process.returncode is None:
                    with contextlib.suppress(ProcessLookupError):
                        process.kill()
        self._stop.set()

    async def _start(self, node: DemoNode) -> None:
        with node.log.open("ab") as log:
            self._processes[node.name] = await asyncio.create_subprocess_exec(
                *node.argv,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    async def _wait_ready(self) -> str | None:
        """Waits until all nodes are ready. Returns "" or what went wrong; None if told to stop."""
        self._say(f"quorepo demo: starting {len(self._layout.nodes)} node(s) …")
        stopped = self._stopped_spares()
        if len(stopped) >= len(self._layout.nodes):
            self._say(majority_hint(stopped))
        waits = {asyncio.create_task(self._until_ready(node)): node for node in self._layout.nodes}
        stop = asyncio.create_task(self._stop.wait())
        deadline = time.monotonic() + READY_WAIT_S
        waiting: set[asyncio.Task[str]] = set(waits)
        try:
            while waiting:
                done, _pending = await asyncio.wait(
                    (stop, *waiting),
                    # Copying restored data to the other nodes can take any time.
                    timeout=None if self._is_restored else max(0.0, deadline - time.monotonic()),
                    return_when=asyncio.FIRST_COMPLETED,
                )
                if stop in done:
                    return None
                for task in waiting & done:
                    if problem := task.result():
                        return problem
                if not done:
                    late = waits[next(iter(waiting))]
                    return f"{late.name!r} was not ready after {READY_WAIT_S:g} s{_tail(late)}"
                waiting -= done
            return ""
        finally:
            for unfinished in (stop, *waits):
                unfinished.cancel()
            await asyncio.gather(stop, *waits, return_exceptions=True)

    async def _until_ready(self, node: DemoNode) -> str:
        """Waits until the node is ready and returns "", or returns why it never will be."""
        process = self._processes[node.name]
        while process.returncode is None:
            # Calls to a closed port would take a fifth of the CPU time that the nodes start with.
            if _listens(node.grpc) and await self._is_ready(node):
                return ""
            await asyncio.sleep(_POLL_INTERVAL_S)
        how = _how(process.returncode)
        return f"{node.name!r} ended with {how} before it was ready{_tail(node)}"

    async def _is_ready(self, node: DemoNode) -> bool:
        # A new client each time: an old one would wait longer and longer before it connects.
        async with self._client(node) as client:
            serves = await client.serves()
        if serves and (not self._is_restored or await self._sees_all_vote(node)):
            return True
        return await self._is_drained(node)

    async def _sees_all_vote(self, node: DemoNode) -> bool:
        groups = (await self._status(node, this_node_only=True)).groups
        voters = {sum(replica.votes for replica in group.replicas) for group in groups}
        return voters == {len(self._layout.nodes)}

    async def _is_drained(self, node: DemoNode) -> bool:
        """Returns whether a node is drained, which outlasts a restart: it serves only clones."""
        status = await self._status(node, this_node_only=True)
        return any(found.phase == NodePhase.DRAINED for found in status.nodes)

    async def _status(
        self, node: DemoNode, *, this_node_only: bool = False
    ) -> cluster_pb2.GetStatusResponse:
        """The cluster as a node sees it; empty when the node does not answer."""
        request = cluster_pb2.GetStatusRequest(this_node_only=this_node_only)
        async with self._client(node) as client:
            with contextlib.suppress(errors.ApiError):
                status: cluster_pb2.GetStatusResponse = await client.call(request)
                return status
        return cluster_pb2.GetStatusResponse()

    def _client(self, node: DemoNode) -> aio.Client:
        """A client without TLS, whatever the environment says."""
        options = ClientOptions(
            endpoints=(node.grpc,),
            ca_pem=None,
            timeout_s=_STATUS_WAIT_S,
            attempt_timeout_s=_STATUS_WAIT_S,
            token=self._layout.admin_token,
        )
        return aio.Client.with_options(options)

    def _stopped_spares(self) -> list[DemoNode]:
        """The nodes that the user once started by hand and that are not running now."""
        ran = [node for node in self._layout.spares if node.data_dir.exists()]
        return [node for node in ran if find_running(node.pid_file) is None]

    def _guide(
        self, status: cluster_pb2.GetStatusResponse, pids: Sequence[int], seconds: float
    ) -> str:
        leader = next((g.leader for g in status.groups if g.group == GROUP_STORAGE), "")
        members = {replica.node for group in status.groups for replica in group.replicas}
        added = members | {node.name for node in status.nodes if node.member == "removed"}
        stopped = [node for node in self._stopped_spares() if node.name in members]
        return guide(self._layout, pids, leader, seconds, added=added, stopped=stopped)

    async def _report_end(self, node: DemoNode) -> None:
        process = self._processes[node.name]
        code = await process.wait()
        self._say(
            f"quorepo demo: node {node.name} (process {process.pid}) ended with {_how(code)}; "
            f"its log: {node.log}"
        )

    async def _stop_nodes(self) -> None:
        if not self._processes:
            return
        self._say("quorepo demo: stopping …")
        ends = []
        for node in self._layout.nodes:
            process = self._processes.get(node.name)
            if process is not None and process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    process.terminate()
                ends.append(asyncio.create_task(_end_of_child(process)))
            elif (again := find_running(node.pid_file)) is not None:
                again.send(signal.SIGTERM)
                ends.append(asyncio.create_task(_end_of(again)))
        if ends:
            await asyncio.wait(ends)
        self._say("quorepo demo: all nodes stopped")


async def _end_of_child(process: asyncio.subprocess.Process) -> None:
    try:
        async with asyncio.timeout(_STOP_WAIT_S):
            await process.wait()
    except TimeoutError:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _end_of(node: RunningNode) -> None:
    """Waits for the exit of a node that is not our child process, and kills it after a timeout."""
    deadline = time.monotonic() + _STOP_WAIT_S
    while node.is_alive():
        if time.monotonic() > deadline:
            node.send(signal.SIGKILL)
        await asyncio.sleep(_POLL_INTERVAL_S)


def _how(code: int) -> str:
    return signal.Signals(-code).name if code < 0 else f"exit code {code}"


def _tail(node: DemoNode) -> str:
    lines = node.log.read_text(encoding="utf-8", errors="replace").splitlines()
    tail = "\n".join(f"  {line[:_LOG_LINE_CHARACTERS_MAX]}" for line in lines[-_LOG_TAIL_LINES:])
    return f"; all nodes were stopped; {node.log} ends with:\n{tail}"
