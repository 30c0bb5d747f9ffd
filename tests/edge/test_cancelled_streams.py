"""A cancelled stream frees its memory at once, because a node seldom collects garbage."""

import asyncio
import gc
import hashlib
import itertools
import json
import random
import re
import socket
import subprocess
import threading
import types
import weakref

import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass
from support import fronts
from support.api.api_methods import stub_of
from support.api.api_writes import all_methods
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api
from support.raw_http import packet
from support.ssh import make_key, needs_openssh, ssh_command
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.edge.grpc.calls import interceptor
from quorepo.rpc.edge.http.smart_http import HttpReply
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.slots import FairThreads
from quorepo.storage.packs.packfile import PackFile

PATH = "a/b"
CONTENT = random.Random(0).randbytes(8_000_000)  # more than the sockets hold
BLOB = hashlib.sha1(b"blob %d\0%b" % (len(CONTENT), CONTENT)).hexdigest()
PART = CONTENT[:200_000]
DIGEST = hashlib.sha256(CONTENT).digest()
OPTIONS = {"metadata": [("authorization", f"Bearer {TOKEN}")], "timeout": PATIENCE_S}
STREAMS = {one.name: one for one in all_methods() if one.server_streaming or one.client_streaming}
PUSH = packet(b"%b %b refs/heads/x\0report-status" % (b"0" * 40, b"1" * 40))
PUSH += b"0000PACK\0\0\0\2\0\0\0\1" + PART


