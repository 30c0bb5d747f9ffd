"""Verifies all row checksums and SQLite's structure of a replica's state, periodically and when
damage is suspected.
"""

import asyncio
import contextlib
import logging
import math
import sqlite3
import time
from collections.abc import Callable, Iterator

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.packs.rate_limit import ScanPace
from quorepo.cluster.repair.replica import Replica
from quorepo.cluster.state.database import connect_reader, finding_damage, reader_error
from quorepo.cluster.state.generations import check_current
from quorepo.cluster.state.machine.schema.row_checks import Key
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.checks import (
    check_applied,
    check_head,
    check_piece,
    check_structure,
    check_total,
)
from quorepo.cluster.state.sums.connection import SUSPECT_FILE
from quorepo.cluster.state.sums.head import read_head
from quorepo.cluster.state.sums.tables import table_in, tables_in
from quorepo.storage.disk.schedules import Schedule
from quorepo.storage.errors import DamagedState, Unavailable
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.ticks import next_tick

log = logging.getLogger(__name__)

_ROWS_INTERVAL_S = 3600.0
_POLL_S = 1.0
_STEP_S = 0.02  # of work in one transaction
_BUSY_TIMEOUT_S = 5.0


class StateScrub:
    """Runs the periodic and the requested integrity checks of one group's state.

    Runs in the core's event loop.
    """

    def __init__(self, replica: Replica, interval_s: float) -> None:
        """`interval_s` is that of the structure's check; with 0, passes run only on demand."""
        self._replica = replica
        self._schedule = Schedule(replica.layout.data_dir, f"state-{replica.group}", interval_s)
        self._rows_interval_s = min(interval_s, _ROWS_INTERVAL_S)
        # Soon after each start, because writes get lost when the power fails.
        self._rows_at = time.monotonic() + self._schedule.start_delay_s if interval_s else math.inf
        self._asked = asyncio.Event()
        self.is_busy = False  # a requested pass has not finished

    def request(self) -> None:
        """Starts a check of all the state's row checksums and of its SQLite structure, at full
        speed.
        """
        self.is_busy = True
        self._asked.set()

    async def run(self) -> None:
        """Runs the requested and the periodic checks, forever."""
        if self._replica.damage is not None:
            self.request()  # a restart of the machine ends a fault of its memory

        while True:
            regular = asyncio.create_task(self._run_regular_passes())
            regular.add_done_callback(lambda _: self._asked.set())  # it has failed
            try:
                await self._asked.wait()
            finally:
                regular.cancel()
                await asyncio.wait([regular])
            if not regular.cancelled():
                regular.result()

            self._asked.clear()
            await self._pass(with_structure=True, is_urgent=True)
            self.is_busy = self._asked.is_set()

    async def watch_suspects(self) -> None:
        """Requests a full check whenever a process reports damage, forever."""
        while True:
            # Each refused request would check a state again that is known to be damaged.
            if await asyncio.to_thread(self._take_marker) and self._replica.damage is None:
                self.request()
            await next_tick(_POLL_S)

    def _take_marker(self) -> bool:
        layout = self._replica.layout
        check_current(layout)
        try:
            (layout.state_dir / SUSPECT_FILE).unlink()
        except FileNotFoundError:
            return False
        return True

    async def _run_regular_passes(self) -> None:
        # Some searches of access data use indexes without sums. The directory gets few writes, so
        # its write-ahead log does not grow much during SQLite's long check.
        has_access_data = self._replica.group == GROUP_DIRECTORY
        while True:
            await asyncio.sleep(self._rows_at - time.monotonic())
            is_due = await asyncio.to_thread(self._schedule.is_due)
            await self._pass(with_structure=is_due or has_access_data, is_urgent=False)
            if is_due:
                await asyncio.to_thread(self._schedule.finish)
            self._rows_at = time.monotonic() + self._rows_interval_s

    async def _pass(self, *, with_structure: bool, is_urgent: bool) -> None:
        """Checks the state once, and marks the replica as damaged, or as no longer damaged."""
        replica = self._replica
        while (damage := replica.damage) is None or replica.may_clear_damage:
            store, epoch = replica.store, replica.epoch
            with_structure |= damage is not None
            try:
                with finding_damage():
                    connection = await replica.use_store(_connect)
                    await _check(connection, with_structure=with_structure, is_urgent=is_urgent)
            except DamagedState as error:
                await replica.mark_damaged(epoch, error.finding)
                if epoch == replica.epoch:
                    return
            except sqlite3.Error as error:
                failure = reader_error(error, f"checking the state of group {replica.group}")
                if store is replica.store and not isinstance(failure, Unavailable):
                    raise failure from error
                log.info("the state's check starts again", extra=fields(why=str(failure)))
                await asyncio.sleep(_POLL_S)
            else:
                if damage is not None:
                    await replica.clear_damage_after_check(epoch)
                return


def _connect(store: StateStore) -> sqlite3.Connection:
    """Opens a state for a scrub, and checks that it has all that the core has applied. Blocks."""
    connection = connect_reader(store.path, _BUSY_TIMEOUT_S)
    try:
        check_applied(connection, store.applied_index)
    except BaseException:
        connection.close()
        raise
    return connection


async def _check(connection: sqlite3.Connection, *, with_structure: bool, is_urgent: bool) -> None:
    """Checks a state in threads, and closes the connection."""
    pace, pieces = ScanPace(), _check_rows(connection)

    def check_some_rows() -> bool:
        ends_at = time.monotonic() + _STEP_S
        connection.execute("BEGIN")
        has_sums = read_head(connection) is not None
        has_more = has_sums and any(time.monotonic() > ends_at for _ in pieces)
        connection.rollback()
        return has_more

    async def step(action: Callable[[], bool | None]) -> bool | None:
        if not is_urgent:
            await pace.rest()
        running = asyncio.create_task(pace.run(action))
        try:
            await asyncio.wait([running])
        except asyncio.CancelledError:
            # SQLite's check can take minutes, and the connection must not close under it.
            connection.interrupt()
            await asyncio.gather(running, return_exceptions=True)
            raise
        return running.result()

    with contextlib.closing(connection):
        while await step(check_some_rows):
            pass
        if with_structure:
            await step(lambda: check_structure(connection))


def _check_rows(connection: sqlite3.Connection) -> Iterator[None]:
    """Checks all rows, and yields wherever the caller may begin another transaction."""
    check_head(connection)
    check_total(connection)
    for table in tables_in(connection):
        at: Key | None = ()
        while at is not None:
            yield
            # A migration may have added a column since the last transaction.
            at = check_piece(connection, table_in(connection, table.name), at, ()).stop
