"""No call is `quick` that may wait for a callback or a queue: clients would cancel it for ever."""

import pytest
from support.api.repository_calls import reads, steps
from support.callbacks import SECRET, serving_hook
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api
from support.repositories.large_shapes import SHAPES, build

import quorepo
from quorepo.rpc.common.methods import all_methods
from quorepo.rpc.edge.callbacks.callback_sender import Sender
from quorepo.rpc.edge.lfs.transfer_slots import TransferSlots
from quorepo.rpc.edge.reads.blob_chunks import BlobChunks
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.request.request_context import current_request
from quorepo.rpc.edge.request.slots import RequestSlots
from quorepo.storage.workers.worker_pool import WorkerPool

# What waits, or may do so for other arguments: in a fork, any name of an object may need a worker.
WAITS = (
    (Sender, "ask"),
    (WorkerPool, "run"),
    (RequestSlots, "take"),
    (TransferSlots, "wait"),
    (BlobChunks, "of"),
    (HistoryReads, "read"),
    (HistoryReads, "ask"),
    (HistoryReads, "stream"),
    (ForkWalks, "unreached"),
)
IN_THE_BACKGROUND = {"ImportRepository"}  # it answers before its work begins


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    local = {"allow_http": True, "allow_private": True}
    push = {"create_on_push": True, "land_prefix": "refs/land"}
    folder = tmp_path_factory.mktemp("node") / "data"
    with (
        serving_api(folder, push=push, imports=local, callbacks=local) as api,
        api.under_test.running(api.under_test.edge.mirrors.runner.job()),
    ):
        yield api


@pytest.fixture
def actions_that_wait(monkeypatch):
    found = set()

    def watch(owner, name):
        original = getattr(owner, name)

        def watched(*arguments, **named):
            if (ctx := current_request()) is not None:
                found.add(ctx.action)
            return original(*arguments, **named)

        monkeypatch.setattr(owner, name, watched)

    for owner, name in WAITS:
        watch(owner, name)
    return found


def test_calls_marked_quick_never_wait_for_a_callback_or_a_queue(api, tmp_path, actions_that_wait):
    path, work, done = "team/app", WorkTree(tmp_path / "work"), {}
    url = api.under_test.url(path)
    build(work, *SHAPES["tags"](0))
    work.git("push", url, "main")

    address = api.under_test.edge.config.listen.grpc
    with serving_hook() as hook, quorepo.Client(address, token=TOKEN, timeout_s=120) as client:
        client.callbacks.set("team/", hook.url, secret=SECRET, timeout_s=60, renames=True)
        client.repositories.create("team/empty")
        for name, call in (
            reads(client, None, path) | steps(client, work, url, path, done)
        ).items():
            if not name.startswith("/"):
                done[name] = call()

    assert {"ForkRepository", "UpdateRefs", "GetCommit", "ReadBlob"} <= actions_that_wait
    quick = {method.action for method in all_methods() if method.quick}
    assert quick & actions_that_wait <= IN_THE_BACKGROUND, "give these `quick: false`"
