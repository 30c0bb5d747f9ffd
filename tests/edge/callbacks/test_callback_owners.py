"""What a user set up ends with the user's right, and a path that it guarded stays shut."""

import json

import pytest
from support.access import add_user, grant, reading
from support.callbacks import SECRET, serving_hook
from support.cli import runner
from support.edge import TOKEN

from quorepo import errors
from quorepo.internal.v1.access_pb2 import ChangeAccess
from quorepo.rpc.edge.access.narrowed_records import narrowed_callback
from quorepo.rpc.edge.callbacks.records import callbacks_on, record_of
from quorepo.rpc.edge.health.assessment import assess
from quorepo.v1 import callback_pb2
from quorepo.v1.cluster_pb2 import GetStatusRequest

NOWHERE = "http://127.0.0.1:1/"


@pytest.fixture
def forge():
    with serving_hook() as forge:
        yield forge


@pytest.fixture
def lead(api, team):
    return add_user(api, "admin", team)


@pytest.fixture
def tenant(client_of, lead):
    with client_of(lead.token) as client:
        yield client


@pytest.fixture
def cli(edge, tmp_path):
    def run(*arguments):
        done = runner(tmp_path, edge.config.listen.grpc)(*arguments, QUOREPO_TOKEN=TOKEN)
        assert done.exit_code == 0, done.stderr
        return done

    return run


def store(api, scope, record):
    edge = api.under_test.edge
    change = ChangeAccess(set_policy={"kind": "callback", "scope": scope, "record": record})
    api.under_test.do(edge.access.access_changes.propose(change, edge.base.origins.new("admin")))


@pytest.mark.parametrize("end", ["remove", "disable", "revoke", "grant"])
def test_callback_stops_and_pushes_are_refused_when_its_owner_loses_admin_rights(
    admin, tenant, lead, forge, team, app, push, cli, end
):
    tenant.callbacks.set(team, forge.url, secret=SECRET, timeout_s=60, renames=True)
    push("main")
    forge.asked.clear()
    by_access = {"revoke": (team,), "grant": ("write", team)}
    told = cli("access" if end in by_access else "user", end, lead.user, *by_access.get(end, ()))
    assert f"the callback of {team!r} ({forge.url}) stops: its owner {lead.user!r}" in told.stderr
    assert "pushes are refused" in told.stderr
    refusal = push("main:next", check=False).stderr
    assert (
        f"the callback of {team!r} is stopped: an admin must remove it or set it again" in refusal
    )
    assert lead.user not in refusal
    for change in (admin.repositories.fork, admin.repositories.rename):
        with pytest.raises(errors.PermissionDenied, match="is stopped"):
            change(app, f"{team}other")
    assert forge.asked == []
    assert f"is stopped: its owner {lead.user!r}" in cli("access", "callback", "list", team).stderr
    admin.callbacks.set(team, forge.url, secret=SECRET, timeout_s=60, renames=True)
    push("main:next")
    assert [(each.owner, each.problem) for each in admin.callbacks.list(team)] == [("admin", "")]


def test_demoting_a_group_warns_of_stopped_callbacks_and_health_counts_them(
    api, edge, admin, tenant, lead, team
):
    def count():
        api.under_test.do(edge.external.owners.job().step())
        status = admin.call(GetStatusRequest(this_node_only=True))
        stopped = sum(node.stopped_callbacks for node in status.nodes)
        assert ("callback_stopped" in {one.kind for one in assess(status).problems}) == bool(
            stopped
        )
        return stopped

    group = f"@{lead.user}"
    admin.users.add_to_group(group, lead.user)
    admin.access.grant(group, "admin", team)
    tenant.callbacks.set(team, NOWHERE, secret=SECRET)
    tenant.webhooks.add(team, NOWHERE, secret=SECRET)
    assert admin.access.revoke(lead.user, team).warnings == ()
    before = count()
    warnings = admin.access.revoke(group, team).warnings
    assert [each.split()[1] for each in warnings if " stops" in each] == ["callback", "webhook"]
    assert count() == before + 1
    admin.callbacks.remove(team)
    assert count() == before


def test_pushes_continue_if_a_stopped_callback_is_fail_open(admin, tenant, lead, forge, app, push):
    push("main", token=lead.token)
    tenant.callbacks.set(app, forge.url, secret=SECRET, fail_open=True)
    *_, warning = admin.users.remove(lead.user).warnings
    assert "pushes continue without it" in warning
    assert "is stopped; continuing without it" in push("main:next").stderr
    assert forge.asked == []


def test_a_callback_that_authenticates_needs_an_admin_of_everything(
    api, admin, tenant, lead, forge, team, app, push
):
    push("main")
    forge.answer = lambda asked: {"allow": True, "user": "ann"}
    grant(api, lead.user, "admin", "/")
    tenant.callbacks.set(team, forge.url, secret=SECRET, timeout_s=60, authenticates=True)
    assert reading(api, app, "one") == "OK"
    admin.access.revoke(lead.user, "/")
    assert reading(api, app, "two") == "UNAVAILABLE"
    assert [asked["token"] for asked in forge.asked] == ["one"]
    admin.callbacks.remove(team)


def test_callback_stops_only_when_its_owners_last_token_expires(
    api, edge, admin, tenant, lead, team, monkeypatch
):
    tenant.callbacks.set(team, NOWHERE, secret=SECRET)
    later = admin.users.create_token(lead.user, never_expires=True)
    monkeypatch.setattr(edge.replica.directory, "now_ms", lambda: 2**60)
    assert [each.problem for each in admin.callbacks.list(team)] == [""]
    admin.users.revoke_token(lead.user, later.id)
    assert "has expired" in next(iter(admin.callbacks.list(team))).problem


