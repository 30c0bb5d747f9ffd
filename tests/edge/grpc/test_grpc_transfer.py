"""git through TransferService: the real git over `quorepo transfer`, and streams that no git
makes."""

import hashlib
import subprocess
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from support.edge import TOKEN, EdgeUnderTest, edge_config, running_edge
from support.git import WorkTree, clone, git, refs_of, through_the_api
from support.grpc_api import Api, Refused, serving_api
from support.raw_http import ZERO, blob_entry, blob_id, commands, pack, packets
from support.waiting import eventually

from quorepo.rpc.edge.access.users_file import FileUsers, TokenDigest
from quorepo.rpc.edge.grpc.transport.grpc_server import GrpcServer
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.v1 import repository_pb2, transfer_pb2, transfer_pb2_grpc

READER = "a-token-that-may-only-read"
BLOB = b"content\n"
TAG_REF = "refs/tags/blob"
CREATE = f"{ZERO} {blob_id(BLOB)} {TAG_REF}"
AUTHORIZATION = (("authorization", f"Bearer {TOKEN}"),)
CHUNK = 256 * 1024


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        tokens: dict[str, str | TokenDigest] = {
            "admin": TOKEN,
            "reader": TokenDigest.of(READER, "read"),
        }
        api.under_test.edge.base.users_file.users = FileUsers(tokens)
        yield api


@pytest.fixture(autouse=True)
def _leaves_nothing_behind(api: Api) -> Iterator[None]:
    yield
    api.under_test.settle()
    assert api.under_test.uploads() == []
    assert api.under_test.fetch_files() == []


