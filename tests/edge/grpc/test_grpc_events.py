"""EventService: everything in log order, resumable from every message, bounded."""

import contextlib
import logging
import time
import uuid
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import Api, Refused
from support.waiting import eventually

from quorepo.v1 import event_pb2, ref_pb2, repository_pb2

KIND = event_pb2.Event.Kind


@contextlib.contextmanager
def watching(api: Api, **fields: Any) -> Iterator[Any]:
    metadata = (("authorization", f"Bearer {TOKEN}"),)
    call = api.events.Watch(event_pb2.WatchRequest(**fields), timeout=30, metadata=metadata)
    try:
        yield call
    except grpc.RpcError as error:
        raise Refused(error) from error
    finally:
        call.cancel()


def next_event(call: Any) -> Any:
    for message in call:
        if message.WhichOneof("kind") == "event":
            return message
    raise AssertionError("the stream ended")


def test_events_come_in_log_order_and_resume_from_every_cursor(
    api: Api, pushed: str, work: WorkTree
) -> None:
    first = work.git("rev-parse", "HEAD~1").stdout.strip()
    with watching(api, repository=pushed) as call:
        start = next(call)
        assert start.WhichOneof("kind") == "progress"
        work.git("push", "--quiet", api.under_test.url(pushed), f"{first}:refs/heads/b")
        work.git("push", "--quiet", api.under_test.url(pushed), ":refs/heads/b")
        api.call(api.refs.SetHead, ref_pb2.SetHeadRequest(repository=pushed, oid=first))
        seen = [next_event(call) for _ in range(3)]
    kinds = [KIND.Name(message.event.kind) for message in seen]
    assert kinds == ["KIND_REFS_CHANGED", "KIND_REFS_CHANGED", "KIND_HEAD_CHANGED"]
    created, deleted = (message.event.ref_changes[0] for message in seen[:2])
    assert (created.name, created.old_oid, created.new_oid) == (b"refs/heads/b", "", first)
    assert (deleted.old_oid, deleted.new_oid) == (first, "")
    assert [m.event.index for m in seen] == sorted(m.event.index for m in seen)
    assert {(m.event.actor, m.event.path) for m in seen} == {("admin", pushed)}
    for position, cursor in enumerate([start.cursor, seen[0].cursor, seen[1].cursor]):
        with watching(api, repository=pushed, cursor=cursor) as call:
            again = [next_event(call) for _ in range(3 - position)]
        assert again == seen[position:]


