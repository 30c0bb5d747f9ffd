"""Runs all Raft groups of a node in one thread, and gives other threads safe access to them.

The thread works in steps. A step takes the messages from its inbox, gives each group a turn, and
sends what it can. Then it syncs the journal once for all groups. Replies that promise durability
leave only after that sync.

Nothing in a step blocks but the sync. Any exception ends the process through `on_fatal`: after a
failed write, or in a state that the rules exclude, continuing could lose or invent data.
"""

import collections
import logging
import random
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from quorepo.cluster.raft.deadlines import Wait
from quorepo.cluster.raft.engine import Node
from quorepo.cluster.raft.group import LeaderWait, RaftGroup, Transfer
from quorepo.cluster.raft.group_log import GroupLog
from quorepo.cluster.raft.interface import (
    AmpleSpace,
    ApplySink,
    DiskSpace,
    GroupStart,
    GroupStatus,
    LogExtent,
    Outcome,
    PackGate,
    Proposal,
    RaftConfig,
    RaftTransport,
    SnapshotClient,
)
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.raft.messages import Message
from quorepo.cluster.raft.poller import Connection, Poller, Stoppable
from quorepo.cluster.raft.proposing import Attempt
from quorepo.cluster.raft.read_index import Read, Reads
from quorepo.cluster.raft.reverts import WrongLog
from quorepo.cluster.raft.votes import VoteFile
from quorepo.cluster.raft.wire import WireError, decode_message, encode_message
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage.failpoints import failpoint
from quorepo.storage.processes.heartbeat import WAKE_S, watch_this_thread

log = logging.getLogger(__name__)


# Indexes change with every step, so the published status may lag by this long. Changes of the
# leader, the connections and the members are published immediately.
_STATUS_INTERVAL_S = 0.1


