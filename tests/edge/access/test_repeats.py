"""A request id gives its kept answer to the caller that made the request, and nothing to others."""

import asyncio
import itertools
import os
from unittest.mock import AsyncMock

import pytest
from support.access import add_user, create, delete, grant, outcome, reading, rename, revoke
from support.api import once
from support.api.api_calls import Call, invoke
from support.edge import TOKEN
from support.git import refs_of

import quorepo
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.edge.access import access_changes
from quorepo.rpc.edge.members.member_changes import Members
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import Unavailable
from quorepo.v1 import access_pb2, cluster_pb2, ref_pb2, repository_pb2, user_pb2

PB = repository_pb2
FOREIGN = "the request id is that of another caller's request"
STEPS = ((States, "confirm"), (Reads, "find"), (Members, "_confirm"))


def new_id():
    return str(new_request_uuid())


def push(api, path, request_id, token):
    """Gives the report."""
    messages = once.receive_pack(None, path, None)
    messages[0].header.request_id = request_id
    answers = invoke(api.channel, token, Call("TransferService/ReceivePack", messages))
    return b"".join(answer.chunk for answer in answers).decode()


@pytest.mark.parametrize(
    "name", ["CreateRepository", "ForkRepository", "RenameRepository", "DeleteRepository"]
)
def test_another_caller_gets_no_kept_answer(api, team, name):
    path, new_path, method = f"{team}/app", f"{team}/new", getattr(api.repositories, name)
    request = getattr(PB, f"{name}Request")(path=new_path, request_id=new_id())
    if hasattr(request, "new_path"):
        request.path, request.new_path = path, new_path
    if name != "CreateRepository":
        create(api, request.path)
    api.call(method, request)
    if name != "DeleteRepository":
        rename(api, new_path, f"{team}-secret")
    if name == "RenameRepository":
        create(api, path)
    user = add_user(api, "admin", f"{team}/")
    assert FOREIGN in api.refused(method, request, user.token).text
    assert reading(api, f"{team}-secret", user.token) == "NOT_FOUND"


def test_another_caller_gets_no_report_of_a_push_and_no_id_of_a_token(api, team):
    first, second = (add_user(api, "write", f"{team}/") for _ in range(2))
    path, request_id = f"{team}/app", new_id()
    report = push(api, path, request_id, first.token)
    rename(api, path, f"{team}-secret")
    assert FOREIGN in push(api, path, request_id, second.token)
    assert push(api, path, request_id, first.token) == report
    request = user_pb2.CreateTokenRequest(user=first.user, request_id=new_id())
    api.call(api.users.CreateToken, request, first.token)
    request.user = second.user
    assert FOREIGN in api.refused(api.users.CreateToken, request, second.token).text


def test_the_id_of_a_creation_lets_no_push_into_the_moved_repository(api, team):
    request = PB.CreateRepositoryRequest(path=f"{team}/app", request_id=new_id())
    api.call(api.repositories.CreateRepository, request)
    rename(api, request.path, f"{team}-secret")
    user = add_user(api, "write", f"{team}/")
    assert "renamed since" in push(api, request.path, request.request_id, user.token)
    assert refs_of(api.under_test.url(f"{team}-secret")) == {}


def test_a_repeated_fork_grants_nothing_on_the_moved_repository(api, team):
    create(api, f"{team}/app")
    user = add_user(api, "admin", f"{team}/")
    request = PB.ForkRepositoryRequest(
        path=f"{team}/app", new_path=f"{team}/fork", request_id=new_id()
    )
    first = api.call(api.repositories.ForkRepository, request, user.token)
    rename(api, request.new_path, f"{team}-secret")
    grant(api, user.user, "write", f"{team}/")
    assert api.call(api.repositories.ForkRepository, request, user.token) == first
    assert reading(api, f"{team}-secret", user.token) == "NOT_FOUND"


def test_a_creator_repeats_a_rename_and_a_deletion(api, team):
    user, other = (add_user(api, "write", f"{team}/") for _ in range(2))
    old, new = f"{team}/old", f"{team}/new"
    create(api, old, user.token)
    for method, request in (
        (api.repositories.RenameRepository, PB.RenameRepositoryRequest(path=old, new_path=new)),
        (api.repositories.DeleteRepository, PB.DeleteRepositoryRequest(path=new)),
    ):
        request.request_id = new_id()
        first = api.call(method, request, user.token)
        assert api.call(method, request, user.token) == first
        assert api.refused(method, request, other.token).code == "PERMISSION_DENIED"


