"""Finds out whether the checksums, not the rows, are wrong: all voters rehash their rows at one log
index (a recount).

A damaged replica that finds no healthy peer leads the recount, in three steps:

    HALT     each stops apply, and answers with its applied index
    HASH     each hashes its rows as of the highest of those indexes, and continues
    verdict  REBUILD if all voters have equal rows, SUSPEND if a majority has, else KEEP
"""

import asyncio
import collections
import logging
import math
import time
from collections.abc import Collection, Iterator, Mapping, Sequence

from quorepo.cluster.raft.entries import decode_entry
from quorepo.cluster.raft.group import RaftGroup
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.raft.journal import LogEntry
from quorepo.cluster.repair.peers import Peers
from quorepo.cluster.repair.replica import Replica
from quorepo.cluster.repair.verdicts import Peer, is_majority
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.head import Trust
from quorepo.internal.v1.core_pb2 import Recount
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_HALT_TIMEOUT_S = 3.0
_HALTED_S_MAX = 10.0  # then apply continues, because the leader of the recount may have died
_HASH_TIMEOUT_S = 600.0
_VERDICT_S_MIN = 30.0  # of waiting for it, plus a multiple of the time that hashing took here
_POLL_S = 0.05
_READ_BYTES = 1024 * 1024


def verdicts(
    totals: Mapping[str, bytes], voters: Collection[str]
) -> dict[str, Recount.Step.ValueType]:
    """Returns the nodes whose recomputed checksum equals a majority's, and so had a false alarm.

    They rebuild their stored checksums if all voters agree, and otherwise suspend their checks.
    """
    by_total = collections.defaultdict(set)
    for node, total in totals.items():
        by_total[total].add(node)

    for equal in by_total.values():
        if len(equal.intersection(voters)) >= 2 and is_majority(equal, voters):
            step = Recount.STEP_REBUILD if equal.issuperset(voters) else Recount.STEP_SUSPEND
            return dict.fromkeys(equal, step)
    return {}


