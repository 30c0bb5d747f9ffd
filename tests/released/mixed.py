"""A demo cluster whose nodes run different programs."""

import functools
import os
import signal
from pathlib import Path
from typing import Any

from support.demo import Demo
from support.waiting import eventually, listens

import quorepo
from quorepo import errors
from released.program import Program


class MixedDemo(Demo):
    """All nodes begin with one program; `programs` says what each runs now.

    The nodes have the key of the cluster's CA, so that they make tokens with which others join.
    """

    def __init__(self, directory: Path, program: Program, *options: str, nodes: int = 3) -> None:
        super().__init__(directory, *options, nodes=nodes)
        self.settings = {
            "QUOREPO_CLUSTER__TLS__CA_KEY_FILE": str(directory / "secrets/ca.key"),
        }
        settings = [f"{name}={value}" for name, value in self.settings.items()]
        self.wrapper = ["env", *settings, *program.wrapper]
        self._first = program
        self.programs: dict[str, Program] = {}

    def start(self) -> None:
        super().start()
        self.programs = dict.fromkeys(self.nodes, self._first)
        self.wait_ready(*self.nodes)

    def start_node(self, name: str, program: Program | None = None) -> None:
        """Starts a node that ended, by the program that it had or by another one."""
        program = program or self.programs[name]
        node = self.nodes[name]
        node.argv = [str(program.python), *node.argv[1:]]
        self.restart(name, **program.environment, **self.settings)
        self.programs[name] = program

    def switch(self, name: str, program: Program) -> None:
        """As an operator does it: the node is told to end, and starts with the other program."""
        os.kill(self.nodes[name].pid, signal.SIGTERM)
        eventually(lambda: not self.nodes[name].alive(), what=f"{name} ended")
        self.start_node(name, program)
        self.wait_ready(name)

    def wait_ready(self, *names: str) -> None:
        for name in names:
            eventually(functools.partial(self._is_ready, name), what=f"{name} serves")
            assert self._tree_of(name) == self.programs[name].tree

    def _is_ready(self, name: str) -> bool:
        if not listens(self.nodes[name].grpc):  # much cheaper than a call and its retries
            return False
        with self.client(name, timeout_s=2) as client:
            try:
                nodes = client.cluster.status().nodes
            except errors.ApiError:
                return False
        return any(node.name == name and node.ready for node in nodes)

    def client(self, name: str, **options: Any) -> quorepo.Client:
        """Our client, for one node."""
        return quorepo.Client(self.nodes[name].grpc, token=self.token, **options)

    def levels(self, ask: str) -> tuple[int, dict[str, int]]:
        """The cluster's level and each node's, as a node tells them."""
        with self.client(ask) as client:
            status = client.cluster.status()
        return status.level, {node.name: node.level for node in status.nodes}

    def _tree_of(self, name: str) -> Path:
        """The tree whose quorepo the node's core imports."""
        environment = Path(f"/proc/{self.child_pid(name, 'core')}/environ").read_bytes()
        variables = dict(pair.split(b"=", 1) for pair in environment.split(b"\0") if pair)
        return Path(os.fsdecode(variables[b"PYTHONPATH"]).partition(":")[0])
