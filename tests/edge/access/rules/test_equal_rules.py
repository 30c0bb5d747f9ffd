"""An admin of two folders moves a repository between their equal rules without being a pusher."""

import pytest

from quorepo.errors import PermissionDenied

PROTECTED = {"no_force": True, "pushers": ["boss", "chief"]}


@pytest.fixture
def new(admin, team, app):
    new = f"{team[:-1]}-new/"
    admin.rules.set(new, "main", **PROTECTED)
    return new


def refused():
    return pytest.raises(PermissionDenied, match="only boss and chief can push")


def test_admin_of_both_folders_may_move_a_repository_if_their_rules_are_equal(
    admin, writer, user, team, app, new
):
    admin.rules.set(team, "main", no_force=True, pushers=["chief", "boss"])
    admin.access.grant(user.user, "admin", team)
    admin.access.grant(user.user, "write", new)
    with refused():
        writer.repositories.rename(app, f"{new}app")

    admin.access.grant(user.user, "admin", new)
    with refused():
        writer.repositories.fork(app, f"{new}fork")
    assert writer.repositories.rename(app, f"{new}app").path == f"{new}app"


def test_move_is_refused_if_the_source_has_a_rule_that_the_target_lacks(admin, team, app, new):
    admin.rules.set(app, "main", **PROTECTED)
    admin.rules.set(team, "main", no_force=True, pushers=["boss", "chief", "other"])
    admin.rules.set(team, "other", **PROTECTED)
    with refused():
        admin.repositories.rename(app, f"{new}app", allow_weaker=True)


def test_tenant_cannot_move_a_repository_under_a_root_admins_limit_despite_an_equal_rule(
    admin, writer, user, team, app
):
    new = f"{team[:-1]}-new/"
    admin.rules.set(new, "*", max_file_bytes=1)
    for folder in team, new:
        admin.access.grant(user.user, "admin", folder)
    writer.rules.set(team, "*", max_file_bytes=1)
    with pytest.raises(PermissionDenied, match=new):
        writer.repositories.rename(app, f"{new}app")
