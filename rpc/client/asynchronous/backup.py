"""`client.backup`: the continuous backup."""

from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.backup_types import BackupStatus
from quorepo.rpc.client.by_name import from_message
from quorepo.v1 import backup_pb2 as pb


class Backup:
    """The client's methods for checking the continuous backup and waiting for it.

    They call BackupService. All raise `quorepo.errors.ApiError`.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def status(self) -> BackupStatus:
        """Returns how far the backup is behind, and its problems."""
        answer = await self._calls.unary(pb.GetBackupStatusRequest())
        return from_message(BackupStatus, answer.status)

    async def now(self, *, base: bool = False, timeout_s: float = 600.0) -> BackupStatus:
        """Waits until the backup can restore all writes acknowledged before this call.

        Args:
            base: also write a new base of every group.
        """
        answer: pb.BackupNowResponse = await self._calls.unary(
            pb.BackupNowRequest(base=base), timeout_s=timeout_s
        )
        return from_message(BackupStatus, answer.status)
