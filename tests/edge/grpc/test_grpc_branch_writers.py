"""Many who change one branch at once: each is done, each once, whatever node it came to."""

import asyncio
import contextlib
import dataclasses
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Any

import grpc
import pytest
from support.edge import edge_config
from support.git import WorkTree, refs_of
from support.grpc_api import Api, Refused, push_history, serving_api
from support.waiting import PATIENCE_S, eventually

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.grpc.transport.grpc_server import GrpcServer
from quorepo.rpc.edge.wiring.edge_api import wire_api
from quorepo.rpc.edge.writes.server_commits import Operations
from quorepo.v1 import commit_pb2, operation_pb2, repository_pb2

PB = operation_pb2
REQUEST = PB.CommitFilesRequest
ADA = commit_pb2.Signature(name=b"Ada", email=b"ada@example.org")


def request(path: str, name: str, **fields: Any) -> REQUEST:
    """Writes a file that is named as the commit."""
    action = REQUEST.Action(kind=REQUEST.KIND_WRITE, path=name.encode(), content=name.encode())
    fields = {"branch": b"main", "message": name.encode(), "author": ADA, **fields}
    return REQUEST(header=REQUEST.Header(repository=path, actions=[action], **fields))


def commit(api: Api, path: str, name: str, **fields: Any) -> Any:
    return api.call(api.operations.CommitFiles, iter([request(path, name, **fields)]))


def subjects(api: Api, path: str, work: WorkTree) -> list[str]:
    """Of all commits on main, the newest first."""
    work.git("fetch", "--quiet", api.under_test.url(path), "main")
    return work.git("log", "--format=%s", "FETCH_HEAD").stdout.splitlines()


@contextlib.contextmanager
def second_node(api: Api, folder: Path) -> Iterator[Api]:
    """Knows of the first one only what is in the log."""
    address = edge_config(folder).listen.grpc

    async def start() -> GrpcServer:
        edge = api.under_test.edge
        other_api = wire_api(edge, edge.health, [])  # with its own queues
        server = dataclasses.replace(edge, api=other_api).grpc_server(address)
        await server.start()
        return server

    server = api.under_test.do(start())
    try:
        with grpc.insecure_channel(address) as channel:
            yield Api(api.under_test, channel)
    finally:
        api.under_test.do(server.stop(0))


@pytest.fixture
def rival(api: Api, pushed: str, work: WorkTree, monkeypatch: pytest.MonkeyPatch) -> Any:
    """`rival(request_id, times)`: somebody else moves main before each of so many attempts of that
    request. Returns the ids of its attempts."""
    core = api.under_test.core
    tips = [work.head(), work.git("rev-parse", "HEAD~1").stdout.strip()]

    def begin(request_id: uuid.UUID, times: int) -> list[bytes]:
        attempts: list[bytes] = []
        propose = type(core).propose

        async def late(group: int, command: log_pb2.Command, timeout_s: float) -> Any:
            if request_id.bytes in (command.request_id, command.asked_as):
                attempts.append(command.request_id)
                if len(attempts) <= times:
                    other = log_pb2.Command(version=1, request_id=uuid.uuid4().bytes)
                    other.first_seen_ms = command.first_seen_ms
                    other.transaction.CopyFrom(command.transaction)
                    del other.transaction.packs_added[:]
                    (update,) = other.transaction.ref_updates
                    update.any_old = True
                    update.new_oid = bytes.fromhex(tips[len(attempts) % 2])
                    core.apply(group, other)
            return await propose(core, group, command, timeout_s)

        monkeypatch.setattr(core, "propose", late)
        return attempts

    return begin


def test_forty_concurrent_commits_all_succeed_without_a_wasted_proposal(
    api: Api, pushed: str, work: WorkTree
) -> None:
    names = [f"agent-{number}" for number in range(40)]
    before = len(api.under_test.core.commands)
    with ThreadPoolExecutor(40) as agents:
        list(agents.map(lambda name: commit(api, pushed, name), names))
    assert sorted(subjects(api, pushed, work)) == sorted([*names, "first", "second"])
    assert len(api.under_test.core.commands) - before == 40


def test_concurrent_commits_through_two_nodes_all_succeed(
    api: Api, pushed: str, work: WorkTree, tmp_path: Path
) -> None:
    names = [f"agent-{number}" for number in range(24)]
    with second_node(api, tmp_path / "other") as other, ThreadPoolExecutor(24) as agents:
        list(agents.map(lambda name: commit(api if name[-1] in "02468" else other, pushed, name),
                        names))  # fmt: skip
    assert sorted(subjects(api, pushed, work)) == sorted([*names, "first", "second"])