class RaftHost:
    """Runs all Raft groups of a node on one thread, and gives other threads safe access to them."""

    def __init__(
        self,
        *,
        replica_id: str,
        groups: Mapping[int, GroupStart],
        journal: Journal,
        votes_dir: Path,
        sink: ApplySink,
        gate: PackGate,
        transport: RaftTransport,
        config: RaftConfig,
        on_fatal: Callable[[BaseException], None],
        clock_ms: Callable[[], int],
        rng: random.Random,
        monotonic: Callable[[], float] = time.monotonic,
        open_log: Callable[[int], GroupLog] | None = None,
        space: DiskSpace | None = None,
        snapshots: SnapshotClient | None = None,
    ) -> None:
        """Opens the groups' logs; nothing is sent before `start` or the first `step`.

        Args:
            votes_dir: the folder of the vote files; made durable by its owner.
            on_fatal: called once, on the Raft thread, when the process must end.
            clock_ms: this node's Unix time in ms, one input of an entry's time (log_time.py).
            monotonic: seconds, for every timeout.
            open_log: in place of a GroupLog over `journal` and a vote file in `votes_dir`.
            space: whether disk space is low; None: never.
            snapshots: notified when this node needs a snapshot.

        Raises:
            FatalError: a log, a vote file and a state that do not belong together.
        """
        self._replica_id = replica_id
        self._journal = journal
        self._transport = transport
        self._config = config
        self._on_fatal = on_fatal
        self._monotonic = monotonic
        self._inbox = Inbox()
        self._lock = threading.Lock()  # of what is pending
        self._pending = {group: [0, 0] for group in groups}  # open attempts: count, bytes
        self._outbox: dict[str, list[peer_pb2.GroupMessage]] = {}
        self._touched: set[int] = set(groups)  # groups to which something happened
        self._thread = threading.Thread(target=self._run, name="raft", daemon=True)

        def default_log(group: int) -> GroupLog:
            return GroupLog(journal, group, VoteFile(votes_dir / f"group-{group}.vote"))

        self._groups = {
            group: RaftGroup(
                group=group,
                replica_id=replica_id,
                start=start,
                log=(open_log or default_log)(group),
                config=config,
                sink=sink,
                gate=gate,
                space=space or AmpleSpace(),
                snapshots=snapshots,
                carry=self._carry,
                clock_ms=clock_ms,
                rng=random.Random(rng.getrandbits(64)),  # noqa: S311 - timeouts and ids, no secrets
                monotonic=monotonic,
            )
            for group, start in sorted(groups.items())
        }
        self._status = StatusBoard(self._groups, monotonic())
        self._configuration_version = -1

    # ---- the thread

    def start(self) -> None:
        """Starts the Raft thread."""
        self._inbox.open()
        self._thread.start()

    def stop(self) -> None:
        """Stops the Raft thread, and aborts every pending request with the outcome known so far.

        Idempotent.
        """
        self._inbox.stop()
        if self._thread.is_alive() and threading.current_thread() is not self._thread:
            self._thread.join()
        self._end()

    def _run(self) -> None:
        watch_this_thread()
        try:
            while self._inbox.wait(min(self.step(), WAKE_S)):
                pass
        except WrongLog as error:  # no bug, so it needs no traceback
            self._on_fatal(error)
        except BaseException as error:
            log.critical("the raft thread failed", exc_info=True)
            self._on_fatal(error)
        finally:
            self._end()

    def _end(self) -> None:
        """Ends all remaining waits."""
        if self._inbox.end():
            for group in self._groups.values():
                group.stop()

    def step(self) -> float:
        """Runs one iteration of the Raft thread: handles queued requests, runs the groups that have
        work, syncs the journal and sends the messages.

        Returns the seconds until the next step. The Raft thread or a simulator calls it.
        """
        now = self._monotonic()
        self._inbox.take()
        due = self._due(now)
        for group in due:
            self._groups[group].turn(now)
        for raft in self._groups.values():
            if raft.has_read_work:
                raft.serve_reads(now)
        # Followers write what they are sent while this node's own write is in progress
        # (dissertation, 10.2.1).
        self._flush()
        failpoint("raft.step.before_sync")
        self._journal.sync()
        failpoint("raft.step.after_sync")
        for group in due:
            self._groups[group].after_sync(now)
        self._flush()
        self._update_transport()
        self._status.publish(due, now)
        if (ended_at := self._monotonic()) - now > self._config.election_timeout_s_min / 2:
            log.info("slow raft step", extra={"fields": {"seconds": round(ended_at - now, 3)}})
            for raft in self._groups.values():
                raft.elections.note_stall(ended_at)
        return max(0.0, self._next_wake(now) - now)

    def _due(self, now: float) -> list[int]:
        """Returns the groups that have work. It sends the heartbeats of idle leaders itself."""
        touched, self._touched = self._touched, set()
        return [
            number
            for number, group in self._groups.items()
            if number in touched or (group.due_at <= now and not group.send_idle_heartbeats(now))
        ]

    def _next_wake(self, now: float) -> float:
        at_the_latest = now + self._config.election_timeout_s_max
        groups = [group.due_at for group in self._groups.values()]
        return min(*groups, *self._status.wake_at(), at_the_latest)

    # ---- messages

    def deliver(self, from_replica: str, messages: Sequence[peer_pb2.GroupMessage]) -> None:
        """Queues an authenticated peer's messages for the Raft thread, in order. Thread-safe."""
        self._inbox.post(self._receive, from_replica, messages)

    def _receive(self, from_replica: str, messages: Sequence[peer_pb2.GroupMessage]) -> None:
        node = Node(from_replica)
        now = self._monotonic()
        for message in messages:
            group = self._groups.get(message.group)
            if group is None:
                continue  # a group that this node has no replica of (any more)
            try:
                decoded = decode_message(message)
            except WireError as error:
                log.error(
                    "a message was dropped",
                    extra={"fields": {"from": from_replica, "why": str(error)}},
                )
                continue
            if group.receive(node, decoded, now):
                self._touched.add(message.group)

    def serve(self, connection: Connection) -> None:
        """Registers a socket with the Raft thread's poller; the thread closes it on exit.

        Thread-safe.
        """
        self._inbox.serve(connection)

    def release(self, connection: Connection) -> None:
        """Removes a socket from the Raft thread's poller, and closes it. Thread-safe."""
        self._inbox.release(connection)

    def peer_connected(self, replica_id: str) -> None:
        """Notifies the groups that messages can now reach this replica. Thread-safe."""
        self._inbox.post(self._on_connected, replica_id)

    def peer_disconnected(self, replica_id: str) -> None:
        """Reports that a connection and its messages in flight are lost. Thread-safe."""
        self._inbox.post(self._on_disconnected, replica_id)

    def _on_connected(self, replica_id: str) -> None:
        for number, group in self._groups.items():
            self._touched.add(number)
            group.peer_connected(Node(replica_id), self._monotonic())

    def _on_disconnected(self, replica_id: str) -> None:
        self._outbox.pop(replica_id, None)
        for number, group in self._groups.items():
            self._touched.add(number)
            group.peer_disconnected(Node(replica_id), self._monotonic())

    def _carry(self, replica_id: str, group: int, message: Message) -> bool:
        self._outbox.setdefault(replica_id, []).append(encode_message(group, message))
        return True

    def _flush(self) -> None:
        """Sends the queued messages, in one batch for each replica."""
        outbox, self._outbox = self._outbox, {}
        for replica_id, messages in sorted(outbox.items()):
            self._transport.send(replica_id, messages)

    def _update_transport(self) -> None:
        version = sum(group.membership.configuration_version for group in self._groups.values())
        if version == self._configuration_version:
            return
        self._configuration_version = version
        replicas = {
            replica.replica_id: replica
            for group in self._groups.values()
            for replica in group.membership.contacts()
            if replica.replica_id != self._replica_id
        }
        self._transport.set_replicas([replica for _, replica in sorted(replicas.items())])

    # ---- proposals and reads

    def propose(self, group: int, payload: bytes, timeout_s: float) -> Future[Proposal]:
        """Proposes a command to `group`, through its leader wherever that is. Thread-safe.

        The future never raises: what the cluster did is in the Proposal. NOT_APPLIED speaks for
        this attempt only. Reasons: no-leader, not-leader, leader-leaving, queue-full,
        packs-missing, denied, too-large, leader-changed, timeout, stopped; with UNKNOWN:
        leader-changed, timeout, answer-late, stopped.
        """
        if len(payload) > self._config.command_bytes_max:
            return _refused("too-large")
        return self._submit(group, payload, timeout_s, configuration=False)

    def change_configuration(
        self, group: int, configuration: log_pb2.Configuration, timeout_s: float
    ) -> Future[Proposal]:
        """Proposes a new set of voters and learners for a Raft group; fails with "not-leader"
        unless this node leads it. Thread-safe.

        "denied" unless it differs from the one in effect in exactly one replica, no other change
        is in progress, the leader keeps its vote, a new replica comes as a learner, and one that
        gets the vote has caught up. The reason is in this node's log.
        """
        payload = configuration.SerializeToString(deterministic=True)
        return self._submit(group, payload, timeout_s, configuration=True)

    def _submit(
        self, group: int, payload: bytes, timeout_s: float, *, configuration: bool
    ) -> Future[Proposal]:
        raft, pending = self._groups[group], self._pending[group]
        with self._lock:
            count_full = pending[0] >= self._config.proposal_queue_max
            if count_full or pending[1] >= self._config.proposal_queue_bytes_max:
                return _refused("queue-full")
            pending[0] += 1
            pending[1] += len(payload)

        def ended(attempt: Attempt) -> None:
            with self._lock:
                pending[0] -= 1
                pending[1] -= attempt.payload_bytes
            raft.commands.forget_attempt(attempt)

        attempt = Attempt(self._monotonic() + timeout_s, len(payload), ended)

        def submit() -> None:
            raft.commands.submit(attempt, payload, configuration=configuration)
            self._touched.add(group)

        self._inbox.post(submit, waiter=attempt)
        return attempt.future

    def read_index(self, group: int, timeout_s: float) -> Future[int]:
        """Starts a linearizable read: the future resolves once this replica has applied every write
        that was acknowledged before this call. Thread-safe.

        The future raises Unavailable when no leader could be confirmed in time, this replica is
        too far behind, or the host stops. It waits through elections until then.
        """
        return self.read_indexes([group], timeout_s)[0].future

    def read_indexes(
        self, groups: Sequence[int], timeout_s: float, partial: Sequence[int] = ()
    ) -> list[Read]:
        """Starts a linearizable read in each group, with one read index request for groups that
        share a leader.

        The reads of the groups in `partial` may end early, with the scopes that lag.
        """
        reads = Reads(groups, self._monotonic() + timeout_s, partial)
        self._inbox.post(self._submit_reads, reads, waiter=reads)
        return list(reads.by_group.values())

    def _submit_reads(self, reads: Reads) -> None:
        for group, read in reads.by_group.items():
            self._groups[group].submit_read(read)

    def wait_for_leader(self, group: int, timeout_s: float) -> Future[str]:
        """Waits until the group has a leader; the future gives its replica id, or raises
        Unavailable after `timeout_s`.
        """
        wait = LeaderWait(self._monotonic() + timeout_s)
        self._post_to(group, self._groups[group].wait_for_leader, wait)
        return wait.future

    def transfer_leadership(self, group: int, to_replica: str | None = None) -> Future[bool]:
        """Transfers leadership to `to_replica`, or with None to the best successor. Leader only.
        The future gives True once another replica leads."""
        deadline = self._monotonic() + self._config.election_timeout_s_max
        transfer = Transfer(deadline, to_replica)
        self._post_to(group, self._groups[group].transfer, transfer)
        return transfer.future

    def rank_successors(self, group: int, ranks: Mapping[str, int]) -> None:
        """Sets which replicas are preferred as the target of a leadership transfer; the lowest
        number is the best.

        See `GroupStatus.successor_ranks`.

        Thread-safe.
        """

        def run() -> None:
            self._touched.add(group)
            self._groups[group].successor_ranks = ranks

        self._inbox.post(run)

    def _post_to(self, group: int, action: Callable[[Any], None], waiter: Wait[Any]) -> None:
        def run() -> None:
            self._touched.add(group)
            action(waiter)

        self._inbox.post(run, waiter=waiter)

    # ---- reports from apply and from the pack gate

    def applied(self, group: int, up_to_index: int, results: Mapping[int, Any]) -> None:
        """Notifies the group that the entries up to `up_to_index` are applied. Thread-safe."""

        def run() -> None:
            self._touched.add(group)
            self._groups[group].applied(up_to_index, results)

        self._inbox.post(run)

    def packs_arrived(self, group: int) -> None:
        """Notifies a Raft group that missing packs have been downloaded, so that it can append the
        log entry that needs them. Thread-safe.
        """

        def run() -> None:
            self._touched.add(group)
            self._groups[group].appending.check_packs(arrived=True)

        self._inbox.post(run)

    def space_changed(self) -> None:
        """Wakes all groups because the disk has become full, or has space again. Thread-safe."""
        self._inbox.post(lambda: self._touched.update(self._groups))

    # ---- maintenance: what must happen on the Raft thread, between two turns

    def run_on[T](self, group: int, action: Callable[[RaftGroup], T]) -> Future[T]:
        """Runs `action` on the Raft thread, with exclusive access to the group. Thread-safe.

        It must be quick. The future raises Unavailable when the host stops before; an exception of
        `action` ends the process.
        """
        wait: Wait[T] = Wait()

        def run() -> None:
            self._touched.add(group)
            wait.future.set_result(action(self._groups[group]))

        self._inbox.post(run, waiter=wait)
        return wait.future

    def extents(self) -> Future[dict[int, LogExtent]]:
        """Returns a future of the size of each group's log and of the whole journal.

        Thread-safe.
        """
        wait: Wait[dict[int, LogExtent]] = Wait()

        def run() -> None:  # it changes nothing, so no group needs a turn
            groups = self._groups.items()
            wait.future.set_result({n: one.snapshots.extent(self._journal) for n, one in groups})

        self._inbox.post(run, waiter=wait)
        return wait.future

    # ---- status

    def status(self, group: int) -> GroupStatus:
        """Returns this replica's latest view of a Raft group: its role, the leader and the indexes.
        Indexes may lag by 100 ms, leadership not. Thread-safe.
        """
        return self._status.get(group)


