"""BackupService of quorepo.v1: reports the backup's status, and asks for a backup now.

It never touches the store. It repeats the request to all cores until the leaders' archivers have
fulfilled it, so a new leader gets the request too.
"""

import asyncio
import dataclasses
import math
import secrets
import time
from collections.abc import Callable

from quorepo.cluster.backup.archiver.backup_status import backup_reports, backup_status
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.internal.v1 import archiver_pb2, core_pb2
from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.core_client.client import CORE_TIMEOUT_S, Core
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.storage.errors import Rejected, Unavailable
from quorepo.v1 import backup_pb2, backup_pb2_grpc

_SCAN_WAIT_S = 2.0
_POLL_S_MIN, _POLL_S_MAX = 0.02, 0.5
_SAME_URL = "set the same backup.url on every node, and restart them one at a time"


@dataclasses.dataclass(eq=False, repr=False)
class BackupService(backup_pb2_grpc.BackupServiceServicer):
    """Reports the backup's status and triggers backups. See protos/quorepo/v1/backup.proto."""

    core: Core
    guard: Guard
    backup: BackupSection
    config: NodeConfig

    async def GetBackupStatus(
        self, request: backup_pb2.GetBackupStatusRequest, context: Context
    ) -> backup_pb2.GetBackupStatusResponse:
        """Returns the backup's status, with more detail for an admin."""
        guard = self.guard
        await guard.authorize("read")
        if guard.may(caller(), "admin"):
            return backup_pb2.GetBackupStatusResponse(status=await self._status_after_scan(context))
        status = await self.core.status(time_left_s(context, CORE_TIMEOUT_S))
        return backup_pb2.GetBackupStatusResponse(status=backup_status(status, self.backup))

    async def BackupNow(
        self, request: backup_pb2.BackupNowRequest, context: Context
    ) -> backup_pb2.BackupNowResponse:
        """Requests a backup, and waits until it is complete."""
        await self.guard.authorize("admin")
        config = self.config
        if not config.backup.url:
            raise Rejected(f"{config.node.name} has no backup.url", next_step=_SAME_URL)
        backup_request = archiver_pb2.BackupWish(
            id=secrets.token_bytes(8), archive=True, base=request.base
        )
        status = await self._poll(backup_request, _is_archived, time_left_s(context, math.inf))
        if not _is_archived(status, backup_request.id):
            found = backup_status(status, config.backup, for_admin=True)
            causes = "".join(f"; {one.detail or one.what}" for one in found.problems[:1])
            lag = f" ({found.behind_s:.0f} s behind)" if found.HasField("behind_s") else ""
            raise Unavailable(
                f"the backup is not complete yet{lag}{causes}",
                next_step="quorepo backup status; the nodes keep trying",
            )
        return backup_pb2.BackupNowResponse(status=await self._status_after_scan(context, status))

    async def _status_after_scan(
        self, context: Context, known: core_pb2.CoreStatus | None = None
    ) -> backup_pb2.BackupStatus:
        """Returns the backup's status, after a new scan of the archive if the deadline allows."""
        wait_s = time_left_s(context, 2 * _SCAN_WAIT_S) / 2
        if known is None or wait_s >= _SCAN_WAIT_S:
            backup_request = archiver_pb2.BackupWish(id=secrets.token_bytes(8))
            known = await self._poll(backup_request, _is_scanned, wait_s)
        return backup_status(known, self.backup, for_admin=True)

    async def _poll(
        self,
        backup_request: archiver_pb2.BackupWish,
        is_done: Callable[[core_pb2.CoreStatus, bytes], bool],
        timeout_s: float,
    ) -> core_pb2.CoreStatus:
        ends, pause_s = time.monotonic() + timeout_s, _POLL_S_MIN
        while True:
            asked = time.monotonic()
            status = await self.core.status(CORE_TIMEOUT_S, backup_request=backup_request)
            now = time.monotonic()
            if is_done(status, backup_request.id) or now + pause_s + 2 * (now - asked) >= ends:
                return status
            await asyncio.sleep(pause_s)
            pause_s = min(1.5 * pause_s, _POLL_S_MAX)


def _is_scanned(status: core_pb2.CoreStatus, request_id: bytes) -> bool:
    reports = backup_reports(status).values()
    return not reports or any(request_id in one.survey.granted for one in reports)


def _is_archived(status: core_pb2.CoreStatus, request_id: bytes) -> bool:
    """Whether one archive has all groups. Raises Rejected if waiting cannot help."""
    archives: dict[int, int] = {}
    for view in status.views:
        leads = any(group.role == "leader" for group in view.groups)
        if leads and view.backup.url != status.backup.url:
            what = f"{view.node} leads a group, and has no or another backup.url"
            raise Rejected(what, next_step=_SAME_URL)
        for problem in view.backup.problems if leads else ():
            if request_id in problem.refused:
                what = f"backup on {view.node}: {problem.what}"
                raise Rejected(what, next_step=problem.next_step)
        for number, group in view.backup.groups.items():
            if group.leading_term and request_id in group.progress.granted:
                archives[number] = group.progress.begun_ms
    if len(set(archives.values()) - {0}) > 1:
        raise Rejected(
            "the groups' leaders write to different archives",
            next_step="all nodes must share the folder or bucket of backup.url",
        )
    return bool(archives) and len(archives) == len(status.groups)