def test_callback_from_an_older_release_keeps_working_and_is_listed_as_ownerless(
    api, admin, forge, team, push, cli
):
    callback = callback_pb2.Callback(url=forge.url, timeout_s=60)
    stored = callback_pb2.SetCallbackRequest(callback=callback, secret=SECRET)
    store(api, team, stored.SerializeToString())
    assert "no owner" in admin.rules.set(team, "*", no_callbacks=True).warnings[0]
    push("main")
    assert len(forge.asked) == 1
    assert "has no owner" in cli("access", "callback", "list", team).stderr
    assert json.loads(cli("access", "callback", "list", team, "-ojson").stdout)[0]["owner"] is None


def test_restore_does_not_reactivate_a_removed_or_replaced_callback_url(
    api, edge, admin, tenant, forge, team, push
):
    def record():
        async def read():
            return callbacks_on(edge.replica.directory, (team,))

        [found] = api.under_test.do(read())
        return record_of(callback_pb2.Callback(url=found.url, timeout_s=60), SECRET, found.owner)

    tenant.callbacks.set(team, forge.url, secret=SECRET)
    then = record()
    admin.callbacks.set(team, forge.url, secret=SECRET)
    taken_over = record()
    admin.callbacks.set(team, NOWHERE, secret=SECRET)
    for later in (b"", record()):
        store(api, team, narrowed_callback(then, later))
        assert "is stopped" in push("main", check=False).stderr
    assert forge.asked == []
    store(api, team, narrowed_callback(then, taken_over))
    push("main")
    assert [each.owner for each in admin.callbacks.list(team)] == ["admin"]


def test_user_show_lists_the_users_callbacks_webhooks_and_mirrors(
    api, admin, tenant, lead, team, app, push, cli
):
    def shown():
        found = json.loads(cli("user", "show", lead.user, "-ojson").stdout)["integrations"]
        return [(each["kind"], each["path"], each["url"]) for each in found]

    for path in (app, f"{team}gone", f"{team}moved"):
        tenant.repositories.create(path)
    tenant.callbacks.set(f"{team}gone", NOWHERE, secret=SECRET)
    tenant.webhooks.add(team, f"{NOWHERE}?token=hidden", secret=SECRET)
    tenant.webhooks.add(f"{team}moved", NOWHERE, secret=SECRET)
    tenant.mirrors.add(app, NOWHERE, direction="push")
    admin.webhooks.add(team, f"{NOWHERE}own", secret=SECRET)
    admin.repositories.delete(f"{team}gone")
    admin.repositories.rename(f"{team}moved", f"z{team}secret")
    own = [("webhook", team, f"{NOWHERE}?<hidden query>"), ("mirror", app, NOWHERE)]
    moved = ("webhook", f"z{team}secret", NOWHERE)
    assert shown() == [("callback", "", NOWHERE), own[0], moved, own[1]]
    assert [each[:2] for each in own] == [
        (each.kind, each.path) for each in tenant.users.get(lead.user).integrations
    ]
    assert (
        "check 4 in `quorepo user show" in cli("user", "token", "revoke", lead.user, lead.id).stderr
    )
    assert cli("user", "disable", lead.user).stderr.count(" stops: ") == 3
    assert all(each.problem for each in admin.users.get(lead.user).integrations)
    assert "quorepo user show" in cli("user", "enable", lead.user).stderr


def test_ban_stops_tenants_callbacks_webhooks_and_mirrors_but_not_a_root_admins(
    admin, tenant, forge, team, app, push, cli
):
    def set_up(client, path):
        return {
            "callback": lambda: client.callbacks.set(path, forge.url, secret=SECRET, timeout_s=60),
            "webhook": lambda: client.webhooks.add(path, NOWHERE, secret=SECRET),
            "mirror": lambda: client.mirrors.add(path, NOWHERE, direction="push"),
        }

    for path in (app, f"{team}new"):
        tenant.repositories.create(path)
    for add in set_up(tenant, app).values():
        add()
    bans = ("--no-callbacks", "--no-webhooks", "--no-mirrors")
    told = cli("access", "rule", "set", team, "*", *bans).stderr
    for kind, add in set_up(tenant, f"{team}new").items():
        why = f"rule '*' on {team!r} allows {kind}s only to admins of '/'"
        assert f"the {kind} of {app!r}" in told
        assert why in told
        with pytest.raises(errors.PermissionDenied) as refused:
            add()
        assert why in str(refused.value)
    with pytest.raises(errors.PermissionDenied):
        tenant.mirrors.add(f"{team}pulled", forge.url, direction="pull")
    with pytest.raises(errors.PermissionDenied):
        tenant.mirrors.resume(app)
    assert f"else: quorepo mirror remove {app}" in cli("mirror", "list", app).stderr
    assert "allows mirrors only" in next(iter(admin.mirrors.list(app))).status.waits
    assert "is stopped" in push("main", check=False).stderr
    assert forge.asked == []
    admin.mirrors.remove(app)
    for add in set_up(admin, app).values():
        add()
    push("main")
    assert len(forge.asked) == 1


def test_no_callbacks_rule_on_a_subfolder_stops_the_parent_folders_callback_there(
    admin, tenant, forge, team, app, api, work
):
    tenant.callbacks.set(team, forge.url, secret=SECRET, timeout_s=60)
    [warning] = admin.rules.set(f"{team}secret/", "*", no_callbacks=True).warnings
    assert f"the callback of {team!r} ({forge.url}) stops for '{team}secret/'" in warning
    url = api.under_test.url
    assert "is stopped" in work.git("push", url(f"{team}secret/a"), "main", check=False).stderr
    work.git("push", url(app), "main")
    assert [asked["repository"] for asked in forge.asked] == [app]
