"""Polls each member's status every few seconds, to measure round trips, this node's lag, and the
others' progress.

It only measures; other modules assess the figures.
"""

import asyncio
import collections
import dataclasses
import math
import time
from collections.abc import Callable, Sequence

import grpc
from prometheus_client import Gauge

from quorepo.cluster.peer.clients import PeerAddress, PeerClients
from quorepo.internal.v1 import core_pb2
from quorepo.storage.processes.ticks import next_tick

INTERVAL_S = 2.0
_FIRST_INTERVAL_S = 0.1  # until a member's round trip is known
_TIMEOUT_S = 8.0
# The least of several samples hides a handshake, a lost packet or a busy moment.
_SAMPLES_MIN = 3
_SAMPLES_MAX = 5
_MISSES_MIN = 3  # a node that was paused misses one answer of every member
_COMMITS_MAX = 10_000
_FRESH_S = 3 * INTERVAL_S


@dataclasses.dataclass(frozen=True, slots=True)
class MemberAnswer:
    """A member's last status, and the minimum of its recent round-trip times."""

    status: core_pb2.CoreStatus
    round_trip_s: float
    asked_at: float  # by the monotonic clock; the status is no older

    def is_fresh(self, now: float) -> bool:
        """Returns whether this status of a member is recent enough to base decisions on.

        A failing call takes longer.
        """
        return now <= self.asked_at + _FRESH_S + 2 * self.round_trip_s


@dataclasses.dataclass(eq=False, repr=False)
class MemberWatch:
    """Polls the other members, and keeps the latest status of each.

    Runs in the core's event loop.
    """

    cluster_id: str
    clients: PeerClients
    others: Callable[[], Sequence[PeerAddress]]
    applied_index: Callable[[int], int]
    round_trips: Gauge
    monotonic: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self.answers: dict[str, MemberAnswer] = {}
        self._misses = collections.Counter[str]()  # the calls in a row that got no answer
        # By group: commit indexes that are not applied here yet, and when each was first heard.
        self._commits: dict[int, collections.deque[tuple[int, float]]] = {}
        # By node and group: its last report, and the index that was applied here at that time.
        self._reports: dict[tuple[str, int], tuple[core_pb2.CoreGroupStatus, int]] = {}
        self._advanced_at: dict[tuple[str, int], float] = {}

    async def run(self) -> None:
        """Polls each other member's status forever, in a task of its own, so that a slow one delays
        no other.
        """
        tasks: dict[PeerAddress, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                others = set(self.others())
                for peer in tasks.keys() - others:
                    tasks.pop(peer).cancel()
                    del self._misses[peer.node]
                    self._forget(peer.node)
                for peer in others - tasks.keys():
                    tasks[peer] = group.create_task(self._follow(peer))
                await next_tick(INTERVAL_S)

    def silent(self) -> set[str]:
        """Returns the members that answered none of the last few calls."""
        return {node for node, misses in self._misses.items() if misses >= _MISSES_MIN}

    def note_connected(self, node: str) -> None:
        """Resets a member's count of failed status polls when its Raft connection comes up, for
        example after it has started.
        """
        del self._misses[node]

    def fresh_conditions(self) -> dict[str, core_pb2.CoreCondition]:
        """Returns the health measurements that members have reported recently, by name."""
        now = self.monotonic()
        answers = self.answers.items()
        return {name: one.status.condition for name, one in answers if one.is_fresh(now)}

    def round_trip_s(self, node: str) -> float:
        """Returns the round trip to a member; 0 if it is not known."""
        return self.answers[node].round_trip_s if node in self.answers else 0.0

    def lag_s(self) -> float:
        """Returns for how long this node has known of a commit that it has not applied."""
        for group, commits in self._commits.items():
            while commits and commits[0][0] <= self.applied_index(group):
                commits.popleft()
        now = self.monotonic()
        return now - min((c[0][1] for c in self._commits.values() if c), default=now)

    def note_commits(self, status: core_pb2.CoreStatus) -> None:
        """Records the commit indexes that a member reports, to measure this node's lag.

        A node that waits for a pack does not know them.
        """
        for group in status.groups:
            commits = self._commits.setdefault(group.group, collections.deque())
            if not commits or (commits[-1][0] < group.commit_index and len(commits) < _COMMITS_MAX):
                commits.append((group.commit_index, self.monotonic()))

    def advanced_at(self, node: str, group: int) -> float:
        """Returns when a member that is catching up last reported progress."""
        return self._advanced_at.get((node, group), -math.inf)

    def note_progress(self, status: core_pb2.CoreStatus) -> None:
        """Records whether a member is receiving files, a snapshot, or old entries."""
        for now in status.groups:
            key = status.node, now.group
            before, applied_index = self._reports.get(key, (now, 0))
            self._reports[key] = now, self.applied_index(now.group)
            if (
                now.fetching
                or before.catch_up.bytes_done < now.catch_up.bytes_done
                or before.last_index < now.last_index < applied_index
            ):
                self._advanced_at[key] = self.monotonic()

    async def _follow(self, peer: PeerAddress) -> None:
        samples: collections.deque[float] = collections.deque(maxlen=_SAMPLES_MAX)
        while True:
            began = self.monotonic()
            try:
                status = await self.clients.status(peer, core_pb2.CoreStatusRequest(), _TIMEOUT_S)
            except grpc.RpcError:  # health reports a silent member
                samples.clear()
                self._forget(peer.node)
                self._misses[peer.node] += 1
            else:
                del self._misses[peer.node]
                samples.append(self.monotonic() - began)
                if status.cluster_id == self.cluster_id:
                    self.note_commits(status)
                    self.note_progress(status)
                if len(samples) >= _SAMPLES_MIN:
                    self.answers[peer.node] = MemberAnswer(status, min(samples), began)
                    self.round_trips.labels(peer.node).set(min(samples))
            is_new = 0 < len(samples) < _SAMPLES_MIN
            await asyncio.sleep(_FIRST_INTERVAL_S if is_new else INTERVAL_S)

    def _forget(self, node: str) -> None:
        if self.answers.pop(node, None) is not None:
            self.round_trips.remove(node)
