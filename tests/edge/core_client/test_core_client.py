"""What the edge concludes from what its core says, or does not say."""

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import grpc
import grpc.aio
import pytest

from quorepo.cluster.core_calls import serve_calls
from quorepo.cluster.core_service import _refuse, _response, serve_edge
from quorepo.cluster.proposals import WriteOutcome
from quorepo.cluster.raft.interface import Outcome
from quorepo.cluster.repair.record import set_in_service
from quorepo.internal.v1 import core_pb2, core_pb2_grpc, log_pb2
from quorepo.rpc.edge.core_client.client import Core
from quorepo.rpc.edge.core_client.rejections import (
    MembersTooOld,
    RepositoryDeleted,
    RequestExpired,
    Reverify,
)
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import (
    AlreadyExists,
    InvalidArgument,
    LimitExceeded,
    NotFound,
    OutcomeUnknown,
    QuorepoError,
    Unavailable,
)

COMMAND = log_pb2.Command(version=1, request_id=b"r" * 16)
APPLIED = core_pb2.ProposeResponse(
    outcome=core_pb2.OUTCOME_APPLIED,
    result=log_pb2.Result(path=log_pb2.PathResult(path="a", repository_id="b")),
)
NO_LEADER = _response(WriteOutcome(Outcome.NOT_APPLIED, reason="no-leader"))


class ScriptedCore(core_pb2_grpc.CoreServicer):
    """Answers each proposal with the next item of a script; the last one repeats."""

    def __init__(self, *script: core_pb2.ProposeResponse | grpc.StatusCode | str) -> None:
        self.script = list(script)
        self.proposals: list[log_pb2.Command] = []
        self.shared: list[int] = []  # commands of each call that carried several

    async def Propose(self, request: core_pb2.ProposeRequest, context: Any) -> Any:
        self.proposals.append(log_pb2.Command.FromString(request.encoded_command))
        step = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        if isinstance(step, grpc.StatusCode):
            await context.abort(step, f"aborted with {step.name}")
        if step == "hang":
            await asyncio.Event().wait()
        return step

    async def ProposeMany(self, request: core_pb2.ProposeManyRequest, context: Any) -> Any:
        self.shared.append(len(request.requests))
        answers = []
        for one in request.requests:
            if not log_pb2.Command.FromString(one.encoded_command).request_id:
                answers.append(core_pb2.ProposeManyAnswer(invalid="no request id"))
            else:
                answer = await self.Propose(one, context)
                answers.append(core_pb2.ProposeManyAnswer(response=answer))
        return core_pb2.ProposeManyResponse(answers=answers)

    async def ReadIndex(self, request: core_pb2.CoreReadIndexRequest, context: Any) -> Any:
        return core_pb2.CoreReadIndexResponse(
            positions=[
                core_pb2.GroupPosition(group=g, generation=1, index=7) for g in request.groups
            ]
        )

    async def ReplicatePack(self, request: core_pb2.ReplicatePackRequest, context: Any) -> Any:
        return core_pb2.ReplicatePackResponse(replicas=["n1", "n2"])

    async def GetStatus(self, request: Any, context: Any) -> Any:
        return core_pb2.CoreStatus(node="n1")

    async def CreateJoinToken(
        self, request: core_pb2.CoreJoinTokenRequest, context: Any
    ) -> core_pb2.CoreJoinTokenResponse:
        error = InvalidArgument("no; not this one", next_step="take näme; or another")
        await _refuse(context, grpc.StatusCode.INVALID_ARGUMENT, error)

    async def IdentifyNode(self, request: Any, context: Any) -> Any:
        return core_pb2.IdentifyNodeResponse(node=request.node, problem="nobody is there")

    async def TransferLeader(self, request: Any, context: Any) -> Any:
        return core_pb2.CoreTransferResponse(problem="nobody else is there")

    async def Verify(self, request: Any, context: Any) -> Any:
        return core_pb2.CoreVerifyResponse()

    async def GetMetrics(self, request: Any, context: Any) -> Any:
        return core_pb2.CoreMetrics(text=b"metric 1\n")