def test_slow_commit_is_not_starved_by_fast_commits_on_another_node(
    api: Api, pushed: str, work: WorkTree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other makes many commits meanwhile: it would win every race."""
    make, ended = Operations.make, threading.Event()

    async def slow(self: Operations, view: Any, ref: bytes, operation: Any, *more: Any) -> Any:
        made = await make(self, view, ref, operation, *more)
        if operation.message == b"slow\n":
            await asyncio.sleep(0.5)
        return made

    monkeypatch.setattr(Operations, "make", slow)
    quick: list[str] = []

    def proceed() -> None:
        while not ended.is_set():
            commit(api, pushed, f"quick-{len(quick)}")
            quick.append(f"quick-{len(quick)}")

    with second_node(api, tmp_path / "other") as other, ThreadPoolExecutor(1) as busy:
        going_on = busy.submit(proceed)
        try:
            eventually(lambda: len(quick) > 2, what="the other goes on")
            commit(other, pushed, "slow")
        finally:
            ended.set()
        going_on.result()
    assert sorted(subjects(api, pushed, work)) == sorted([*quick, "slow", "first", "second"])


def test_commit_is_applied_once_after_losing_twenty_races_for_its_branch(
    api: Api, pushed: str, work: WorkTree, rival: Callable[..., list[bytes]]
) -> None:
    request_id = uuid.uuid4()
    attempts = rival(request_id, times=20)
    first = commit(api, pushed, "late", request_id=str(request_id))
    assert len(set(attempts)) == len(attempts) == 21
    assert commit(api, pushed, "late", request_id=str(request_id)) == first
    assert len(attempts) == 21
    assert subjects(api, pushed, work).count("late") == 1


def test_retry_of_a_commit_that_timed_out_losing_branch_races_commits_exactly_once(
    api: Api, pushed: str, work: WorkTree, rival: Callable[..., list[bytes]]
) -> None:
    request_id = uuid.uuid4()
    attempts = rival(request_id, times=1_000_000)
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as writer:
        losing = writer.submit(commit, api, pushed, "late", request_id=str(request_id))
        eventually(lambda: len(attempts) > 1, what="a second attempt")
        # From now on the call's deadline is too near for another attempt. A short deadline would
        # race with the answer.
        patch.setattr("quorepo.rpc.edge.writes.server_commits._TIME_LEFT_S_MIN", 2 * PATIENCE_S)
        refusal = losing.exception()
    assert isinstance(refusal, Refused)
    assert (refusal.code, refusal.info.metadata["conclusion"]) == ("UNAVAILABLE", "rejected")
    assert "nothing was changed" in refusal.text
    lost = list(attempts)
    attempts = rival(request_id, times=0)
    commit(api, pushed, "late", request_id=str(request_id))
    assert len(attempts) == 1
    assert attempts[0] not in lost
    assert subjects(api, pushed, work).count("late") == 1


def test_retry_of_a_contended_commit_reports_already_applied_after_repository_deletion(
    api: Api, pushed: str, rival: Callable[..., list[bytes]]
) -> None:
    request_id = uuid.uuid4()
    rival(request_id, times=2)
    commit(api, pushed, "late", request_id=str(request_id))
    deletion = repository_pb2.DeleteRepositoryRequest(path=pushed)
    api.call(api.repositories.DeleteRepository, deletion)
    with pytest.raises(Refused) as caught:
        commit(api, pushed, "late", request_id=str(request_id))
    assert caught.value.info.reason == "APPLIED_BEFORE"


@contextlib.contextmanager
def held_in_the_log(api: Api, path: str) -> Iterator[Callable[[], Any]]:
    """One writer that is not done, and none of those after it is held. Gives what lets it go on,
    and its answer."""
    core, hold = api.under_test.core, asyncio.Event()

    async def set_hold(event: asyncio.Event | None) -> None:
        core.hold = event

    api.under_test.do(set_hold(hold))
    with ThreadPoolExecutor(1) as one:
        first = one.submit(commit, api, path, "held")
        eventually(core.holding.is_set, what="the first one is on its way to the log")
        api.under_test.do(set_hold(None))

        def let_go() -> Any:
            api.under_test.loop.call_soon_threadsafe(hold.set)
            return first.result()

        try:
            yield let_go
        finally:
            let_go()


def test_writers_queued_for_a_branch_do_not_block_other_branches(
    tmp_path: Path, work: WorkTree
) -> None:
    workers = {"count": 1, "queue_max": 2}  # as many changes are made at a time
    limits = {"branch_writers_max": 10, "branch_turn_s": 1000}
    with serving_api(tmp_path / "node" / "data", workers=workers, api=limits) as api:
        push_history(api, work, "a/b")
        with held_in_the_log(api, "a/b") as let_go, ThreadPoolExecutor(11) as agents:
            writers = [agents.submit(commit, api, "a/b", f"agent-{n}") for n in range(11)]
            refusal = next(as_completed(writers)).exception()  # one too many
            assert isinstance(refusal, Refused)
            assert (refusal.code, "branch_writers_max" in refusal.text) == ("UNAVAILABLE", True)
            commit(api, "a/b", "other", branch=b"topic", start=b"main")
            assert [writer.done() for writer in writers].count(True) == 1
            let_go()
            assert [writer.exception() for writer in writers].count(None) == 10
        assert len(subjects(api, "a/b", work)) == 13


def test_slow_writer_blocks_the_branch_only_until_its_turn_times_out(
    tmp_path: Path, work: WorkTree
) -> None:
    with serving_api(tmp_path / "node" / "data", api={"branch_turn_s": 0.05}) as api:
        push_history(api, work, "a/b")
        with held_in_the_log(api, "a/b") as let_go:
            commit(api, "a/b", "second")
            assert let_go().commit_oid == refs_of(api.under_test.url("a/b"))["refs/heads/main"]
        assert subjects(api, "a/b", work) == ["held", "second", "second", "first"]


def test_writers_without_a_leader_are_all_refused_at_once(
    api: Api, pushed: str, work: WorkTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not one after the other, each after its own ten seconds."""
    core = api.under_test.core
    monkeypatch.setattr(core, "has_leader", False)

    def refusal(number: int) -> str:
        with pytest.raises(Refused) as caught:
            commit(api, pushed, f"agent-{number}")
        return caught.value.code

    with ThreadPoolExecutor(10) as agents:
        assert set(agents.map(refusal, range(10))) == {"UNAVAILABLE"}
    monkeypatch.setattr(core, "has_leader", True)
    assert refs_of(api.under_test.url(pushed))["refs/heads/main"] == work.head()
