"""Reads the desired and the current members from this node's own committed states.

It reads in threads, so that SQLite never blocks the event loop, and through readers, which follow a
state to its next generation when a snapshot is installed.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.changes import Changes
from quorepo.cluster.state.lookups.members import DesiredMembers, desired_members
from quorepo.cluster.state.reader import StateReader
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout


class CommittedMembers:
    """Reads the desired and the current cluster members from this node's committed state.

    Runs in the core's event loop. Call `close` when done.
    """

    def __init__(
        self,
        layouts: Mapping[int, GroupLayout],
        founding: log_pb2.Configuration,
        changes: Changes | None,
    ) -> None:
        self._readers = {group: StateReader(layout) for group, layout in layouts.items()}
        self._founding = founding
        self._changes = changes
        self._known: tuple[int, DesiredMembers] | None = None  # with the number of `changes`

    async def desired_members(self) -> DesiredMembers:
        """Reads the membership change in progress, the draining nodes and the permanent learners
        from the local state.

        Raises Unavailable, FatalError.
        """
        number = None if self._changes is None else self._changes.number
        if self._known is not None and self._known[0] == number:
            return self._known[1]
        reader = self._readers[GROUP_DIRECTORY]
        found: DesiredMembers = await self._in_thread(reader.read, desired_members)
        self._known = None if number is None else (number, found)
        return found

    async def configurations(self) -> dict[int, log_pb2.Configuration]:
        """Returns the newest committed configuration of each group that this node's states hold."""
        return {
            group: (await self._in_thread(reader.configuration)) or self._founding
            for group, reader in self._readers.items()
        }

    def close(self) -> None:
        """Closes the readers."""
        for reader in self._readers.values():
            reader.close()

    async def _in_thread(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return await asyncio.get_running_loop().run_in_executor(None, function, *arguments)
