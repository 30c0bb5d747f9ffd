"""Turns one request into one answer: copies its packs, proposes it, and retries.

An attempt ends as applied, certainly not applied, or unknown; `Certainty` says what that means for
the request. All attempts carry the same request id. If several reach the log, the first is applied
and the others get its result.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import logging
import sys
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any, Protocol

from quorepo.cluster.client_request import asked_as, requests_in
from quorepo.cluster.packs.gate import pack_header, pack_needs, packs_inside
from quorepo.cluster.packs.inline_packs import without_bytes
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.raft.interface import GroupStatus, Outcome, PackNeed
from quorepo.cluster.state.member_levels import Levels
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage.certainty import Certainty
from quorepo.storage.errors import InvalidArgument, QuorepoError, Rejected, Unavailable
from quorepo.storage.logs import Work, fields, forget_work, work_for

log = logging.getLogger(__name__)

_RETRY_INTERVAL_S = 0.02
_REPLACEMENT_ATTEMPTS = 4
_REPLACEMENT_RETRY_S = 0.5
# The longest wait for one attempt. A lost leader is noticed much earlier.
_ATTEMPT_TIMEOUT_S = 5.0
# A leader whose disk is full hands over to another, if there is one with room.
_DISK_FULL_RETRIED_S = 2.0
# The most copies to one replica that continue after their request has ended. Each holds 1 to 2 MiB
# and two files, for half a minute or more if the replica hangs.
_LEFT_COPIES_MAX = 8
_NOT_RETRIED = frozenset({"too-large", "denied", "stopped"})

Copy = Callable[[PeerAddress], Coroutine[Any, Any, None]]


@dataclasses.dataclass(frozen=True, slots=True)
class Answer:
    """The final outcome of a write request, after all attempts to commit it.

    `result` is set exactly when the outcome is APPLIED.
    """

    outcome: Outcome
    result: log_pb2.Result | None = None
    index: int = 0
    reason: str = ""
    needs_level: bool = False  # the members' level held the last attempt back


class PackStager(Protocol):
    """Copies a local pack to another node; see cluster/packs/exchange.py."""

    async def keep(self, header: peer_pb2.PackHeader, data: bytes) -> None: ...

    async def stage(self, peer: PeerAddress, header: peer_pb2.PackHeader) -> None: ...


class ProposalObserver(Protocol):
    """Receives the outcome and the latency of each Raft proposal, for the metrics."""

    def proposed(self, group: int, outcome: str, seconds: float) -> None: ...


class ProposalDriver:
    """Commits a write: copies its packs to a majority, proposes it to Raft, and retries.

    Runs in the core's event loop.
    """

    def __init__(
        self,
        host: RaftHost,
        stager: PackStager,
        replica_id: str,
        observer: ProposalObserver,
        levels: Levels | None = None,
        command_bytes_max: int = sys.maxsize,
        log_time_ms: Callable[[int], int] = lambda group: 0,
    ) -> None:
        """Without `levels`, no command is held back. `log_time_ms(group)` gives the log time of
        this node's state.

        The driver takes the packs out of a command that is larger than `command_bytes_max`.
        """
        self._host = host
        self._stager = stager
        self._replica_id = replica_id
        self._observer = observer
        self._levels = levels
        self._command_bytes_max = command_bytes_max
        self._log_time_ms = log_time_ms
        self._background: set[asyncio.Task[object]] = set()
        self._left: dict[str, set[asyncio.Task[object]]] = {}  # by replica

    async def propose(
        self, group: int, command: log_pb2.Command, timeout_s: float, payload: bytes = b""
    ) -> Answer:
        """Orders `command`; retries until it is applied, refused for good, or the time is over.

        `payload` is the serialized command, if the caller has it already.
        """
        started = time.monotonic()
        payload = payload or command.SerializeToString(deterministic=True)
        token = work_for(Work(asked_as(command)))
        try:
            if len(payload) > self._command_bytes_max and packs_inside(command):
                answer = await self._propose_without_packs(group, command, started + timeout_s)
            else:
                answer = await self._propose(group, command, payload, started + timeout_s)
            self._observer.proposed(group, answer.outcome.value, time.monotonic() - started)
            if log.isEnabledFor(logging.DEBUG):
                kind, outcome = command.WhichOneof("kind"), answer.outcome.value
                what = {"group": group, "kind": kind, "outcome": outcome, "index": answer.index}
                for request in requests_in(payload):
                    log.debug("proposed", extra=fields(**what, why=answer.reason, request=request))
            return answer
        finally:
            forget_work(token)

    async def propose_own(self, group: int, command: log_pb2.Command, timeout_s: float) -> Answer:
        """Proposes a command of the node itself. If apply refuses it because this node's clock is
        off by hours, retries with the log time, which the refused entry has updated."""
        answer = await self.propose(group, command, timeout_s)
        rejection = log_pb2.Rejection() if answer.result is None else answer.result.rejection
        if rejection.reason != log_pb2.REJECTION_REASON_REQUEST_EXPIRED:
            return answer
        log.warning("the clock of this node is off", extra=fields(why=rejection.message))
        command.first_seen_ms = self._log_time_ms(group)
        return await self.propose(group, command, timeout_s)

    async def _propose_without_packs(
        self, group: int, command: log_pb2.Command, deadline: float
    ) -> Answer:
        """Takes the packs out of the command, and copies them to a majority first."""
        plain, taken = without_bytes(command)
        try:
            for need in pack_needs(plain):
                if need.digest in taken:
                    await self._stager.keep(pack_header(group, need), taken[need.digest])
                    await self.replicate_pack(group, need, deadline - time.monotonic())
        except QuorepoError as error:
            return Answer(Outcome.NOT_APPLIED, reason=str(error))
        payload = plain.SerializeToString(deterministic=True)
        return await self._propose(group, plain, payload, deadline)

    async def _propose(
        self, group: int, command: log_pb2.Command, payload: bytes, deadline: float
    ) -> Answer:
        certainty: Certainty[str] = Certainty()
        held = None
        reason = "no leader"
        started = time.monotonic()
        while (left := deadline - time.monotonic()) > 0:
            if self._levels is not None and (held := self._levels.held_back(command)):
                reason = held.reason
                if not held.passes:
                    break
                await asyncio.sleep(_RETRY_INTERVAL_S)
                continue
            attempt = await asyncio.wrap_future(
                self._host.propose(group, payload, min(left, _ATTEMPT_TIMEOUT_S))
            )
            if attempt.outcome is Outcome.APPLIED:
                return Answer(Outcome.APPLIED, attempt.result, attempt.index)
            reason = attempt.reason
            if attempt.outcome is Outcome.UNKNOWN:
                certainty.note_unknown(reason)
            elif reason in _NOT_RETRIED or (
                reason == "disk-full" and time.monotonic() > started + _DISK_FULL_RETRIED_S
            ):
                break
            elif reason == "packs-missing":
                await self._replicate_again(group, command, deadline)
            await asyncio.sleep(_RETRY_INTERVAL_S)
        outcome = Outcome.NOT_APPLIED if certainty.is_certain() else Outcome.UNKNOWN
        return Answer(outcome, reason=reason, needs_level=held is not None)

    async def _replicate_again(self, group: int, command: log_pb2.Command, deadline: float) -> None:
        """A new leader may lack the packs: brings them there before the next attempt."""
        for need in pack_needs(command):
            try:
                await self.replicate_pack(group, need, deadline - time.monotonic())
            except Unavailable as error:
                log.warning("pack not replicated", extra=fields(group=group, error=str(error)))

    async def replicate_pack(self, group: int, need: PackNeed, timeout_s: float) -> Sequence[str]:
        """Copies a pack of this node to a majority of the group's voters, the leader among them.

        Returns the names of the nodes that hold it; copies to slower replicas go on in the
        background, a few to each. Raises Unavailable when no majority took it in `timeout_s`
        seconds: nothing was changed.
        """
        copy = functools.partial(self._stager.stage, header=pack_header(group, need))
        return await self.replicate(group, copy, timeout_s)

    async def replicate(
        self,
        group: int,
        copy: Copy,
        timeout_s: float,
        holders: Iterable[str] = (),
        what: str = "pack",
    ) -> Sequence[str]:
        """Runs `copy` for peers until a majority has the data, like `replicate_pack`. The replicas
        in `holders` have it already."""
        tasks: dict[str, asyncio.Task[object]] = {}
        try:
            deadline = time.monotonic() + timeout_s
            held = {self._replica_id, *holders}
            return await self._replicate(group, copy, deadline, tasks, held, what)
        finally:
            for replica, task in tasks.items():
                self._leave(replica, task)

    def other_voters(self, group: int) -> dict[str, PeerAddress]:
        """The other replicas that count for a majority and store packs, by id."""
        return {
            replica.replica_id: PeerAddress(replica.node, replica.peer_address)
            for replica in self._host.status(group).configuration.replicas
            if replica.votes and replica.stores_packs and replica.replica_id != self._replica_id
        }

    def is_majority(self, group: int, others: Iterable[str]) -> bool:
        """Whether this replica and the `others` are a majority of the group's voters."""
        return _is_majority(self._host.status(group), {self._replica_id, *others})

    def refusal_by_level(self, command: log_pb2.Command) -> Answer | None:
        """The answer for a command that a member is known to be too old for; else None."""
        held = None if self._levels is None else self._levels.held_back(command)
        if held is None or held.passes:
            return None
        return Answer(Outcome.NOT_APPLIED, reason=held.reason, needs_level=True)

    def _leave(self, replica: str, copy: asyncio.Task[object]) -> None:
        """Lets a copy continue in the background, or cancels it if too many do. The replica then
        fetches the pack when the entry arrives (cluster/packs/gate.py)."""
        left = self._left.setdefault(replica, set())
        if len(left) >= _LEFT_COPIES_MAX:
            copy.cancel()
        elif not copy.done():
            left.add(copy)
            copy.add_done_callback(left.discard)

    async def _replicate(
        self,
        group: int,
        copy: Copy,
        deadline: float,
        tasks: dict[str, asyncio.Task[object]],
        holders: set[str],
        what: str,
    ) -> Sequence[str]:
        """Copies until a majority with the leader has the data. `tasks` gets the running copies."""
        failures: dict[str, str] = {}
        while True:
            status = self._host.status(group)
            if _enough(status, holders):
                names = {r.replica_id: r.node for r in status.configuration.replicas}
                return sorted(names[h] for h in holders if h in names)
            if (left := deadline - time.monotonic()) <= 0:
                raise Unavailable(_why_not_enough(status, holders, failures, what))
            self._start_copies(status, copy, holders, tasks)
            pending = list(tasks.values())
            if pending:
                await asyncio.wait(
                    pending, timeout=min(left, 0.1), return_when=asyncio.FIRST_COMPLETED
                )
            else:
                await asyncio.sleep(min(left, 0.05))
            for replica, task in list(tasks.items()):
                if task.done():
                    del tasks[replica]
                    if (error := task.exception()) is None:
                        holders.add(replica)
                    else:
                        failures[replica] = str(error)
                        await asyncio.sleep(_RETRY_INTERVAL_S)

    async def replicate_replacement(
        self, group: int, need: PackNeed, command: log_pb2.Command, timeout_s: float
    ) -> Sequence[str]:
        """Copies a replacement pack to every reachable replica. Each replica checks the pack before
        it answers, so that `command` does not hold up its log later.

        Returns the names of the nodes that hold it. Raises Rejected when a replica finds it wrong,
        Unavailable when no majority with the leader has it in `timeout_s` seconds. Either way
        nothing was changed.
        """
        header = pack_header(group, need)
        header.replacement = command.SerializeToString(deterministic=True)
        replicas = {r.replica_id: r for r in self._host.status(group).configuration.replicas}
        tasks = {
            replica_id: asyncio.create_task(
                self._stage_patiently(PeerAddress(replica.node, replica.peer_address), header)
            )
            for replica_id, replica in replicas.items()
            if replica.stores_packs and replica_id != self._replica_id
        }
        try:
            if tasks:
                await asyncio.wait(tasks.values(), timeout=timeout_s)
        finally:
            for task in tasks.values():
                task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)
        holders, failures = {self._replica_id}, {}
        for replica_id, task in tasks.items():
            error = None if task.cancelled() else task.exception()
            if isinstance(error, InvalidArgument):
                raise Rejected(f"replica {replica_id} refuses the new pack: {error}")
            if task.cancelled() or error is not None:
                failures[replica_id] = str(error or "no answer in time")
            else:
                holders.add(replica_id)
        status = self._host.status(group)
        if not _enough(status, holders):
            raise Unavailable(_why_not_enough(status, holders, failures))
        return sorted(replicas[holder].node for holder in holders if holder in replicas)

    def _start_copies(
        self,
        status: GroupStatus,
        copy: Copy,
        holders: set[str],
        tasks: dict[str, asyncio.Task[object]],
    ) -> None:
        for replica in status.configuration.replicas:
            wanted = replica.stores_packs and replica.replica_id not in holders
            if wanted and replica.replica_id not in tasks:
                task: asyncio.Task[object] = asyncio.create_task(
                    copy(PeerAddress(replica.node, replica.peer_address))
                )
                tasks[replica.replica_id] = task
                self._background.add(task)
                task.add_done_callback(self._finished)

    async def _stage_patiently(self, peer: PeerAddress, header: peer_pb2.PackHeader) -> None:
        """Stages a pack on a peer, with retries: a lagging peer cannot check a replacement yet."""
        for _ in range(_REPLACEMENT_ATTEMPTS - 1):
            try:
                await self._stager.stage(peer, header)
                return
            except Unavailable:
                await asyncio.sleep(_REPLACEMENT_RETRY_S)
        await self._stager.stage(peer, header)

    def _finished(self, task: asyncio.Task[object]) -> None:
        self._background.discard(task)
        if not task.cancelled() and isinstance(task.exception(), QuorepoError | None):
            return
        if not task.cancelled():
            log.warning("copying a pack failed", exc_info=task.exception())

    async def close(self) -> None:
        """Cancels the copies that still run in the background."""
        tasks = list(self._background)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _enough(status: GroupStatus, holders: set[str]) -> bool:
    return status.leader in holders and _is_majority(status, holders)


def _is_majority(status: GroupStatus, holders: set[str]) -> bool:
    voters = [r.replica_id for r in status.configuration.replicas if r.votes]
    held = sum(1 for voter in voters if voter in holders)
    return 2 * held > len(voters)


def _why_not_enough(
    status: GroupStatus, holders: set[str], failures: dict[str, str], what: str = "pack"
) -> str:
    voters = [r for r in status.configuration.replicas if r.votes]
    held = sum(1 for voter in voters if voter.replica_id in holders)
    causes = "; ".join(f"{replica}: {text}" for replica, text in sorted(failures.items()))
    lead = "no leader is known" if status.leader is None else "the leader may lack it"
    return (
        f"the {what} is on {held} of {len(voters)} replicas and {lead}"
        + (f" ({causes})" if causes else "")
        + "; nothing was changed"
    )
