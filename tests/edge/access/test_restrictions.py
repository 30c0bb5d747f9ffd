"""Restrictions follow a repository's content, and commands say what they keep, open and stop."""

import asyncio
import re
import shlex
from unittest import mock

import pytest
from support import cli
from support.access import (
    add_user,
    can_fetch,
    create,
    grant,
    listed,
    mint,
    push_tag,
    revoke,
    undelete,
)
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.lfs_http import Lfs
from support.oidc import AUDIENCE, serving_provider
from support.webhook_receiver import SECRET, receiving

from quorepo import Client, errors
from quorepo.rpc.edge.access import restrictions
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.writes.push_parts import PushParts
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import PermissionDenied, RepositoryNotFound, Unavailable


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    callbacks = {"allow_http": True, "allow_private": True}
    with serving_api(tmp_path_factory.mktemp("node") / "data", callbacks=callbacks) as api:
        yield api


@pytest.fixture
def run(endpoint, tmp_path):
    """Runs a command, and returns its standard error."""

    def run(*arguments, token=TOKEN):
        result = cli.runner(tmp_path, endpoint)(*arguments, QUOREPO_TOKEN=token)
        assert result.exit_code == 0, result.output
        return result.stderr

    return run


@pytest.fixture
def app(api, team):
    """A repository that is closed to the group `@TEAM`, which writes in its folder."""
    push_tag(api, f"{team}/app")
    grant(api, f"@{team}", "write", f"{team}/")
    grant(api, f"@{team}", "none", f"{team}/app")
    return f"{team}/app"


@pytest.fixture
def member(api, client, team):
    user = add_user(api)
    client.users.add_to_group(f"@{team}", user.user)
    return user


@pytest.fixture
def hook():
    with receiving() as receiver:
        yield receiver.url


def own_grants(client, path):
    return {one.subject: one.role for one in client.access.list(path)}


@pytest.mark.parametrize("how", ["fork", "undelete", "undelete below", "push", "push with LFS"])
def test_printed_command_removes_a_none_grant_inherited_by_a_fork_or_recreated_repository(
    api, client, run, team, app, member, how
):
    path = f"{team}/it's" if how == "fork" else app
    if how == "fork":
        said = run("repo", "fork", app, path)
    else:
        client.repositories.delete(app)
    if how == "undelete":
        said = run("repo", "undelete", app)
    if how == "undelete below":
        said = run("repo", "undelete", "--below", team, "--since", "1h ago", "--yes")
    if how == "push with LFS":
        Lfs(api.under_test.address, app).upload(b"secret")
    if how.startswith("push"):
        _, said = push_tag(api, app)
    assert not can_fetch(api, path, member.token)
    [command] = re.findall(r"keeps the role none for .*`quorepo (.*)`", said)
    run(*shlex.split(command))
    assert can_fetch(api, path, member.token)


@pytest.mark.parametrize("how", ["moved, then deleted", "undeleted elsewhere"])
def test_repository_pushed_to_a_former_path_keeps_that_paths_none_grants(
    api, client, monkeypatch, team, app, member, how
):
    if how == "undeleted elsewhere":
        undelete(api, client.repositories.delete(app).repository_id, f"{team}-other/app")
    else:  # only a deletion at level 17 frees the path for a push before the purge
        monkeypatch.setattr("quorepo.cluster.state.machine.directory.KEPT_PATHS_LEVEL", 1000)
        client.repositories.delete(client.repositories.rename(app, f"{team}-other/app").path)
    assert push_tag(api, app)[0]
    assert not can_fetch(api, app, member.token)


def test_printed_command_works_for_a_path_that_starts_with_a_dash(api, client, run, team):
    push_tag(api, path := f"-{team}/app")
    grant(api, f"@{team}", "none", path)
    client.repositories.delete(path)
    [command] = re.findall(r"`quorepo (.*)`", run("repo", "undelete", "--", path))
    run(*shlex.split(command))
    assert own_grants(client, path) == {}


def test_removed_exclusion_does_not_return_after_a_retry_or_an_undeletion(api, client, team, app):
    request_id = str(new_request_uuid())
    client.repositories.fork(app, f"{app}2", request_id=request_id)
    revoke(api, f"@{team}", f"{app}2")
    assert client.repositories.fork(app, f"{app}2", request_id=request_id).warnings == ()
    with pytest.raises(errors.AlreadyExists):
        client.repositories.fork(app, f"{app}2")
    assert own_grants(client, f"{app}2") == {}

    client.repositories.undelete(client.repositories.delete(app).repository_id)
    revoke(api, f"@{team}", app)
    client.repositories.undelete(client.repositories.delete(app).repository_id)
    assert own_grants(client, app) == {}


