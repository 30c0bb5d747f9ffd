"""Replicates one pack or LFS file to a majority of a group, sending it over a low-bandwidth link
only once.

All copies begin together. If several are slow, they probably share a link. Then only one continues,
and the other replicas pull the file from its receiver.
"""

import asyncio
import dataclasses
import math
import re
import time
from collections.abc import Callable, Collection, Coroutine, Sequence
from typing import Any, NamedTuple

from quorepo.cluster.packs.transfers import Progress
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.raft.interface import GroupStatus
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import Unavailable

_POLL_INTERVAL_S = 0.1
_RETRY_INTERVAL_S = 0.02
_PULL_START_S = 2.0
_AHEAD_FACTOR = 4  # a copy that is this much further than the preferred one is kept instead
_NEAR_S = 0.025  # the round trip between two busy nodes of one site
_FAR_FACTOR = 4  # a peer with this many times the round trip of a near one is at another site

Copying = Coroutine[Any, Any, None]
Send = Callable[[PeerAddress, Progress], Copying]


class Copy(NamedTuple):
    """A running transfer of a pack or LFS file to one replica: its task and its progress."""

    task: asyncio.Task[None]
    progress: Progress


@dataclasses.dataclass(eq=False)
class Copies:
    """Coordinates the concurrent transfers of one file to the replicas of a group.

    Runs in the core's event loop.
    """

    status: Callable[[], GroupStatus]
    spawn: Callable[[Copying], asyncio.Task[None]]
    holders: set[str]
    what: str
    send: Send
    # `pull(peer, source, progress)`; without it this node sends every copy.
    pull: Callable[[PeerAddress, PeerAddress, Progress], Copying] | None = None
    size_bytes: int = 0
    round_trip_s: Callable[[str], float] = lambda node: 0.0  # 0 if it is unknown

    def __post_init__(self) -> None:
        self.running: dict[str, Copy] = {}
        self.failures: dict[str, BaseException] = {}
        self._sources: dict[str, str] = {}  # replicas that wait, and whom each will pull from
        self._pulling: set[str] = set()  # each tries that once, and is then sent the file
        self._advanced_at = 0.0

    def start(self, replica: log_pb2.Replica, send: Send) -> None:
        """Starts sending the pack or LFS file to one replica in the background, by calling
        `send`.
        """
        progress = Progress()
        task = self.spawn(send(_address(replica), progress))
        self.running[replica.replica_id] = Copy(task, progress)

    def start_missing(self) -> None:
        """Starts a copy to each replica that neither has the file nor is getting it."""
        covered = self.expected_holders()
        for replica in self.status().configuration.replicas:
            if replica.stores_packs and replica.replica_id not in covered:
                self.start(replica, self.send)

    def is_majority(self, replicas: Collection[str]) -> bool:
        """Returns whether the replicas include a majority of the voters."""
        voters = [r.replica_id for r in self.status().configuration.replicas if r.votes]
        return 2 * sum(voter in replicas for voter in voters) > len(voters)

    def is_majority_with_leader(self, replicas: Collection[str]) -> bool:
        """Returns whether the replicas include both a majority of the voters and the leader."""
        return self.status().leader in replicas and self.is_majority(replicas)

    def may_succeed(self) -> bool:
        """Returns whether the running transfers can still bring the file to a majority of the
        voters or, if a majority already has it, to the leader too.
        """
        coming = self.expected_holders(lambda progress: progress.is_alive or progress.is_narrow)
        if self.status().leader is None and any(
            c.progress.is_narrow for c in self.running.values()
        ):
            return self.is_majority(coming)  # a full link can hide the leader for some seconds
        return (
            self.is_majority_with_leader if self.is_majority(self.holders) else self.is_majority
        )(coming)

    async def to_majority(self, timeout_s: float, waiting: Callable[[], None]) -> Sequence[str]:
        """Copies a pack or LFS file until the leader and a majority have it, and returns the nodes
        that do; raises Unavailable if they are too few.

        `timeout_s` ends the retries, but no copy that makes progress. Calls `waiting()` often.
        """
        self._advanced_at = time.monotonic()
        while not self.is_majority_with_leader(self.holders):
            if time.monotonic() < self._advanced_at + timeout_s:
                self.start_missing()
            elif not self.may_succeed():
                return self.result()
            waiting()
            await self.wait()
        holders, ends = self.result(), time.monotonic() + _PULL_START_S
        # If the entry came first, a replica would fetch from the leader, perhaps over the link.
        while time.monotonic() < ends and any(
            not self.running[one].progress.is_alive for one in self._pulling & self.running.keys()
        ):
            await self.wait()
        return holders

    def result(self) -> Sequence[str]:
        """Returns the nodes that have the pack or LFS file.

        Raises Unavailable unless they include the leader and a majority.
        """
        status = self.status()
        replicas = status.configuration.replicas
        if self.is_majority_with_leader(self.holders):
            return sorted(r.node for r in replicas if r.replica_id in self.holders)
        held = [r.replica_id in self.holders for r in replicas if r.votes]
        lead = "no leader is known" if status.leader is None else "the leader may lack it"
        raise Unavailable(
            f"the {self.what} is on {sum(held)} of {len(held)} replicas"
            + ("" if status.leader in self.holders else f" and {lead}")
            + (f" ({self.causes()})" if self.causes() else ""),
            unchanged=True,
        )

    def causes(self) -> str:
        """Returns a message that says, for each replica that lacks the pack or LFS file, why its
        transfer has not succeeded.
        """
        causes = dict.fromkeys(self.running, "no answer in time") | self.failures
        return "; ".join(
            f"{one.partition('@')[0]}: {brief_cause(str(causes[one]))}"
            for one in sorted(causes.keys() - self.holders)
        )

    async def wait(self) -> None:
        """Waits briefly for a transfer to finish, and then collects the results with `update`."""
        tasks = [copy.task for copy in self.running.values()]
        if tasks:
            await asyncio.wait(tasks, timeout=_POLL_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)
        held = len(self.holders)
        self.update()
        if len(self.holders) == held and (not tasks or any(task.done() for task in tasks)):
            await asyncio.sleep(_RETRY_INTERVAL_S)

    def update(self) -> None:
        """Collects the results of finished transfers of the file; if several are slow, keeps only
        one, and lets the other replicas fetch the file from that one's recipient.
        """
        replicas = {r.replica_id: r for r in self.status().configuration.replicas}
        for replica, (task, progress) in list(self.running.items()):
            if not task.done():
                continue
            del self.running[replica]
            error = Unavailable("the copy was cancelled") if task.cancelled() else task.exception()
            # A slow copy that breaks gets one more try, however late.
            if error is None or (progress.is_slow and replica not in self.failures):
                self._advanced_at = time.monotonic()
            if error is None:
                self.holders.add(replica)
            else:
                self.failures[replica] = error
        for replica, source in list(self._sources.items()):
            if source not in self.running:
                del self._sources[replica]
                if source in self.holders and {replica, source} <= replicas.keys():
                    self._start_pull(replicas[replica], _address(replicas[source]))
        if self.pull is not None:
            self._keep_one_slow_copy(replicas.values())

    def _start_pull(self, replica: log_pb2.Replica, source: PeerAddress) -> None:
        pull = self.pull
        assert pull is not None
        self._pulling.add(replica.replica_id)
        self.start(replica, lambda peer, progress: pull(peer, source, progress))

    def _keep_one_slow_copy(self, replicas: Collection[log_pb2.Replica]) -> None:
        sent = {one: self.running[one].progress.sent_bytes for one in self._sharing_link(replicas)}
        if len(sent) <= 1:
            return
        leader = self.status().leader
        voters = {r.replica_id for r in replicas if r.votes}
        kept = max(sent, key=lambda one: (one == leader, one in voters, sent[one]))
        # TCP shares a link unevenly, so a copy that is far ahead need not have a link of its own.
        # It must be moving, though: the buffers of a hung peer also take megabytes.
        ahead_bytes = min(_AHEAD_FACTOR * sent[kept], self.size_bytes / 2)
        moving = [one for one in sent if self.running[one].progress.is_narrow]
        ahead = [one for one in moving if sent[one] >= ahead_bytes]
        kept = max([kept, *ahead], key=lambda one: sent[one])
        for one in sent.keys() - self._pulling - {kept}:
            if sent[one] < min(_AHEAD_FACTOR * sent[kept], self.size_bytes / 2):
                self.running.pop(one).task.cancel()
                moved = [waiting for waiting, source in self._sources.items() if source == one]
                self._sources.update(dict.fromkeys([one, *moved], kept))

    def _sharing_link(self, replicas: Collection[log_pb2.Replica]) -> list[str]:
        """Returns the replicas with slow copies, without the near ones if others are far.

        Those are only busy. If they pulled from a far replica, the file would cross the link back.
        """
        slow = {one for one, copy in self.running.items() if copy.progress.is_slow}
        trips_s = {
            r.replica_id: self.round_trip_s(r.node) or math.inf
            for r in replicas
            if r.replica_id in slow
        }
        near_s = min(_NEAR_S, max(trips_s.values(), default=0) / _FAR_FACTOR)
        return [one for one, trip_s in trips_s.items() if trip_s >= near_s]

    def expected_holders(self, counts: Callable[[Progress], bool] = lambda _: True) -> set[str]:
        """Returns the replicas that have the file or are expected to get it: by a transfer whose
        progress satisfies `counts`, or by pulling it from another such replica.
        """
        found = self.holders | {one for one, copy in self.running.items() if counts(copy.progress)}
        return found | {one for one, source in self._sources.items() if source in found}


def _address(replica: log_pb2.Replica) -> PeerAddress:
    return PeerAddress(replica.node, replica.peer_address)


def brief_cause(failure: str) -> str:
    """Returns why a copy failed, for a client: without the peer's address and gRPC's own text."""
    if re.search(r"failed to connect|errors resolving|DNS resolution|ipv[46]:", failure):
        return "not reachable"
    return re.sub(r"^peer \S+ at \S+ (unavailable: )?", "", failure)
