"""What the edge and a front must tell each other about a gRPC call. They share a process here;
tests/system/rpc/edge/test_fronts.py has real ones."""

import asyncio
import dataclasses
import json
import threading
from unittest.mock import AsyncMock

import grpc
import pytest
from support import fronts, raw_http
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import push_history, serving_api
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.common.methods import WARNING_HEADER
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.fronts.link import Link
from quorepo.rpc.edge.http.checked_files import CheckedFiles, VerifiedRange
from quorepo.rpc.edge.reads.blob_chunks import BlobChunks
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.request.request_context import current_request
from quorepo.storage.errors import NotFound
from quorepo.v1 import blob_pb2, repository_pb2

HELLO = {"repository": "a/b", "oid": "ce013625030ba8dba906f756967f9e9ca394464a"}
OPTIONS = {
    "metadata": [("authorization", f"Bearer {TOKEN}"), (WARNING_HEADER, "1")],
    "timeout": PATIENCE_S,
}


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(fronts.VARIABLE, "1")
        with serving_api(folder / "data", api={"over_http": True}) as api:
            push_history(api, WorkTree(folder / "work"), "a/b")
            api.under_test.edge.content.views.open = (
                None  # so that a read which the edge serves fails
            )
            yield api


def test_each_message_arrives_while_the_handler_waits_for_the_next(api, monkeypatch):
    received = threading.Semaphore(0)

    async def chunks(*_arguments):
        left_s = current_request().deadline - asyncio.get_running_loop().time()
        for _ in range(2):
            await asyncio.to_thread(received.acquire, timeout=2 * PATIENCE_S)
            yield b"%d" % left_s

    monkeypatch.setattr(BlobChunks, "of", chunks)
    answers = []
    for answer in api.blobs.ReadBlob(blob_pb2.ReadBlobRequest(**HELLO), **OPTIONS):
        answers.append(answer)
        received.release()
    assert len(answers) == 4
    assert PATIENCE_S / 2 < int(answers[1].chunk) < 2 * PATIENCE_S


@pytest.mark.parametrize(
    ("error", "code"), [(NotFound("gone"), "NOT_FOUND"), (asyncio.CancelledError, "UNAVAILABLE")]
)
def test_a_stream_that_fails_late_never_looks_complete(api, monkeypatch, error, code):
    async def chunks(*_arguments):
        yield bytes(1024**2)
        raise error

    monkeypatch.setattr(BlobChunks, "of", chunks)
    answers = []
    with pytest.raises(grpc.RpcError) as caught:
        answers.extend(api.blobs.ReadBlob(blob_pb2.ReadBlobRequest(**HELLO), **OPTIONS))
    assert (len(answers), caught.value.code().name) == (2, code)


@pytest.mark.parametrize("name", ["GetBlob", "ReadBlob"])
def test_headers_and_trailers_reach_the_client(api, monkeypatch, name):
    real = Logins.by_header

    async def expiring(*arguments):
        return dataclasses.replace(await real(*arguments), warning="it expires")

    monkeypatch.setattr(Logins, "by_header", expiring)
    monkeypatch.setattr(StaleReads, "behind_ms", 7)
    request = getattr(blob_pb2, f"{name}Request")(**HELLO, consistency={"local": {}})
    stub = api.channel.unary_stream(f"/quorepo.v1.BlobService/{name}")
    call = stub(request.SerializeToString(), **OPTIONS)
    assert b"hello" in b"".join(call)
    assert dict(call.initial_metadata()) == {WARNING_HEADER: "it expires"}
    assert dict(call.trailing_metadata()) == {"quorepo-state-age-ms": "7"}


def test_a_worker_that_finishes_just_before_the_cancel_leaves_no_file(api, monkeypatch):
    started = threading.Event()
    files = []

    async def run(job, *_arguments, **_options):
        started.set()
        try:
            await asyncio.Future()
        finally:
            job.out.touch()
            files.append(job.out)

    def late(link, kind, *arguments):
        """Delivers each frame after the front has looked for the file."""
        frames.append((link, kind, *arguments))
        asyncio.get_running_loop().call_later(0.05, lambda: send(*frames.pop(0)))

    frames = []
    send = Link.send
    monkeypatch.setattr(Link, "send", late)
    monkeypatch.setattr(api.under_test.edge.pools.queries, "run", run)
    call = api.repositories.CreateBundle(repository_pb2.CreateBundleRequest(path="a/b"), **OPTIONS)
    assert started.wait(PATIENCE_S)
    call.cancel()
    eventually(lambda: files and not files[0].exists(), timeout_s=20)


@pytest.mark.parametrize("target", ["/a/b.git/raw/main/README", "/quorepo.v1.BlobService/ReadBlob"])
def test_fast_download_yields_to_the_event_loop_between_chunks(api, monkeypatch, target):
    """The edge would take that front for hung, and no revocation could end the download."""
    turns = []
    seen = []

    async def chunks(*_arguments):
        for byte in b"hello\n":
            seen.append(len(turns))
            asyncio.get_running_loop().call_soon(turns.append, None)
            yield bytes([byte])

    monkeypatch.setattr(BlobChunks, "of", chunks)
    monkeypatch.setattr(CheckedFiles, "read", AsyncMock(return_value=VerifiedRange(None, chunks())))
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {TOKEN}"}
    method, body = ("GET", None) if "raw" in target else ("POST", json.dumps(HELLO).encode())
    assert raw_http.request(api.under_test, method, target, body, headers).status == 200
    assert seen == list(range(6))