@pytest.fixture
def socket_path() -> Any:
    with tempfile.TemporaryDirectory(prefix="qr") as folder:  # short: 107 bytes are allowed
        yield Path(folder) / "core.sock"


@contextlib.asynccontextmanager
async def serving(core: ScriptedCore, socket_path: Path) -> AsyncIterator[None]:
    async with contextlib.AsyncExitStack() as stack:
        await serve_edge(core, socket_path, stack)
        yield


async def test_periodic_access_and_pack_reader_reports_reach_the_core_without_grpc(
    socket_path: Path,
) -> None:
    core = mock.Mock(
        ReportAccess=mock.AsyncMock(return_value=core_pb2.ReportAccessResponse()),
        Load=mock.AsyncMock(return_value=core_pb2.LoadResponse()),
    )
    access = core_pb2.ReportAccessRequest(file_users=["admin"])
    readers = core_pb2.LoadRequest(readers=core_pb2.PackReaders(applied_index=7))
    async with contextlib.AsyncExitStack() as stack:
        await serve_calls(core, socket_path, stack, 0)
        client = Core(socket_path)
        stack.push_async_callback(client.close)
        await client.report_access(access, 30)
        await client.load(readers, 30)

    assert core.ReportAccess.call_args.args[0] == access
    assert core.Load.call_args.args[0] == readers


async def propose(socket_path: Path, *script: Any, timeout_s: float = 0.6) -> tuple[Any, Any]:
    core = ScriptedCore(*script)
    async with serving(core, socket_path):
        client = Core(socket_path)
        try:
            return core, await client.propose(1, COMMAND, timeout_s)
        except QuorepoError as error:
            return core, error
        finally:
            await client.close()


async def test_proposal_returns_the_result_of_the_applied_command(socket_path: Path) -> None:
    _core, result = await propose(socket_path, APPLIED)
    assert result.path.repository_id == "b"


async def test_proposal_without_a_leader_raises_unavailable_without_a_retry(
    socket_path: Path,
) -> None:
    core, error = await propose(socket_path, NO_LEADER)
    assert type(error) is Unavailable
    assert "no leader" in str(error)
    assert len(core.proposals) == 1


async def test_unknown_outcome_is_retried_with_the_same_request_id(socket_path: Path) -> None:
    unknown = core_pb2.ProposeResponse(outcome=core_pb2.OUTCOME_UNKNOWN, reason="timeout")
    core, result = await propose(socket_path, unknown, APPLIED)
    assert result.path.path == "a"
    assert {p.request_id for p in core.proposals} == {COMMAND.request_id}


async def test_outcome_stays_unknown_if_the_retry_finds_no_leader(
    socket_path: Path,
) -> None:
    unknown = core_pb2.ProposeResponse(outcome=core_pb2.OUTCOME_UNKNOWN, reason="timeout")
    _core, error = await propose(socket_path, unknown, NO_LEADER)
    assert type(error) is OutcomeUnknown
    _core, error = await propose(socket_path, grpc.StatusCode.INTERNAL, NO_LEADER)
    assert type(error) is OutcomeUnknown


async def test_a_core_that_does_not_answer_leaves_the_outcome_unknown(socket_path: Path) -> None:
    _core, error = await propose(socket_path, "hang", timeout_s=0.2)
    assert type(error) is OutcomeUnknown


async def test_stopped_core_raises_unavailable_not_unknown_outcome(socket_path: Path) -> None:
    client = Core(socket_path)
    with pytest.raises(Unavailable, match="core is not running"):
        await client.propose(1, COMMAND, 0.3)
    with pytest.raises(Unavailable, match="core is not running"):
        await client.read_index([0, 1], 0.3)
    await client.close()


async def test_proposal_succeeds_if_the_core_starts_within_the_deadline(socket_path: Path) -> None:
    client = Core(socket_path)
    pending = asyncio.create_task(client.propose(1, COMMAND, 10.0))
    await asyncio.sleep(0.2)
    assert not pending.done()
    async with serving(ScriptedCore(APPLIED), socket_path):
        assert (await pending).path.path == "a"
    await client.close()