@pytest.mark.parametrize("loss", ["rename", "delete", "revoke", "lower"])
def test_a_repeat_after_the_grant_went_says_that_it_was_applied(api, team, work, loss):
    oid = work.commit("first")
    work.git("push", api.under_test.url(team), "main")
    user, stranger = add_user(api, "admin", team), add_user(api)
    update = ref_pb2.RefUpdate(name=b"refs/heads/new", new_oid=oid, expected_old_oid="")
    calls = [
        (api.refs.UpdateRefs, ref_pb2.UpdateRefsRequest(repository=team, updates=[update])),
        (api.refs.SetHead, ref_pb2.SetHeadRequest(repository=team, oid=oid)),
        (
            api.access.SetGrant,
            access_pb2.SetGrantRequest(subject="@x", role="ROLE_READ", path=team),
        ),
    ]
    for method, request in calls:
        request.request_id = new_id()
        api.call(method, request, user.token)
    {
        "rename": lambda: rename(api, team, f"{team}-moved"),
        "delete": lambda: delete(api, team),
        "revoke": lambda: revoke(api, user.user, team),
        "lower": lambda: grant(api, user.user, "read", team),
    }[loss]()
    for method, request in calls:
        assert api.refused(method, request, user.token).info.reason == "APPLIED_BEFORE"
        assert api.refused(method, request, stranger.token).info.reason == "NOT_FOUND"


def test_a_repeated_push_finishes_the_grant_of_its_creator(api, team, monkeypatch):
    user, path, request_id = add_user(api, "write", f"{team}/"), f"{team}/app", new_id()
    with monkeypatch.context() as patch:
        patch.setattr(
            access_changes.AccessChanges, "propose", AsyncMock(side_effect=Unavailable("no leader"))
        )
        report = push(api, path, request_id, user.token)
    assert outcome(delete, api, path, user.token) == "PERMISSION_DENIED"
    assert push(api, path, request_id, user.token) == report
    delete(api, path, user.token)


def overtaken(api, call, step, monkeypatch):
    """Makes a call, and makes it once more while the call stands still at one of its steps.

    Returns both answers, or None if the call has fewer steps.
    """
    steps, answers = itertools.count(), []

    def pausing(real):
        async def paused(*arguments, **named):
            if next(steps) == step:
                answers.append(await asyncio.to_thread(invoke, api.channel, TOKEN, call))
            return await real(*arguments, **named)

        return paused

    with monkeypatch.context() as patch:
        for part, name in (*STEPS, (api.under_test.core, "propose")):
            patch.setattr(part, name, pausing(getattr(part, name)))
        answer = invoke(api.channel, TOKEN, call)
    return (answer, *answers) if answers else None


@pytest.mark.parametrize(
    "name",
    [
        "RepositoryService/CreateRepository",
        "RepositoryService/ForkRepository",
        "RepositoryService/RenameRepository",
        "RepositoryService/DeleteRepository",
        "RepositoryService/UndeleteRepository",
        "ImportService/CreateRepositoryFromBundle",
    ],
)
def test_a_repeat_gets_the_answer_of_an_attempt_that_is_applied_while_it_runs(
    api, team, work, monkeypatch, name
):
    work.commit("first")
    work.git("push", api.under_test.url(team), "main")
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client:
        for step in itertools.count():
            path = client.repositories.fork(team, f"{team}-{step}").path
            answers = overtaken(api, once.request_of(name, client, path, None), step, monkeypatch)
            if answers is None:
                break
            assert answers[0] == answers[1], step
    assert step > 1


def applied(api, **kind):
    """Applies a command of the directory; returns its request id."""
    command = api.under_test.edge.origins.new("admin").command()
    command.MergeFrom(log_pb2.Command(**kind))
    assert not api.under_test.core.apply(0, command).HasField("rejection")
    return command.request_id


@pytest.mark.parametrize("name", ["AddNode", "CancelMembershipChange", "RevokeJoinToken"])
def test_so_does_a_repeated_change_of_the_members(api, monkeypatch, name):
    newcomer = {"node": "n9", "replica_id": "n9@1"}
    found = core_pb2.IdentifyNodeResponse(**newcomer, peer_address="n9:1", level=99)
    core = api.under_test.core
    monkeypatch.setitem(core.newcomers, "n9", found)
    status = api.under_test.do(core.status())
    for group in status.groups:
        group.replicas.add(node="n1", role="leader", votes=True, reachable=True, may_lead=True)
    monkeypatch.setattr(core, "status", AsyncMock(return_value=status))
    for step in itertools.count():
        request = getattr(cluster_pb2, f"{name}Request")(request_id=new_request_uuid().bytes)
        if name == "AddNode":
            request.node, request.peer_address = "n9", "n9:1"
        elif name == "RevokeJoinToken":
            request.id = os.urandom(32).hex()
            token = {"token_digest": bytes.fromhex(request.id), "expires_ms": 2**42}
            applied(api, add_join_token=token)
        else:
            applied(api, begin_membership_change={"kind": "MEMBERSHIP_KIND_PROMOTE", **newcomer})
        method = f"ClusterService/{name}"
        answers = overtaken(api, Call(method, request), step, monkeypatch)
        if name == "AddNode":
            end = {"change_id": request.request_id, "end": "MEMBERSHIP_END_DONE"}
            applied(api, end_membership_change=end)
        if answers is None:
            break
        told = (once.CASES | once.MEMBERS)[method].told
        assert told(answers[0]) == told(answers[1]), step
    assert step > 1
