"""Nodes for tests of cluster/repair/: real states and replicas, without Raft, network or threads.

A test that uses them takes the decorator `in_virtual_time`, so its `asyncio.sleep` takes no time.
"""

import asyncio
import contextlib
import functools
import time
from concurrent.futures import Future
from types import SimpleNamespace

import grpc

from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.raft.entries import COMMAND, encode_entry
from quorepo.cluster.repair.peers import Peers
from quorepo.cluster.repair.recount import Recounts
from quorepo.cluster.repair.replica import Replica
from quorepo.cluster.state.generations import install
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.tables import SUMS_VERSION
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.core_pb2 import CoreNodeVerification, CoreStatus
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import QuorepoError, Unavailable
from quorepo.version import __version__
from support.state.state_log import Log, RecordingFiles, transaction, update
from support.state.wrong_rows import change_rows
from support.virtual_time import run_in_virtual_time

CLUSTER_ID = "ours"
APPLIED = 3  # of the 5 entries in each node's log

_HANG_S = 1800


def _monotonic():
    loop = asyncio._get_running_loop()
    return 10_000 + (0 if loop is None else loop.time())


# Stands for the module `time` in the code under test.
CLOCK = SimpleNamespace(monotonic=_monotonic, time=time.time, time_ns=time.time_ns)


def in_virtual_time(test):
    """Runs an asynchronous test under a clock that jumps, with tasks in place of threads."""

    async def call(function, *arguments):
        return function(*arguments)

    async def run(arguments):
        loop = asyncio.get_running_loop()
        loop.run_in_executor = lambda _, *work: loop.create_task(call(*work))
        async with asyncio.timeout(_HANG_S):
            await test(**arguments)

    return functools.wraps(test)(lambda **arguments: run_in_virtual_time(run(arguments)))


@contextlib.asynccontextmanager
async def running(*coroutines):
    """Runs background work during the block, which fails if the work does."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(one) for one in coroutines]
        yield
        for task in tasks:
            task.cancel()


def configuration(voters, learners=""):
    return log_pb2.Configuration(
        replicas=[
            {"node": name, "peer_address": f"{name}.invalid:1", "votes": name in voters}
            for name in voters + learners
        ]
    )


class Network:
    """Takes the place of `PeerClients`. A member that a test has not described does not answer."""

    def __init__(self):
        self.statuses = {}
        self.recounts = {}  # the `Recounts` of the members that take part
        self.asked = []  # a name for each request of a status

    def report(self, name, **state):
        """Makes a member answer as a serving voter; by default with a sound state of group 1."""
        sound = {"confirmed": True, "sums_version": SUMS_VERSION, "applied_index": APPLIED}
        status = CoreStatus(
            node=name, cluster_id=CLUSTER_ID, version=__version__, phase=NodePhase.SERVING
        )
        status.groups.add(group=1, replicas=[{"node": one, "votes": True} for one in "abc"])
        status.condition.states.add(group=1, **sound | state)
        self.statuses[name] = status
        return status

    def peers_of(self, node):
        others = [PeerAddress(name, f"{name}.invalid:1") for name in "abcd" if name != node]
        return Peers(CLUSTER_ID, self, lambda: others)

    async def status(self, other, request, timeout_s):
        self.asked.append(other.node)
        if other.node not in self.statuses:
            raise _rpc_error("no answer")
        return self.statuses[other.node]

    async def verify(self, other, request, timeout_s):
        if other.node not in self.recounts:
            return CoreNodeVerification()  # as from a release without recounts
        try:
            answer = await self.recounts[other.node].take_step(request.recount)
        except QuorepoError as error:
            raise _rpc_error(error.message) from error
        return CoreNodeVerification(recount=answer)


def _rpc_error(details):
    metadata = grpc.aio.Metadata()
    return grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, metadata, metadata, details)


class Downloads:
    """Takes the place of `SnapshotReceiver` and `SnapshotDownload`."""

    def __init__(self):
        self.attempts = []  # the sources' names in their order, and the lowest index
        self.failing = ""  # the names of the sources that give no snapshot

    @contextlib.asynccontextmanager
    async def staged(self, group, sources, index_min):
        self.attempts.append(("".join(source.node for source in sources), index_min))
        if sources[0].node in self.failing:
            raise Unavailable("no snapshot")
        yield

    async def cancel(self, group): ...

    def persistent_error(self, group):
        return ""


class _Apply:
    """Takes the place of `ApplyThread`."""

    def __init__(self):
        self.halts = set()
        self.error = None

    def halt(self, group, reason):
        self.halts.add(reason)

    def release(self, group, reason):
        self.halts.discard(reason)

    def failure(self, group):
        return self.error

    def retry(self, group):
        self.error = None

    def on_change(self): ...


class _Raft:
    """Takes the place of `RaftHost`, and of its group."""

    def __init__(self, entries):
        self.configuration = configuration("abc")
        self.commit_index = len(entries)
        self.elections = SimpleNamespace()
        self.log = self
        self._records = [
            (encode_entry(COMMAND, one.time_ms, one.data), one.index, one.term) for one in entries
        ]

    def status(self, group):
        return self

    def run_on(self, group, function):
        future = Future()
        future.set_result(function(self))
        return future

    def read(self, first, stop, size_bytes):
        """Returns at most one entry, as if each were large."""
        return self._records[first - 1 : stop - 1][:1]


class Node:
    """One of the voters a, b and c, with a confirmed state. Entry N creates `refs/tags/N`."""

    def __init__(self, name, folder, network, group=1):
        self.name = name
        self.log = Log(group)
        for index in range(1, 6):
            self.log.command(transaction(update(f"refs/tags/{index}", index)))

        self.layout = GroupLayout(folder, group)
        self.layout.create()
        self._stores = {group: StateStore.open(self.layout)}
        self.apply_up_to(APPLIED)

        self.raft = _Raft(self.log.entries)
        self.apply = _Apply()
        self.downloads = Downloads()
        self.peers = network.peers_of(name)
        disk = SimpleNamespace(layouts={group: self.layout}, stores=self._stores)
        self.replica = Replica(group, disk, asyncio.Lock(), self.raft, self.apply)
        self.recounts = network.recounts[name] = Recounts(name, self.replica, self.peers)

    @property
    def store(self):
        return self._stores[self.layout.group]

    def apply_up_to(self, index):
        for entry in self.log.entries[self.store.applied_index : index]:
            self.store.apply_batch([entry], RecordingFiles())

    def spoil_refs(self):
        """Changes rows, but not their sums."""
        change_rows(self.store.path, "UPDATE refs SET oid = zeroblob(20)")

    def replace_state(self, origin):
        """Installs a copy of the state as the next generation, as a snapshot does."""
        copy = self.layout.state_dir / "copy"
        self.store.copy_to(copy)
        self.store.close()
        install(self.layout, self.layout.group, copy, origin)
        self._stores[self.layout.group] = StateStore.open(self.layout)

    async def mark_damaged(self, outvoted_by=()):
        await self.replica.mark_damaged(self.replica.epoch, "rows", outvoted_by)