class Recounts:
    """Coordinates and takes part in recounts, in which all voters rehash their rows to rule out a
    false alarm.

    Runs in the core's event loop.
    """

    def __init__(self, node: str, replica: Replica, peers: Peers) -> None:
        self._node = node
        self._replica = replica
        self._peers = peers
        self._release: asyncio.TimerHandle | None = None
        self._hashed: tuple[int, bytes] | None = None  # index and total, until the verdict
        self._had_false_alarm = False

    async def lead(self, peers: Sequence[Peer]) -> None:
        """Coordinates a cluster-wide recomputation of the state's checksums: pauses apply on all
        nodes, has them hash their rows, and sends them the result.
        """
        by_name = {peer.node: peer for peer in peers}

        async def ask(node: str, request: Recount, timeout_s: float) -> Recount | None:
            request.group = self._replica.group
            if node != self._node:
                return await self._peers.recount(by_name[node], request, timeout_s)
            try:
                return await self.take_step(request)
            except Unavailable as error:
                log.warning("this node cannot recount its rows", extra=fields(error=str(error)))
                return None

        async def ask_all(requests: Mapping[str, Recount], timeout_s: float) -> dict[str, Recount]:
            answers = await asyncio.gather(*(ask(*one, timeout_s) for one in requests.items()))
            return {node: one for node, one in zip(requests, answers, strict=True) if one}

        halt = Recount(step=Recount.STEP_HALT)
        halted = await ask_all(dict.fromkeys([self._node, *by_name], halt), _HALT_TIMEOUT_S)

        index = max(answer.index for answer in halted.values())
        request = Recount(step=Recount.STEP_HASH, index=index)
        hashed = await ask_all(dict.fromkeys(halted, request), _HASH_TIMEOUT_S)

        totals = {node: answer.total for node, answer in hashed.items()}
        steps = verdicts(totals, self._replica.voters())
        found = fields(group=self._replica.group, index=index, equal=",".join(sorted(steps)))
        log.info("the members have recounted their rows", extra=found)
        endings = {
            node: Recount(step=steps.get(node, Recount.STEP_KEEP), index=index, total=total)
            for node, total in totals.items()
        }
        await ask_all(endings, _HASH_TIMEOUT_S)

    async def take_step(self, request: Recount) -> Recount:
        """Runs this replica's part in a cluster-wide recomputation of the state's checksums: pauses
        apply, hashes the rows, or acts on the result, as `request.step` says.

        Raises Unavailable.
        """
        if self._replica.is_repairing:
            raise Unavailable("this replica is being repaired")
        if request.step == Recount.STEP_HALT:
            return Recount(index=await self._halt())
        if request.step == Recount.STEP_HASH:
            return Recount(total=await self._hash(request.index))

        if self._hashed != (request.index, request.total):
            raise Unavailable("the verdict is for another recount")
        self._hashed = None
        if request.step == Recount.STEP_REBUILD:
            await self._rebuild()
        elif request.step == Recount.STEP_SUSPEND:
            await self._suspend()
        self._replica.recounts_until = 0.0
        return Recount()

    async def _halt(self) -> int:
        replica = self._replica
        try:
            await asyncio.to_thread(replica.apply.halt, replica.group, "recount")
        finally:  # not before, or a thread that starts late would halt apply forever
            self._continue_after(_HALTED_S_MAX)
        return replica.store.applied_index

    def _continue_after(self, delay_s: float) -> None:
        if self._release is not None:
            self._release.cancel()
        self._release = asyncio.get_running_loop().call_later(
            delay_s, self._replica.apply.release, self._replica.group, "recount"
        )

    async def _hash(self, index: int) -> bytes:
        replica, began = self._replica, time.monotonic()
        replica.recounts_until = math.inf
        # The apply thread would wait for the store, and so hold up the other group.
        self._continue_after(_HASH_TIMEOUT_S)
        try:
            while replica.host.status(replica.group).commit_index < index:
                if time.monotonic() > began + _HALT_TIMEOUT_S:
                    raise Unavailable(f"this replica does not have entry {index} yet")
                await asyncio.sleep(_POLL_S)
            total = await replica.use_store(
                lambda store: store.total_at(index, self._batches(store, index))
            )
        finally:
            self._continue_after(0)
            now = time.monotonic()
            replica.recounts_until = now + _VERDICT_S_MIN + 3 * (now - began)

        self._hashed = index, total
        return total

    def _batches(self, store: StateStore, last: int) -> Iterator[list[Entry]]:
        """Yields the committed entries that the state lacks, up to index `last`. Blocks."""
        first = store.applied_index + 1

        def read(raft: RaftGroup) -> list[LogEntry]:
            return raft.log.read(first, last + 1, _READ_BYTES)

        while records := self._replica.host.run_on(store.group, read).result():
            yield [decode_entry(store.group, index, term, data) for data, index, term in records]
            first += len(records)

    async def _rebuild(self) -> None:
        replica = self._replica
        extra = fields(group=replica.group)
        if self._had_false_alarm and replica.damage is not None:
            log.error("a second false alarm: the state is unchecked until a restart", extra=extra)
            await replica.use_store(StateStore.drop_sums)
        elif replica.store.trust is not None:
            log.warning("a false alarm: all voters have the same rows", extra=extra)
            await replica.use_store(lambda store: store.rebuild_sums(Trust.UNCONFIRMED))

        self._had_false_alarm = True
        replica.apply.retry(replica.group)
        await replica.mark_intact()

    async def _suspend(self) -> None:
        """Serves the failing rows, which a majority shares. The sums stay for a later verdict."""
        replica = self._replica
        if replica.damage is None or replica.store.trust in (None, Trust.SUSPENDED):
            return
        log.warning(
            "a majority has the same rows: they are served until all voters can be compared",
            extra=fields(group=replica.group),
        )
        await replica.use_store(lambda store: store.set_trust(Trust.SUSPENDED))
        replica.apply.retry(replica.group)
