"""Tracks whether one group's state is intact, damaged or being repaired on a running node."""

import asyncio
import itertools
import logging
import time
from collections.abc import Callable, Sequence

from quorepo.cluster.apply import BATCH_ENTRIES_MAX, ApplyThread
from quorepo.cluster.disk.opening import NodeDisk
from quorepo.cluster.raft.group import RaftGroup
from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.repair.record import (
    Damage,
    DamageRecord,
    Repair,
    read_record,
    save_record,
    set_in_service,
)
from quorepo.cluster.state.generations import Origin
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.head import Trust
from quorepo.cluster.state.sums.tables import SUMS_VERSION
from quorepo.internal.v1 import core_pb2
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)


_NEWEST_TOTALS = 8  # in every status


def describe_state(
    group: int, record: DamageRecord, store: StateStore | None
) -> core_pb2.CoreState:
    """Builds the fields of a state's health report that are available without Raft."""
    report = core_pb2.CoreState(group=group)
    if store is not None:
        report.applied_index = store.applied_index
        report.sums_version = 0 if store.trust is None else SUMS_VERSION
        report.confirmed = store.trust == Trust.CONFIRMED
        report.copied = store.origin is Origin.COPIED
        report.accepted = store.origin is Origin.ACCEPTED
    if record.damage is not None:
        report.damage = record.damage.finding
    if record.repair is not None:
        report.repaired_ms = record.repair.time_ms
        report.repaired_damage = record.repair.damage.finding
        report.differing_refs = record.repair.damage.differing_refs
        report.passed_again = record.repair.has_passed_again
    return report


