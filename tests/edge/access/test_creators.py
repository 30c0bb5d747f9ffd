"""A creator's grant counts only while its user may write in the repository's folder."""

import pytest
from support.access import add_user, can_fetch, create, fork, grant, listed, revoke
from support.edge import TOKEN

from quorepo import Client


@pytest.fixture
def creator(api, client, team):
    """A member of `@TEAM`, who has created `TEAM/app`."""
    user = add_user(api)
    client.users.add_to_group(f"@{team}", user.user)
    grant(api, f"@{team}", "write", f"{team}/")
    create(api, f"{team}/app", user.token)
    return user


def test_a_creator_is_admin_only_while_in_the_team(api, client, team, creator):
    app, name = f"{team}/app", creator.user
    reasons = [entry.reason for entry in client.access.who(app)]
    assert f"{name} is granted admin as its creator" in reasons

    change = client.users.remove_from_group(f"@{team}", name)
    assert not change.remaining
    assert f"{app!r} has no admin left, except those of '/'" in change.warnings
    assert not can_fetch(api, app, creator.token)
    assert listed(api, creator.token, path_prefix=team) == []
    assert name not in [entry.name for entry in client.access.who(f"{team}/")]

    client.users.add_to_group(f"@{team}", name)
    assert client.access.check(name, app).role == "admin"


def test_a_creator_who_may_only_read_the_folder_is_a_reader(api, client, team, creator):
    grant(api, f"@{team}", "read", f"{team}/")
    assert client.access.check(creator.user, f"{team}/app").role == "read"


def test_only_an_explicit_grant_keeps_a_creators_access_after_losing_folder_access(
    api, client, team, creator
):
    for name in "abc":
        create(api, f"{team}/{name}", creator.token)
    grant(api, creator.user, "admin", f"{team}/b")
    revoke(api, f"@{team}", f"{team}/")
    assert listed(api, creator.token, path_prefix=team) == [f"{team}/b"]
    assert [one.path for one in client.access.list(f"{team}/", page_size=1)] == [f"{team}/b"]


def test_move_warns_when_the_creator_loses_or_regains_the_admin_role(api, client, team, creator):
    app, moved = f"{team}/app", f"{team}-other/app"
    assert f"{creator.user} loses the role admin" in client.repositories.rename(app, moved).warnings
    assert not can_fetch(api, moved, creator.token)
    back = client.repositories.rename(moved, app, allow_weaker=True)
    assert f"{creator.user} gains the role admin" in back.warnings


def test_creator_denied_access_to_the_sources_folder_cannot_read_a_fork_of_it(api, team):
    user = add_user(api, "write", f"{team}/")
    create(api, f"{team}/secret/app", user.token)
    grant(api, user.user, "none", f"{team}/secret/")
    fork(api, f"{team}/secret/app", f"{team}/copy")
    assert listed(api, user.token, path_prefix=team) == []


def test_creators_admin_grant_from_an_older_release_survives_folder_revocation_and_is_listed(
    api, team
):
    user = add_user(api, "write", f"{team}/")
    create(api, f"{team}/old")
    grant(api, user.user, "admin", f"{team}/old")  # what releases before 0.15.0 stored
    create(api, f"{team}/new", user.token)

    with Client(str(api.under_test.edge.config.listen.grpc), token=TOKEN) as admin:
        change = admin.access.revoke(user.user, f"{team}/")
    assert [one.path for one in change.remaining] == [f"{team}/old"]
    assert listed(api, user.token) == [f"{team}/old"]
