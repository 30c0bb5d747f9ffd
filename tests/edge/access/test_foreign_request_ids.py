"""A different request or another user under a used request id is refused; a retry is not."""

import copy
import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import grpc
import pytest
from support.access import add_user, unique
from support.api import once
from support.api.api_calls import Call, invoke
from support.edge import TOKEN
from support.load.operators import ADA
from support.waiting import meet

import quorepo
from quorepo import errors
from quorepo.rpc.edge.reads import stored_results
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.types import FileAction

FOREIGN = "the request id is that of another caller's request"
REUSED = "the request id belongs to another request"
UNKNOWN_FIELD = b"\xf8\x7f\x01"  # makes any request another one
# The first three need a whole cluster, and maintenance has nothing left to do after its first run.
LEFT_OUT = ("User", "Cluster", "ImportRepository", "Optimize", "Prune")
CALLS = [name for name in once.CASES if not any(word in name for word in LEFT_OUT)]


@pytest.fixture(scope="module")
def other(api):
    """The token of a second admin."""
    return add_user(api, "admin").token


@pytest.fixture
def clients(endpoint, other):
    with (
        quorepo.Client(endpoint, token=TOKEN) as first,
        quorepo.Client(endpoint, token=other) as second,
    ):
        yield first, second


@pytest.fixture
def app(clients, team):
    clients[0].repositories.create(team, default_branch="main")
    commit(clients[0], team, "main")
    return team


def commit(client, path, branch, request_id=None):
    files = [FileAction("write", unique("file"), b"content")]
    client.operations.commit_files(
        path, branch, files, message="m", author=ADA, request_id=request_id
    )


def told(api, token, call):
    try:
        return str(invoke(api.channel, token, call)).replace("\\'", "'")
    except grpc.RpcError as error:
        return error.details()


@pytest.mark.parametrize("name", CALLS)
def test_every_write_refuses_a_request_id_reused_by_another_request_or_user(
    api, clients, other, app, name
):
    node = SimpleNamespace(http=f"http://{api.under_test.address}", alive=lambda: True)
    call = once.request_of(name, clients[0], app, SimpleNamespace(nodes={"n1": node}, token=TOKEN))
    first = told(api, TOKEN, call)
    different = copy.deepcopy(call.request)
    if name.endswith("ReceivePack"):  # the same ref, but another object
        different = once.receive_pack(None, "other content", None)
        different[0].header.CopyFrom(call.request[0].header)
    elif name.endswith("BatchUpdateRefs"):  # each item is a request
        different.requests[0].MergeFromString(UNKNOWN_FIELD)
    else:
        changed = different[0].header if isinstance(different, tuple) else different
        changed.MergeFromString(UNKNOWN_FIELD)
    assert FOREIGN in told(api, other, Call(call.method, different))
    assert REUSED in told(api, TOKEN, Call(call.method, different))
    assert told(api, TOKEN, call) == first
    assert FOREIGN in told(api, other, call)


def test_users_file_admin_cannot_reuse_another_users_id_for_an_access_change(clients, app):
    request_id = str(new_request_uuid())
    clients[1].access.grant("@first", "read", app, request_id=request_id)
    with pytest.raises(errors.ApiError, match=FOREIGN):
        clients[0].access.revoke("@first", app, request_id=request_id)


def test_foreign_request_id_on_an_absent_repository_gives_not_found(clients, app):
    request_id = str(new_request_uuid())
    commit(clients[1], app, "main", request_id)
    with pytest.raises(errors.NotFound):
        commit(clients[0], f"{app}-absent", "main", request_id)


@pytest.mark.parametrize("refusal", [FOREIGN, REUSED], ids=["two callers", "one caller"])
@pytest.mark.parametrize("entries", [["shared_entry"], ["transaction"] * 2], ids=" ".join)
def test_one_of_two_racing_requests_with_the_same_id_is_refused(
    api, clients, app, monkeypatch, entries, refusal
):
    clients = clients if refusal == FOREIGN else clients[:1] * 2
    core, request_id, branches = api.under_test.core, str(new_request_uuid()), ("one", "two")
    sharing = api.under_test.edge.writes.entry_sharing
    if "shared_entry" not in entries:
        monkeypatch.setattr(sharing, "propose", core.propose)  # as on two nodes
    meet(monkeypatch, sharing, "propose", 2)
    before = len(core.commands)
    with ThreadPoolExecutor() as pool:
        calls = [
            pool.submit(commit, client, app, branch, request_id)
            for client, branch in zip(clients, branches, strict=True)
        ]
    raced = [one for one in core.commands[before:] if one.request_id == uuid.UUID(request_id).bytes]
    assert [one.WhichOneof("kind") for one in raced] == entries
    made = [clients[0].refs.exists(app, f"refs/heads/{branch}") for branch in branches]
    assert [call.exception() is None for call in calls] == made
    assert refusal in str(calls[made.index(False)].exception())


@pytest.mark.usefixtures("other")
@pytest.mark.parametrize("call", ["create", "fork", "rename"])
def test_request_id_reuse_check_of_a_create_or_fork_looks_up_at_most_20_ids(
    client, monkeypatch, call
):
    """In a large state, each id costs the checksum of another range of rows."""
    ids, look_up = [], stored_results.stored_results

    def counting(connection, request_ids):
        ids.extend(request_ids)
        return look_up(connection, request_ids)

    source = [] if call == "create" else [client.repositories.create(unique("source")).path]
    monkeypatch.setattr(stored_results, "stored_results", counting)
    getattr(client.repositories, call)(*source, unique("new"))
    assert 0 < len(ids) <= 20