@pytest.fixture(scope="module", autouse=True)
def _skip_older_objects():
    """Each test collects twice, and scanning what earlier files left would take most of its CPU."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module")
def work(tmp_path_factory):
    work = WorkTree(tmp_path_factory.mktemp("cancelled") / "work")
    work.commit("first", {"large": CONTENT, "text": "a line\n" * 50_000})
    return work


@pytest.fixture(scope="module")
def fetch(work):
    want = packet(f"want {work.head()}".encode())
    return packet(b"command=fetch") + b"0001" + want + packet(b"done") + b"0000"


@pytest.fixture(scope="module", params=["0", "1"], ids=["edge", "front"])
def api(request, tmp_path_factory, work):
    folder = tmp_path_factory.mktemp("node")
    (folder / "tokens.toml").touch(mode=0o600)
    user = f'u = {{ role = "admin", ssh_keys = ["{make_key(folder / "key")}"] }}'
    (folder / "tokens.toml").write_text(user)
    make_key(folder / "host")
    sections = {"api": {"over_http": True}, "ssh": {"host_key_files": [folder / "host"]}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(fronts.VARIABLE, request.param)
        with serving_api(folder / "data", **sections) as api:
            work.git("push", "-q", api.under_test.url(PATH), "main")
            header = {"repository": PATH, "oid_sha256": DIGEST.hex(), "size": len(CONTENT)}
            chunks = [{"chunk": CONTENT[at : at + 2**18]} for at in range(0, len(CONTENT), 2**18)]
            start(api, "UploadLfsFile", [{"header": header}, *chunks, {"sha256": DIGEST}]).result()
            yield api


def start(api, name, messages):
    method = STREAMS[name]
    requests = (GetMessageClass(method.input_type)(**fields) for fields in messages)
    stub = stub_of(api, method) if method.server_streaming else stub_of(api, method).future
    return stub(requests if method.client_streaming else next(requests), **OPTIONS)


def no_frame_is_kept():
    """Fails if a traceback that is newer than the last collection has a function of the edge."""
    codes = [one.tb_frame.f_code for one in gc.get_objects(0) if type(one) is types.TracebackType]
    ours = [code for code in codes if re.search("/rpc/(edge|features)/", code.co_filename)]
    kept = {code.co_qualname for code in ours}
    assert not kept, ", ".join(sorted(kept))
    return True


@pytest.fixture
def running(api, monkeypatch):
    """Yields the usage of the running requests. Afterwards it checks what they left behind."""
    usages = {}

    def enter(ctx, real=RequestContext.__enter__):
        usages[id(ctx)] = ctx.usage
        return real(ctx)

    def leave(ctx, *exception, real=RequestContext.__exit__):
        usages.pop(id(ctx), None)
        return real(ctx, *exception)

    monkeypatch.setattr(RequestContext, "__enter__", enter)
    monkeypatch.setattr(RequestContext, "__exit__", leave)
    gc.collect()
    gc.disable()
    try:
        yield usages
        eventually(lambda: not usages, what="the requests have ended")
        api.under_test.settle()
        eventually(no_frame_is_kept)
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        held = {id(one): one for one in gc.get_referents(*gc.garbage)}.values()
        size = sum(len(one) for one in held if isinstance(one, bytes | bytearray))
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
    assert size < 100_000


def wait_for_transfer(running):
    eventually(
        lambda: any(
            one.sent_bytes + one.received_bytes >= len(PART) for one in [*running.values()]
        ),
        what="the transfer runs",
    )


def messages_of(name, fetch):
    here = {"repository": PATH}
    commit = {"branch": b"main", "message": b"m", "author": {"name": b"a", "email": b"a@b"}}
    bundle = b"# v2 git bundle\n%b refs/heads/x\n\nPACK\0\0\0\2\0\0\0\1" % (b"1" * 40)
    return {
        "ReadBlob": [{**here, "oid": BLOB}],
        "BatchGetBlobs": [{**here, "items": [{"oid": BLOB}]}],
        "GetArchive": [{"path": PATH, "commit": b"main"}],
        "CreateBundle": [{"path": PATH}],
        "Blame": [{**here, "commit": b"main", "path": b"text"}],
        "Diff": [{**here, "range": {"head": b"main"}}],
        "Watch": [{**here, "from_beginning": True}],
        "UploadPack": [
            {"header": {**here, "git_protocol": "version=2"}},
            {"chunk": fetch},
            {"sha256": hashlib.sha256(fetch).digest()},
        ],
        "ReceivePack": [{"header": here}, {"chunk": PUSH}],
        "UploadLfsFile": [
            {"header": {**here, "oid_sha256": "1" * 64, "size": 10**7}},
            {"chunk": PART},
        ],
        "CommitFiles": [
            {"header": here | commit},
            {"action": {"kind": "KIND_CREATE", "path": b"new"}},
            {"chunk": PART},
        ],
        "CreateRepositoryFromBundle": [{"header": {"path": "a/c"}}, {"chunk": bundle + PART}],
    }[name]


@pytest.mark.parametrize("name", [one for one in STREAMS if "chunk" in messages_of(one, b"")[-1]])
def test_a_truncated_upload_frees_its_memory(api, running, name):
    """gRPC may report the end of a cancelled stream before the cancellation."""
    assert start(api, name, messages_of(name, b"")).code() == grpc.StatusCode.INVALID_ARGUMENT


@pytest.mark.parametrize("name", STREAMS)
def test_a_cancelled_call_frees_its_memory(api, running, fetch, monkeypatch, name):
    messages = messages_of(name, fetch)
    is_upload = "chunk" in messages[-1]
    stalled, cancelled = threading.Event(), threading.Event()
    numbers = itertools.count()

    async def only_one(context, message, real=interceptor.write_message):
        if next(numbers):
            stalled.set()
            await asyncio.Event().wait()
        await real(context, message)

    def requests():
        yield from messages
        if is_upload:
            cancelled.wait(PATIENCE_S)

    monkeypatch.setattr(interceptor, "write_message", only_one)
    call = start(api, name, requests())
    if is_upload:
        wait_for_transfer(running)
    else:
        next(call)
        assert stalled.wait(PATIENCE_S)
    assert call.cancel()
    cancelled.set()


def test_blob_inflated_after_its_call_was_cancelled_is_freed_from_memory(api, running, monkeypatch):
    began, cancelled, freed = threading.Event(), threading.Event(), threading.Event()

    class Content(bytes):
        def __del__(self):
            freed.set()

    def pieces(*_arguments):
        began.set()
        cancelled.wait(PATIENCE_S)
        yield Content()

    monkeypatch.setattr(PackFile, "pieces", pieces)
    call = start(api, "ReadBlob", [{"repository": PATH, "oid": BLOB}])
    assert began.wait(PATIENCE_S)
    call.cancel()
    eventually(lambda: not running, what="the call has ended")
    cancelled.set()
    assert freed.wait(PATIENCE_S)


async def test_stored_cancellation_error_does_not_keep_a_threads_result_in_memory():
    """A request keeps the error with which an admin or a revocation ended it."""
    threads, cancelled, results = FairThreads(1, "test"), threading.Event(), weakref.WeakSet()
    loop = asyncio.get_running_loop()

    def read():
        loop.call_soon_threadsafe(task.cancel)
        cancelled.wait(PATIENCE_S)
        results.add(result := threading.Event())
        return result

    task = asyncio.create_task(threads.run(read))
    with pytest.raises(asyncio.CancelledError) as _kept:
        await task
    cancelled.set()
    await asyncio.to_thread(threads.close, wait=True)
    # The thread's last callback holds the result, and a newer Python may not have yielded above.
    await asyncio.sleep(0)
    assert not results


def connected(api, line, content_type, body, length=0):
    """Returns a socket on which this request was sent."""
    head = (
        f"{line} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {TOKEN}\r\n"
        f"Git-Protocol: version=2\r\nContent-Type: application/{content_type}\r\n"
        f"Content-Length: {length or len(body)}\r\n\r\n"
    )
    client = socket.create_connection(api.under_test.edge.config.listen.http.split(":"))
    client.sendall(head.encode() + body)
    return client


@pytest.mark.parametrize("kind", ["raw", "archive", "fetch", "push", "lfs", "connect"])
def test_a_cancelled_http_request_frees_its_memory(api, running, fetch, kind):
    read = json.dumps({"repository": PATH, "oid": BLOB}).encode()
    line, content_type, body = {
        "raw": ("GET /a/b.git/raw/main/large", "", b""),
        "archive": ("GET /a/b.git/archive/main.tar", "", b""),
        "fetch": ("POST /a/b.git/git-upload-pack", "x-git-upload-pack-request", fetch),
        "push": ("POST /a/b.git/git-receive-pack", "x-git-receive-pack-request", PUSH),
        "lfs": (f"GET /a/b.git/info/lfs/objects/{DIGEST.hex()}", "", b""),
        "connect": (
            "POST /quorepo.v1.BlobService/ReadBlob",
            "connect+json",
            len(read).to_bytes(5) + read,
        ),
    }[kind]
    with connected(api, line, content_type, body, 10**7 if kind == "push" else 0) as client:
        if kind != "push":
            assert client.recv(12) == b"HTTP/1.1 200"
        wait_for_transfer(running)


def test_a_fetch_whose_client_leaves_between_two_writes_frees_its_memory(
    api, running, fetch, monkeypatch
):
    """No cancellation ends this request, but the error of its next write."""
    sending, left = threading.Event(), threading.Event()

    async def once_the_client_has_left(*arguments, real=HttpReply.write_file):
        sending.set()
        left.wait(PATIENCE_S)  # blocks the loop, which would otherwise notice the reset first
        await real(*arguments)

    monkeypatch.setattr(HttpReply, "write_file", once_the_client_has_left)
    with connected(api, "POST /a/b.git/git-upload-pack", "x-git-upload-pack-request", fetch):
        assert sending.wait(PATIENCE_S)
    left.set()


@needs_openssh
@pytest.mark.parametrize("kind", ["fetch", "push", "archive", "lfs"])
def test_a_cancelled_ssh_command_frees_its_memory(api, running, fetch, kind):
    get = packet(b"version 1\n") + b"0000" + packet(f"get-object {DIGEST.hex()}\n".encode())
    command, body = {
        "fetch": ("git-upload-pack a/b", fetch),
        "push": ("git-receive-pack a/b", PUSH),
        "archive": ("git-upload-archive a/b", packet(b"argument main\n") + b"0000"),
        "lfs": (
            "git-lfs-transfer a/b download",
            get + packet(b"size=%d\n" % len(CONTENT)) + b"0000",
        ),
    }[kind]
    config = api.under_test.edge.config
    ssh = ssh_command(config.node.data_dir.parent / "key", "SetEnv=GIT_PROTOCOL=version=2")
    with subprocess.Popen(
        [*ssh, f"ssh://git@{config.listen.ssh}", command],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as client:
        client.stdin.write(body)
        client.stdin.flush()
        wait_for_transfer(running)
        client.kill()