def test_event_carries_the_request_id_time_and_revision_of_its_write(
    api: Api, pushed: str, work: WorkTree
) -> None:
    update = ref_pb2.RefUpdate(name=b"refs/heads/b", new_oid=work.head(), expected_old_oid="")
    writes = []
    for method, request in (
        (api.refs.UpdateRefs, ref_pb2.UpdateRefsRequest(repository=pushed, updates=[update])),
        (
            api.refs.SetDefaultBranch,
            ref_pb2.SetDefaultBranchRequest(repository=pushed, branch=b"b"),
        ),
        (
            api.repositories.UpdateRepository,
            repository_pb2.UpdateRepositoryRequest(path=pushed, description="told"),
        ),
    ):
        request.request_id = str(uuid.uuid4())
        began_ms = time.time_ns() // 1_000_000
        answer = api.call(method, request)
        writes.append((request.request_id, answer.revision, began_ms, time.time_ns() // 1_000_000))
    with watching(api, repository=pushed, from_beginning=True) as call:
        assert [next_event(call).event.revision.counter for _ in range(2)] == [0, 1], "the push"
        for request_id, revision, began_ms, ended_ms in writes:
            event = next_event(call).event
            assert (event.request_id, event.revision) == (request_id, revision)
            assert began_ms <= event.time.ToMilliseconds() <= ended_ms


def test_transaction_of_many_refs_comes_in_parts_and_resumes_inside(
    api: Api, pushed: str, work: WorkTree
) -> None:
    head = work.head()
    updates = [
        ref_pb2.RefUpdate(name=b"refs/x/%04d" % n, new_oid=head, expected_old_oid="")
        for n in range(2500)
    ]
    with watching(api, repository=pushed, ref_prefix=b"refs/x/") as call:
        next(call)
        api.call(api.refs.UpdateRefs, ref_pb2.UpdateRefsRequest(repository=pushed, updates=updates))
        parts = [next_event(call) for _ in range(3)]
    assert [len(p.event.ref_changes) for p in parts] == [1000, 1000, 500]
    assert [p.event.continued for p in parts] == [True, True, False]
    with watching(api, repository=pushed, cursor=parts[0].cursor) as call:
        assert next_event(call) == parts[1]


def test_fork_event_names_its_source_and_head_event_names_the_new_target(
    api: Api, pushed: str
) -> None:
    """Whoever follows the log knows the source's refs at that point, and so those of the fork."""
    source = api.call(
        api.repositories.GetRepository, repository_pb2.GetRepositoryRequest(path=pushed)
    )
    with watching(api) as call:
        next(call)  # from here on
        fork = repository_pb2.ForkRepositoryRequest(path=pushed, new_path=f"{pushed}-fork")
        api.call(api.repositories.ForkRepository, fork)
        head = ref_pb2.SetDefaultBranchRequest(repository=fork.new_path, branch=b"next")
        api.call(api.refs.SetDefaultBranch, head)
        forked, changed = next_event(call).event, next_event(call).event
    assert forked.kind == event_pb2.Event.KIND_REPOSITORY_FORKED
    assert forked.source_repository_id == source.repository.repository_id
    assert changed.kind == event_pb2.Event.KIND_HEAD_CHANGED
    assert (changed.repository_id, changed.head) == (forked.repository_id, b"refs/heads/next")


def test_watch_from_the_beginning_includes_the_history_of_deleted_repositories(
    api: Api, pushed: str
) -> None:
    deleted = api.call(
        api.repositories.DeleteRepository, repository_pb2.DeleteRepositoryRequest(path=pushed)
    )
    kinds = []
    with watching(api, from_beginning=True) as call:
        for message in call:
            event = message.event
            if event.repository_id == deleted.repository_id:
                kinds.append(KIND.Name(event.kind))
                if event.kind == KIND.KIND_REPOSITORY_DELETED:
                    break
    assert kinds == ["KIND_REPOSITORY_CREATED", "KIND_REFS_CHANGED", "KIND_REPOSITORY_DELETED"]


@pytest.mark.parametrize(
    ("cursor", "code"),
    [
        (b"nonsense", "INVALID_ARGUMENT"),
        (b"\x02" + bytes(16), "INVALID_ARGUMENT"),
        (b"\x01" + b"\0\0\0\x01" + b"\x7f" * 8 + b"\xff" * 4, "OUT_OF_RANGE"),
    ],
)
def test_wrong_cursor_is_refused(api: Api, cursor: bytes, code: str) -> None:
    with pytest.raises(Refused) as caught, watching(api, cursor=cursor) as call:
        next(call)
    assert caught.value.code == code


def test_watchers_are_counted_and_logged(
    api: Api, pushed: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "quorepo.rpc.edge.grpc.services.integrations.event_service")
    metrics = api.under_test.edge.base.metrics

    def number(name: str) -> float:
        found = metrics.registry.get_sample_value(name)
        assert found is not None
        return found

    sent = number("quorepo_watch_events_total")
    with watching(api, repository=pushed, from_beginning=True) as call:
        next_event(call)  # the push created it
        next_event(call)
        assert number("quorepo_watchers") == 1
    eventually(lambda: number("quorepo_watchers") == 0, what="the watcher is gone")
    assert number("quorepo_watch_events_total") == sent + 2
    assert number("quorepo_watch_lag_entries") == 0
    lines = [(r.message, r.__dict__["fields"]["path"]) for r in caplog.records]
    assert lines == [("watch begins", pushed), ("watch ends", pushed)]