def _refused(reason: str) -> Future[Proposal]:
    """Returns a future with NOT_APPLIED, for a proposal that never reached the Raft thread."""
    future: Future[Proposal] = Future()
    future.set_result(Proposal(Outcome.NOT_APPLIED, reason=reason))
    return future


class Inbox:
    """The queue of work for the Raft thread, which sleeps in `wait` until work arrives.

    Only the Raft thread calls `take` and `wait`; the other methods are thread-safe.
    """

    def __init__(self) -> None:
        self.work: collections.deque[
            tuple[Callable[..., None], tuple[Any, ...], Stoppable | None]
        ] = collections.deque()
        self._lock = threading.Lock()
        self._poller: Poller | None = None  # while there is a thread
        self._waiting = False  # the thread is in the poller, or on its way, with nothing to do
        self._stopping = False
        self._ended = False

    def open(self) -> None:
        """Creates the poller on which the Raft thread waits for queued work; call it before that
        thread starts.
        """
        self._poller = Poller()

    def post(
        self, action: Callable[..., None], *arguments: Any, waiter: Stoppable | None = None
    ) -> None:
        """Queues `action` for the Raft thread. Stops `waiter` if the thread ends before that."""
        with self._lock:
            if not self._ended:
                self.work.append((action, arguments, waiter))
                self._wake()
                return
        if waiter is not None:
            waiter.stop()

    def serve(self, connection: Connection) -> None:
        """Registers a socket with the poller; the Raft thread closes it on exit."""
        self.post(lambda: self._served().add(connection), waiter=connection)

    def release(self, connection: Connection) -> None:
        """Removes a socket from the Raft thread's poller, and closes it."""
        self.post(lambda: self._served().remove(connection), waiter=connection)

    def take(self) -> None:
        """Runs the actions that are currently queued for the Raft thread. Later work waits, so that
        this ends under any load.
        """
        for _ in range(len(self.work)):
            action, arguments, _ = self.work.popleft()
            action(*arguments)

    def wait(self, timeout_s: float) -> bool:
        """Blocks the Raft thread until work is queued or the timeout passes, and handles the
        sockets that are ready. Returns False if the thread must end.
        """
        with self._lock:
            if self._stopping:
                return False
            self._waiting = not self.work
        # Connections are served under any load too.
        ready = self._served().wait(timeout_s if self._waiting else 0)
        self._waiting = False  # first, so that work from a connection causes no wake-up
        self._served().serve(ready)
        return True

    def stop(self) -> None:
        """Asks the Raft thread to exit, by interrupting the current or the next `wait`."""
        with self._lock:
            self._stopping = True
            self._wake()

    def end(self) -> bool:
        """Closes the inbox and aborts all queued requests; returns False if it was closed."""
        with self._lock:
            if self._ended:
                return False
            self._ended = True
            left = list(self.work)
            self.work.clear()
            poller, self._poller = self._poller, None
        if poller is not None:
            poller.close()
        for _, _, waiter in left:
            if waiter is not None and not waiter.done:
                waiter.stop()
        return True

    def _served(self) -> Poller:
        assert self._poller is not None, "open comes first"
        return self._poller

    def _wake(self) -> None:
        if self._waiting and self._poller is not None:
            self._waiting = False
            self._poller.wake()


