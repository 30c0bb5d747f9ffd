"""`access who` shows every way in, and a removal says what it leaves behind."""

import json

import pytest
from support import cli
from support.access import add_user, create, grant, mint
from support.callbacks import SECRET
from support.grpc_api import serving_api
from support.issuers import Platform
from support.lfs_http import Lfs
from support.oidc import AUDIENCE, serving_provider
from support.waiting import PATIENCE_S

import quorepo
from quorepo import errors
from quorepo.rpc.edge.grpc.services.access import removal_warnings


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    callbacks = {"allow_http": True, "allow_private": True}
    with serving_api(tmp_path_factory.mktemp("node") / "data", callbacks=callbacks) as api:
        yield api


@pytest.fixture
def app(api, team):
    create(api, f"{team}/app")
    return f"{team}/app"


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr(removal_warnings, "_TIMEOUT_S", PATIENCE_S)


def said(change):
    return "\n".join(change.warnings)


def test_access_who_shows_a_folder_admin_all_access_to_that_folder_only(
    api, client, endpoint, team, app, tmp_path
):
    lead, folder = add_user(api, "admin", f"{team}/"), f"{team}/"
    add_user(api, "read", f"{team}-other/")
    issuer = Platform(api, team, below=[folder, f"{team}-other/"]).name
    grant(api, "@anyone", "read", folder)
    grant(api, "@anyone", "none", app)
    url = f"http://{api.under_test.address}/hook"
    client.callbacks.set(folder, url, secret=SECRET, authenticates=True)
    with serving_provider() as provider:
        client.access.add_oidc_issuer(ci := provider.name, provider.url, audience=AUDIENCE)
    paths = [app, f"{team}-other/"]
    client.access.bind(ci, "job", claims={"sub": "74"}, repositories=paths, operations=["write"])
    shell = cli.runner(tmp_path, endpoint)
    rows = json.loads(shell("access", "who", folder, "-o", "json", QUOREPO_TOKEN=lead.token).stdout)
    assert [(r["kind"], r["name"], r["path"], " ".join(r["operations"])) for r in rows] == [
        ("binding", f"{ci}/job", app, "read write"),
        ("callback", folder, folder, "read write create delete"),
        ("file", "admin", "/", "read write create delete admin"),
        ("issuer", issuer, folder, "read write create delete"),
        ("public", "@anyone", folder, "read"),
        ("public", "@anyone", app, ""),
        ("user", lead.user, folder, "read write create delete admin"),
    ]
    assert list(client.access.who(folder, page_size=1)) == list(client.access.who(folder))
    assert "access who" in shell("access", "list", app, QUOREPO_TOKEN=lead.token).stderr
    with quorepo.Client(endpoint, token=lead.token) as own, pytest.raises(errors.PermissionDenied):
        list(own.access.who("/"))

    text = said(client.users.disable(lead.user))
    assert all(way in text for way in ("@anyone", f"binding {ci}/job", issuer, "callback"))
    assert f"admin, issuer {issuer};" in said(client.access.revoke("@anyone", folder))
    assert "still give access" in said(client.access.revoke_issued(issuer))
    for source, remove in (
        (ci, lambda: client.access.unbind(ci, "job")),
        (issuer, lambda: client.access.remove_issuer(issuer)),
        (folder, lambda: client.callbacks.remove(folder)),
    ):
        assert "nobody" not in said(client.rules.set(app, "main", pushers=f"{source}:*"))
        text = said(remove())
        assert "nobody can push to 'main'" in text
        assert "is still open to" in text
    assert "nobody can push" in said(client.rules.set(app, "main", pushers=lead.user))


def test_access_who_omits_a_callback_whose_owner_was_removed(api, client, endpoint, team, app):
    owner = add_user(api, "admin")
    url = f"http://{api.under_test.address}/hook"
    with quorepo.Client(endpoint, token=owner.token) as own:
        own.callbacks.set(f"{team}/", url, secret=SECRET, authenticates=True)
    assert "callback" in [entry.kind for entry in client.access.who(app)]
    client.users.remove(owner.user)
    assert "callback" not in [entry.kind for entry in client.access.who(app)]
    client.callbacks.remove(f"{team}/")


