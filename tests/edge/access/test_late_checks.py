"""Checks after the guard, for a right that ends in between or a node that is cut off."""

from unittest import mock

import pytest
from support.access import add_user, create, grant, outcome, reading, revoke_token
from support.issuers import Platform

import quorepo
from quorepo import errors
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import ANONYMOUS, Resource
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import PermissionDenied, Unauthenticated, Unavailable


@pytest.fixture(scope="module")
def node(api):
    return api.under_test


def identity_of(node, token):
    return node.do(node.edge.access.logins.by_header(f"Bearer {token}"))


def in_loop(node, function, *arguments):
    async def call():
        return function(*arguments)

    return node.do(call())


def test_anonymous_caller_is_refused_a_session_cookie_and_an_lfs_token(api, node, team):
    resource = Resource(f"{team}/app", create(api, f"{team}/app"))
    with pytest.raises(PermissionDenied):
        node.do(node.edge.access.cookies.sealed(ANONYMOUS))
    with pytest.raises(PermissionDenied):
        node.do(node.edge.access.lfs_tokens.issue_headers(ANONYMOUS, resource, "download"))


def test_token_too_long_for_a_cookie_is_refused_a_session(api, node, team):
    identity = identity_of(node, Platform(api, team).token(padding="x" * 16_000))
    with pytest.raises(PermissionDenied, match="too long for a cookie"):
        node.do(node.edge.access.cookies.sealed(identity))


def test_webhook_owner_check_needs_a_valid_credential_and_an_up_to_date_node(api, node):
    owners = node.edge.external.owners
    identity = identity_of(node, (user := add_user(api, "admin")).token)
    record = in_loop(node, owners.record, identity, "webhook", Resource("/"))
    assert in_loop(node, owners.admin_of, record, "webhook", Resource("/")).user == user.user
    with mock.patch.object(Directory, "is_stale", True), pytest.raises(Unavailable):
        in_loop(node, owners.admin_of, record, "webhook", Resource("/"))
    revoke_token(api, user)
    with pytest.raises(Unauthenticated):
        in_loop(node, owners.record, identity, "webhook", Resource("/"))


def test_a_lagging_node_catches_up_before_it_honours_a_grant(api, node, team, monkeypatch):
    """A login catches up too, but a connection may be much older than its request."""
    create(api, app := f"{team}/app")
    identity = identity_of(node, (user := add_user(api, "write", app)).token)

    async def write():
        with RequestContext(node.edge.access.guard, identity):
            await node.edge.access.guard.authorize("write", app)

    node.do(write())
    with mock.patch.object(node.core, "apply", side_effect=Unavailable("behind")):
        outcome(grant, api, user.user, "read", app)  # so far only on the other nodes
    missing, read_index = [node.core.commands[-1]], node.core.read_index

    async def catch_up(*arguments, **named):
        if missing:
            node.core.apply(0, missing.pop())
        return await read_index(*arguments, **named)

    monkeypatch.setattr(node.core, "read_index", catch_up)
    monkeypatch.setattr(Directory, "is_due", True)
    with pytest.raises(PermissionDenied):
        node.do(write())


def test_a_cut_off_node_answers_alike_for_hidden_and_absent_repositories(api, team):
    create(api, f"{team}/hidden")
    token = add_user(api).token
    always = mock.PropertyMock(return_value=True)
    with mock.patch.object(Directory, "is_cut_off", always, create=True):
        answers = {reading(api, f"{team}/{one}", token, local=True) for one in ("hidden", "absent")}
    assert answers == {"UNAVAILABLE"}


def test_reader_cannot_get_the_stored_result_of_another_users_undeletion(
    api, client, endpoint, team
):
    key = create(api, f"{team}/secret-name")
    client.repositories.delete(f"{team}/secret-name")
    request_id = str(new_request_uuid())
    client.repositories.undelete(key, request_id=request_id)
    client.repositories.rename(f"{team}/secret-name", f"{team}/app")
    with (
        quorepo.Client(endpoint, token=add_user(api, "read", f"{team}/app").token) as reader,
        pytest.raises(errors.ApiError, match="another caller's request"),
    ):
        reader.repositories.undelete(key, request_id=request_id)


def test_access_who_lists_a_folder_admin_who_could_lift_their_own_none_grant(api, client, team):
    create(api, app := f"{team}/app")
    user = add_user(api, "admin", f"{team}/").user
    grant(api, user, "none", app)
    assert ("grant",) in [one.operations for one in client.access.who(app) if one.name == user]
