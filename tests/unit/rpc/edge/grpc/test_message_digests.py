"""What a retry may change in a call's messages, and what makes it another request."""

import pytest

from quorepo.rpc.edge.grpc.calls.message_digests import MessageDigests
from quorepo.rpc.edge.request.request_digest import is_same_request
from quorepo.v1.cluster_pb2 import RemoveNodeRequest
from quorepo.v1.import_pb2 import ImportRepositoryRequest
from quorepo.v1.operation_pb2 import CommitFilesRequest, FetchRefRequest, MergeRequest
from quorepo.v1.repository_pb2 import (
    DeleteRepositoryRequest,
    PruneRepositoryRequest,
    UpdateRepositoryRequest,
)
from quorepo.v1.user_pb2 import CreateTokenRequest

HEADER, END = {"header": {"repository": "app"}}, {"sha256": b"of the content"}
A, B = {"action": {"path": b"a"}}, {"action": {"path": b"b"}}


def digest(*messages, is_stream=False):
    digests = MessageDigests("action", is_stream=is_stream)
    return [digests.add(message) for message in messages][-1]


def streamed(parts):
    return digest(*(CommitFilesRequest(**part) for part in parts), is_stream=True)


def at(seconds):
    return {"name": b"Ada", "time": {"seconds": seconds}}


@pytest.mark.parametrize(
    ("request_type", "first", "second", "is_retry"),
    [
        (ImportRepositoryRequest, {"authorization": "old"}, {"authorization": "new"}, True),
        (
            RemoveNodeRequest,
            {"confirm_cluster": "a"},
            {"confirm_cluster": "b", "force": True},
            True,
        ),
        (FetchRefRequest, {"repository": "a"}, {"repository": "a", "force": True}, False),
        (MergeRequest, {"repository": "old"}, {"repository": "new"}, True),
        (MergeRequest, {"author": at(1)}, {"author": at(2)}, True),
        (MergeRequest, {"author": at(1)}, {"author": at(1) | {"name": b"Bob"}}, False),
        (PruneRepositoryRequest, {"path": "old"}, {"path": "new"}, True),
        (DeleteRepositoryRequest, {"path": "one"}, {"path": "other"}, False),
        (UpdateRepositoryRequest, {"path": "old"}, {"path": "new"}, True),
        (
            UpdateRepositoryRequest,
            {"path": "one", "past_open": False},
            {"path": "other", "past_open": False},
            False,
        ),
        (CreateTokenRequest, {"token": {"sha256": b"1"}}, {"token": {"sha256": b"2"}}, True),
    ],
)
def test_call_is_a_retry_only_if_it_differs_in_fields_that_a_retry_may_change(
    request_type, first, second, is_retry
):
    digests = (digest(request_type(**fields)) for fields in (first, second))
    assert is_same_request(*digests) == is_retry


def chunk(content):
    return {"chunk": content}


STREAMS = {  # what follows the header in each of two streams, and whether they are one request
    "other chunks": ([A, chunk(b"xy"), B, END], [A, chunk(b"x"), chunk(b"y"), B, END], True),
    "content in the action": (
        [A, chunk(b"xy"), B, END],
        [{"action": {"path": b"a", "content": b"xy"}}, B, END],
        True,
    ),
    "unfinished": ([A, chunk(b"xy"), END], [A, chunk(b"x")], True),
    "other file": ([A, END], [B, END], False),
    "other content": ([A, END], [A, {"sha256": b"of other content"}], False),
    "content of another file": ([A, chunk(b"x"), B, END], [A, B, chunk(b"x"), END], False),
    "patch for content": ([A, chunk(b"x"), END], [A, {"patch": b"x"}, END], False),
}


@pytest.mark.parametrize("case", STREAMS)
def test_stream_is_a_retry_only_if_it_has_the_same_content_however_it_is_split(case):
    first, second, is_retry = STREAMS[case]
    assert is_same_request(streamed([HEADER, *first]), streamed([HEADER, *second])) == is_retry


def test_stream_is_a_retry_if_its_header_has_the_repositorys_new_path():
    renamed = {"header": {"repository": "new"}}
    assert is_same_request(streamed([HEADER, A, END]), streamed([renamed, A, END]))


def test_call_without_fields_that_a_retry_may_change_gets_the_short_digest():
    assert len(digest(RemoveNodeRequest(node="n1"))) == 16
    assert len(digest(RemoveNodeRequest(node="n1", force=True))) == 32


def test_digest_of_a_call_stays_as_stored_results_have_it():
    stored = "9c22672129428ea47e4fea0d32b700c537a7b7b267041b8c37a7b7b267041b8c"
    assert digest(MergeRequest(repository="app", branch=b"main")).hex() == stored