class Replica:
    """Tracks one group's state on this node: its damage, its repair, and whether it is in service.

    Runs in the core's event loop.
    """

    def __init__(
        self, group: int, disk: NodeDisk, lock: asyncio.Lock, host: RaftHost, apply: ApplyThread
    ) -> None:
        """`lock` keeps a snapshot from replacing the group's store."""
        self.group = group
        self.layout = disk.layouts[group]
        self.host = host
        self.apply = apply
        self._stores = disk.stores
        self._lock = lock
        self._false_alarms = 0

        self.record = read_record(self.layout)
        self.damaged_at = time.monotonic()
        self.differs_from: list[str] = []  # voters with other rows, while no majority decides
        self.lacks_source = False  # it is damaged, and no healthy peer answers
        self.repair_error = ""  # of the last attempt
        self.is_repairing = False
        self.is_in_service = True
        self.recounts_until = 0.0  # on the monotonic clock
        self._set_reluctance()

    @property
    def store(self) -> StateStore:
        """The group's current state database, which a snapshot may replace."""
        return self._stores[self.group]

    @property
    def epoch(self) -> tuple[int, int]:
        """A version that changes when the state or its checksums are replaced, which invalidates
        earlier findings.
        """
        return self.store.generation, self._false_alarms

    @property
    def damage(self) -> Damage | None:
        """The corruption recorded for this group's state; None if there is none."""
        return self.record.damage

    @property
    def is_recounting(self) -> bool:
        """Whether the voters are rehashing their rows to rule out a false alarm; see recount.py."""
        return time.monotonic() < self.recounts_until

    @property
    def serves(self) -> bool:
        """Whether the state is in service: it applies entries, and may be read."""
        return self.is_in_service and self.apply.failure(self.group) is None

    @property
    def may_clear_damage(self) -> bool:
        """Whether the state is marked as damaged, but a successful full check would clear the mark.

        No check finds the rows that were outvoted, or what stopped apply. And sums that were
        rebuilt since the damage prove nothing; they are unconfirmed.
        """
        if (damage := self.damage) is None or damage.outvoted_by or damage.is_staged:
            return False
        is_busy = self.is_repairing or self.is_recounting
        return self.serves and not is_busy and self.store.trust == Trust.CONFIRMED

    def voters(self) -> set[str]:
        """Returns the names of the group's voters."""
        replicas = self.host.status(self.group).configuration.replicas
        return {replica.node for replica in replicas if replica.votes}

    async def use_store[T](self, action: Callable[[StateStore], T]) -> T:
        """Calls the blocking `action` with the group's state database, in a thread, while no
        snapshot can replace that database.
        """
        async with self._lock:
            return await asyncio.to_thread(action, self.store)

    async def mark_damaged(
        self, epoch: tuple[int, int], finding: str, outvoted_by: Sequence[str] = ()
    ) -> None:
        """Durably marks the state as damaged, unless the state or its checksums were replaced since
        the check began, at the version `epoch`.
        """
        async with self._lock:
            if self.damage is not None or epoch != self.epoch:
                return
            self.record.damage = Damage(self.store.generation, finding, list(outvoted_by))
            self.damaged_at = time.monotonic()
            self.differs_from = []

        log.error("this node's state is damaged", extra=fields(group=self.group, finding=finding))
        self._set_reluctance()
        if outvoted_by:
            await self.set_in_service(False)
        await self.save()

    async def clear_damage_after_check(self, epoch: tuple[int, int]) -> None:
        """Clears the state's damage mark after it has passed a full integrity check, unless it was
        replaced since the version `epoch`, and records that as a repair.

        Apply may have used a wrong value meanwhile, so the voters must confirm the state again.
        """
        async with self._lock:
            if epoch != self.epoch or not self.may_clear_damage:
                return
            await asyncio.to_thread(self.store.set_trust, Trust.UNCONFIRMED)
            is_busy = self.is_repairing or self.is_recounting
            if self.damage is None or is_busy or self.store.trust != Trust.UNCONFIRMED:
                return  # a repair or a recount has begun meanwhile, or the disk is full

            now_ms = time.time_ns() // 1_000_000
            self.record.repair = Repair(now_ms, self.damage, has_passed_again=True)
            self._forget_damage()

        log.warning(
            "this node's state passes all checks again; check its disk and memory",
            extra=fields(group=self.group),
        )
        await self.save()

    async def mark_intact(self) -> None:
        """Clears the damage mark after a false alarm, and puts the state back in service."""
        self._forget_damage()
        await self.save()
        await self.set_in_service(True)

    def _forget_damage(self) -> None:
        self._false_alarms += 1
        self.record.damage = None
        self.lacks_source = False
        self.repair_error = ""
        self._set_reluctance()

    async def save(self) -> None:
        """Writes the record of this state's corruption and last repair to `damage.json`."""
        await asyncio.to_thread(save_record, self.layout, self.record)

    async def set_in_service(self, is_in_service: bool) -> None:
        """Allows or stops apply, and the reads of all processes."""
        self.is_in_service = is_in_service
        if not is_in_service:  # first, because a batch may read the state after its commit
            await asyncio.to_thread(self.apply.halt, self.group, "repair")

        await asyncio.to_thread(set_in_service, self.layout, is_in_service)
        self.apply.on_change()  # or the edge would answer from its caches
        if is_in_service:
            self.apply.release(self.group, "repair")

    def describe(self, *, all_totals: bool) -> core_pb2.CoreState:
        """Returns this state's checksums, damage and repair progress, for the other members and for
        the health report.
        """
        report = describe_state(self.group, self.record, self.store)
        report.repairing = self.is_repairing
        report.lacks_source = self.lacks_source
        report.repair_error = self.repair_error
        report.differs_from.extend(self.differs_from)

        # After a recount the voters get new totals, one after the other.
        if not self.is_recounting:
            report.totals.update(dict(self.store.totals() if all_totals else self._newest_totals()))
        return report

    def _newest_totals(self) -> list[tuple[int, bytes]]:
        """Returns the last few state checksums, and the last one at an index where all replicas
        have one.
        """
        recent = self.store.totals(BATCH_ENTRIES_MAX)
        common = (one for one in reversed(recent) if one[0] % BATCH_ENTRIES_MAX == 0)
        return [*itertools.islice(common, 1), *recent[-_NEWEST_TOTALS:]]

    def _set_reluctance(self) -> None:
        is_damaged = self.damage is not None

        def update(raft: RaftGroup) -> None:
            raft.elections.is_reluctant = is_damaged

        self.host.run_on(self.group, update)