@pytest.mark.parametrize("how", ["fork", "separate fork", "push"])
def test_user_in_a_denied_group_becomes_admin_of_own_fork_but_a_minted_token_cannot_fork(
    api, client, endpoint, team, app, member, how
):
    grant(api, member.user, "read", app)
    limited = mint(api, f"{team}/", member.token, write=True)
    if how == "push":
        client.repositories.delete(path := app)
        assert "could not write to it" in push_tag(api, app, limited)[1]
        assert not client.repositories.exists(path)
        assert push_tag(api, app, member.token)[0]
    else:
        path, separate = f"{app}2", how != "fork"
        with Client(endpoint, token=limited) as job, pytest.raises(errors.PermissionDenied):
            job.repositories.fork(app, path, separate=separate)
        with Client(endpoint, token=member.token) as user:
            user.repositories.fork(app, path, separate=separate)
    assert own_grants(client, path) == {f"@{team}": "none", member.user: "admin"}


def test_admin_who_loses_access_by_undeleting_a_repository_can_retry_the_undeletion(
    api, client, run, team, app
):
    lead = add_user(api, "admin", f"{team}/")
    grant(api, lead.user, "none", app)
    key = client.repositories.delete(app).repository_id
    command = "repo", "undelete", key, "--request-id", str(new_request_uuid())
    assert run(*command, token=lead.token) == run(*command, token=lead.token) != ""


def test_push_that_fails_after_creating_its_repository_does_not_claim_nothing_was_changed(
    api, client, app, member, monkeypatch
):
    client.repositories.delete(app)
    failing = mock.AsyncMock(side_effect=Unavailable("a fault", unchanged=True))
    monkeypatch.setattr(PushParts, "commit", failing)
    _, said = push_tag(api, app, member.token)
    assert client.repositories.get(app).path == app
    assert "a fault" in said
    assert "nothing was changed" not in said


def test_repository_pushed_after_a_purge_inherits_no_exclusions(api, client, app):
    client.repositories.purge(client.repositories.delete(app).repository_id)
    assert push_tag(api, app)[0]
    assert own_grants(client, app) == {}


def test_fork_keeps_all_of_many_exclusions_and_bounds_its_warnings(api, client, team, app):
    for number in range(restrictions._COMPARED_MAX + 10):
        grant(api, f"@group{number}", "read", f"{team}/")
        grant(api, f"@group{number}", "none", app)
    assert len(client.repositories.fork(app, f"{app}2").warnings) < 30
    assert own_grants(client, f"{app}2") == own_grants(client, app)


def test_warnings_name_only_what_the_caller_may_list(api, run, team, app):
    gainer, writer = add_user(api, "read", f"{team}/open/"), add_user(api, "write", f"{team}/")
    job = mint(api, f"{team}/", writer.token, write=True)
    said = run("repo", "fork", app, f"{team}/open/a", token=job)
    assert "keeps the restrictions" in said
    assert "gives others a higher role" in said
    assert "@" not in said
    assert gainer.user not in said + run("repo", "fork", app, f"{team}/open/b", token=writer.token)
    assert f"gives {gainer.user} (read) a" in run("repo", "fork", app, f"{team}/open/fork")


def test_unrestricted_fork_or_push_takes_two_log_entries_and_gives_no_warning(api, run, team):
    add_user(api, "write", f"{team}/")
    server = api.under_test
    push_tag(api, f"{team}/app")
    run("repo", "delete", f"{team}/app", "--yes")
    with mock.patch.object(server.core, "propose", wraps=server.core.propose) as propose:
        assert "warning" not in push_tag(api, f"{team}/app")[1]
        assert "warning" not in run("repo", "fork", f"{team}/app", f"{team}/fork")
    assert sum(call.args[1].actor == "admin" for call in propose.call_args_list) == 4


@pytest.mark.parametrize("action", ["read", "write"])
def test_access_granted_on_a_path_is_denied_once_a_restricted_fork_appears_there(
    api, client, app, member, action
):
    server, path = api.under_test, f"{app}2"
    server.do(server.edge.writes.reservations.reserve(path, Origin.of_node("admin")))

    async def read(edge):
        with RequestContext(
            edge.access.guard, await edge.access.logins.by_header(f"Bearer {member.token}")
        ) as ctx:
            await edge.access.guard.authorize(action, path)
            edge.access.guard.contexts.discard(ctx)  # the periodic review may come too late
            await asyncio.to_thread(client.repositories.fork, app, path)
            await (
                edge.replica.reads.open(path)
                if action == "read"
                else edge.writes.pushes.advertise(path, 0)
            )

    with pytest.raises((RepositoryNotFound, PermissionDenied)):
        server.do(read(server.edge))


