"""RepositoryService's call that verifies a repository's objects and LFS files."""

import asyncio
import dataclasses

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.services.common.conversions import (
    revision_message,
)
from quorepo.rpc.edge.grpc.services.common.read_messages import count_that_fit
from quorepo.rpc.edge.grpc.services.common.views import Views
from quorepo.rpc.edge.lfs.missing_files import missing_files
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.request_context import current_request
from quorepo.storage.errors import (
    QuorepoError,
)
from quorepo.storage.history import queries
from quorepo.storage.history.history_source import History
from quorepo.v1 import repository_pb2


@dataclasses.dataclass(eq=False, repr=False)
class FsckCalls:
    """Checks the integrity of repositories, like `git fsck`."""

    guard: Guard
    history: HistoryReads
    reads: Reads
    views: Views
    api: ApiSection

    async def FsckRepository(
        self, request: repository_pb2.FsckRepositoryRequest, context: Context
    ) -> repository_pb2.FsckRepositoryResponse:
        """Reads and checks every object in a worker, and lists the missing LFS files."""
        await self.guard.authorize("admin", request.path)
        api = self.api
        view = await self.views.open(context, request.path, request.consistency)

        def prepare(history: History) -> queries.Fsck:
            fork = self.reads.forks.values(view)
            view.charge_all_refs()
            return queries.Fsck(list(view.refs.items()), api.fsck_problems_max, fork)

        timeout_s = time_left_s(context, api.fsck_timeout_s)
        found = await self.history.ask(
            view, queries.Fsck, prepare, lambda _, found: found, timeout_s, "fsck_timeout_s"
        )
        problems = [
            repository_pb2.FsckRepositoryResponse.Problem(
                message_id=problem.message_id,
                oid=problem.oid.hex(),
                ref_name=problem.ref_name,
                text=problem.text,
            )
            for problem in found.problems
        ]
        count = count_that_fit(problems)
        answer = repository_pb2.FsckRepositoryResponse(
            problems=problems[:count],
            objects=found.objects,
            packs=found.packs,
            truncated=found.truncated or count < len(problems),
            revision=revision_message(view),
        )
        if found.has_lfs_pointers or found.problems:  # damage may have hidden the pointers
            await self._add_missing_files(answer, view, time_left_s(context, api.fsck_timeout_s))
        else:
            answer.missing_lfs_file_count = 0
        return answer

    async def _add_missing_files(
        self, answer: repository_pb2.FsckRepositoryResponse, view: RepositoryView, timeout_s: float
    ) -> None:
        """Adds the missing LFS files. Raises if the search fails, so that an unchecked repository
        never looks healthy. If there are problems, which may be the cause, it only warns."""
        try:
            async with asyncio.timeout(timeout_s if answer.problems else None):
                missing = await missing_files(self.history, self.reads.states, view, timeout_s)
        except (TimeoutError, QuorepoError) as error:
            if not answer.problems:
                raise
            if ctx := current_request():
                reason = error.reason if isinstance(error, QuorepoError) else "DEADLINE_EXCEEDED"
                ctx.warn(f"the check for missing LFS files failed: {reason}")
            return
        files = [
            answer.MissingLfsFile(oid_sha256=one.oid.hex(), size=one.size, path=one.path)
            for one in missing[: self.api.fsck_problems_max]
        ]
        answer.missing_lfs_files.extend(files[: count_that_fit([answer, *files]) - 1])
        answer.missing_lfs_file_count = len(missing)
