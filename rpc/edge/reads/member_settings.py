"""Applies the strictest settings of all members for hidden refs and retention
(cluster/members/safeguards.py).

It changes the process's own copy of `[git]` and `[storage]` in place. So a part must read those
keys when it uses them, and not when it is built.
"""

import asyncio
import logging
import time

from quorepo.cluster.members.safeguards import config_values, read_safeguards, strictest
from quorepo.internal.v1.archive_pb2 import Safeguards
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.config.shared_keys import safeguards_of
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_INTERVAL_S = 1.0
_WAIT_S_MAX, _POLL_S = 5.0, 0.05


class MemberSettings:
    """Keeps this process's `config` at the strictest hidden refs and retention of all members.

    Lives in the event loop.
    """

    def __init__(self, own: NodeConfig) -> None:
        """`own` stays as it is."""
        self.config = own.model_copy(
            update={"git": own.git.model_copy(), "storage": own.storage.model_copy()}
        )
        self.hidden_prefixes = own.git.hidden_prefixes
        self.are_known = False
        self._own = self._in_force = strictest([safeguards_of(own)])

    def job(self) -> BackgroundJob:
        """Returns the job that follows the changes of the members' settings."""
        return BackgroundJob("members' settings", self.refresh, _INTERVAL_S)

    async def refresh(self) -> None:
        """Reloads the members' settings from the file that the core writes, and applies them."""
        data_dir = self.config.node.data_dir
        saved = await asyncio.to_thread(read_safeguards, data_dir)
        if saved is not None and not saved.incomplete:
            self._apply(strictest([self._own, *saved.members.values()]))
            self.are_known = True

    async def wait(self) -> None:
        """Waits until a node that has just joined knows the other members' settings for hidden refs
        and retention. Raises Unavailable.

        Call it after waiting for the state, because the node may join during that wait.
        """
        deadline = time.monotonic() + _WAIT_S_MAX
        # A core writes the file before it stores anything on a new disk.
        while not self.are_known and (saved := read_safeguards(self.config.node.data_dir)):
            if not saved.incomplete:
                await self.refresh()
            elif time.monotonic() < deadline:
                await asyncio.sleep(_POLL_S)
            else:
                raise Unavailable(
                    "this node has not learnt yet which refs the other members hide",
                    next_step="try again, or use another node",
                )

    def _apply(self, wanted: Safeguards) -> None:
        if wanted == self._in_force:
            return

        before, after = config_values(self._in_force), config_values(wanted)
        for key, value in after.items():
            section, name = key.split(".")
            vars(getattr(self.config, section))[name] = value
        self.hidden_prefixes = self.config.git.hidden_prefixes
        self._in_force = wanted

        keys = ",".join(key for key in after if after[key] != before[key])
        log.info("following the strictest settings of the members", extra=fields(changed=keys))
