"""Admits forks to the log by their size, so that other requests get their turn between them.

A fork is one log entry, which copies a row for each ref, pack and LFS file. Each edge queues its
own forks. Between edges the log decides: a large fork names the last large fork that its edge has
applied, and apply refuses it at no cost if another has come since.
"""

from __future__ import annotations

import asyncio
import dataclasses
import random
from collections.abc import Awaitable, Callable, Sequence
from sqlite3 import Connection
from typing import Final, TypeVar

from quorepo.cluster.state.machine.chosen_refs import name_ranges
from quorepo.cluster.state.machine.copies import FORK_TURN_LEVEL, last_large_fork
from quorepo.cluster.state.machine.lookups.lfs import lfs_totals
from quorepo.rpc.edge.access.ref_patterns import globs_of
from quorepo.rpc.edge.core_client.rejections import TurnTaken
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.log_turns import SHARED_US, LogTurns
from quorepo.storage.errors import Unavailable

# Apply's CPU time for each copied row. A pack also gets its hard links.
_REF_US: Final = 4
_CHOSEN_REF_US: Final = 7
_LFS_FILE_US: Final = 20
_PACK_US: Final = 40

_PAUSE_S_MAX: Final = 1.0  # after a large fork
_ATTEMPTS_MAX: Final = 20

_T = TypeVar("_T")


@dataclasses.dataclass(eq=False, repr=False)
class ForkTurns:
    """Decides when this edge proposes a fork."""

    log_turns: LogTurns
    directory: Directory
    states: States

    async def run(
        self,
        source: RepositoryView,
        patterns: Sequence[str],
        fork: Callable[[int | None], Awaitable[_T]],
    ) -> _T:
        """Calls `fork` in its turn, with the value for `ForkRepository.after_large_fork`.

        Raises what `fork` raises, and Unavailable if it gets no turn.
        """
        cost_us = await self.states.in_group(source.group, lambda c: _cost_us(c, source, patterns))
        if cost_us <= SHARED_US:
            async with self.log_turns.take(cost_us):
                return await fork(None)

        for _ in range(_ATTEMPTS_MAX):
            async with self.log_turns.take(cost_us):
                try:
                    return await self._run_large(source.group, fork)
                except TurnTaken:
                    # Random, so that no edge loses each time, and shorter than the winner's pause.
                    pause_s = min(cost_us / 1e6, _PAUSE_S_MAX)
                    self.log_turns.pause(pause_s * random.uniform(0.5, 1))  # noqa: S311
        raise Unavailable(
            "the cluster is busy with other large forks",
            unchanged=True,
            next_step="try again later",
        )

    async def _run_large(self, group: int, fork: Callable[[int | None], Awaitable[_T]]) -> _T:
        """Makes one attempt, and then leaves the log to others for as long as that took."""
        after = None
        if self.directory.level >= FORK_TURN_LEVEL:
            after = await self.states.in_group(group, last_large_fork)

        now = asyncio.get_running_loop().time
        began = now()
        made = await fork(after)
        self.log_turns.pause(min(now() - began, _PAUSE_S_MAX))
        return made


def _cost_us(connection: Connection, source: RepositoryView, patterns: Sequence[str]) -> int:
    """Estimates apply's CPU time for a fork. With patterns, it counts the refs that apply reads."""
    globs = [glob for pattern in patterns for glob in globs_of(pattern, with_tags=True)]
    query = "SELECT count(*) FROM refs WHERE repository_id = ? AND name >= ? AND name < ?"
    refs: int = sum(
        connection.execute(query, (source.repository_id, *names)).fetchone()[0]
        for names in name_ranges(globs if patterns else ["*"])
    )
    return (
        refs * (_CHOSEN_REF_US if patterns else _REF_US)
        + lfs_totals(connection, source.repository_id).files * _LFS_FILE_US
        + len(source.pack_rows) * _PACK_US
    )
