"""Fetches and installs a snapshot when this replica needs entries that the leader has dropped.

Owns the order: database, packs, then the switch, then the report to the leader (which the engine
sends).

A group switches in this order, so that no other work interferes:

    engine    begin_install     takes no entries, hands nothing over; heartbeats continue
    apply     pause             the batch in hand ends, what is queued is forgotten
    here      activate          packs, then the next generation of the state
    apply     resume            with the new state
    engine    finish_install    the log restarts after the snapshot; the leader is notified
"""

import asyncio
import contextlib
import dataclasses
import logging
import time
from collections.abc import (
    Callable,
    Mapping,
    MutableMapping,
    Sequence,
)
from typing import NamedTuple

from quorepo.cluster.apply import ApplyThread
from quorepo.cluster.packs.gate import pack_header
from quorepo.cluster.packs.pack_files import is_on_disk
from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.raft.group import RaftGroup
from quorepo.cluster.raft.host import RaftHost
from quorepo.cluster.snapshot.download import SnapshotDownload
from quorepo.cluster.snapshot.staging import StagedSnapshot
from quorepo.cluster.state.machine.lookups.pack_table import PackLocation
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.inventory import packs_anywhere
from quorepo.storage.errors import (
    DamagedState,
    FatalError,
    QuorepoError,
    Unavailable,
)
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.tasks import shielded

log = logging.getLogger(__name__)

_RETRY_INTERVAL_S = 1.0
_FAILURES_REPORTED = 3  # in a row; a change of the leader explains fewer


@dataclasses.dataclass(frozen=True, slots=True)
class _Offer:
    index_min: int
    configuration: log_pb2.Configuration
    leader: str