async def test_proposal_is_retried_if_the_core_restarts_midway(socket_path: Path) -> None:
    first, second = ScriptedCore("hang"), ScriptedCore(APPLIED)
    client = Core(socket_path)
    async with serving(first, socket_path):
        pending = asyncio.create_task(client.propose(1, COMMAND, 10.0))
        while not first.proposals:
            await asyncio.sleep(0.01)
    async with serving(second, socket_path):
        assert (await pending).path.path == "a"
    assert second.proposals[0].request_id == COMMAND.request_id
    await client.close()


@pytest.mark.parametrize(
    ("reason", "error"),
    [
        (log_pb2.REJECTION_REASON_REPOSITORY_NOT_FOUND, NotFound),
        (log_pb2.REJECTION_REASON_REPOSITORY_EXISTS, AlreadyExists),
        (log_pb2.REJECTION_REASON_REPOSITORY_DELETED, RepositoryDeleted),
        (log_pb2.REJECTION_REASON_INVALID, InvalidArgument),
        (log_pb2.REJECTION_REASON_REVERIFY, Reverify),
        (log_pb2.REJECTION_REASON_REQUEST_EXPIRED, RequestExpired),
    ],
)
async def test_rejection_reason_maps_to_its_error_class(
    socket_path: Path, reason: Any, error: type[QuorepoError]
) -> None:
    rejected = core_pb2.ProposeResponse(
        outcome=core_pb2.OUTCOME_APPLIED,
        result=log_pb2.Result(rejection=log_pb2.Rejection(reason=reason, message="because")),
    )
    _core, raised = await propose(socket_path, rejected)
    assert type(raised) is error
    assert "because" in str(raised)


async def test_command_too_large_for_the_log_raises_limit_exceeded(socket_path: Path) -> None:
    too_large = _response(WriteOutcome(Outcome.NOT_APPLIED, reason="too-large"))
    _core, error = await propose(socket_path, too_large)
    assert type(error) is LimitExceeded


@pytest.mark.parametrize("text", ["level: any words", "refused: any words", "any words"])
@pytest.mark.parametrize(("needs_level", "kind"), [(True, MembersTooOld), (False, Unavailable)])
async def test_error_class_does_not_depend_on_the_cores_message_text(
    socket_path, text, needs_level, kind
):
    answer = WriteOutcome(Outcome.NOT_APPLIED, reason=text, needs_level=needs_level)
    _core, error = await propose(socket_path, _response(answer), timeout_s=30)
    assert type(error) is kind
    assert error.message.startswith(text)


async def test_cores_refusal_keeps_its_message_and_next_step_hint(socket_path):
    async with serving(ScriptedCore(), socket_path):
        client = Core(socket_path)
        with pytest.raises(InvalidArgument) as refused:
            await client.create_join_token("n4", 60, "admin", 30, keep_learner=False)
        await client.close()
    assert refused.value.message == "no; not this one"
    assert refused.value.next_step == "take näme; or another"


async def test_read_index_replicate_pack_status_and_metrics_return_the_cores_response(
    socket_path: Path,
) -> None:
    async with serving(ScriptedCore(APPLIED), socket_path):
        client = Core(socket_path)
        assert (await client.read_index([0, 1], 1.0))[1].index == 7
        assert await client.replicate_pack(1, "r", log_pb2.PackAddition(), 1.0) == ("n1", "n2")
        assert (await client.status()).node == "n1"
        assert await client.metrics() == b"metric 1\n"
        await client.close()


def moving(number: int, *, packs: bool = False) -> log_pb2.Command:
    command = log_pb2.Command(version=1, request_id=b"%016d" % number)
    command.transaction.repository_id = f"r{number}"
    if packs:
        command.transaction.packs_added.add(digest=b"d" * 32)
    return command


