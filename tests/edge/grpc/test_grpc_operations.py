"""OperationService: commits that git agrees with, made once, and refusals that leave nothing."""

import asyncio
import hashlib
import logging
import uuid
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest
from support.edge import TOKEN
from support.git import WorkTree, git, refs_of
from support.grpc_api import Api, Refused
from support.maintenance import run_maintenance
from support.waiting import eventually

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.common.methods import all_methods
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.grpc.services.operations.commit_stream import CommitStream
from quorepo.rpc.edge.writes.server_commits import Operations
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.operations.operation_jobs import run_small_operation
from quorepo.v1 import commit_pb2, errors_pb2, operation_pb2, repository_pb2

PB = operation_pb2
REQUEST = PB.CommitFilesRequest
ADA = commit_pb2.Signature(name=b"Ada", email=b"ada@example.org")
ADA.time.seconds = 1_700_000_000
ADA.utc_offset_minutes = -90


def action(kind: str, path: str | bytes, content: bytes = b"", **fields: Any) -> REQUEST.Action:
    return REQUEST.Action(
        kind=REQUEST.Kind.Value(f"KIND_{kind}"),
        path=path.encode() if isinstance(path, str) else path,
        content=content,
        **fields,
    )


def messages(
    header: REQUEST.Header, *parts: REQUEST.Action | bytes, cut: bool = False
) -> Iterator[REQUEST]:
    digest = hashlib.sha256()
    yield REQUEST(header=header)
    for part in parts:
        if isinstance(part, bytes):
            yield REQUEST(chunk=part)
        else:
            yield REQUEST(action=part)
        digest.update(part if isinstance(part, bytes) else part.content)
    if not cut:
        yield REQUEST(sha256=digest.digest())


def header(path: str, branch: str = "main", **fields: Any) -> REQUEST.Header:
    fields = {"message": b"made by the server", "author": ADA, **fields}
    return REQUEST.Header(repository=path, branch=branch.encode(), **fields)


def commit(api: Api, head: REQUEST.Header, *parts: Any, cut: bool = False) -> Any:
    return api.call(api.operations.CommitFiles, messages(head, *parts, cut=cut))


def refused(api: Api, head: REQUEST.Header, *parts: Any, cut: bool = False) -> Refused:
    with pytest.raises(Refused) as caught:
        commit(api, head, *parts, cut=cut)
    return caught.value


def fetched(work: WorkTree, api: Api, path: str) -> None:
    work.git("fetch", "--quiet", api.under_test.url(path), "+refs/*:refs/remotes/o/*")
    work.git("fsck", "--strict", "--no-dangling")


def test_commit_has_the_ids_that_git_gives_the_same_files(
    api: Api, pushed: str, work: WorkTree
) -> None:
    big = bytes(range(256)) * 1024
    answer = commit(
        api,
        header(pushed),
        action("CREATE", "new/deep/file", b"one\n"),
        action("UPDATE", "README", b"bet"),
        b"ter\n",
        action("WRITE", "big"),
        big,
        big,
        action("DELETE", "src/sub"),
        action("MOVE", "moved/a.txt", previous_path=b"src/a.txt"),
        action("CHMOD", "src/b.txt", mode=0o100755),
        action("CREATE", "link", b"README", mode=0o120000),
    )
    (work.path / "new/deep").mkdir(parents=True)
    (work.path / "moved").mkdir()
    (work.path / "new/deep/file").write_bytes(b"one\n")
    (work.path / "README").write_bytes(b"better\n")
    (work.path / "big").write_bytes(big * 2)
    work.git("rm", "-rq", "src/sub")
    work.git("mv", "src/a.txt", "moved/a.txt")
    (work.path / "src/b.txt").chmod(0o755)
    (work.path / "link").symlink_to("README")
    work.git("add", "--all")
    tree = work.git("write-tree").stdout.strip()
    assert answer.tree_oid == tree
    assert not answer.branch_created
    parent = work.head()
    fetched(work, api, pushed)
    raw = work.git("cat-file", "commit", answer.commit_oid).stdout
    assert raw == (
        f"tree {tree}\nparent {parent}\nauthor Ada <ada@example.org> 1700000000 -0130\n"
        "committer Ada <ada@example.org> 1700000000 -0130\n\nmade by the server\n"
    )
    assert refs_of(api.under_test.url(pushed))["refs/heads/main"] == answer.commit_oid