REMOVALS = {
    "remove": lambda c, user, group, path: c.users.remove(user.user),
    "disable": lambda c, user, group, path: c.users.disable(user.user),
    "token": lambda c, user, group, path: c.users.revoke_token(user.user, user.id),
    "member": lambda c, user, group, path: c.users.remove_from_group(group, user.user),
    "revoke": lambda c, user, group, path: c.access.revoke(group, path),
    "below": lambda c, user, group, path: c.access.revoke(group, path, all_below=True),
    "lower": lambda c, user, group, path: c.access.grant(group, "read", path),
}


@pytest.mark.parametrize("how", REMOVALS)
def test_removal_warns_of_orphaned_rules_locks_and_repositories(api, client, team, app, how):
    user, group = add_user(api), f"@{team}"
    client.users.add_to_group(group, user.user)
    grant(api, group, "admin", app)
    elsewhere = add_user(api, "write", f"{team}/sub/")
    client.rules.set(f"{team}/", "main", pushers=[group, elsewhere.user])
    client.rules.set(app, "shared", pushers=[group, "admin"])
    minted = mint(api, app, user.token, write=True, as_name="job")
    for file, token in (("a", user.token), ("b", user.token), ("c", minted)):
        Lfs(api.under_test.address, app, token).lock(file)
    spare = client.users.create_token(user.user)
    text = said(client.users.revoke_token(user.user, spare.id))
    assert text == f"{user.user!r} can still log in with 1 token(s)"

    text = said(REMOVALS[how](client, user, group, app))
    assert text.count("nobody can push") == 1
    assert f"nobody can push to 'main' in {app!r}" in text
    assert f"{user.user!r} holds 2 LFS lock(s) in {app!r}" in text
    assert f"'{user.user}:job' holds 1" in text
    assert f"{app!r} has no admin left" in text
    assert ("no member left" in text) == (how in ("remove", "member"))


def test_warnings_name_no_path_that_the_caller_cannot_see(api, client, endpoint, team, app):
    lead, user = add_user(api, "admin", app), add_user(api, "write", app)
    for path in (app, f"{team}/secret/"):
        client.rules.set(path, "main", pushers=user.user)
    with quorepo.Client(endpoint, token=lead.token) as own:
        [warning] = own.access.revoke(user.user, app).warnings
    assert app in warning
    with quorepo.Client(endpoint, token=user.token) as own:
        assert team not in said(own.users.revoke_token(user.user, user.id))
    assert "secret" in said(client.users.remove(user.user))


def test_lowering_a_grant_warns_of_remaining_higher_roles_and_a_timed_out_check(
    api, endpoint, team, app, tmp_path, monkeypatch
):
    name = add_user(api, "write", f"{team}/").user
    grant(api, name, "admin", app)
    monkeypatch.setattr(removal_warnings, "_TIMEOUT_S", 0)
    done = cli.runner(tmp_path, endpoint)("access", "grant", name, "read", f"{team}/", "-o", "json")
    assert set(json.loads(done.stdout)) == {"name", "role", "path", "nodes_behind"}
    incomplete, remaining = done.stderr.splitlines()
    assert "is incomplete" in incomplete
    assert remaining == f"warning: {name} still has the role admin on {app}"


def test_revoking_a_grant_that_does_not_exist_names_the_remaining_access(api, client, team):
    user = add_user(api, "read", f"{team}-other/").user
    client.users.add_to_group(f"@{team}", user)
    grant(api, f"@{team}", "write", f"{team}/")
    with pytest.raises(errors.NotFound, match=f"because @{team} has write on {team}/"):
        client.access.revoke(user, f"{team}/")
