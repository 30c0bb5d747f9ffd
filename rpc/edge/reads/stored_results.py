"""Looks up the results that the state machine has stored for earlier attempts of a request, so that
a retry gets the same answer.

This is the edge's only reader of them.
"""

import itertools
from collections.abc import Callable, Sequence
from sqlite3 import Connection

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.lookups.by_key import result_in
from quorepo.cluster.state.lookups.callers import StoredResult, stored_results
from quorepo.cluster.state.path_answer import PathAnswer
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.core_client.rejections import reuse_refusal
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.origin import Origin, Step
from quorepo.rpc.edge.request.request_digest import is_other_request

STAGING_PREFIX = ".importing/"  # of the path of a repository that is still being filled
_NUMBERS_AT_ONCE = 4  # also the gap that ends a search: a purge may erase an attempt's result


class StoredResults:
    """Reads the results of applied Raft commands by request id, to answer retries. Wait for the
    read index first.
    """

    def __init__(self, states: States) -> None:
        self._states = states

    async def of(
        self, step: Origin, repository_id: str | None = None, group: int = GROUP_STORAGE
    ) -> log_pb2.Result | None:
        """Returns the stored result, which may be a rejection, of an earlier attempt of the Raft
        command that has the request id of `step`; None if there is none. It searches the given
        repository, or all.

        Raises Rejected if the id was used for a different request.
        """
        key, reader = (step.request_id, repository_id), self._states.reader(group)
        found = self._states.lookup_nowait(group, lambda state: [result_in(state, *key)])
        [result] = found or [await self._states.in_thread(lambda: reader.result_of(*key))]
        if result is None or step.ctx is None:
            return result
        if refusal := reuse_refusal(result, step.ctx.identity.user, step.request_digest):
            raise refusal
        return result

    async def applied(
        self, origin: Origin, *steps: Step, groups: Sequence[int] = ()
    ) -> list[StoredResult]:
        """Returns the stored results of the successful Raft commands of a request with this id,
        whoever sent it, for the given `steps` of the request (by default all).
        """

        def read(connection: Connection) -> list[StoredResult]:
            found: list[StoredResult] = []
            seen: set[bytes] = set()
            for start in itertools.count(0, _NUMBERS_AT_ONCE):
                numbers = range(start, start + _NUMBERS_AT_ONCE)
                ids = {origin.id_at(step, n) for step in steps or Step for n in numbers} - seen
                if not (more := stored_results(connection, ids)):
                    break
                found += more
                seen |= ids
            return found

        return await self._effective(read, groups)

    async def first_applied(self, origin: Origin) -> list[StoredResult]:
        """Returns the stored results of a request's first Raft commands, if they succeeded: the
        command with the request's own id, and its first attempt to create a repository.
        """
        ids = origin.request_id, origin.id_at(Step.CREATE, 0)
        return await self._effective(lambda connection: stored_results(connection, ids))

    async def _effective(
        self, read: Callable[[Connection], list[StoredResult]], groups: Sequence[int] = ()
    ) -> list[StoredResult]:
        """Runs `read` in the groups (by default all), and returns the results that took effect."""

        def read_all() -> list[StoredResult]:
            readers = map(self._states.reader, groups or self._states.groups)
            return [one for each in readers for one in each.read(read) if self._took_effect(one)]

        return await self._states.in_thread(read_all)

    async def own(self, origin: Origin, *steps: Step) -> list[StoredResult]:
        """Returns the stored results of the successful Raft commands with this request's id, but
        only if the same user sent them with the same content, as in a true retry.
        """
        return [
            one
            for one in await self.applied(origin, *steps)
            if one.actor == origin.actor
            and not is_other_request(one.result.asker.request_digest, origin.request_digest)
        ]

    def path_of(self, repository_id: str) -> str:
        """Returns a repository's path, or its last path if it is deleted; empty while it is being
        filled under a temporary path. Blocks.
        """
        row = self._states.reader(GROUP_STORAGE).repository(repository_id)
        if row is not None and row.deleted:
            paths = [row.deleted_path or STAGING_PREFIX]
        else:
            paths = [r.path for r in self._states.reader(GROUP_DIRECTORY).paths_of(repository_id)]
        return next((path for path in paths if not path.startswith(STAGING_PREFIX)), "")

    def _took_effect(self, stored: StoredResult) -> bool:
        result = stored.result
        if result.HasField("lfs_lock"):
            return result.lfs_lock.changed
        if not result.HasField("transaction"):
            return not result.HasField("rejection")

        answer = PathAnswer.decode(result.transaction.answer)
        if answer is not None and answer.is_staged:
            return bool(self.path_of(stored.scope))  # a staged repository counts once published
        return any(ref.status == log_pb2.REF_STATUS_OK for ref in result.transaction.refs)