def test_actions_in_the_header_give_the_same_commit_as_streamed_actions(
    api: Api, pushed: str
) -> None:
    actions = [
        action("CREATE", "a", b"one\n"),
        action("CREATE", "empty"),
        action("UPDATE", "README", b"x" * 100_000),  # more than is made at once
        action("DELETE", "src/sub"),
    ]
    answers = []
    for branch, stream in (
        ("streamed", messages(header(pushed, "streamed", start=b"main"), *actions)),
        ("whole", iter([REQUEST(header=header(pushed, "whole", start=b"main", actions=actions))])),
    ):
        answers.append(api.call(api.operations.CommitFiles, stream))
        assert refs_of(api.under_test.url(pushed))[f"refs/heads/{branch}"] == answers[-1].commit_oid
    assert answers[0].commit_oid == answers[1].commit_oid


def test_commit_stream_is_refused_if_messages_follow_a_header_with_inline_actions(
    api: Api, pushed: str, work: WorkTree
) -> None:
    first = action("WRITE", "a", b"a")
    whole = REQUEST(header=header(pushed, actions=[first]))
    for more in (REQUEST(action=first), REQUEST(sha256=hashlib.sha256(b"a").digest())):
        error = api.refused(api.operations.CommitFiles, iter([whole, more]))
        assert (error.code, "may follow" in error.text) == ("INVALID_ARGUMENT", True)
    wrong = REQUEST(header=header(pushed, actions=[first, action("WRITE", "../b", b"b")]))
    assert api.refused(api.operations.CommitFiles, iter([wrong])).code == "INVALID_ARGUMENT"
    assert refs_of(api.under_test.url(pushed))["refs/heads/main"] == work.head()


