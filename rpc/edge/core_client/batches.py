"""Batches an edge's concurrent proposals into one call to the core.

Owns which commands may share a call, and the size of a call. Each command gets its own answer. If a
call breaks, every proposer in it gets the error, as if it had called alone.
"""

import asyncio
from collections.abc import Sequence

import grpc

from quorepo.cluster.core_calls import PATIENT_S_MIN, CoreCalls
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.storage.errors import InvalidArgument

# These limits refuse nothing: a command that does not fit goes in another call.
_CALL_COMMANDS_MAX = 128
_CALL_BYTES_MAX = 4 * 1024 * 1024
_BATCHED_COMMAND_BYTES_MAX = 64 * 1024  # batching a larger one would save nothing

_Answer = asyncio.Future[core_pb2.ProposeResponse]
_Waiting = tuple[core_pb2.ProposeRequest, float, _Answer]


def non_inline_packs(packs: Sequence[log_pb2.PackAddition]) -> list[log_pb2.PackAddition]:
    """Returns the packs that are too large to be inline in the log entry, and are replicated
    separately. A majority needs them before the proposal.
    """
    return [pack for pack in packs if pack.encoding != log_pb2.PACK_ENCODING_INLINE]


class ProposalBatches:
    """Sends concurrent Raft proposals to the core process in one call; lives in one event loop."""

    def __init__(self, calls: CoreCalls) -> None:
        self._calls = calls
        self._waiting: list[_Waiting] = []
        self._tasks: set[asyncio.Task[None]] = set()

    def can_batch(self, command: log_pb2.Command, size_bytes: int) -> bool:
        """Returns whether a command may be proposed in a batch with others: it is a small
        transaction whose packs, if any, are inside its log entry. A command with separate packs may
        wait for them, and would delay the other answers.
        """
        return (
            command.WhichOneof("kind") == "transaction"
            and not non_inline_packs(command.transaction.packs_added)
            and size_bytes <= _BATCHED_COMMAND_BYTES_MAX
        )

    async def propose(
        self, request: core_pb2.ProposeRequest, timeout_s: float
    ) -> core_pb2.ProposeResponse:
        """Proposes a command as part of a batch, and returns its response. `can_batch` must have
        accepted the command.

        Raises:
            InvalidArgument: it must not get into a log.
            AioRpcError: the call that carried it broke.
        """
        loop = asyncio.get_running_loop()
        answer: _Answer = loop.create_future()
        if not self._waiting:
            loop.call_soon(self._send)  # behind everything that is ready to run now
        self._waiting.append((request, timeout_s, answer))
        try:
            # The shared call may have a later deadline, and the core may extend it.
            async with asyncio.timeout(timeout_s if timeout_s < PATIENT_S_MIN else None):
                return await answer
        except TimeoutError:
            return core_pb2.ProposeResponse(outcome=core_pb2.OUTCOME_UNKNOWN, reason="timeout")

    def _send(self) -> None:
        waiting, self._waiting = self._waiting, []
        batches: list[list[_Waiting]] = [[]]
        size = 0
        for one in waiting:
            command_bytes = len(one[0].encoded_command)
            size += command_bytes
            full = len(batches[-1]) == _CALL_COMMANDS_MAX or size > _CALL_BYTES_MAX
            if batches[-1] and full:
                batches.append([])
                size = command_bytes
            batches[-1].append(one)
        for batch in batches:
            task = asyncio.get_running_loop().create_task(self._call(batch), name="propose")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _call(self, batch: list[_Waiting]) -> None:
        try:
            # The core ends each command at its own deadline; the call waits for the latest.
            timeout_s = max(one[1] for one in batch)
            if len(batch) == 1:
                response = await self._calls.call(batch[0][0], timeout_s)
                _resolve(batch[0][2], response)
                return
            many = core_pb2.ProposeManyRequest(requests=[request for request, _, _ in batch])
            answers = (await self._calls.call(many, timeout_s)).answers
            for (_, _, answer), result in zip(batch, answers, strict=True):
                _resolve(
                    answer, InvalidArgument(result.invalid) if result.invalid else result.response
                )
        except grpc.aio.AioRpcError as error:
            for _, _, answer in batch:
                _resolve(answer, error)
        finally:
            for _, _, answer in batch:
                if not answer.done():
                    answer.cancel()


def _resolve(answer: _Answer, result: core_pb2.ProposeResponse | Exception) -> None:
    """Sets the answer, unless its caller has stopped waiting."""
    if answer.done():
        return
    if isinstance(result, Exception):
        answer.set_exception(result)
    else:
        answer.set_result(result)
