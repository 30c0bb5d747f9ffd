"""The server side of `quorepo tier expire`, the command that deletes unneeded files from cold
storage.

The command first lists which files the state still needs. It then asks to *release* the others:
a log entry removes the rows of those that are still unneeded when it is applied. The command may
delete only the files that have no row afterwards (rules D2 and D4 of cluster/tier/DESIGN.md).
"""

import re
import time
from sqlite3 import Connection

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.lookups.tier import has_row, may_release, rows_after, tier_of
from quorepo.cluster.state.machine.schema.recovery import retention_horizon_ms
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.background import DeletionPaused, is_deletion_paused
from quorepo.rpc.edge.core_client.client import CORE_TIMEOUT_S, PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import check_result
from quorepo.rpc.edge.reads.states import States
from quorepo.storage.errors import ConfigError, InvalidArgument, Rejected
from quorepo.storage.processes.external_calls import STALLED_S, ExternalCall
from quorepo.v1 import tier_pb2 as pb

_PAGE_FILES = 5000
_RELEASED_MAX = 1000  # apply runs two queries for each
_NAME = re.compile(r"(4c)?[0-9a-f]{64}")


class TierReleases:
    """Lists the files in cold storage, and releases unneeded ones for deletion.

    The calling code must first check that the user is an admin.
    """

    def __init__(self, core: Core, states: States, config: NodeConfig) -> None:
        self._core, self._states, self._tier = core, states, config.tier
        self._read_key_id = ExternalCall("tier.key_file", self._key_id)
        self._storage = config.storage

    @property
    def _kept_ms(self) -> int:
        return int(min(self._storage.retired_retention_s * 1000, 2**62))

    async def list_files(self, request: pb.ListTierFilesRequest) -> pb.ListTierFilesResponse:
        """Returns a page of the files in cold storage, split into those still needed and those that
        may be released.
        """
        after = _name(request.page_token) if request.page_token else b""
        answer = pb.ListTierFilesResponse(place=await self._place())

        def fill(state: Connection) -> None:
            # Log time does not advance without writes, so the clock counts too.
            now_ms = max(load_position(state).log_time_ms, time.time_ns() // 1_000_000)
            horizon_ms = retention_horizon_ms(state, now_ms, self._kept_ms)
            rows = rows_after(state, after, _PAGE_FILES)
            for name, is_stored in rows:
                is_free = is_stored and may_release(state, name, now_ms, horizon_ms)
                (answer.unneeded if is_free else answer.needed).append(name.hex())
            if len(rows) == _PAGE_FILES:
                answer.next_page_token = rows[-1][0].hex()

        await self._states.in_group(GROUP_STORAGE, fill)
        return answer

    async def release(
        self, request: pb.ReleaseTierFilesRequest, command: log_pb2.Command
    ) -> pb.ReleaseTierFilesResponse:
        """Proposes to release files in cold storage for deletion, and returns those that were
        released. Fills in `command`.
        """
        if len(request.files) > _RELEASED_MAX:
            raise InvalidArgument(f"one call releases at most {_RELEASED_MAX} files")
        names, place = [_name(one) for one in request.files], await self._place()
        if (request.tier_id, request.cluster_id) != (place.tier_id, place.cluster_id):
            raise Rejected(
                f"this node belongs to cluster {place.cluster_id} with tier {place.tier_id}, and "
                "the request names another",
                next_step="give only endpoints of one cluster",
            )
        if await is_deletion_paused(self._core):
            raise DeletionPaused
        tier_id = bytes.fromhex(place.tier_id)
        command.release.CopyFrom(
            log_pb2.Release(tier_id=tier_id, names=names, files_kept_ms=self._kept_ms)
        )
        check_result(await self._core.propose(GROUP_STORAGE, command, PROPOSE_TIMEOUT_S))
        await self._states.confirm()  # a state from before the command may lack a new row
        released = await self._states.in_group(
            GROUP_STORAGE, lambda state: [one.hex() for one in names if not has_row(state, one)]
        )
        return pb.ReleaseTierFilesResponse(released=released)

    async def _place(self) -> pb.TierPlace:
        """Returns the tier's location and epoch. Raises unless this node has the newest state of a
        cluster that no restore or takeover has superseded."""
        await self._states.confirm()
        status = await self._core.status(CORE_TIMEOUT_S, this_node_only=True)
        if status.condition.superseded_by:
            raise Rejected(
                "this cluster was superseded, so it does not know which files are needed",
                next_step="give an endpoint of the new cluster",
            )
        if (tier := await self._states.in_group(GROUP_STORAGE, tier_of)) is None:
            raise Rejected("the tier is not enabled", next_step="quorepo tier status")
        return pb.TierPlace(
            tier_id=tier.tier_id.hex(),
            cluster_id=status.cluster_id,
            url=self._tier.url,
            key_file=str(self._tier.key_file or ""),
            epoch=tier.epoch,
            stored_files=tier.stored_files,
            key_id=await self._read_key_id.run(STALLED_S),
        )

    def _key_id(self) -> str:
        from quorepo.cluster.backup.archive.sealing import Sealer, read_keys

        try:
            return Sealer(read_keys(self._tier.key_file)).key_id if self._tier.key_file else ""
        except ConfigError:  # health reports that
            return ""


def _name(text: str) -> bytes:
    if not _NAME.fullmatch(text):
        raise InvalidArgument(
            f"{text[:80]!a} names no file of the tier", next_step="take names from ListTierFiles"
        )
    return bytes.fromhex(text)
