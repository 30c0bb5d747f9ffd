"""A caller's different request under its own used id is refused."""

import hashlib

import grpc
import pytest
from support.access import unique
from support.api.api_calls import Call, invoke
from support.edge import TOKEN
from support.load.operators import ADA

from quorepo import errors
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.types import FileAction
from quorepo.v1 import operation_pb2, ref_pb2, repository_pb2

REUSED = "the request id belongs to another request"


@pytest.fixture
def app(client, team):
    client.repositories.create(team, default_branch="main")
    put(client, team, "first", b"")
    return team


@pytest.fixture
def once():
    return {"request_id": str(new_request_uuid())}


@pytest.fixture(params=[False, True], ids=["this release", "0.14.0"])
def first_node(request, monkeypatch):
    """With 0.14.0, results are stored with only the exact digest."""
    authorize_proposal = RequestContext.authorize_proposal
    is_first = {}

    def as_before(ctx, command, *digest):
        authorize_proposal(ctx, command, *digest)
        if is_first.setdefault(command.request_id, ctx) is ctx:
            command.request_digest = command.request_digest[:16]

    if request.param:
        monkeypatch.setattr(RequestContext, "authorize_proposal", as_before)


def put(client, app, name, content, **options):
    files = [FileAction("write", name, content)]
    return client.operations.commit_files(app, "main", files, message="m", author=ADA, **options)


def in_pieces(api, app, request_id, *files):
    """Commits files that are each a list of chunks, and returns the answer."""
    kind = operation_pb2.CommitFilesRequest
    header = kind.Header(request_id=request_id, repository=app, branch=b"main", message=b"m")
    header.author.name, header.author.email = b"Ada", b"ada@example.org"
    messages = [kind(header=header)]
    for number, (first, *more) in enumerate(files):
        action = kind.Action(kind=kind.KIND_WRITE, path=b"%d" % number, content=first)
        messages += [kind(action=action), *(kind(chunk=chunk) for chunk in more)]
    messages.append(kind(sha256=hashlib.sha256(b"".join(map(b"".join, files))).digest()))
    return invoke(api.channel, TOKEN, Call("OperationService/CommitFiles", tuple(messages)))


@pytest.mark.usefixtures("first_node")
def test_disabling_a_second_user_under_the_same_id_is_refused(client, once):
    alice, bob = unique("alice"), unique("bob")
    client.users.add(alice)
    client.users.add(bob)
    client.users.disable(alice, **once)
    with pytest.raises(errors.ApiError, match=REUSED) as refusal:
        client.users.disable(bob, **once)
    assert refusal.value.conclusion == "rejected"
    assert "request_id_reused" in refusal.value.metadata
    client.users.disable(alice, **once)


@pytest.mark.usefixtures("first_node")
def test_a_new_user_is_not_reported_as_added_under_the_id_of_another_change(client, once):
    alice = unique("alice")
    client.users.add(alice)
    client.users.disable(alice, **once)
    with pytest.raises(errors.ApiError, match=REUSED):  # not AppliedBefore
        client.users.add(unique("bob"), **once)


def test_a_commit_with_another_path_or_content_is_refused(api, client, app, once):
    first = put(client, app, "one", b"text", **once)
    for name, content in [("two", b"text"), ("one", b"next")]:
        with pytest.raises(errors.ApiError, match=REUSED):
            put(client, app, name, content, **once)
    assert put(client, app, "one", b"text", **once) == first

    request_id = str(new_request_uuid())
    in_pieces(api, app, request_id, [b"a", b"b"], [b"c"])
    with pytest.raises(grpc.RpcError, match=REUSED):
        in_pieces(api, app, request_id, [b"a"], [b"b", b"c"])


def test_same_request_id_with_force_added_is_refused(client, app, once):
    fork = client.repositories.fork(app, f"{app}-fork").path
    put(client, fork, "second", b"")

    def fetch(**options):
        return client.operations.fetch_ref(app, "main", "main", source_repository=fork, **options)

    first = fetch(**once)
    with pytest.raises(errors.ApiError, match=REUSED):
        fetch(force=True, **once)
    assert fetch(**once) == first


def test_another_bundle_for_the_same_path_is_refused(client, app, once, tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    old.write_bytes(b"".join(client.repositories.bundle(app)))
    put(client, app, "second", b"")
    new.write_bytes(b"".join(client.repositories.bundle(app)))
    first = client.imports.from_bundle(f"{app}-copy", old, **once)
    with pytest.raises(errors.ApiError, match=REUSED):
        client.imports.from_bundle(f"{app}-copy", new, **once)
    assert client.imports.from_bundle(f"{app}-copy", old, **once) == first


def test_deleting_a_second_repository_under_the_same_id_is_refused(client, team, once):
    for name in "ab":
        client.repositories.create(f"{team}/{name}")
    client.repositories.delete(f"{team}/a", **once)
    with pytest.raises(errors.ApiError, match=REUSED):
        client.repositories.delete(f"{team}/b", **once)
    with pytest.raises(errors.NotFound):  # not AppliedBefore
        client.repositories.rename(f"{team}/absent", f"{team}/c", **once)


@pytest.mark.usefixtures("first_node")
def test_disabling_past_reads_on_a_second_repository_under_the_same_id_is_refused(
    client, team, once
):
    first, second = (client.repositories.create(f"{team}/{name}").path for name in "ab")
    client.repositories.update(second, past_open=True)
    client.repositories.update(first, past_open=False, **once)
    with pytest.raises(errors.ApiError, match=REUSED):
        client.repositories.update(second, past_open=False, **once)
    client.repositories.update(first, past_open=False, **once)


@pytest.mark.usefixtures("first_node")
def test_retry_is_recognized_despite_other_chunking_generated_token_or_batching(
    api, client, app, once
):
    first = in_pieces(api, app, once["request_id"], [b"a", b"b", b"c"])
    assert in_pieces(api, app, once["request_id"], [b"ab", b"c"]) == first

    user, request_id = unique("user"), str(new_request_uuid())
    client.users.add(user, request_id=request_id)
    with pytest.raises(errors.AppliedBefore):
        client.users.add(user, request_id=request_id)

    item = ref_pb2.UpdateRefsRequest(request_id=str(new_request_uuid()), repository=app)
    oid = client.refs.get(app, "refs/heads/main").oid
    item.updates.add(name=b"refs/heads/new", new_oid=oid, expected_old_oid="")
    batch = api.call(api.refs.BatchUpdateRefs, ref_pb2.BatchUpdateRefsRequest(requests=[item]))
    assert api.call(api.refs.UpdateRefs, item) == batch.items[0].response
    assert client.refs.exists(app, "refs/heads/new")


def test_stored_request_digest_stays_compatible_with_the_last_release(api, team):
    request = repository_pb2.CreateRepositoryRequest(request_id=str(new_request_uuid()), path=team)
    api.call(api.repositories.CreateRepository, request)

    action = hashlib.sha256(b"CreateRepository").digest()[:16]
    exact = hashlib.sha256(action + request.SerializeToString()).digest()[:16]
    command = [one for one in api.under_test.core.commands if one.HasField("create_repository")][-1]
    assert command.request_digest == exact + 2 * exact[:8]