class StatusBoard:
    """Caches the latest status (role, leader and indexes) of each Raft group. The Raft thread
    writes it, and any thread may read it.
    """

    def __init__(self, groups: Mapping[int, RaftGroup], now: float) -> None:
        self._groups = groups
        self._published = {number: group.build_status() for number, group in groups.items()}
        self._keys: dict[int, tuple[object, ...]] = {}
        self._indexes: dict[int, tuple[object, ...]] = {}
        self._at = dict.fromkeys(groups, now)
        self._stale: set[int] = set()

    def get(self, group: int) -> GroupStatus:
        """Returns the cached status of a Raft group. Thread-safe, because a status is replaced,
        never changed.
        """
        return self._published[group]

    def publish(self, changed: Iterable[int], now: float) -> None:
        """Rebuilds the cached status of each group that has changed, if its update is due.

        Only the Raft thread calls this.
        """
        self._stale.update(changed)
        for number in list(self._stale):
            group = self._groups[number]
            key = group.status_key()
            is_same = key == self._keys.get(number)
            if is_same and now < self._at[number] + _STATUS_INTERVAL_S:
                continue
            self._stale.discard(number)
            indexes = group.status_indexes()
            if is_same and indexes == self._indexes[number]:
                continue  # as most groups are most of the time
            self._published[number] = group.build_status()
            self._keys[number] = key
            self._indexes[number] = indexes
            self._at[number] = now

    def wake_at(self) -> list[float]:
        """Returns the times at which the outdated cached statuses of Raft groups must
        be rebuilt.
        """
        return [self._at[number] + _STATUS_INTERVAL_S for number in self._stale]
