"""A request id gives its kept answer to the caller that made the request, and nothing to others."""

from unittest.mock import AsyncMock

import pytest
from support.access import add_user, create, delete, grant, outcome, reading, rename, revoke
from support.api import once
from support.api.api_calls import Call, invoke
from support.git import refs_of

from quorepo.rpc.edge.access import access_changes
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import Unavailable
from quorepo.v1 import access_pb2, ref_pb2, repository_pb2, user_pb2

PB = repository_pb2
FOREIGN = "the request id is that of another caller's request"


def new_id():
    return str(new_request_uuid())


def push(api, path, request_id, token):
    """Gives the report."""
    messages = once.receive_pack(None, path, None)
    messages[0].header.request_id = request_id
    answers = invoke(api.channel, token, Call("TransferService/ReceivePack", messages))
    return b"".join(answer.chunk for answer in answers).decode()


def move_away(api, path, new_path):
    """Renames a repository, and frees its former path for pushes."""
    rename(api, path, new_path)
    create(api, path)
    delete(api, path)


@pytest.mark.parametrize(
    "name", ["CreateRepository", "ForkRepository", "RenameRepository", "DeleteRepository"]
)
def test_another_caller_cannot_get_the_stored_result_of_a_request_id(api, team, name):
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


def test_push_or_token_creation_that_reuses_another_users_request_id_is_refused(api, team):
    first, second = (add_user(api, "write", f"{team}/") for _ in range(2))
    path, request_id = f"{team}/app", new_id()
    report = push(api, path, request_id, first.token)
    move_away(api, path, f"{team}-secret")
    assert FOREIGN in push(api, path, request_id, second.token)
    assert push(api, path, request_id, first.token) == report
    request = user_pb2.CreateTokenRequest(user=first.user, request_id=new_id())
    api.call(api.users.CreateToken, request, first.token)
    request.user = second.user
    assert FOREIGN in api.refused(api.users.CreateToken, request, second.token).text


def test_reusing_a_create_requests_id_cannot_push_to_the_moved_repository(api, team):
    request = PB.CreateRepositoryRequest(path=f"{team}/app", request_id=new_id())
    api.call(api.repositories.CreateRepository, request)
    move_away(api, request.path, f"{team}-secret")
    user = add_user(api, "write", f"{team}/")
    assert FOREIGN in push(api, request.path, request.request_id, user.token)
    assert refs_of(api.under_test.url(f"{team}-secret")) == {}


def test_a_retried_fork_grants_nothing_on_the_moved_repository(api, team):
    create(api, f"{team}/app")
    user = add_user(api, "admin", f"{team}/")
    request = PB.ForkRepositoryRequest(
        path=f"{team}/app", new_path=f"{team}/fork", request_id=new_id()
    )
    first = api.call(api.repositories.ForkRepository, request, user.token)
    rename(api, request.new_path, f"{team}-secret")
    grant(api, user.user, "write", f"{team}/")
    assert (
        "applied before" in api.refused(api.repositories.ForkRepository, request, user.token).text
    )

    create(api, request.new_path)  # ends the former path, so that the retry gets further
    delete(api, request.new_path)
    assert api.call(api.repositories.ForkRepository, request, user.token) == first
    assert reading(api, f"{team}-secret", user.token) == "NOT_FOUND"


def test_creators_retried_rename_and_deletion_get_their_original_results(api, team):
    user, other = (add_user(api, "write", f"{team}/") for _ in range(2))
    old, new = f"{team}/old", f"{team}/new"
    create(api, old, user.token)
    renaming = PB.RenameRepositoryRequest(path=old, new_path=new)
    for method, request, code in (
        (api.repositories.RenameRepository, renaming, "NOT_FOUND"),  # at what is a former path now
        (
            api.repositories.DeleteRepository,
            PB.DeleteRepositoryRequest(path=new),
            "PERMISSION_DENIED",
        ),
    ):
        request.request_id = new_id()
        first = api.call(method, request, user.token)
        assert api.call(method, request, user.token) == first
        assert api.refused(method, request, other.token).code == code


@pytest.mark.parametrize("loss", ["rename", "delete", "revoke", "lower"])
def test_retry_after_losing_access_is_reported_as_applied_before(api, team, work, loss):
    oid = work.commit("first")
    work.git("push", api.under_test.url(team), "main")
    user, outsider = add_user(api, "admin", team), add_user(api)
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
        assert api.refused(method, request, outsider.token).info.reason == "NOT_FOUND"


def test_retried_first_push_adds_the_missing_admin_grant_for_the_creator(api, team, monkeypatch):
    user, path, request_id = add_user(api, "write", f"{team}/"), f"{team}/app", new_id()
    with monkeypatch.context() as patch:
        patch.setattr(
            access_changes.AccessChanges, "propose", AsyncMock(side_effect=Unavailable("no leader"))
        )
        report = push(api, path, request_id, user.token)
    assert outcome(delete, api, path, user.token) == "PERMISSION_DENIED"
    assert push(api, path, request_id, user.token) == report
    delete(api, path, user.token)