class _Failures(NamedTuple):
    """A group's attempts that have failed in a row."""

    attempts: int = 0
    last_error: str = ""
    index_min: int = 0  # a state at this index needs no snapshot any more


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class SnapshotReceiver(SnapshotDownload):
    """Downloads and installs a snapshot when this replica is too far behind for the log.

    Implements `raft.interface.SnapshotClient`. Runs in the core's event loop.
    """

    replica_id: str
    stores: MutableMapping[int, StateStore]  # gets the new store of a group
    locks: Mapping[int, asyncio.Lock]  # keep others away from the old store
    apply: ApplyThread
    on_fatal: Callable[[BaseException], None]
    # A damaged replica ignores the leader's offers, because only a healthy peer may repair it.
    is_damaged: Callable[[int], bool]
    host: Callable[[], RaftHost]  # a function, because the Raft host needs this object first

    def __post_init__(self) -> None:
        super().__post_init__()
        self._offers: dict[int, _Offer] = {}
        self._failures: dict[int, _Failures] = {}
        self._running: dict[int, asyncio.Task[None]] = {}
        self._switches: set[asyncio.Task[bool]] = set()

    def offered(
        self, group: int, index_min: int, configuration: log_pb2.Configuration, leader: str
    ) -> None:
        """Starts downloading a snapshot at `index_min` or later, because the leader no longer has
        the entries that this replica needs.
        """
        offer = _Offer(index_min, configuration, leader)
        with contextlib.suppress(RuntimeError):  # the loop is closed: the node is stopping
            self._loop.call_soon_threadsafe(self._start, group, offer)

    def active(self, group: int) -> bool:
        """Returns whether a snapshot of the group is on its way."""
        return group in self._running

    def persistent_error(self, group: int) -> str:
        """Returns the last error if the group needs a snapshot, and its attempts keep failing."""
        failures = self._open_failures(group)
        return failures.last_error if failures.attempts >= _FAILURES_REPORTED else ""

    def _open_failures(self, group: int) -> _Failures:
        failures = self._failures.get(group)
        if failures is None or self.stores[group].applied_index >= failures.index_min:
            return _Failures()
        return failures

    async def close(self) -> None:
        """Cancels the downloads, whose files are reused after a restart. Waits for a running switch
        to a snapshot to finish."""
        tasks = list(self._running.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, *self._switches, return_exceptions=True)

    async def cancel(self, group: int) -> None:
        """Cancels the download that the leader has offered, so that a repair can stage its own."""
        if (task := self._running.get(group)) is not None:
            task.cancel()
            await asyncio.gather(task, *self._switches, return_exceptions=True)

    def _start(self, group: int, offer: _Offer) -> None:
        self._offers[group] = offer
        if group not in self._running and not self.is_damaged(group):
            task = self._loop.create_task(self._run(group), name=f"snapshot of group {group}")
            self._running[group] = task

    async def _run(self, group: int) -> None:
        """Tries once to fetch and install a snapshot. The leader's next offer starts a retry."""
        started = time.perf_counter()
        index_min = self._offers[group].index_min
        outcome = "failed"
        try:
            outcome = "installed" if await self._pull(group) else "not needed"
        except QuorepoError as error:
            attempts = self._open_failures(group).attempts + 1
            self._failures[group] = _Failures(attempts, error.message, index_min)
            log.warning(
                "could not receive a snapshot; will retry",
                extra=fields(group=group, error=str(error)),
            )
            await asyncio.sleep(_RETRY_INTERVAL_S)
        except asyncio.CancelledError:
            outcome = "interrupted"
            raise
        except BaseException as error:
            self.on_fatal(error)
            raise
        finally:
            self._running.pop(group, None)
            self.metrics.snapshot_received(group, outcome, time.perf_counter() - started)

    async def _pull(self, group: int) -> bool:
        offer = self._offers[group]
        sources = self._sources(offer)
        async with self.staged(group, sources, offer.index_min) as (staged, packs, lost):
            # It must not be interrupted halfway; a node that is stopping waits for it.
            switch = self._loop.create_task(self._install(group, staged, packs, lost))
            self._switches.add(switch)
            switch.add_done_callback(self._switches.discard)
            return await shielded(switch)

    def _sources(self, offer: _Offer) -> list[PeerAddress]:
        """Returns the peers to fetch from; the leader first, because it keeps its log for us."""
        others = [r for r in offer.configuration.replicas if r.replica_id != self.replica_id]
        others.sort(key=lambda r: r.replica_id != offer.leader)
        if not others or others[0].replica_id != offer.leader:
            raise Unavailable(f"replica {offer.leader!r} leads and is in no configuration")
        return [PeerAddress(r.node, r.peer_address) for r in others if r.stores_packs]

    # ---- the switch

    async def _install(
        self,
        group: int,
        staged: StagedSnapshot,
        packs: Sequence[PackLocation],
        lost: frozenset[bytes] = frozenset(),
    ) -> bool:
        """Replaces the group's state with a staged snapshot, and restarts its log there.

        Returns False if the snapshot is no longer needed, or if the group's state is damaged.
        The `lost` packs need not be on this disk.
        """
        manifest = staged.manifest
        host = self.host()
        index, term = manifest.index, manifest.term

        try:
            async with self.locks[group]:
                if self.is_damaged(group):
                    return False
                await self._check_packs(host, group, [p for p in packs if p.digest not in lost])

                # Between `begin_install` and `finish_install`, Raft takes and hands over no entry.
                begun = await asyncio.wrap_future(
                    host.run_on(group, lambda raft: raft.snapshots.begin_install(index, term))
                )
                if begun:
                    await self._in_thread(self._switch, group, staged, lost)
                    await asyncio.wrap_future(
                        host.run_on(
                            group,
                            lambda raft: raft.snapshots.finish_install(
                                index, term, manifest.configuration
                            ),
                        )
                    )
                await self._in_thread(staged.discard)
        except DamagedState as error:  # the next start finishes the switch, and repairs the state
            raise FatalError(f"installing a snapshot of group {group} failed: {error}") from error
        except Unavailable:
            raise  # the host stopped: the start of the node continues from here
        except (QuorepoError, OSError) as error:
            # Half of the switch may be done: recovery knows what to do, this process does not.
            message = f"installing a snapshot of group {group} failed: {error}"
            if isinstance(error, OSError):
                raise FatalError.of_disk(error, message) from error
            raise FatalError(message, exit_code=FatalError.EXIT_IO_ERROR) from error

        if begun and lost and self.held.on_lost is not None:
            self.held.on_lost()  # puts them on record, and looks for them from now on
        if begun:
            log.info("snapshot installed", extra=fields(group=group, index=index))
        return begun

    async def _check_packs(self, host: RaftHost, group: int, packs: Sequence[PackLocation]) -> None:
        """Raises Unavailable if a snapshot's pack is gone from disk; the next offer fetches it.
        `DurablePacks` does not notice lost files, and an installation cannot be undone."""
        layout, held = self.layouts[group], self.held

        def gone() -> list[bytes]:
            here = packs_anywhere(layout)
            unseen = (p for p in packs if p.digest not in here)
            return [p.digest for p in unseen if not is_on_disk(layout, pack_header(group, p))]

        def let_go(_: RaftGroup) -> None:
            for digest in lost:
                held.discard(group, digest)

        if lost := await self._in_thread(gone):
            # On the Raft thread: no entry that names one comes in between.
            await asyncio.wrap_future(host.run_on(group, let_go))
            raise Unavailable(f"{len(lost)} packs of a snapshot were lost here: they are fetched")

    def _switch(self, group: int, staged: StagedSnapshot, lost: frozenset[bytes]) -> None:
        self.apply.pause(group)
        with self.apply.between_batches(group):  # a load may be making the same folder
            self.stores[group].close()
            staged.activate(lost)
            self.stores[group] = StateStore.open(self.layouts[group])
        self.apply.resume(group)
