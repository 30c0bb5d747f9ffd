"""What exceeds a limit of the API is refused by the key of that limit, and changes nothing."""

import asyncio
import hashlib
import queue
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from support.access import add_user
from support.configured_keys import configured_keys
from support.edge import TOKEN
from support.git import WorkTree, refs_of
from support.grpc_api import Api, Refused, push_history, serving_api
from support.waiting import eventually

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S
from quorepo.rpc.edge.reads.query_workers import timeout_error
from quorepo.storage.errors import LimitExceeded
from quorepo.v1 import (
    blob_pb2,
    commit_pb2,
    common_pb2,
    errors_pb2,
    event_pb2,
    operation_pb2,
    ref_pb2,
    repository_pb2,
)
from quorepo.v1.transfer_pb2_grpc import TransferServiceStub

PATH = "team/limits"
PB = operation_pb2
REQUEST = PB.CommitFilesRequest
ADA = commit_pb2.Signature(name=b"Ada", email=b"ada@example.org")
MIB = 1024 * 1024


@pytest.fixture(scope="module")
def work(tmp_path_factory: pytest.TempPathFactory) -> WorkTree:
    return WorkTree(tmp_path_factory.mktemp("limits") / "work")


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory, work: WorkTree) -> Iterator[Api]:
    limits = {
        "commit_files_max": 2,
        "commit_bytes_max": 10,
        "rebase_commits_max": 2,
        "batch_bytes_max": 1 * MIB,
        "unary_bytes_max": 5,
        "watch_heartbeat_s": 0.01,
    }
    folder = tmp_path_factory.mktemp("node") / "data"
    with serving_api(folder, api=limits, limits={"batch_requests_max": 2}) as api:
        push_history(api, work, PATH)
        yield api


@pytest.fixture(scope="module")
def hurried(tmp_path_factory: pytest.TempPathFactory, api: Api, work: WorkTree) -> Iterator[Api]:
    """A node whose workers have no time."""
    limits = {"read_timeout_s": 0.001, "fsck_timeout_s": 0.001}
    with serving_api(tmp_path_factory.mktemp("hurried") / "data", api=limits) as hurried:
        work.git("fetch", "--quiet", api.under_test.url(PATH), "main")
        url = hurried.under_test.url(PATH)
        work.git("push", "--quiet", url, "FETCH_HEAD:refs/heads/main")
        yield hurried


def limit_of(call: Callable[[], Any]) -> str:
    """The key that a refusal names, with its value."""
    with pytest.raises(Refused) as caught:
        call()
    assert caught.value.code == "RESOURCE_EXHAUSTED", caught.value.text
    assert caught.value.info.metadata["conclusion"] == "rejected"
    violation = caught.value.detail(errors_pb2.LimitViolation)
    assert violation.limit in caught.value.text
    assert violation.at_most > 0
    return violation.limit


def commit(api: Api, *actions: REQUEST.Action | bytes) -> Any:
    def messages() -> Iterator[REQUEST]:
        header = REQUEST.Header(repository=PATH, branch=b"main", message=b"m", author=ADA)
        yield REQUEST(header=header)
        digest = hashlib.sha256()
        for part in actions:
            if isinstance(part, bytes):
                yield REQUEST(chunk=part)
                digest.update(part)
            else:
                yield REQUEST(action=part)
                digest.update(part.content)
        yield REQUEST(sha256=digest.digest())

    return api.call(api.operations.CommitFiles, messages())


def write(name: bytes, content: bytes) -> REQUEST.Action:
    return REQUEST.Action(kind=REQUEST.KIND_WRITE, path=name, content=content)


def test_commit_with_too_many_files_or_bytes_is_refused(api: Api) -> None:
    before = refs_of(api.under_test.url(PATH))
    three = [write(b"%d" % n, b"x") for n in range(3)]
    assert limit_of(lambda: commit(api, *three)) == "api.commit_files_max"
    for parts in ([write(b"a", b"x" * 11)], [write(b"a", b"x" * 6), b"x" * 5]):
        assert limit_of(lambda parts=parts: commit(api, *parts)) == "api.commit_bytes_max"  # type: ignore[misc]
    assert refs_of(api.under_test.url(PATH)) == before
    assert api.under_test.uploads() == []
    assert commit(api, write(b"a", b"x" * 5), write(b"b", b"x" * 5)).commit_oid


def test_batch_of_too_many_transactions_is_refused(api: Api) -> None:
    batch = ref_pb2.BatchUpdateRefsRequest(requests=[{"repository": PATH}] * 3)
    limit = limit_of(lambda: api.call(api.refs.BatchUpdateRefs, batch))
    assert limit == "limits.batch_requests_max"