class Through:
    """git whose ssh is `quorepo transfer`."""

    def __init__(self, api: Api, token: str = TOKEN) -> None:
        endpoint = api.under_test.edge.config.listen.grpc
        self.environment = through_the_api(endpoint, token)

    def git(
        self, *arguments: str, cwd: Path | None = None, check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        return git(*arguments, cwd=cwd, check=check, environment=self.environment)


def address(path: str) -> str:
    return f"cluster:{path}"


# ---- the real git


def test_git_pushes_clones_and_fetches_over_grpc(
    api: Api, work: WorkTree, path: str, tmp_path: Path
) -> None:
    through = Through(api)
    first = work.commit("first", {"a.txt": "a\n", "large.bin": bytes(range(256)) * 8192})
    pushed = through.git("push", address(path), "main", cwd=work.path)
    assert "new branch" in pushed.stderr
    assert refs_of(api.under_test.url(path))["refs/heads/main"] == first
    target = tmp_path / "clone"
    through.git("clone", "--quiet", address(path), str(target))
    git("fsck", "--full", "--strict", "--no-progress", cwd=target)
    assert git("rev-parse", "HEAD", cwd=target).stdout.strip() == first
    second = work.commit("second")
    through.git("push", f"ssh://any.host.at.all/{path}.git", "main", cwd=work.path)
    through.git("fetch", "--quiet", "origin", cwd=target)
    assert git("rev-parse", "origin/main", cwd=target).stdout.strip() == second
    shown = through.git("ls-remote", address(path)).stdout
    assert shown == git("ls-remote", api.under_test.url(path)).stdout


def test_long_negotiation_and_partial_clone_succeed(
    api: Api, work: WorkTree, path: str, tmp_path: Path
) -> None:
    """Many rounds of haves, and requests after the first one, on one connection of git's."""
    through = Through(api)
    for number in range(3):
        work.commit(f"shared {number}", {f"f{number}": f"{number}\n"})
    through.git("push", address(path), "main", cwd=work.path)
    target = clone(api.under_test.url(path), tmp_path / "clone")
    own = "commit refs/heads/main\ncommitter A <a@example.com> now\ndata 0\n"
    stream = f"{own}from {work.head()}\n" + own * 199
    git("fast-import", "--quiet", "--date-format=now", cwd=target, stdin=stream.encode())
    theirs = work.commit("theirs")
    through.git("push", address(path), "main", cwd=work.path)
    through.git("fetch", "--quiet", address(path), "main", cwd=target)
    assert git("rev-parse", "FETCH_HEAD", cwd=target).stdout.strip() == theirs
    partial = tmp_path / "partial"
    through.git("clone", "--quiet", "--filter=blob:none", address(path), str(partial))
    assert (partial / "f2").read_text() == "2\n"


def test_ref_deletion_push_options_and_up_to_date_push_succeed(
    api: Api, work: WorkTree, path: str
) -> None:
    through = Through(api)
    work.commit("first")
    through.git("push", address(path), "main", "HEAD:refs/heads/topic", cwd=work.path)
    options = ("--push-option=one", "--push-option=two")
    through.git("push", *options, address(path), "HEAD:refs/heads/third", cwd=work.path)
    command = api.under_test.core.commands[-1].transaction
    assert list(command.push_options) == ["one", "two"]
    through.git("push", *options, address(path), "--delete", "topic", "third", cwd=work.path)
    through.git("push", address(path), "main", cwd=work.path)
    assert set(refs_of(api.under_test.url(path))) == {"HEAD", "refs/heads/main"}


def test_refused_ref_fails_the_other_refs_only_in_an_atomic_push(
    api: Api, work: WorkTree, path: str
) -> None:
    through = Through(api)
    first = work.commit("first")
    through.git("push", address(path), "main", cwd=work.path)
    work.git("commit", "--quiet", "--amend", "--message=rewritten")
    lease = f"--force-with-lease=main:{'1' * 40}"
    both = ("main", "HEAD:refs/heads/new")
    refused = through.git(
        "push", "--atomic", lease, address(path), *both, cwd=work.path, check=False
    )
    assert refused.returncode != 0
    assert refs_of(api.under_test.url(path)) == {"HEAD": first, "refs/heads/main": first}
    refused = through.git("push", lease, address(path), *both, cwd=work.path, check=False)
    assert refused.returncode != 0
    assert "refs/heads/new" in refs_of(api.under_test.url(path))


def test_a_reader_fetches_and_does_not_push(
    api: Api, work: WorkTree, path: str, tmp_path: Path
) -> None:
    work.commit("first")
    work.git("push", "--quiet", api.under_test.url(path), "main")
    through = Through(api, READER)
    through.git("clone", "--quiet", address(path), str(tmp_path / "clone"))
    work.commit("second")
    refused = through.git("push", address(path), "main", cwd=work.path, check=False)
    assert "has the role 'read'" in refused.stderr
    assert "nothing was changed" in refused.stderr
    strange = Through(api, "a-token-that-nobody-has")
    assert "unknown token" in strange.git("ls-remote", address(path), check=False).stderr


def test_missing_repository_is_reported_to_git(api: Api, path: str) -> None:
    failed = Through(api).git("ls-remote", address(path), check=False)
    assert failed.returncode != 0
    assert f"repository '{path}' does not exist" in failed.stderr


def test_protocol_0_is_refused_by_the_bridge_and_served_by_the_service(
    api: Api, work: WorkTree, path: str
) -> None:
    oid = work.commit("first")
    work.git("push", "--quiet", api.under_test.url(path), "main")
    failed = Through(api).git("-c", "protocol.version=0", "ls-remote", address(path), check=False)
    assert "protocol version 2" in failed.stderr
    shown = fetch(api, header(path, advertise=True))
    assert f"{oid} refs/heads/main\n".encode() in shown


def test_a_drained_node_refuses_pushes_and_serves_fetches(
    api: Api, work: WorkTree, path: str
) -> None:
    work.commit("first")
    work.git("push", "--quiet", api.under_test.url(path), "main")
    api.under_test.core.draining = True
    try:
        slots = api.under_test.edge.pools.push_slots
        eventually(lambda: slots.drained, timeout_s=60, what="the edge knows")
        refused = report(push(api, path, commands(CREATE) + pack(blob_entry(BLOB))))
        assert "drained" in refused[1]
        assert "refs/heads/main" in Through(api).git("ls-remote", address(path)).stdout
    finally:
        api.under_test.core.draining = False
        eventually(lambda: not slots.drained, timeout_s=60, what="the edge knows")


# ---- streams that no git makes


def header(path: str, **fields: Any) -> transfer_pb2.TransferHeader:
    return transfer_pb2.TransferHeader(repository=path, **fields)


def messages(kind: Any, first: transfer_pb2.TransferHeader, body: bytes) -> Iterator[Any]:
    yield kind(header=first)
    for start in range(0, len(body), CHUNK):
        yield kind(chunk=body[start : start + CHUNK])
    yield kind(sha256=hashlib.sha256(body).digest())


def send(api: Api, method: str, requests: Iterator[Any]) -> bytes:
    """The bytes of the answer; checks its form."""
    return send_whole(api, method, requests)[0]


def send_whole(
    api: Api, method: str, requests: Iterator[Any]
) -> tuple[bytes, transfer_pb2.TransferTrailer]:
    """The same, and the trailer."""
    stub = transfer_pb2_grpc.TransferServiceStub(api.channel)
    call: Any = getattr(stub, method)
    try:
        parts = list(call(requests, metadata=AUTHORIZATION, timeout=60))
    except grpc.RpcError as error:
        raise Refused(error) from error
    *chunks, last = parts
    body = b"".join(part.chunk for part in chunks)
    assert all(len(part.chunk) <= CHUNK for part in chunks)
    assert last.trailer.sha256 == hashlib.sha256(body).digest()
    assert last.trailer.size == len(body)
    return body, last.trailer


def fetch(api: Api, first: transfer_pb2.TransferHeader, body: bytes = b"") -> bytes:
    kind = transfer_pb2.UploadPackRequest
    requests = iter([kind(header=first)]) if first.advertise else messages(kind, first, body)
    return send(api, "UploadPack", requests)


def push(api: Api, path: str, body: bytes) -> bytes:
    return send(api, "ReceivePack", messages(transfer_pb2.ReceivePackRequest, header(path), body))


def report(answer: bytes) -> list[str]:
    banded = b"".join(p[1:] for p in packets(answer) if p is not None and p[:1] == b"\1")
    return [line.decode().rstrip("\n") for line in packets(banded) if line is not None]


def test_hand_built_push_stream_is_accepted(api: Api, path: str) -> None:
    answer = push(api, path, commands(CREATE) + pack(blob_entry(BLOB)))
    assert report(answer) == ["unpack ok", f"ok {TAG_REF}"]
    assert refs_of(api.under_test.url(path)) == {TAG_REF: blob_id(BLOB)}


def push_as(api: Api, request_id: str, path: str, body: bytes) -> tuple[list[str], Any]:
    """The report and the revision of a push that may be a repeat."""
    first = header(path, request_id=request_id)
    requests = messages(transfer_pb2.ReceivePackRequest, first, body)
    answer, trailer = send_whole(api, "ReceivePack", requests)
    return report(answer), trailer.revision if trailer.HasField("revision") else None


def test_retried_push_gets_its_original_result_even_without_a_free_slot(tmp_path, path):
    request_id, body = str(uuid.uuid4()), commands(CREATE) + pack(blob_entry(BLOB))
    with serving_api(tmp_path / "data", push={"create_on_push": True, "wait_s": 0}) as api:
        first = push_as(api, request_id, path, body)
        with api.under_test.push_slots_held():
            assert push_as(api, request_id, path, body) == first
            assert "push.wait_s" in report(push(api, f"{path}-other", body))[1]
    assert first[0] == ["unpack ok", f"ok {TAG_REF}"]


def test_every_response_carries_the_repositorys_revision(
    api: Api, work: WorkTree, path: str
) -> None:
    """That of the repository after a push, and the one that a fetch shows."""
    upload = transfer_pb2.UploadPackRequest

    def shown(method: str, kind: Any, body: bytes | None, **fields: Any) -> Any:
        first = header(path, advertise=body is None, **fields)
        requests = iter([kind(header=first)]) if body is None else messages(kind, first, body)
        trailer = send_whole(api, method, requests)[1]
        return trailer.revision.counter if trailer.HasField("revision") else None

    def now() -> int:
        request = repository_pb2.GetRepositoryRequest(path=path)
        counter: int = api.call(api.repositories.GetRepository, request).revision.counter
        return counter

    receive = transfer_pb2.ReceivePackRequest
    assert shown("ReceivePack", receive, None) is None, "there is no repository yet"
    assert shown("ReceivePack", receive, commands(CREATE) + pack(blob_entry(BLOB))) == now() == 1
    oid = work.commit("first")
    work.git("push", "--quiet", api.under_test.url(path), "main")
    assert now() == 2
    version_2 = {"git_protocol": "version=2"}
    assert shown("ReceivePack", receive, None) == 2
    assert shown("UploadPack", upload, None) == shown("UploadPack", upload, None, **version_2) == 2
    want = f"0011command=fetch00010032want {oid}\n0009done\n0000".encode()
    for body in (want, b"0014command=ls-refs\n0000", want.replace(oid.encode(), b"1" * 40)):
        assert shown("UploadPack", upload, body, **version_2) == 2
    stale = commands(f"{'1' * 40} {ZERO} refs/heads/main")
    assert shown("ReceivePack", receive, stale) == 2, "refused: it is where it was"


def test_retried_push_is_applied_once_and_gets_its_original_report(api: Api, path: str) -> None:
    """Also when others have pushed since, and when its answer was lost."""
    request_id, other = str(new_request_uuid()), blob_id(b"other\n")
    stale = "refs/tags/stale"
    both = (CREATE, f"{'1' * 40} {blob_id(BLOB)} {stale}")
    body = commands(*both) + pack(blob_entry(BLOB))
    api.under_test.core.answers_lost = 1
    with pytest.raises(Refused, match="the outcome is not known"):
        push_as(api, request_id, path, body)
    first = push_as(api, request_id, path, body)
    assert first[0][:2] == ["unpack ok", f"ok {TAG_REF}"]
    assert first[0][2].startswith(f"ng {stale} ")
    assert first[1] is not None
    moved = commands(f"{blob_id(BLOB)} {other} {TAG_REF}") + pack(blob_entry(b"other\n"))
    assert report(push(api, path, moved)) == ["unpack ok", f"ok {TAG_REF}"]
    assert push_as(api, request_id, path, body) == first
    assert refs_of(api.under_test.url(path)) == {TAG_REF: other}
    # Without the id it is another push, and refused.
    assert "stale info" in report(push(api, path, body))[1]


def test_retried_first_push_does_not_recreate_a_deleted_repository(api: Api, path: str) -> None:
    request_id = str(new_request_uuid())
    body = commands(CREATE) + pack(blob_entry(BLOB))
    first = push_as(api, request_id, path, body)
    delete = repository_pb2.DeleteRepositoryRequest(path=path)
    api.call(api.repositories.DeleteRepository, delete)
    assert push_as(api, request_id, path, body) == first
    exists = repository_pb2.CheckRepositoryExistsRequest(path=path)
    assert not api.call(api.repositories.CheckRepositoryExists, exists).exists
    # At another path the id stands for another push: it is not answered with this one's verdict.
    assert push_as(api, request_id, f"{path}-2", body)[0] == ["unpack ok", f"ok {TAG_REF}"]
    assert refs_of(api.under_test.url(f"{path}-2")) == {TAG_REF: blob_id(BLOB)}


def test_a_request_id_that_stands_for_another_push_is_refused(api: Api, path: str) -> None:
    request_id = str(new_request_uuid())
    push_as(api, request_id, path, commands(CREATE) + pack(blob_entry(BLOB)))
    other = commands(f"{ZERO} {blob_id(BLOB)} refs/tags/other")
    lines = push_as(api, request_id, path, other)[0]
    assert lines[1].startswith("ng refs/tags/other ")
    assert refs_of(api.under_test.url(path)) == {TAG_REF: blob_id(BLOB)}


@pytest.mark.parametrize("kind", ["cut", "wrong digest", "large chunk", "header twice"])
def test_truncated_or_malformed_push_stream_changes_nothing(api: Api, path: str, kind: str) -> None:
    """Also one of commands without a pack, which nothing else would tell from a whole one."""
    push(api, path, commands(CREATE) + pack(blob_entry(BLOB)))
    request = transfer_pb2.ReceivePackRequest
    deletion = commands(f"{blob_id(BLOB)} {ZERO} {TAG_REF}")
    parts = list(messages(request, header(path), deletion))
    if kind == "cut":
        parts.pop()
    elif kind == "wrong digest":
        parts[-1] = request(sha256=bytes(32))
    elif kind == "large chunk":
        parts.insert(1, request(chunk=bytes(CHUNK + 1)))
    else:
        parts.insert(1, parts[0])
    with pytest.raises(Refused, match=r"sha256|chunk|out of place") as refused:
        send(api, "ReceivePack", iter(parts))
    assert refused.value.info.reason == "INVALID_ARGUMENT"
    assert refs_of(api.under_test.url(path)) == {TAG_REF: blob_id(BLOB)}


def test_stream_without_a_header_or_with_a_bad_path_is_refused(api: Api) -> None:
    kind = transfer_pb2.UploadPackRequest
    with pytest.raises(Refused, match="must be a header"):
        send(api, "UploadPack", iter([kind(chunk=b"x")]))
    with pytest.raises(Refused, match="must be a header"):
        send(api, "UploadPack", iter([]))
    with pytest.raises(Refused) as refused:
        fetch(api, header("../elsewhere", advertise=True))
    assert refused.value.info.reason == "INVALID_ARGUMENT"


def test_git_protocol_error_is_returned_in_the_response_not_as_a_grpc_error(
    api: Api, work: WorkTree, path: str
) -> None:
    work.commit("first")
    work.git("push", "--quiet", api.under_test.url(path), "main")
    wanted = b"0011command=fetch0001" + b"0032want " + b"1" * 40 + b"\n" + b"0009done\n0000"
    answer = fetch(api, header(path, git_protocol="version=2"), wanted)
    assert b"ERR " in answer
    assert b"not our ref" in answer


def test_a_push_whose_client_goes_away_leaves_nothing_behind(api: Api, path: str) -> None:
    """Cancelled while its pack arrives."""
    stub = transfer_pb2_grpc.TransferServiceStub(api.channel)
    kind = transfer_pb2.ReceivePackRequest
    body = commands(CREATE) + pack(blob_entry(BLOB))
    sent, gone = threading.Event(), threading.Event()

    def requests() -> Iterator[Any]:
        yield kind(header=header(path))
        yield kind(chunk=body[:-10])
        for _ in range(8):  # what is small is not written before its end
            yield kind(chunk=bytes(256 * 1024))
        sent.set()
        gone.wait(60)

    call: Any = stub.ReceivePack(requests(), metadata=AUTHORIZATION)
    assert sent.wait(60)
    eventually(lambda: api.under_test.uploads() != [], timeout_s=60, what="the upload has begun")
    call.cancel()
    gone.set()
    eventually(lambda: api.under_test.uploads() == [], timeout_s=60, what="the upload is gone")
    with pytest.raises(Refused) as refused:
        fetch(api, header(path, advertise=True))
    assert refused.value.info.reason == "NOT_FOUND"


def test_proposed_push_is_applied_although_its_client_disconnects(api: Api, path: str) -> None:
    under_test = api.under_test
    hold_commits(under_test)
    kind = transfer_pb2.ReceivePackRequest
    body = commands(CREATE) + pack(blob_entry(BLOB))
    stub = transfer_pb2_grpc.TransferServiceStub(api.channel)
    call: Any = stub.ReceivePack(messages(kind, header(path), body), metadata=AUTHORIZATION)
    eventually(under_test.core.holding.is_set, timeout_s=60, what="the transaction is proposed")
    call.cancel()
    under_test.settle_requests()
    release_commits(under_test)
    under_test.settle()
    assert refs_of(under_test.url(path)) == {TAG_REF: blob_id(BLOB)}


def test_a_push_that_is_being_served_is_answered_before_the_server_ends(tmp_path: Path) -> None:
    """What began before a node stops gets its report, as over HTTP; what comes later is refused."""
    with running_edge(edge_config(tmp_path / "node" / "data")) as under_test:
        address = under_test.edge.config.listen.grpc

        async def start() -> GrpcServer:
            server = under_test.edge.grpc_server(address)
            await server.start()
            return server

        server = under_test.do(start())
        hold_commits(under_test)
        with grpc.insecure_channel(address) as channel, ThreadPoolExecutor(2) as threads:
            one = Api(under_test, channel)
            body = commands(CREATE) + pack(blob_entry(BLOB))
            pushing = threads.submit(push, one, "team/app", body)
            eventually(under_test.core.holding.is_set, timeout_s=60, what="it is proposed")
            under_test.edge.base.stopping.set()
            stopping = threads.submit(under_test.do, server.stop(0.1))
            with pytest.raises(Refused, match="stopping"):
                fetch(one, header("team/app", advertise=True))
            release_commits(under_test)
            assert report(pushing.result(60)) == ["unpack ok", f"ok {TAG_REF}"]
            stopping.result(60)


def test_push_whose_raft_response_is_lost_is_applied_but_fails_with_outcome_unknown(
    api: Api, path: str
) -> None:
    api.under_test.core.answers_lost = 1
    with pytest.raises(Refused) as failure:
        push(api, path, commands(CREATE) + pack(blob_entry(BLOB)))
    assert failure.value.info.reason == "OUTCOME_UNKNOWN"
    assert refs_of(api.under_test.url(path)) == {TAG_REF: blob_id(BLOB)}


def test_git_learns_of_an_unknown_outcome_through_the_api(api: Api, work: WorkTree, path: str):
    work.commit("first")
    api.under_test.core.transactions_lost = 1
    unknown = Through(api).git("push", address(path), "main", cwd=work.path, check=False)
    assert unknown.returncode != 0
    assert "[remote failure]" in unknown.stderr
    assert "refs/heads/main may have been applied" in unknown.stderr


def test_a_client_that_never_reads_holds_bounded_memory(
    api: Api, work: WorkTree, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of an answer of 32 MiB little is sent while nobody takes it, and the stream ends."""
    monkeypatch.setattr("quorepo.rpc.edge.grpc.calls.interceptor._WRITE_TIMEOUT_S", 0.5)
    work.git("config", "core.compression", "0")
    work.commit("large", {"large.bin": random_bytes(32 * 1024 * 1024)})
    oid = work.head()
    work.git("push", "--quiet", api.under_test.url(path), "main")
    sent = api.under_test.edge.base.metrics.bytes_sent.labels("git-upload-pack")
    before = sent._value.get()
    request = f"0011command=fetch00010032want {oid}\n0009done\n0000".encode()
    kind = transfer_pb2.UploadPackRequest
    endpoint = api.under_test.edge.config.listen.grpc
    with grpc.insecure_channel(endpoint) as channel:
        stub = transfer_pb2_grpc.TransferServiceStub(channel)
        call: Any = stub.UploadPack(
            messages(kind, header(path, git_protocol="version=2"), request),
            metadata=AUTHORIZATION,
        )
        next(call)
        in_flight = api.under_test.edge.base.metrics.in_flight.labels("git-upload-pack")
        eventually(lambda: in_flight._value.get() == 0, timeout_s=60, what="the stream has ended")
        assert sent._value.get() - before < 16 * 1024 * 1024
        call.cancel()


def random_bytes(count: int) -> bytes:
    return hashlib.shake_256(b"of a test").digest(count)


def hold_commits(under_test: EdgeUnderTest) -> None:
    import asyncio

    async def hold() -> None:
        under_test.core.holding.clear()
        under_test.core.hold = asyncio.Event()

    under_test.do(hold())


def release_commits(under_test: EdgeUnderTest) -> None:
    async def release() -> None:
        assert under_test.core.hold is not None
        under_test.core.hold.set()
        under_test.core.hold = None

    under_test.do(release())
