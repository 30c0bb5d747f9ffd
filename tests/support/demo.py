"""A demo cluster of real processes, started by the command and driven through its files."""

import contextlib
import dataclasses
import datetime
import functools
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlsplit

import quorepo
from quorepo.rpc.cli.demo import demo_folder as rpc_layout
from quorepo.rpc.cli.demo.demo_folder import provide_certificates
from quorepo.rpc.cli.status import status_document
from quorepo.rpc.client.options import make_options
from quorepo.v1 import cluster_pb2
from support import fronts, node_logs
from support.commands import run_quorepo
from support.peer_certificates import node_environment
from support.waiting import PATIENCE_S, eventually, listens

_PORTS_PER_NODE = 10
_PORTS_PER_PROCESS = 500


@dataclass
class DemoNode:
    """One node as `demo.json` describes it; `pid` follows restarts."""

    name: str
    pid: int
    argv: list[str]
    http: str
    grpc: str
    metrics: str
    data_dir: Path

    def alive(self) -> bool:
        try:
            stat = Path(f"/proc/{self.pid}/stat").read_text()
        except FileNotFoundError, ProcessLookupError:
            return False
        return stat.rpartition(")")[2].split()[0] != "Z"


class Demo:
    """`quorepo demo` in a subprocess. Use as a context manager."""

    def __init__(
        self, directory: Path, *options: str, nodes: int = 3, base_port: int | None = None
    ) -> None:
        self.directory = directory
        self._output_file = directory.parent / f"{directory.name}.out"
        self._count = nodes
        self._options = options
        self._restarted: dict[str, subprocess.Popen[bytes]] = {}
        self._prepared: set[str] = set()
        self._with_variables: set[str] = set()  # whose last start had some of a test
        self.base_port = base_port or free_base_port(nodes)
        self.nodes: dict[str, DemoNode] = {}
        self.token = ""
        self.wrapper: list[str] = []  # a command that runs the demo as its last arguments
        self.python = sys.executable  # that of another installation runs its release
        self.environment: dict[str, str] = {}  # more variables for every node

    def with_lfs_over_ssh(self) -> Self:
        """Makes the nodes offer `git-lfs-transfer`, as a configuration without the key does."""
        self.environment["QUOREPO_LISTEN__LFS_OVER_SSH"] = "true"
        return self

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        if failure:  # the demo does not find a node that is still starting, and `stop` would wait
            for process in self._restarted.values():
                process.terminate()
        self.stop()

    def start(self) -> None:
        with self._output_file.open("ab") as output:
            self.process = subprocess.Popen(
                [*self.wrapper, self.python, "-m", "quorepo", "demo", "--nodes", str(self._count),
                 "--data-dir", str(self.directory), "--base-port", str(self.base_port),
                 *self._options],
                stdout=output, stderr=subprocess.STDOUT, start_new_session=True,
                env={**node_environment(), **self.environment},
            )  # fmt: skip
        for pattern in (self._output_file.name, f"{self.directory.name}/logs/*", "*.restart.log"):
            node_logs.watch(self.directory.parent, pattern)
        description = self.directory / "demo.json"
        stale = description.stat().st_mtime_ns if description.exists() else 0

        def ready() -> bool:
            return description.exists() and description.stat().st_mtime_ns != stale

        eventually(lambda: ready() or self.process.poll() is not None, what="demo.json")
        assert self.process.poll() is None, self.output()
        content = json.loads(description.read_text())
        self.token = content["admin_token"]
        self.nodes = {
            node["name"]: DemoNode(**{**node, "data_dir": Path(node["data_dir"])})
            for node in content["nodes"]
        }
        if fronts.wanted():
            for name in self.nodes:
                fronts.check_serving(self, name)

    def stop(self) -> None:
        """Ctrl-C; everything must be gone afterwards, restarted nodes too."""
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
        self.process.wait(timeout=PATIENCE_S)
        for name in self._prepared & self._restarted.keys():  # the demo does not know of them
            self._restarted[name].terminate()
        for process in self._restarted.values():
            try:
                process.wait(timeout=PATIENCE_S)
            except subprocess.TimeoutExpired:
                process.terminate()  # one that has just begun to start
                raise
        self._restarted.clear()
        self._with_variables.clear()
        eventually(lambda: not any(n.alive() for n in self.nodes.values()), what="all nodes ended")
        node_logs.read()

    def output(self) -> str:
        return self._output_file.read_text()

    def kill(self, name: str) -> None:
        """kill -9 of the node's supervisor; returns once it and its children are gone."""
        node = self.nodes[name]
        restarted = self._restarted.get(name)
        if restarted is None or restarted.poll() is None:  # else it ended by itself
            kill_node(node.pid)
        if restarted is not None:
            self._restarted.pop(name).wait()
        eventually(lambda: not node.alive(), what=f"{name} ended")

    def restart(self, name: str, **environment: str) -> None:
        """Starts a killed node again by its argv, with these variables besides its environment."""
        node = self.nodes[name]
        former = self._restarted.pop(name, None)  # ended by itself, or by a signal
        if former is not None:
            former.wait(timeout=60)
        with (self.directory.parent / f"{name}.restart.log").open("ab") as log:
            process = subprocess.Popen(
                node.argv, stdout=log, stderr=subprocess.STDOUT, start_new_session=True, cwd="/",
                env={**node_environment(), **self.environment, **environment},
            )  # fmt: skip
        self._restarted[name] = process
        node.pid = process.pid
        self._with_variables -= {name}
        self._with_variables |= {name} if environment else set()

    def frozen(self, name: str) -> contextlib.AbstractContextManager[None]:
        """The node's core, edge and archiver stand still within the block."""
        return standing_still(_children(self.nodes[name].pid))

    def become_copy_of(self, other: Demo) -> None:
        """Kills the nodes, and gives them copies of the disks of `other`, which must not run."""
        for name, node in self.nodes.items():
            self.kill(name)
            shutil.rmtree(node.data_dir)
            shutil.copytree(other.nodes[name].data_dir, node.data_dir)

    def make_whole(self) -> None:
        """Undoes a test's kills, failpoints and refused disks, and forgets what restarts logged."""
        for name, node in self.nodes.items():
            is_refused = (node.data_dir / "wrong-disk").exists()
            if node.alive() and (is_refused or name in self._with_variables):
                self.kill(name)
            if is_refused:
                shutil.rmtree(node.data_dir)
            if not node.alive():
                self.restart(name)
        self.wait_until_whole()
        node_logs.read()
        for log in self.directory.parent.glob("*.restart.log"):
            log.write_bytes(b"")
        node_logs.read()  # notes that they are empty

    def wait_until_listening(self, name: str) -> None:
        """Waits for the node's HTTP port, which is much cheaper than polling with git."""
        address = urlsplit(self.nodes[name].http).netloc
        eventually(lambda: listens(address), what=f"{name} listens")

    def wait_until_serving(self, name: str) -> None:
        """A node's core may vote before its edge listens."""
        self.cli("node", "wait", name, node=name, timeout_s=2 * PATIENCE_S)

    def wait_until_whole(self) -> None:
        """Until every node serves and votes."""
        for name in self.nodes:
            eventually(
                functools.partial(self._is_whole, name),
                timeout_s=120, what=f"all nodes serve and vote, as {name} sees it",
            )  # fmt: skip

    def _is_whole(self, ask: str) -> bool:
        for node in self.nodes.values():  # much cheaper than a status
            assert listens(node.grpc), f"{node.name} does not listen"
        status = self.status(ask)
        parts = {node["name"]: (node["ready"], node["member"]) for node in status["nodes"]}
        return parts == dict.fromkeys(self.nodes, (True, "voter")) and all(
            group["leader"]
            and [one["votes"] for one in group["replicas"]] == [True] * len(self.nodes)
            for group in status["groups"]
        )

    def prepare(self, name: str, *knows: str) -> DemoNode:
        """One more node, with a certificate of the demo's CA: `restart` starts it, and it waits to
        be added. Needs ports: give the demo a `base_port` of `free_base_port` for all of them.
        `knows`: the nodes in its configuration; none: those that the demo began with."""
        layout = rpc_layout.prepare(self.directory, self._count, self.base_port)

        def node(name: str) -> rpc_layout.DemoNode:
            first_port = self.base_port + (int(name[1:]) - 1) * _PORTS_PER_NODE
            return rpc_layout.DemoNode(name, layout.root, first_port)

        extra = node(name)
        self._prepared.add(name)
        names = [node.name for node in (*layout.nodes, extra)]
        now = datetime.datetime.now(datetime.UTC)
        provide_certificates(layout.root / "secrets", names, now)
        known = [node(other) for other in knows] or layout.nodes
        text = rpc_layout._node_toml(extra, (*known, extra), create_on_push=True)
        extra.config.write_text(text)
        self.nodes[name] = DemoNode(
            name, 0, extra.argv, f"http://{extra.http}", extra.grpc,
            f"http://{extra.metrics}/metrics", extra.data_dir,
        )  # fmt: skip
        return self.nodes[name]

    def child_pid(self, name: str, module: str) -> int:
        """The "core" or the "edge" of a node; 0: there is none just now."""
        return next(iter(self.child_pids(name, module)), 0)

    def child_pids(self, name: str, module: str) -> list[int]:
        """All processes of one kind, such as "front"."""
        main = "storage.worker_template" if module == "template" else f"rpc.node.{module}_main"
        found = []
        for child in _children(self.nodes[name].pid):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it ended meanwhile
                arguments = Path(f"/proc/{child}/cmdline").read_bytes().split(b"\0")
                if f"quorepo.{main}".encode() in arguments:
                    found.append(child)
        return found

    def worker_pids(self, name: str) -> set[int]:
        """The workers of a node, whether or not its template has started them."""
        parents = _children(self.nodes[name].pid)
        found = set()
        for child in (child for parent in parents for child in _children(parent)):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it ended meanwhile
                if b"quorepo.storage.worker" in Path(f"/proc/{child}/cmdline").read_bytes():
                    found.add(child)
        return found

    def core_socket(self, name: str) -> Path:
        """The private socket on which a node's core answers its edge."""
        words = Path(f"/proc/{self.child_pid(name, 'core')}/cmdline").read_text().split("\0")
        return Path(words[words.index("--runtime-dir") + 1]) / "core.sock"

    def process_of(self, name: str) -> subprocess.Popen[bytes]:
        """The supervisor of a node that this test has started again."""
        return self._restarted[name]

    def url(self, name: str, path: str) -> str:
        parts = urlsplit(self.nodes[name].http)
        return f"http://admin:{self.token}@{parts.netloc}/{path}"

    def cli(
        self, *arguments: str, node: str | None = None, check: bool = True, timeout_s: float = 120
    ) -> subprocess.CompletedProcess[str]:
        """Runs the `quorepo` command against a node."""
        endpoint = next(iter(self.nodes.values())) if node is None else self.nodes[node]
        return run_quorepo(
            "--endpoint", endpoint.grpc, *arguments,
            environment={"QUOREPO_TOKEN": self.token}, check=check, timeout_s=timeout_s,
        )  # fmt: skip

    def status(self, node: str | None = None, timeout_s: float = 15.0) -> dict[str, Any]:
        """What `quorepo status -o json` prints. Tests poll it, so it starts no process."""
        endpoint = next(iter(self.nodes.values())) if node is None else self.nodes[node]
        options = make_options([endpoint.grpc], self.token, None, None, timeout_s, timeout_s)
        try:
            with quorepo.Client.with_options(dataclasses.replace(options, one_node=True)) as client:
                return status_document(client.call(cluster_pb2.GetStatusRequest()))
        except quorepo.errors.ApiError as error:
            raise AssertionError(f"no status from {endpoint.name}: {error}") from error

    def leader(self, group: int, ask: str | None = None) -> str:
        """The leader of a group as some living node knows it."""

        def probe() -> str:
            for name in [ask] if ask else list(self.nodes):
                if not self.nodes[name].alive():
                    continue
                try:
                    groups = self.status(name)["groups"]
                except AssertionError:
                    continue
                leader: str = next((g["leader"] for g in groups if g["group"] == group), "")
                if leader and self.nodes[leader].alive():
                    return leader
            return ""

        return eventually(probe, what=f"leader of group {group}")

    def follower(self, group: int) -> str:
        leader = self.leader(group)
        return next(name for name in self.nodes if name != leader)

    def metrics(self, name: str) -> str:
        with urllib.request.urlopen(self.nodes[name].metrics, timeout=PATIENCE_S) as response:
            return str(response.read().decode())


