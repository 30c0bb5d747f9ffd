"""A fork outlasts a client that cancels each attempt, as released clients do after 10 s."""

import asyncio
import threading

import grpc
import pytest
from support.callbacks import NO, YES
from support.edge import TOKEN
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.edge.writes import unattended_forks
from quorepo.rpc.edge.writes.large_entries import LargeEntries
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.workers.shares import Shares
from quorepo.v1 import repository_pb2


@pytest.fixture
def attempt(api, push, team, app):
    """Returns a function that starts one more attempt of the same fork."""
    push("main")
    request = repository_pb2.ForkRepositoryRequest(
        path=app, new_path=f"{team}fork", request_id=str(new_request_uuid())
    )
    metadata = (("authorization", f"Bearer {TOKEN}"),)
    return lambda: api.repositories.ForkRepository.future(request, PATIENCE_S, metadata)


def leave_during_the_callback(api, hook, attempt, answer):
    """Cancels a first attempt, and returns the event that lets the callback answer."""
    may_answer = threading.Event()
    hook.asked.clear()
    hook.answer = lambda _asked: may_answer.wait(PATIENCE_S) and answer

    first = attempt()
    eventually(lambda: hook.asked, what="the callback is asked")
    first.cancel()
    eventually(lambda: not api.under_test.edge.api.calls.taken, what="the node has noticed")
    return may_answer


@pytest.mark.parametrize("answer", [YES, NO])
def test_a_retry_waits_for_the_running_fork(api, hook, attempt, team, monkeypatch, answer):
    may_answer = leave_during_the_callback(api, hook, attempt, answer)
    run, has_joined = unattended_forks.UnattendedForks.run, threading.Event()

    def watched(*arguments):
        has_joined.set()
        return run(*arguments)

    monkeypatch.setattr(unattended_forks.UnattendedForks, "run", watched)
    retry = attempt()
    assert has_joined.wait(PATIENCE_S)
    may_answer.set()

    if answer is YES:
        assert retry.result().path == f"{team}fork"
    else:
        assert retry.exception().code() == grpc.StatusCode.PERMISSION_DENIED
    assert len(hook.asked) == 1


def test_a_retry_of_a_finished_fork_asks_no_callback(api, admin, hook, attempt, team):
    leave_during_the_callback(api, hook, attempt, YES).set()
    eventually(lambda: admin.repositories.exists(f"{team}fork"), what="the fork is made")

    assert attempt().result().repository_id == admin.repositories.get(f"{team}fork").repository_id
    assert len(hook.asked) == 1


def test_fork_beyond_the_users_task_limit_is_cancelled_when_its_client_leaves(
    api, admin, edge, hook, attempt, team
):
    with pytest.MonkeyPatch.context() as patch:
        real = Shares.take
        patch.setattr(
            Shares, "take", lambda self, user: self is edge.api.calls and real(self, user)
        )
        may_answer = leave_during_the_callback(api, hook, attempt, YES)

    assert api.under_test.do(edge.base.tasks.drain(PATIENCE_S / 10)) == 0
    may_answer.set()
    assert not admin.repositories.exists(f"{team}fork")


def test_a_queued_fork_does_not_bypass_a_callback_set_meanwhile(
    admin, hook, attempt, team, monkeypatch
):
    admin.callbacks.remove(team)
    run = LargeEntries.run

    async def run_after_callback_is_set(*arguments):
        await asyncio.to_thread(hook.set)
        return await run(*arguments)

    monkeypatch.setattr(LargeEntries, "run", run_after_callback_is_set)
    with pytest.raises(grpc.RpcError) as refused:
        attempt().result()
    assert refused.value.code() == grpc.StatusCode.UNAVAILABLE
    assert not admin.repositories.exists(f"{team}fork")
