"""`client.call` against a real edge. test_failover.py has its repeats."""

import contextlib
import hashlib

import pytest
from support.edge import TOKEN

import quorepo
from quorepo import aio, errors
from quorepo.rpc.common.methods import all_methods
from quorepo.v1 import common_pb2, event_pb2, operation_pb2, ref_pb2, repository_pb2

Commit = operation_pb2.CommitFilesRequest


def commit(path):
    author = {"name": b"Ada", "email": b"ada@example.org"}
    return [
        Commit(header={"repository": path, "branch": b"main", "message": b"m", "author": author}),
        Commit(action={"kind": "KIND_WRITE", "path": b"a", "content": b"x"}),
        Commit(sha256=hashlib.sha256(b"x").digest()),
    ]


def test_every_method_is_served_and_can_be_called(endpoint):
    """With a wrong token, so that no call changes anything and no stream goes on."""
    with quorepo.Client(endpoint, token="wrong") as outsider:
        for method in all_methods():
            with pytest.raises(errors.Unauthenticated):  # NODE_TOO_OLD if nothing serves it
                list(outsider.call(method.request()))


def test_call_handles_unary_client_streaming_and_server_streaming_methods(client, path):
    client.call(repository_pb2.CreateRepositoryRequest(path=path))
    made = client.call(iter(commit(path)))
    got = client.call(ref_pb2.GetRefRequest(repository=path, name=b"refs/heads/main"))
    assert got.ref.oid == made.commit_oid
    parts = client.call(repository_pb2.CreateBundleRequest(path=path))
    assert b"".join(part.chunk for part in parts) == b"".join(client.repositories.bundle(path))
    with pytest.raises(errors.NotFound):
        client.call(ref_pb2.GetRefRequest(repository=path, name=b"refs/heads/none"))


async def test_asyncio_call_handles_unary_and_streaming_methods(endpoint, path):
    async with aio.Client(endpoint, token=TOKEN) as client:
        await client.call(repository_pb2.CreateRepositoryRequest(path=path))
        made = await client.call(commit(path))
        watch = client.call(event_pb2.WatchRequest(repository=path, from_beginning=True))
        async with contextlib.aclosing(watch) as messages:
            changes = await anext(
                m.event.ref_changes async for m in messages if m.event.ref_changes
            )
        assert changes[0].new_oid == made.commit_oid


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ({"repository": "a"}, "a dict is not an API request"),
        (common_pb2.Revision(), "a Revision is not an API request"),
        (ref_pb2.GetRefRequest, "is not an API request"),
        ([], "at least one message"),
        ([ref_pb2.GetRefRequest()] * 2, "takes one message, not 2"),
        ([Commit(), ref_pb2.GetRefRequest()], "takes no GetRefRequest"),
    ],
)
def test_a_wrong_request_is_not_sent(client, wrong, words):
    with pytest.raises(errors.InvalidArgument, match=f"{words}.*nothing was tried"):
        client.call(wrong)