def test_an_unfinished_restore_is_visible_only_to_its_admins(api, team):
    restorer, other = (add_user(api, "write", f"{team}/") for _ in range(2))
    create(api, path := f"{team}/.restoring-{'0' * 12}-{'0' * 12}", restorer.token)
    assert push_tag(api, path, restorer.token)[0]
    assert not can_fetch(api, path, other.token)
    assert listed(api, other.token, path_prefix=team) == []


def test_rename_delete_and_undelete_name_the_webhooks_and_callbacks_that_stop(
    api, client, endpoint, run, team, hook
):
    owner, path = add_user(api, "write", f"{team}/"), f"{team}/a/app"
    client.webhooks.add(f"{team}/a/", f"{hook}/folder", secret=SECRET)
    with Client(endpoint, token=owner.token) as user:
        user.repositories.create(path)
        user.webhooks.add(path, f"{hook}/own", secret=SECRET)
        user.callbacks.set(path, f"{hook}/gate", secret=SECRET, fail_open=True)
    assert hook not in run("repo", "rename", path, f"{team}/app", token=owner.token)
    assert "/folder) now applies" in run("repo", "rename", f"{team}/app", path)
    assert "/folder) no longer applies" in run("repo", "rename", path, f"{team}/app")
    deletion = run("repo", "delete", f"{team}/app", "--yes", token=owner.token)
    undeletion = run("repo", "undelete", f"{team}/app")
    for said in deletion, undeletion:
        assert "/own) stops" in said
        assert "/gate) stops" in said
    assert "pushes continue without it" in undeletion


def test_move_warns_if_a_webhooks_owner_is_no_admin_at_the_new_path(api, endpoint, team, app, hook):
    lead = add_user(api, "admin", f"{team}/")
    grant(api, lead.user, "write", f"{team}-other/")
    with Client(endpoint, token=lead.token) as user:
        user.webhooks.add(app, hook, secret=SECRET)
        warnings = user.repositories.rename(app, f"{team}-other/app").warnings
    assert "is no longer an admin" in warnings[0]


def test_commands_name_the_ci_bindings_that_now_match_another_repository(
    api, client, run, team, app
):
    with serving_provider() as ci:
        client.access.add_oidc_issuer(ci.name, ci.url, audience=AUDIENCE)
        for name, path in ("exact", app), ("folder", f"{team}/"), ("longer", f"{app}lication"):
            client.access.bind(ci.name, name, claims={"sub": "job"}, repositories=path)

    def named(*arguments, **options):
        return re.findall(r"binding '.*?/(\w+)'", run("repo", *arguments, **options))

    assert named("rename", app, f"{team}/old") == ["exact"]
    assert named("create", app) == ["exact"]
    assert named("delete", app, "--yes") == ["exact"]
    assert named("undelete", app, "--to", f"{app}lication", "--allow-weaker") == ["longer", "exact"]
    assert named("rename", f"{team}/old", f"{team}-other/app") == ["folder"]
    assert named("fork", f"{team}-other/app", f"{team}/fork") == ["folder"]
    assert named("fork", f"{team}/fork", f"{team}/fork2") == []
    client.repositories.create(unfinished := f"{team}/.restoring-{'0' * 12}-{'0' * 12}")
    assert named("rename", unfinished, f"{team}/restored") == ["folder"]
    assert named("create", app, token=mint(api, f"{team}/", write=True)) == []


def test_moved_repository_keeps_the_exclusions_of_its_old_folder(api, client, run, team):
    reader, creator = add_user(api, "read", f"{team}/"), add_user(api, "write", f"{team}/")
    invited = add_user(api, "read", f"{team}/open/")
    secret, moved = f"{team}/secret/app", f"{team}/open/app"
    create(api, secret, creator.token)
    create(api, f"{team}/taken")
    for user in (reader, creator, invited):
        grant(api, user.user, "none", f"{team}/secret/")

    with pytest.raises(errors.AlreadyExists):
        client.repositories.rename(secret, f"{team}/taken")
    assert not list(client.access.list(secret))

    assert f"`quorepo access revoke {reader.user} {moved}`" in run(
        "repo", "rename", secret, moved, "--allow-weaker"
    )
    reading = [can_fetch(api, moved, user.token) for user in (reader, creator, invited)]
    assert reading == [False, False, True]