def test_chunk_above_its_size_is_refused(api: Api) -> None:
    with pytest.raises(Refused, match=r"INVALID_ARGUMENT.*chunk"):
        commit(api, write(b"a", b""), b"x" * (256 * 1024 + 1))


def test_rebase_of_too_many_commits_is_refused(api: Api, work: WorkTree) -> None:
    work.git("switch", "--quiet", "--create", "long", "main~1")
    for number in range(3):
        work.commit(f"long {number}", {f"long{number}": "x\n"})
    work.git("push", "--quiet", api.under_test.url(PATH), "long")
    work.git("switch", "--quiet", "main")
    before = refs_of(api.under_test.url(PATH))
    request = PB.RebaseRequest(repository=PATH, branch=b"long", onto=b"v1", committer=ADA)
    request.upstream = b"long~2"
    assert api.call(api.operations.Rebase, request).commits_replayed == 2
    work.git("push", "--quiet", "--force", api.under_test.url(PATH), "long")
    request = PB.RebaseRequest(repository=PATH, branch=b"long", onto=b"main", committer=ADA)
    refused = limit_of(lambda: api.call(api.operations.Rebase, request))
    assert refused == "api.rebase_commits_max"
    assert refs_of(api.under_test.url(PATH)) == before


def test_blob_batch_of_too_many_bytes_fails_and_names_the_limit(api: Api, work: WorkTree) -> None:
    large = work.git("rev-parse", "main:large.bin").stdout.strip()
    item = blob_pb2.BatchGetBlobsRequest.Item
    request = blob_pb2.BatchGetBlobsRequest(repository=PATH, items=[item(oid=large)])
    limit = limit_of(lambda: api.stream(api.blobs.BatchGetBlobs, request))
    assert limit == "api.batch_bytes_max"


def test_blob_too_large_for_one_message_is_refused_but_can_be_streamed(
    api: Api, work: WorkTree
) -> None:
    oid = work.git("rev-parse", "main:README").stdout.strip()
    request = blob_pb2.GetBlobRequest(repository=PATH, oid=oid)
    assert limit_of(lambda: api.call(api.blobs.GetBlob, request)) == "api.unary_bytes_max"
    parts = api.stream(api.blobs.ReadBlob, blob_pb2.ReadBlobRequest(repository=PATH, oid=oid))
    assert b"".join(part.chunk for part in parts) == b"hello\n"


def test_idle_watch_sends_progress_heartbeats(api: Api) -> None:
    call = api.events.Watch(
        event_pb2.WatchRequest(repository=PATH),
        timeout=30,
        metadata=(("authorization", f"Bearer {TOKEN}"),),
    )
    kinds = [next(call).WhichOneof("kind") for _ in range(4)]
    call.cancel()
    assert kinds == ["progress"] * 4


def test_worker_that_takes_too_long_is_stopped_and_the_limit_is_named(hurried: Api) -> None:
    api = hurried
    fsck = repository_pb2.FsckRepositoryRequest(path=PATH)
    bundle = repository_pb2.CreateBundleRequest(path=PATH)
    check = PB.MergeCheckRequest(repository=PATH, target=b"main", source=b"main")
    calls: list[tuple[Callable[[], Any], str]] = [
        (lambda: api.call(api.repositories.FsckRepository, fsck), "api.fsck_timeout_s"),
        (lambda: api.stream(api.repositories.CreateBundle, bundle), "api.read_timeout_s"),
        (lambda: api.call(api.operations.MergeCheck, check), "api.read_timeout_s"),
    ]
    for call, limit in calls:
        # Each call costs a worker; until another is there, the answer is that the node is busy.
        refused = eventually(lambda call=call: _unless_busy(call), timeout_s=60, what=limit)  # type: ignore[misc]
        assert refused is not None
        assert refused.code == "RESOURCE_EXHAUSTED"
        assert refused.detail(errors_pb2.LimitViolation).limit == limit
        assert limit in refused.text
    # What the edge answers by itself is answered still.
    head = ref_pb2.GetRefRequest(repository=PATH, name=b"HEAD")
    assert api.call(api.refs.GetRef, head).ref.oid


