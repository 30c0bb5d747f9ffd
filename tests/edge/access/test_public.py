"""Every valid caller reads what is public, and only an admin of `/` makes anything more public."""

import hashlib

import pytest
from support.access import (
    add_user,
    create,
    delete,
    grant,
    listed,
    mint,
    outcome,
    reading,
    rename,
    revoke,
    undelete,
    unique,
)
from support.git import refs_of
from support.issuers import Platform

from quorepo.v1 import event_pb2, ref_pb2, repository_pb2, user_pb2

DENIED = "PERMISSION_DENIED"


def fork(api, path, new_path, token):
    request = repository_pb2.ForkRepositoryRequest(path=path, new_path=new_path)
    api.call(api.repositories.ForkRepository, request, token)


@pytest.mark.parametrize("kind", ["minted by the file's user", "minted", "issued"])
def test_a_token_for_another_path_reads_what_is_public_and_changes_nothing(api, team, kind):
    own = unique("own")
    shown = [f"{team}/open/a", f"{team}/open/b", f"{team}/single"]
    hidden = [f"{team}/open/hidden", f"{team}/private"]
    for path in shown + hidden:
        create(api, path)
    for role, path in (("write", f"{team}/open/"), ("read", shown[2]), ("none", hidden[0])):
        grant(api, "@anyone", role, path)
    if kind == "issued":
        token = Platform(api, own).token(repositories=[f"{own}/"], operations=["write", "create"])
    elif kind == "minted":
        token = mint(api, f"{own}/", add_user(api, "admin").token, write=True)
    else:
        token = mint(api, f"{own}/", write=True)
    assert listed(api, token, path_prefix=team) == shown
    assert [reading(api, path, token) for path in shown + hidden] == ["OK"] * 3 + ["NOT_FOUND"] * 2
    assert refs_of(api.under_test.url(shown[2], token)) == {}
    fork(api, shown[2], f"{own}/fork", token)
    head = ref_pb2.SetHeadRequest(repository=shown[0], branch=b"x")
    assert api.refused(api.refs.SetHead, head, token).code == DENIED
    assert outcome(create, api, f"{team}/open/new", token) == DENIED
    assert outcome(mint, api, shown[0], token, write=True) == DENIED


def test_a_token_sees_the_events_of_a_public_repository_until_its_deletion(api, team):
    for path in (f"{team}/private", f"{team}/public", f"{team}/own"):
        create(api, path)
    grant(api, "@anyone", "read", f"{team}/public")
    metadata = [("authorization", f"Bearer {mint(api, f'{team}/own')}")]
    call = api.events.Watch(event_pb2.WatchRequest(), metadata=metadata, timeout=60)
    next(call)
    deleted = [
        api.call(
            api.repositories.DeleteRepository,
            repository_pb2.DeleteRepositoryRequest(path=f"{team}/{name}"),
        ).repository_id
        for name in ("private", "public")
    ]
    first = next(answer.event for answer in call if answer.HasField("event"))
    call.cancel()
    assert first.repository_id == deleted[1]


def test_folder_admin_can_reduce_public_access_but_not_widen_it(api, team):
    lead, app = add_user(api, "admin", f"{team}/").token, f"{team}/app"
    create(api, app)
    grant(api, "@anyone", "write", f"{team}/")
    for role, path, expected in (
        ("admin", app, DENIED),
        ("write", app, DENIED),  # it would outlast the folder's grant
        ("read", app, "OK"),
        ("read", app, "OK"),
        ("", app, DENIED),
        ("none", app, "OK"),
        ("read", app, DENIED),
        ("read", f"{team}/", "OK"),
        ("", app, DENIED),
        ("", f"{team}/", "OK"),
        ("", app, "OK"),
        ("read", app, DENIED),
    ):
        change = (grant, api, "@anyone", role) if role else (revoke, api, "@anyone")
        assert outcome(*change, path, lead) == expected, (role, path)


def test_no_move_and_no_fork_publishes_a_repository(api, team):
    lead, root = add_user(api, "admin", f"{team}/").token, add_user(api, "admin").token
    app, public = f"{team}/app", f"{team}/public/"
    create(api, app)
    grant(api, "@anyone", "read", public)
    for change in (rename, fork):
        assert outcome(change, api, app, f"{public}app", lead) == DENIED
    fork(api, app, f"{public}copy", root)
    fork(api, f"{public}copy", f"{public}second", lead)
    rename(api, f"{public}second", f"{team}/withdrawn", lead)
    grant(api, "@anyone", "none", app, lead)
    rename(api, app, f"{public}app", lead)
    assert listed(api, add_user(api).token, path_prefix=team) == [f"{public}copy"]


def test_no_undeletion_publishes_a_repository(api, team):
    lead, public = add_user(api, "admin", f"{team}/").token, f"{team}/public/"
    paths = (f"{team}/private", f"{public}hidden", f"{public}shown")
    private, hidden, shown = (create(api, path) for path in paths)
    grant(api, "@anyone", "read", public)
    grant(api, "@anyone", "none", paths[1])
    for path in paths:
        delete(api, path)
    assert outcome(undelete, api, private, f"{public}private", lead) == DENIED
    assert outcome(undelete, api, hidden, "", lead) == DENIED
    undelete(api, hidden, f"{team}/hidden", lead)
    undelete(api, shown, "", lead)


def test_empty_token_is_refused_even_if_its_digest_is_registered(api, team):
    token = user_pb2.TokenOptions(sha256=hashlib.sha256(b"").digest())
    request = user_pb2.AddUserRequest(user=unique("user"), role="ROLE_READ", token=token)
    api.call(api.users.AddUser, request)
    create(api, team)
    assert reading(api, team, " ") == "UNAUTHENTICATED"