def test_slow_commit_build_does_not_shorten_the_proposal_timeout(
    api: Api, pushed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What took ten seconds to build had a millisecond left to reach the log."""
    monkeypatch.setattr("quorepo.rpc.edge.writes.server_commits.PROPOSE_TIMEOUT_S", 1.0)
    monkeypatch.setattr(
        "quorepo.rpc.edge.grpc.services.operations.operation_steps.PROPOSE_TIMEOUT_S", 1.0
    )
    core, given = api.under_test.core, []
    make, propose = Operations.make, core.propose

    async def slow(self: Operations, *arguments: Any) -> Any:
        await asyncio.sleep(1.5)
        return await make(self, *arguments)

    async def noted(group: int, command: log_pb2.Command, timeout_s: float) -> log_pb2.Result:
        given.append(timeout_s)
        return await propose(group, command, timeout_s)

    monkeypatch.setattr(Operations, "make", slow)
    monkeypatch.setattr(core, "propose", noted)
    commit(api, header(pushed), action("WRITE", "slow", b"slow\n"))
    assert min(given) > 0.5


def test_a_commit_of_many_files_is_not_made_on_the_event_loop(
    api: Api, pushed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However small they are: others wait while it is made."""
    made: list[object] = []

    def noted(*arguments: Any) -> Any:
        made.append(arguments[2])
        return run_small_operation(*arguments)

    monkeypatch.setattr("quorepo.rpc.edge.writes.server_commits.run_small_operation", noted)
    commit(api, header(pushed), *(action("WRITE", f"d/{n}") for n in range(101)))
    assert made == []


def test_checking_many_paths_yields_to_the_event_loop() -> None:
    """Four MiB of paths in one message took the event loop for seconds."""
    names = "/".join("abcdefgh" * 50)
    whole = REQUEST(
        header=header("r", actions=[action("DELETE", names + str(n)) for n in range(200)])
    )

    async def turns() -> int:
        async def messages() -> AsyncIterator[Any]:
            yield whole

        stream = CommitStream(messages(), ApiSection())
        await stream.header()

        async def check() -> None:
            async for _ in stream.content(ObjectFormat.SHA1):
                pass

        checking, count = asyncio.create_task(check()), 0
        while not checking.done():
            await asyncio.sleep(0)
            count += 1
        await checking
        return count

    assert asyncio.run(turns()) > 30


async def test_a_commit_takes_at_most_100_parents() -> None:
    async def read(count: int) -> CommitStream:
        async def messages() -> AsyncIterator[Any]:
            yield REQUEST(header=header("r"))
            yield REQUEST(parents={"revisions": [b"main"] * count})
            yield REQUEST(sha256=hashlib.sha256().digest())

        stream = CommitStream(messages(), ApiSection())
        await stream.header()
        assert [piece async for piece in stream.content(ObjectFormat.SHA1)] == []
        return stream

    assert (await read(100)).parents == [b"main"] * 100
    with pytest.raises(InvalidArgument, match="at most 100 parents"):
        await read(101)


def test_first_commit_works_in_empty_sha1_and_sha256_repositories(api: Api, path: str) -> None:
    for number, expected in ((1, 40), (2, 64)):
        name = f"{path}-{number}"
        api.call(
            api.repositories.CreateRepository,
            repository_pb2.CreateRepositoryRequest(path=name, object_format=number),  # type: ignore[arg-type]
        )
        answer = commit(api, header(name), action("CREATE", "a", b"a\n"))
        assert len(answer.commit_oid) == expected
        assert answer.branch_created
        url = api.under_test.url(name)
        assert git("ls-remote", url, "refs/heads/main").stdout.startswith(answer.commit_oid)


def test_retried_request_makes_no_second_commit(api: Api, pushed: str, work: WorkTree) -> None:
    head = header(pushed, request_id=str(uuid.uuid4()))
    first = commit(api, head, action("WRITE", "once", b"1"))
    commit(api, header(pushed), action("WRITE", "between", b"2"))
    head.author.time.seconds += 5
    assert commit(api, head, action("WRITE", "once", b"1")) == first
    with pytest.raises(Refused, match="belongs to another request"):
        commit(api, head, action("WRITE", "once", b"other"))
    fetched(work, api, pushed)
    log = work.git("log", "--format=%H", "refs/remotes/o/heads/main").stdout.split()
    assert len(log) == len(set(log)) == 4


def test_retry_after_a_lost_response_returns_the_commit(
    api: Api, pushed: str, work: WorkTree
) -> None:
    head = header(pushed, request_id=str(uuid.uuid4()))
    api.under_test.core.answers_lost = 1
    error = refused(api, head, action("WRITE", "once", b"1"))
    assert error.info.reason == "OUTCOME_UNKNOWN"
    again = commit(api, head, action("WRITE", "once", b"1"))
    assert refs_of(api.under_test.url(pushed))["refs/heads/main"] == again.commit_oid


def test_commit_with_a_wrong_expected_value_is_refused_and_changes_nothing(
    api: Api, pushed: str, work: WorkTree
) -> None:
    for expected in ("1" * 40, ""):
        head = header(pushed, expected=PB.BranchExpectation(oid=expected))
        error = refused(api, head, action("WRITE", "a", b"a"))
        assert (error.code, error.info.reason) == ("ABORTED", "REFERENCE_MISMATCH")
        (mismatch,) = error.detail(errors_pb2.ReferenceMismatch).mismatches
        assert mismatch.actual_oid == work.head()
    assert refs_of(api.under_test.url(pushed))["refs/heads/main"] == work.head()
    head = header(pushed, expected=PB.BranchExpectation(oid=work.head()))
    commit(api, head, action("WRITE", "a", b"a"))


@pytest.mark.parametrize(
    ("wrong", "code"),
    [
        (action("WRITE", "/absolute", b"x"), "INVALID_ARGUMENT"),
        (action("WRITE", "a/../b", b"x"), "INVALID_ARGUMENT"),
        (action("WRITE", "a//b", b"x"), "INVALID_ARGUMENT"),
        (action("WRITE", "", b"x"), "INVALID_ARGUMENT"),
        (action("WRITE", ".git/config", b"x"), "INVALID_ARGUMENT"),
        (action("WRITE", "a/.GIT/config", b"x"), "INVALID_ARGUMENT"),
        (action("WRITE", "git~1", b"x"), "INVALID_ARGUMENT"),
        (action("WRITE", ".g\u200cit", b"x"), "INVALID_ARGUMENT"),
        (action("WRITE", b"nul\0", b"x"), "INVALID_ARGUMENT"),
        (action("WRITE", "mode", b"x", mode=0o40000), "INVALID_ARGUMENT"),
        (action("DELETE", "README", b"x"), "INVALID_ARGUMENT"),
        (action("UNSPECIFIED", "README"), "INVALID_ARGUMENT"),
        (action("MOVE", "README"), "INVALID_ARGUMENT"),
        (action("CREATE", "README", b"x"), "ALREADY_EXISTS"),
        (action("MOVE", "README", previous_path=b"src/a.txt"), "ALREADY_EXISTS"),
        (action("UPDATE", "none", b"x"), "NOT_FOUND"),
        (action("DELETE", "none"), "NOT_FOUND"),
        (action("WRITE", "README/below", b"x"), "FAILED_PRECONDITION"),
        (action("WRITE", "src", b"x"), "FAILED_PRECONDITION"),
        (action("WRITE", "README", b"x", expected_oid="1" * 40), "FAILED_PRECONDITION"),
        (action("WRITE", "README", b"x", expected_oid="12"), "INVALID_ARGUMENT"),
        (action("WRITE", "README", b"hello\n"), "FAILED_PRECONDITION"),
    ],
)  # fmt: skip
def test_invalid_file_action_is_refused_and_leaves_no_files(
    api: Api, pushed: str, work: WorkTree, wrong: Any, code: str
) -> None:
    before = api.under_test.edge.replica.states.layout(1).quarantine
    error = refused(api, header(pushed), wrong)
    assert error.code == code, error.text
    assert refs_of(api.under_test.url(pushed))["refs/heads/main"] == work.head()
    assert api.under_test.uploads() == []
    assert list(before.glob("*.pack")) == []


def test_malformed_commit_stream_is_refused_and_leaves_no_files(
    api: Api, pushed: str, work: WorkTree
) -> None:
    first = action("WRITE", "a", b"a")
    assert "truncated" in refused(api, header(pushed), first, cut=True).text
    for stream in (
        [REQUEST(action=first)],
        [REQUEST(header=header(pushed)), REQUEST(chunk=b"x"), REQUEST(sha256=b"")],
        [REQUEST(header=header(pushed)), REQUEST(action=first), REQUEST(sha256=b"1" * 32)],
        [REQUEST(header=header(pushed)), REQUEST(header=header(pushed))],
        [REQUEST(header=header(pushed)), REQUEST()],
        [],
    ):
        error = api.refused(api.operations.CommitFiles, iter(stream))
        assert error.code == "INVALID_ARGUMENT"
    for wrong in (
        header(pushed, branch="a..b"),
        header(pushed, branch="refs/tags/x"),
        header(pushed, author=commit_pb2.Signature(name=b"A<", email=b"a")),
        header(pushed, author=commit_pb2.Signature(name=b"", email=b"a")),
        header(pushed, message=b"a\0b"),
    ):
        assert refused(api, wrong, first).code == "INVALID_ARGUMENT"
    assert api.under_test.uploads() == []
    assert refs_of(api.under_test.url(pushed))["refs/heads/main"] == work.head()


def test_cancelled_stream_leaves_nothing(api: Api, pushed: str) -> None:
    def endless() -> Iterator[REQUEST]:
        yield REQUEST(header=header(pushed))
        yield REQUEST(action=action("WRITE", "a"))
        while True:
            yield REQUEST(chunk=b"x" * 1000)

    metadata = (("authorization", f"Bearer {TOKEN}"),)
    call = api.operations.CommitFiles.future(endless(), timeout=0.5, metadata=metadata)
    with pytest.raises(grpc.RpcError):
        call.result()
    api.under_test.settle()
    eventually(lambda: api.under_test.uploads() == [], what="the upload is gone")


def test_branches_and_tags_are_made_and_deleted(api: Api, pushed: str, work: WorkTree) -> None:
    operations = api.operations
    made = api.call(operations.CreateBranch, PB.CreateBranchRequest(
        repository=pushed, branch=b"topic", start=b"main", request_id=str(uuid.uuid4())
    ))  # fmt: skip
    assert made.oid == work.head()
    again = PB.CreateBranchRequest(repository=pushed, branch=b"topic", start=b"main")
    assert api.refused(operations.CreateBranch, again).code == "ABORTED"
    below = PB.CreateBranchRequest(repository=pushed, branch=b"topic/x", start=b"main")
    assert api.refused(operations.CreateBranch, below).info.reason == "REFERENCE_NAME_CONFLICT"
    light = PB.CreateTagRequest(repository=pushed, tag=b"light", target=b"topic")
    assert api.call(operations.CreateTag, light).oid == work.head()
    annotated = PB.CreateTagRequest(
        request_id=str(uuid.uuid4()), repository=pushed, tag=b"v2", target=b"main",
        message=b"two", tagger=ADA,
    )  # fmt: skip
    tag = api.call(operations.CreateTag, annotated)
    assert api.call(operations.CreateTag, annotated) == tag
    work.git("fetch", "--quiet", api.under_test.url(pushed), "refs/tags/v2:refs/tags/v2")
    assert work.git("cat-file", "tag", "v2").stdout == (
        f"object {work.head()}\ntype commit\ntag v2\n"
        "tagger Ada <ada@example.org> 1700000000 -0130\n\ntwo\n"
    )
    for name in (b"light", b"v2"):
        request = PB.DeleteTagRequest(repository=pushed, tag=name)
        api.call(operations.DeleteTag, request)
        assert api.refused(operations.DeleteTag, request).code == "NOT_FOUND"
    wrong = PB.DeleteBranchRequest(
        repository=pushed, branch=b"topic", expected=PB.BranchExpectation(oid="1" * 40)
    )
    assert api.refused(operations.DeleteBranch, wrong).code == "ABORTED"
    gone = api.call(
        operations.DeleteBranch, PB.DeleteBranchRequest(repository=pushed, branch=b"topic")
    )
    assert gone.oid == work.head()
    default = PB.DeleteBranchRequest(repository=pushed, branch=b"main")
    assert api.refused(operations.DeleteBranch, default).code == "FAILED_PRECONDITION"


def test_each_call_is_counted_by_its_outcome_and_logged(
    api: Api, pushed: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "quorepo.rpc.record")

    def count(operation: str, outcome: str) -> float:
        labels = {"operation": operation, "outcome": outcome}
        registry = api.under_test.edge.base.metrics.registry
        return registry.get_sample_value("quorepo_operations_total", labels) or 0

    before = {kind: count("CommitFiles", kind) for kind in ("ok", "refused", "unknown")}
    head = header(pushed, request_id=str(uuid.uuid4()))
    api.under_test.core.answers_lost = 1
    refused(api, head, action("WRITE", "once", b"1"))
    commit(api, head, action("WRITE", "once", b"1"))
    refused(api, header(pushed), action("WRITE", "/absolute", b"x"))
    eventually(lambda: len(caplog.records) == 3)  # a call is counted and logged after its answer
    assert {kind: count("CommitFiles", kind) for kind in before} == {
        kind: number + 1 for kind, number in before.items()
    }
    shown = [record.__dict__["fields"] for record in caplog.records]
    assert [line["outcome"] for line in shown] == ["unknown", "applied", "refused"]
    assert {(line["action"], line["path"], line["user"]) for line in shown} == {
        ("CommitFiles", pushed, "admin")
    }
    assert shown[0]["request"] == shown[1]["request"] == head.request_id


def test_a_drained_node_takes_no_write_and_answers_reads(
    api: Api, pushed: str, work: WorkTree
) -> None:
    slots = api.under_test.edge.pools.push_slots
    api.under_test.core.draining = True
    try:
        eventually(lambda: slots.drained, timeout_s=60, what="the edge knows")
        writes = {method.path for method in all_methods() if method.changes_repository}
        for name in sorted(writes - {"/quorepo.v1.TransferService/ReceivePack"}):
            # The wire is the same for a request and for a stream of one.
            method = api.channel.unary_unary(name, bytes, bytes)
            error = api.refused(method, b"")
            assert (error.code, error.info.reason) == ("UNAVAILABLE", "UNAVAILABLE"), name
            assert "drained" in error.text
            assert error.info.metadata["conclusion"] == "rejected"
            assert error.info.metadata["next_step"] == "use another node"
        check = PB.MergeCheckRequest(repository=pushed, target=b"main", source=b"main")
        assert api.call(api.operations.MergeCheck, check).up_to_date
    finally:
        api.under_test.core.draining = False
        eventually(lambda: not slots.drained, timeout_s=60, what="the edge knows")
    commit(api, header(pushed), action("WRITE", "a", b"a"))


def test_commit_that_races_a_prune_is_refused_and_succeeds_on_retry(
    api: Api, path: str, work: WorkTree
) -> None:
    """The commit was built on a blob that the prune drops, so its pack lacks that blob."""
    url, core = api.under_test.url(path), api.under_test.core
    work.commit("gone", {"gone": "again\n"})
    work.git("push", "--quiet", url, "HEAD:refs/heads/main")
    work.git("checkout", "--quiet", "--orphan", "other")
    work.git("rm", "--quiet", "-rf", ".")
    kept = work.commit("kept", {"kept": "kept\n"})
    work.git("push", "--quiet", "--force", url, "HEAD:refs/heads/main")
    work.git("push", "--quiet", url, "HEAD:refs/heads/second")
    head, file = header(path, request_id=uuid.uuid4().hex), action("CREATE", "back", b"again\n")
    hold = core.hold = asyncio.Event()
    core.holding.clear()
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(refused, api, head, file)
        try:
            eventually(core.holding.is_set, what="the commit is about to be ordered")
            core.hold = None
            assert run_maintenance(api, path, "prune", grace_s=0.0).objects_dropped == 3
        finally:
            api.under_test.loop.call_soon_threadsafe(hold.set)
        assert "UNAVAILABLE: objects were pruned concurrently" in str(first.result())
    assert refs_of(url)["refs/heads/main"] == kept
    made = commit(api, head, file).commit_oid
    git("clone", "--quiet", url, str(work.path / "clone"))
    assert git("show", f"{made}:back", cwd=work.path / "clone").stdout == "again\n"