def test_calls_beyond_calls_max_are_refused_but_another_user_is_served(tmp_path: Path) -> None:
    with serving_api(tmp_path / "data", api={"calls_max": 1}) as api:
        known = (("authorization", f"Bearer {TOKEN}"),)
        other, requests = add_user(api, "read"), queue.SimpleQueue[None]()
        fetch = TransferServiceStub(api.channel).UploadPack
        held = fetch(iter(requests.get, None), timeout=60, metadata=known)
        eventually(lambda: api.under_test.edge.access.guard.contexts)
        request = repository_pb2.ListRepositoriesRequest()
        with pytest.raises(grpc.RpcError) as caught:
            api.repositories.ListRepositories(request, metadata=known)
        assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert "api.calls_max" in caught.value.details()
        api.call(api.repositories.ListRepositories, request, other.token)
        held.cancel()
        requests.put(None)

        def served() -> bool:
            try:
                api.repositories.ListRepositories(request, metadata=known)
            except grpc.RpcError:
                return False
            return True

        eventually(served, timeout_s=60, what="a call is served again")


def test_timeout_error_distinguishes_the_server_limit_from_the_callers_deadline() -> None:
    """The caller's own deadline was told as api.read_timeout_s, which an operator should raise."""
    api = ApiSection(read_timeout_s=60)
    limit = timeout_error(api, "the question", 60, "read_timeout_s")
    assert isinstance(limit, LimitExceeded)
    assert limit.limit == "api.read_timeout_s"
    deadline = timeout_error(api, "the question", 9.75, "read_timeout_s")
    assert (deadline.reason, deadline.conclusion) == ("DEADLINE_EXCEEDED", "rejected")
    assert "9.75 s that the call's deadline left" in str(deadline)


def _unless_busy(call: Callable[[], Any]) -> Refused | None:
    with pytest.raises(Refused) as caught:
        call()
    return None if caught.value.code == "UNAVAILABLE" else caught.value


@pytest.mark.parametrize("size", [-1, -(2**31)])
def test_negative_page_size_is_refused_and_a_huge_one_is_accepted(api: Api, size: int) -> None:
    for method, request in (
        (api.refs.ListRefs, ref_pb2.ListRefsRequest(repository=PATH)),
        (api.commits.ListCommits, commit_pb2.ListCommitsRequest(repository=PATH)),
        (api.repositories.ListRepositories, repository_pb2.ListRepositoriesRequest()),
        (api.repositories.ListDeletedRepositories, repository_pb2.ListDeletedRepositoriesRequest()),
    ):
        request.page_size = size
        assert api.refused(method, request).code == "INVALID_ARGUMENT"
        request.page_size = 2**31 - 1
        api.call(method, request)


def test_raft_calls_get_timeouts_shorter_than_the_clients_deadline(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    core = api.under_test.core
    given: list[float] = []
    for name in ("propose", "read_index", "replicate_pack"):
        method = getattr(core, name)

        async def noting(*arguments: Any, method: Any = method) -> Any:
            given.append(next(a for a in reversed(arguments) if isinstance(a, float)))
            return await method(*arguments)

        monkeypatch.setattr(core, name, noting)
    metadata = (("authorization", f"Bearer {TOKEN}"),)
    tag = PB.CreateTagRequest(
        repository=PATH, tag=b"deadline", target=b"main", message=b"m", tagger=ADA
    )
    api.operations.CreateTag(tag, timeout=9.0, metadata=metadata)
    api.refs.GetRef(
        ref_pb2.GetRefRequest(
            repository=PATH,
            name=b"HEAD",
            consistency=common_pb2.Consistency(linearizable=common_pb2.Consistency.Linearizable()),
        ),
        timeout=9.0,
        metadata=metadata,
    )
    assert len(given) >= 3
    assert max(given) < 9.0 < PROPOSE_TIMEOUT_S  # what it would be without


def test_write_that_exceeds_its_deadline_completes_and_its_retry_gets_the_result(api: Api) -> None:
    core, metadata = api.under_test.core, (("authorization", f"Bearer {TOKEN}"),)
    request = PB.CreateBranchRequest(
        request_id=str(uuid.uuid4()), repository=PATH, branch=b"late", start=b"main"
    )
    hold = core.hold = asyncio.Event()
    try:
        with pytest.raises(grpc.RpcError) as caught:
            api.operations.CreateBranch(request, timeout=1.0, metadata=metadata)
        assert caught.value.code() == grpc.StatusCode.DEADLINE_EXCEEDED
    finally:
        core.hold = None
        api.under_test.loop.call_soon_threadsafe(hold.set)
    oid = api.call(api.operations.CreateBranch, request).oid
    assert refs_of(api.under_test.url(PATH))["refs/heads/late"] == oid


def test_every_limit_of_the_api_has_a_test() -> None:
    """A new key of [api] fails here until a test sets it."""
    files = "edge/grpc/test_grpc_*.py", "edge/access/test_fair_use.py"
    assert set(ApiSection.model_fields).difference(*map(configured_keys, files)) == set()