async def propose_together(
    socket_path: Path,
    core: ScriptedCore,
    commands: Sequence[log_pb2.Command],
) -> list[Any]:
    """All in the same moment, over a connection that stands."""
    async with serving(core, socket_path):
        client = Core(socket_path)
        try:
            await client.read_index([1], 5.0)
            return await asyncio.gather(
                *(client.propose(1, command, 5.0) for command in commands), return_exceptions=True
            )
        finally:
            await client.close()


async def test_concurrent_commands_share_one_call_and_get_their_own_results(
    socket_path: Path,
) -> None:
    answers = [
        core_pb2.ProposeResponse(
            outcome=core_pb2.OUTCOME_APPLIED,
            result=log_pb2.Result(path=log_pb2.PathResult(path=str(number))),
        )
        for number in range(20)
    ]
    core = ScriptedCore(*answers)
    results = await propose_together(socket_path, core, [moving(n) for n in range(20)])
    assert [result.path.path for result in results] == [str(number) for number in range(20)]
    assert core.shared == [20]


async def test_refused_command_does_not_fail_the_rest_of_its_batch(socket_path: Path) -> None:
    invalid = moving(1)
    invalid.request_id = b""
    core = ScriptedCore(NO_LEADER, APPLIED)
    results = await propose_together(socket_path, core, [moving(0), invalid, moving(2)])
    assert [type(result) for result in results] == [Unavailable, InvalidArgument, log_pb2.Result]


async def test_every_command_of_a_failed_batch_call_is_retried(
    socket_path: Path,
) -> None:
    core = ScriptedCore(grpc.StatusCode.INTERNAL, NO_LEADER, APPLIED)
    results = await propose_together(socket_path, core, [moving(0), moving(1)])
    # What was in doubt is never "certainly not applied": both are asked again until they have it.
    assert [type(result) for result in results] == [log_pb2.Result, log_pb2.Result]
    asked = {command.request_id for command in core.proposals}
    assert asked == {moving(0).request_id, moving(1).request_id}


async def test_a_command_that_may_wait_for_packs_holds_up_no_other(socket_path: Path) -> None:
    core = ScriptedCore(APPLIED)
    commands = [moving(0, packs=True), moving(1, packs=True)]
    results = await propose_together(socket_path, core, commands)
    assert [type(result) for result in results] == [log_pb2.Result, log_pb2.Result]
    assert core.shared == []


SIZE = moving(0).ByteSize()


@pytest.mark.parametrize(
    ("limits", "shared", "alone"),
    [
        ({}, [10], 0),
        ({"_CALL_COMMANDS_MAX": 4}, [4, 4, 2], 0),
        ({"_CALL_COMMANDS_MAX": 3}, [3, 3, 3], 1),
        ({"_CALL_COMMANDS_MAX": 1}, [], 10),
        ({"_CALL_BYTES_MAX": 5 * SIZE + SIZE // 2}, [5, 5], 0),
        ({"_CALL_BYTES_MAX": 1}, [], 10),
        ({"_BATCHED_COMMAND_BYTES_MAX": SIZE}, [10], 0),
        ({"_BATCHED_COMMAND_BYTES_MAX": SIZE - 10}, [], 10),
    ],
)
async def test_concurrent_proposals_are_split_into_calls_within_the_batch_limits(
    socket_path: Path, limits: dict[str, int], shared: list[int], alone: int, monkeypatch
) -> None:
    for name, value in limits.items():
        monkeypatch.setattr(f"quorepo.rpc.edge.core_client.batches.{name}", value)
    core = ScriptedCore(APPLIED)
    commands = [moving(number) for number in range(10)]
    results = await propose_together(socket_path, core, commands)
    assert [type(result) for result in results] == [log_pb2.Result] * 10
    assert sorted(core.shared, reverse=True) == shared
    assert len(core.proposals) - sum(core.shared) == alone


async def test_read_index_fails_at_once_while_the_core_restarts_to_repair_damaged_state(tmp_path):
    layout = GroupLayout(tmp_path, 1)
    layout.create()
    set_in_service(layout, False)
    client = Core(tmp_path / "absent", data_dir=tmp_path)

    with pytest.raises(Unavailable, match="state is damaged"):
        await client.read_index([0, 1], 5)
    await client.close()
