"""Reads the file of users again when it changes. An unusable file leaves the former users in force.

Must not know the file's format.
"""

from __future__ import annotations

import asyncio
import logging
import time

from quorepo.rpc.config.changed_files import CHECK_INTERVAL_S, look_of
from quorepo.rpc.edge.access.users_file import load_users
from quorepo.rpc.edge.context import EdgeContext
from quorepo.storage.errors import ConfigError
from quorepo.storage.logs import fields

log = logging.getLogger(__name__)

_INTERVAL_S = 0.3  # a change is in force after two checks


class UsersWatch:
    """Runs in the edge's event loop."""

    def __init__(self, edge: EdgeContext) -> None:
        self._edge = edge
        self._path = edge.config.auth.tokens_file
        self._seen: tuple[object, ...] = ()
        self._read: tuple[object, ...] = ()
        self._retry_at = 0.0

    async def watch(self) -> None:
        """Runs for ever."""
        while True:
            await self.refresh()
            await asyncio.sleep(_INTERVAL_S)

    async def refresh(self) -> None:
        """Takes the file once it has stayed the same between two checks. A half-written file may
        be valid, and would end the connections of the users in its other half."""
        edge = self._edge
        before, self._seen = self._seen, look_of([self._path])
        retries = edge.users_file_problem and time.monotonic() > self._retry_at
        if self._seen != before or (self._seen == self._read and not retries):
            return
        self._read = self._seen
        try:
            users = await asyncio.to_thread(load_users, self._path)
        except (ConfigError, OSError) as error:
            self._retry_at = time.monotonic() + CHECK_INTERVAL_S  # an I/O error may pass
            if str(error) != edge.users_file_problem:
                log.error(
                    "the changed file of users is not usable, the previous users stay; the node "
                    "would not start with it",
                    extra=fields(error=str(error)),
                )
            edge.users_file_problem = str(error)
            return
        is_new = edge.users_file_problem or users.digest != edge.file_users.digest
        if is_new and look_of([self._path]) == self._read:
            edge.file_users, edge.users_file_problem = users, ""
            log.info("file of users changed", extra=fields(users=len(users.roles)))