def _children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


@contextlib.contextmanager
def standing_still(pids: list[int]) -> Iterator[None]:
    """Stops the processes until the block ends."""
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):  # the others must still continue
                os.kill(pid, signal.SIGCONT)


def kill_node(supervisor: int) -> None:
    """kill -9. The core and the edge die a moment after their supervisor, and until then they
    answer and hold the ports and the data directory. So this waits for them too."""
    processes = [supervisor, *_children(supervisor)]
    os.kill(supervisor, signal.SIGKILL)
    eventually(lambda: all(map(has_ended, processes)), what="the end of the node's processes")


def has_ended(pid: int) -> bool:
    """Not by a pidfd, which conda-forge's Python lacks. A zombie's threads may still hold files."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return True
    return "State:\tZ" in status and "Threads:\t1\n" in status


@functools.cache
def _own_ports() -> Iterator[int]:
    """Base ports of a range that no other test process on this machine has, again and again."""
    with socket.socket(socket.AF_UNIX) as claim:
        for first in range(10_000, 32_000, _PORTS_PER_PROCESS):  # below the ephemeral range
            with contextlib.suppress(OSError):  # another process has it
                claim.bind(f"\0quorepo-test-ports-{first}")
                claim.detach()  # the kernel frees the name when this process ends
                last = first + _PORTS_PER_PROCESS - rpc_layout.NODES_MAX * _PORTS_PER_NODE
                return itertools.cycle(range(first, last, _PORTS_PER_NODE))
    raise AssertionError("other test processes have all ranges of ports")


def free_base_port(nodes: int) -> int:
    """A base port whose whole range nobody listens on, and that no other test is given."""
    for _ in range(_PORTS_PER_PROCESS):
        base = next(_own_ports())
        with contextlib.ExitStack() as stack:
            try:
                for port in range(base, base + nodes * _PORTS_PER_NODE):
                    listener = stack.enter_context(socket.socket())
                    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    listener.bind(("127.0.0.1", port))
            except OSError:
                continue
            for _ in range(nodes - 1):
                next(_own_ports())
            return base
    raise AssertionError("no free range of ports")
