"""A folder moves with its settings, and none of its repositories is less protected meanwhile."""

import asyncio
import contextlib
import itertools
import uuid
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from support.access import add_user, can_fetch, push_tag, unique
from support.callbacks import NO, YES, serving_hook
from support.callbacks import SECRET as HOOK_SECRET
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.http_backend import backend, bare_clone
from support.importing import begin, end_of, hanging
from support.levels import raise_level, starting_at
from support.moves import OPEN, bind, change
from support.waiting import eventually
from support.webhook_receiver import SECRET, receiving

import quorepo
from quorepo import errors
from quorepo.cluster.state.levels import BASE_LEVEL
from quorepo.cluster.state.machine.lookups import access
from quorepo.internal.v1.access_pb2 import FolderMove, SetGrant
from quorepo.rpc.cli.repo.command import rename
from quorepo.rpc.client.synchronous.repositories import Repositories
from quorepo.rpc.edge.callbacks.records import callbacks_on
from quorepo.rpc.edge.health import cluster_status
from quorepo.rpc.edge.health.assessment import assess
from quorepo.rpc.edge.paths import folder_moves
from quorepo.rpc.edge.writes.ref_parts import EntryLimit
from quorepo.rpc.features.webhooks import dispatch, outbox
from quorepo.rpc.features.webhooks.routing import Routing
from quorepo.storage.errors import StorageFull
from quorepo.types import MirrorFolder
from quorepo.v1.cluster_pb2 import GetStatusRequest
from quorepo.v1.import_pb2 import ImportRepositoryRequest

UNCALLED = "http://127.0.0.1:4399/never-called"


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node") / "data"
    with serving_api(folder, callbacks=OPEN, imports=OPEN) as api:
        yield api


@pytest.fixture
def old(client):
    folder = unique("old") + "/"
    for name in "app", "sub/lib":
        client.repositories.create(folder + name)
    return folder


@pytest.fixture
def new():
    return unique("new") + "/"


@pytest.fixture
def before_entries(api, monkeypatch):
    """Calls a function in a thread with each of a move's commands, before it is proposed."""
    core, lock = api.under_test.edge.base.core, asyncio.Lock()
    propose, hooks = core.propose, []

    async def hooked(group, command, *arguments, **named):
        is_step = command.change_access.HasField("only_if") or command.HasField("rename_path")
        if not (is_step and hooks):
            return await propose(group, command, *arguments, **named)
        async with lock:
            await asyncio.to_thread(hooks[-1], command)
            return await propose(group, command, *arguments, **named)

    monkeypatch.setattr(core, "propose", hooked)
    return hooks.append


def once(condition, action):
    todo = [action]
    return lambda command: todo and condition(command) and todo.pop()()


def is_rename(command):
    return command.HasField("rename_path")


def enters(stage):
    def condition(command):
        policy = command.change_access.set_policy
        return policy.kind == "folder move" and FolderMove.FromString(policy.record).stage == stage

    return condition


def removes_grant(command):
    grant = command.change_access.set_grant
    return grant.subject and not grant.role


def fail():
    raise StorageFull("the disk is full", unchanged=True)


@pytest.fixture
def halfway(client, old, new, before_entries, monkeypatch):
    """Returns a function that moves `old` until only `app` has left it."""
    monkeypatch.setattr(folder_moves, "_AT_ONCE", 1)
    monkeypatch.setattr(folder_moves, "_BOTH_HALVES_S", 0)

    def move(target=new, **options):
        before_entries(once(lambda command: command.rename_path.path == f"{old}sub/lib", fail))
        with pytest.raises(errors.ApiError, match=f"'{old}sub/lib' has not moved"):
            client.repositories.rename(old, target, **options)

    return move


def paths(client, folder):
    return [one.path.removeprefix(folder) for one in client.repositories.list(folder)]


def rules(client, folder):
    return [one for one in client.rules.list(folder) if one.path.startswith(folder)]


def grants(api, folder):
    edge = api.under_test.edge
    rows = edge.replica.directory.many_rows(access.grants_below, folder, "", ("", ""), -1)
    found = api.under_test.do(rows)
    return {(row.subject, path.removeprefix(folder), row.role) for row, path in found}


def as_user(endpoint, user):
    return quorepo.Client(endpoint, token=user.token)


def test_folder_moves_with_its_settings(api, client, old, new):
    user = add_user(api, "write", old)
    assert push_tag(api, f"{old}app")[0]
    client.access.grant(user.user, "none", f"{old}sub/")
    client.rules.set(old, "*", pushers=["boss"], max_repositories=1)  # already exceeded
    client.rules.set(f"{old}sub/", "main", no_force=True)
    client.callbacks.set(f"{old}sub/", UNCALLED, secret=SECRET)
    binding = bind(api, f"{old}app", "other/")
    before, request_id = grants(api, old), str(uuid.uuid4())

    planned = client.repositories.rename(old, new, dry_run=True)
    assert planned.settings == ("1 binding", "1 callback", "2 grants", "2 rules")
    assert (planned.repository_count, paths(client, new), rules(client, new)) == (2, [], [])

    for _retry in range(2):
        moved = client.repositories.rename(old, new, request_id=request_id)
        assert (moved.path, moved.repository_count) == (new, 2)
    assert paths(client, new) == ["app", "sub/lib"]
    assert grants(api, new) == before
    assert [rule.path for rule in rules(client, new)] == [new, f"{new}sub/"]
    assert binding() == [f"{new}app", "other/"]
    [callback] = callbacks_on(api.under_test.edge.replica.directory, (f"{new}sub/",))
    assert (callback.scope, callback.secret) == (f"{new}sub/", SECRET)
    assert (paths(client, old), grants(api, old)) == ([], {(user.user, "sub/", "none")})
    with pytest.raises(errors.NotFound):
        client.repositories.rename(unique("unused") + "/", unique("third") + "/")


def test_move_interrupted_at_any_step_keeps_protections_and_can_be_finished(
    api, client, endpoint, old, before_entries, monkeypatch
):
    monkeypatch.setattr(folder_moves, "_AT_ONCE", 1)
    team, new = unique("team") + "/", unique("new") + "/"
    new = team + new
    lead, user = add_user(api, "admin", team), add_user(api, "write", "/")
    client.access.grant(lead.user, "admin", old)  # the move removes this one
    client.access.grant(user.user, "none", f"{old}sub/")
    client.rules.set(old, "*", pushers=["boss"])
    ids = [one.repository_id for one in client.repositories.list(old)]

    steps = itertools.count(1)
    before_entries(lambda _: next(steps) % 2 or fail())
    with as_user(endpoint, lead) as leads:
        for failures in itertools.count():
            try:
                leads.repositories.rename(old, new)
                break
            except errors.ApiError as error:
                failure = error
            assert (failure.reason, failure.conclusion) == ("MOVE_UNFINISHED", "unknown")
            assert "nothing was changed" not in str(failure)
            assert failures < 30
            app, lib = (api.under_test.edge.replica.directory.paths_of(key)[0] for key in ids)
            assert not push_tag(api, app, user.token)[0]
            assert not can_fetch(api, lib, user.token)

    assert failures > 8
    assert paths(client, new) == ["app", "sub/lib"]
    assert grants(api, old) == {(user.user, "sub/", "none")}


def test_concurrent_attempts_finish_one_move(api, client, old, new, monkeypatch):
    monkeypatch.setattr(folder_moves, "_AT_ONCE", 1)
    for number in range(4):
        add_user(api, "read", f"{old}{number}/")
        client.rules.set(f"{old}{number}/", "main", no_force=True)
    before, request_id = grants(api, old), str(uuid.uuid4())

    def move(_attempt):
        return client.repositories.rename(old, new, request_id=request_id).repository_count

    with ThreadPoolExecutor() as pool:
        assert list(pool.map(move, range(3))) == [2] * 3
    assert (grants(api, new), len(rules(client, new))) == (before, 4)
    assert not grants(api, old)


def test_command_reports_the_plan_and_an_unfinished_move(endpoint, old, new, before_entries):
    def run(*options):
        environment = {"QUOREPO_ENDPOINT": endpoint, "QUOREPO_TOKEN": TOKEN}
        return CliRunner().invoke(rename, [old, new, *options], env=environment)

    assert f"would rename {old} to {new}, with 2 repositories" in run("--dry-run").output
    before_entries(once(is_rename, fail))
    assert run().exit_code == 7
    assert run().output == f"renamed {old} to {new}, with 2 repositories\n"


def test_interrupted_rename_command_tells_the_user_to_run_it_again(endpoint, old, new, monkeypatch):
    monkeypatch.setattr(Repositories, "rename", Mock(side_effect=KeyboardInterrupt))
    environment = {"QUOREPO_ENDPOINT": endpoint, "QUOREPO_TOKEN": TOKEN}
    assert "repeat this command" in CliRunner().invoke(rename, [old, new], env=environment).stderr


def test_repository_created_during_the_move_is_moved_too(client, old, new, before_entries):
    client.rules.set(old, "main", no_force=True)
    create = lambda: client.repositories.create(f"{old}a-late")  # noqa: E731
    before_entries(once(enters(FolderMove.STAGE_CLEARING), create))
    assert client.repositories.rename(old, new).repository_count == 3
    assert not paths(client, old)


def ends(command):
    policy = command.change_access.set_policy
    return policy.kind == "folder move" and not policy.record


@pytest.mark.parametrize("moment", [removes_grant, ends])
def test_repository_created_while_old_grants_are_removed_is_moved_too(
    api, client, endpoint, old, new, before_entries, moment
):
    add_user(api, "read", old)
    creator = add_user(api, "write", old if moment is removes_grant else "/")
    with as_user(endpoint, creator) as own:
        before_entries(once(moment, lambda: own.repositories.create(f"{old}late")))
        assert client.repositories.rename(old, new).repository_count == 3
    assert client.access.check(creator.user, f"{new}late").role == "admin"
    assert not any([paths(client, old), grants(api, old)])


def test_unmovable_repository_created_mid_move_is_reported_and_stays_writable(
    api, client, endpoint, old, new, before_entries
):
    creator = add_user(api, "write", old)
    with as_user(endpoint, creator) as own:
        create = lambda: own.repositories.create(f"{old}late", expires_in_s=3600)  # noqa: E731
        before_entries(once(removes_grant, create))
        with pytest.raises(errors.ApiError, match=f"'{old}late' has not moved") as stopped:
            client.repositories.rename(old, new)
    assert stopped.value.reason == "MOVE_UNFINISHED"
    assert push_tag(api, f"{old}late", creator.token)[0]
    assert client.repositories.rename(old, new, keep_expiry=True).repository_count == 3


def test_admin_of_only_the_target_cannot_move_a_repository_created_mid_move(
    api, client, endpoint, old, new, before_entries
):
    lead = add_user(api, "admin", old)
    before_entries(once(ends, fail))
    with pytest.raises(errors.ApiError):
        client.repositories.rename(old, new)
    client.repositories.create(f"{old}others")
    with as_user(endpoint, lead) as leads, pytest.raises(errors.ApiError) as stopped:
        leads.repositories.rename(old, new)
    assert "others" not in str(stopped.value)
    assert paths(client, old) == ["others"]


@pytest.mark.parametrize("step", ["reserve_path", "creator's grant"])
def test_creation_that_races_a_folder_move_does_not_lock_out_the_creator(
    api, client, endpoint, old, new, monkeypatch, step
):
    creator, edge = add_user(api, "write", old), api.under_test.edge
    move = once(bool, lambda: client.repositories.rename(old, new))
    owner, name = edge.base.core, "propose"
    if step != "reserve_path":
        owner, name = edge.access.access_changes, "make_creator_admin"
    real = getattr(owner, name)

    async def late(*arguments, **named):
        if name != "propose" or arguments[1].HasField(step):
            await asyncio.to_thread(move, True)
        return await real(*arguments, **named)

    monkeypatch.setattr(owner, name, late)
    with as_user(endpoint, creator) as own, contextlib.suppress(errors.PermissionDenied):
        own.repositories.create(f"{old}late")

    assert paths(client, old) == []
    if step != "reserve_path":
        assert client.access.check(creator.user, f"{new}late").role == "admin"


def test_import_is_refused_if_its_folder_moves_just_before_its_final_rename(
    api, client, old, new, work, tmp_path, monkeypatch
):
    importer, core = add_user(api, "write", old), api.under_test.edge.base.core
    move = once(bool, lambda: client.repositories.rename(old, new))
    propose = core.propose

    async def late(group, command, *arguments, **named):
        if command.rename_path.new_path == f"{old}late":
            await asyncio.to_thread(move, True)
        return await propose(group, command, *arguments, **named)

    monkeypatch.setattr(core, "propose", late)
    # An import that needs several log entries is filled at a temporary path.
    monkeypatch.setattr(EntryLimit, "parts", lambda _, changes: [[one] for one in changes])
    work.commit("first")
    work.git("tag", "v1")
    bare_clone(work.path, tmp_path / "served" / "app.git")

    with backend(tmp_path / "served") as source:
        request = ImportRepositoryRequest(path=f"{old}late", url=source.url("app.git"))
        operation = api.call(api.imports.ImportRepository, request, importer.token).operation
        operation = end_of(api, operation)

    assert paths(client, new) == ["app", "sub/lib"]
    assert paths(client, old) == paths(client, ".importing/") == []
    assert operation.error_reason == "PERMISSION_DENIED"


def test_import_that_ends_after_its_folder_moved_keeps_the_old_folders_restrictions(
    api, client, work, tmp_path
):
    top = unique("top") + "/"
    old, new = f"{top}secret/", f"{top}private/"
    lowered, ruled, asked = (add_user(api, "write", top) for _ in range(3))
    admitted = add_user(api, "write", old)
    client.access.grant("@anyone", "read", top)
    client.access.grant("@anyone", "none", old)
    client.access.grant(lowered.user, "read", old)
    client.rules.set(old, "*", pushers=["admin", lowered.user, asked.user, admitted.user])
    work.commit("first")
    bare_clone(work.path, tmp_path / "served" / "app.git")

    with serving_hook() as hook, backend(tmp_path / "served") as source:
        hook.answer = lambda question: NO if question["user"] == asked.user else YES
        client.callbacks.set(old, hook.url, secret=HOOK_SECRET, fail_open=True)
        has_begun, proceed = hanging(source)
        operation = begin(api, f"{old}app", source.url("app.git"))
        assert has_begun.wait(60)
        [warning] = client.repositories.rename(old, new).warnings
        assert "keeps its rules" in warning
        proceed.set()
        end_of(api, operation)

        assert can_fetch(api, f"{old}app", lowered.token)
        assert not any(can_fetch(api, f"{old}app", token) for token in ("", admitted.token))
        assert not any(push_tag(api, f"{old}app", one.token)[0] for one in (lowered, ruled, asked))
    assert not push_tag(api, f"{old}app", asked.token)[0]  # the callback is down


def test_old_folder_keeps_only_grants_that_restrict_an_inherited_role(api, client, old, new):
    outer, inner = add_user(api, "write", "/"), add_user(api, "write", old)
    for user in outer, inner:
        client.access.grant(user.user, "read", f"{old}sub/")
    client.callbacks.set(old, UNCALLED, secret=SECRET, authenticates=True)
    client.repositories.rename(old, new)
    assert grants(api, old) == {(outer.user, "sub/", "read")}
    assert [one.authenticates for one in client.callbacks.list(old)] == [False]

    assert client.repositories.rename(new, old).repository_count == 2
    assert [one.authenticates for one in client.callbacks.list(old)] == [True]
    client.callbacks.remove(old)


def test_folder_moved_back_keeps_the_settings_changed_since_its_first_move(api, client, old, new):
    lifted, excluded = add_user(api, "read", "/"), add_user(api, "read", "/")
    for user in lifted, excluded:
        client.access.grant(user.user, "none", old)
    client.rules.set(old, "main", no_force=True)
    client.repositories.create(f"{old}gone")
    client.repositories.delete(f"{old}gone")
    client.repositories.rename(old, new, allow_losses=True)
    client.rules.set(new, "main", no_force=True, no_delete=True)
    client.repositories.rename(new, old)
    assert [rule.no_delete for rule in rules(client, old)] == [True]

    client.access.revoke(lifted.user, old)
    client.repositories.create(f"{new}late")
    with pytest.raises(errors.ApiError, match=f"{lifted.user} .* ends; .*late' gets the folder"):
        client.repositories.rename(old, new, allow_losses=True)
    client.repositories.rename(old, new, allow_losses=True, allow_weaker=True)
    assert grants(api, new) == {(excluded.user, "", "none")}


def test_repeated_move_says_that_the_folder_has_moved(client, old, new):
    client.rules.set(old, "main", no_force=True)
    client.repositories.rename(old, new)
    with pytest.raises(errors.NotFound, match=f"has already moved to '{new}'"):
        client.repositories.rename(old, new)


def test_moving_back_cannot_replace_a_limit_set_by_a_higher_admin(api, client, endpoint, old):
    source, target = f"{old}sub/", f"{old}other/"
    with as_user(endpoint, add_user(api, "admin", old)) as tenant:
        tenant.repositories.rename(source, target)
        client.rules.set(source, "*", max_repositories=5)
        with pytest.raises(errors.PermissionDenied, match="only an admin of '/'"):
            tenant.repositories.rename(target, source, allow_weaker=True)


def test_setting_whose_new_path_would_be_too_long_refuses_the_move(api, client, old):
    add_user(api, "read", old + "/".join(["x" * 200] * 5) + "/")
    with pytest.raises(errors.InvalidArgument, match="at most 1024"):
        client.repositories.rename(old, unique("n" * 40) + "/")


def test_interrupted_move_can_be_reversed_at_every_step(
    api, client, old, new, before_entries, monkeypatch
):
    monkeypatch.setattr(folder_moves, "_AT_ONCE", 1)
    user, target = add_user(api, "write", old), f"{new}in/"
    client.access.grant(user.user, "none", f"{old}sub/")
    client.rules.set(old, "main", no_force=True)
    hook = client.webhooks.add(old, UNCALLED, secret=SECRET)
    binding, before = bind(api, f"{old}app"), grants(api, old)

    for failing in itertools.count(1):
        steps = itertools.count()
        before_entries(lambda _, steps=steps, failing=failing: next(steps) == failing and fail())
        with contextlib.suppress(errors.ApiError):
            client.repositories.rename(old, target)
            break
        client.repositories.rename(target, old)

        assert (paths(client, old), grants(api, old)) == (["app", "sub/lib"], before)
        assert grants(api, target) <= {(user.user, "sub/", "none")}
        assert (binding(), [one.id for one in client.webhooks.list(old)]) == (
            [f"{old}app"],
            [hook.id],
        )
    assert failing > 8
    client.webhooks.remove(target, hook.id)


def test_reversing_a_move_needs_allow_weaker_only_for_repos_created_at_the_target(
    client, old, new, halfway
):
    client.rules.set(new, "main", no_force=True)
    halfway(f"{new}in/")
    client.repositories.create(f"{new}in/own")
    with pytest.raises(errors.ApiError, match="--allow-weaker"):
        client.repositories.rename(f"{new}in/", old)

    client.repositories.rename(f"{new}in/own", f"{new}own")
    assert client.repositories.rename(f"{new}in/", old).repository_count == 2
    assert client.repositories.rename(old, unique("third") + "/").repository_count == 2


def test_move_request_fails_if_the_move_is_reversed_concurrently(
    api, client, old, new, monkeypatch
):
    core, turn = (
        api.under_test.edge.base.core,
        once(bool, lambda: client.repositories.rename(new, old)),
    )
    propose = core.propose

    async def overtaken(group, command, *arguments, **named):
        if enters(FolderMove.STAGE_MOVING)(command):
            await asyncio.to_thread(turn, True)
        return await propose(group, command, *arguments, **named)

    monkeypatch.setattr(core, "propose", overtaken)
    with pytest.raises(errors.ApiError, match=r"turned the move .* around"):
        client.repositories.rename(old, new)
    assert paths(client, old) == ["app", "sub/lib"]


def test_reversing_an_unfinished_move_requires_the_upgraded_cluster_level(tmp_path):
    with (
        starting_at(BASE_LEVEL),
        serving_api(tmp_path / "data", callbacks=OPEN) as api,
        quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client,
        serving_hook() as hook,
    ):
        hook.answer = lambda asked: NO
        client.repositories.create("old/app")
        client.callbacks.set("old/app", hook.url, secret=HOOK_SECRET, renames=True)
        with pytest.raises(errors.ApiError, match="is unfinished"):
            client.repositories.rename("old/", "new/")
        with pytest.raises(errors.ApiError) as refused:
            client.repositories.rename("new/", "old/")
        assert refused.value.metadata["needs_level"] == "18"

        raise_level(api.under_test)
        assert client.repositories.rename("new/", "old/").repository_count == 1


def test_health_reports_a_stalled_move_and_shows_its_paths_only_to_admins(
    api, client, endpoint, old, new, halfway, monkeypatch
):
    def stalled(caller):
        problems = assess(caller.call(GetStatusRequest(this_node_only=True))).problems
        return [one.what for one in problems if one.kind == "move_stalled"]

    halfway()
    assert not stalled(client)

    monkeypatch.setattr(cluster_status, "_STALLED_S", -60)
    assert f"{old} {new}" in str(stalled(client))
    with as_user(endpoint, add_user(api, "read", "/")) as reader:
        assert stalled(reader)
        assert old not in str(stalled(reader))
    client.repositories.rename(old, new)
    assert old not in str(stalled(client))


TAKING_AWAY = {
    "revoke": lambda client, user, half: client.access.revoke(user, half),
    "below": lambda client, user, half: client.access.revoke(user, half, all_below=True),
    "lower": lambda client, user, half: client.access.grant(user, "read", half),
    "none": lambda client, user, half: client.access.grant(user, "none", half),
    "rule": lambda client, _, half: client.rules.set(half, "refs/tags/*", pushers=["admin"]),
    "stricter rule": lambda client, _, half: client.rules.set(
        half, "*", protected_files=["/a", "/b"], pushers=["admin"]
    ),
}


@pytest.mark.parametrize("half", ["old", "new"])
@pytest.mark.parametrize("name", TAKING_AWAY)
def test_restriction_added_mid_move_applies_to_both_the_old_and_the_new_folder(
    api, client, old, new, halfway, name, half
):
    user = add_user(api, "write", old)
    if name == "stricter rule":
        client.rules.set(
            old, "*", protected_files=["/a"], file_editors=[], pushers=["admin", user.user]
        )
    halfway()
    assert client.access.check(user.user, f"{new}app").role == "write"

    TAKING_AWAY[name](client, user.user, old if half == "old" else new)

    assert not any(push_tag(api, path, user.token)[0] for path in (f"{new}app", f"{old}sub/lib"))
    assert client.repositories.rename(old, new).repository_count == 2


def test_recursive_revocation_mid_move_covers_the_target_but_not_its_parents(
    api, client, old, new, before_entries
):
    user = add_user(api, "write", f"{old}sub/")
    client.access.grant(user.user, "admin", f"{old}sub/lib")
    for folder in old, new, f"{new}other/":
        client.access.grant(user.user, "read", folder)
    before_entries(once(ends, fail))
    with pytest.raises(errors.ApiError):
        client.repositories.rename(f"{old}sub/", f"{new}sub/")

    assert client.access.revoke(user.user, old, all_below=True).revoked_count == 3
    assert grants(api, new) == {(user.user, "", "read"), (user.user, "other/", "read")}
    client.repositories.rename(f"{old}sub/", f"{new}sub/", allow_weaker=True)


def test_grant_can_be_revoked_by_its_old_path_until_the_move_ends(
    api, client, old, new, before_entries
):
    user = add_user(api, "write", old)
    before_entries(once(ends, lambda: client.access.revoke(user.user, old)))
    client.repositories.rename(old, new)
    assert not grants(api, new)


def test_revocation_mid_move_does_not_raise_the_users_role_in_the_new_folder(
    api, client, old, new, halfway
):
    user = add_user(api, "write", new)
    client.access.grant(user.user, "read", old)
    halfway(f"{new}in/")
    client.access.revoke(user.user, old)
    assert not can_fetch(api, f"{new}in/app", user.token)


def test_grant_revoked_while_being_copied_is_removed_from_the_new_folder(
    api, client, old, new, before_entries
):
    user = add_user(api, "read", old)
    copies = lambda command: command.change_access.set_grant.subject == user.user  # noqa: E731
    before_entries(once(copies, lambda: client.access.revoke(user.user, old)))
    client.repositories.rename(old, new)
    assert not grants(api, new)


WIDENING = {
    "lifted none": lambda client, user, old: client.access.revoke(user, f"{old}sub/"),
    "revoked lower role": lambda client, user, old: client.access.revoke(user, old),
    "higher role": lambda client, user, old: client.access.grant(user, "admin", old),
    "removed rule": lambda client, _, old: client.rules.remove(old, "main"),
    "weaker rule": lambda client, _, old: client.rules.set(
        old, "main", no_delete=True, replace=True
    ),
    "callback": lambda client, _, old: client.callbacks.set(old, UNCALLED, secret=SECRET),
}


@pytest.mark.parametrize("name", WIDENING)
def test_access_widened_in_the_old_folder_mid_move_is_not_copied_and_blocks_the_move(
    api, client, old, new, halfway, name
):
    user = add_user(api, "write", "/")
    client.access.grant(user.user, "read", old)
    client.access.grant(user.user, "none", f"{old}sub/")
    client.rules.set(old, "main", no_force=True)
    halfway()
    before = grants(api, new), rules(client, new), list(client.callbacks.list(new))

    WIDENING[name](client, user.user, old)

    assert (grants(api, new), rules(client, new), list(client.callbacks.list(new))) == before
    with pytest.raises(errors.ApiError, match="only one of the folders has"):
        client.repositories.rename(old, new, allow_weaker=True, allow_losses=True)


def test_revocation_by_an_older_node_in_only_one_folder_blocks_the_move(
    api, client, old, new, halfway
):
    user = add_user(api, "read", old)
    halfway()
    change(api, set_grant=SetGrant(subject=user.user, scope=old))
    with pytest.raises(errors.ApiError, match=f"only one of the folders has .*{user.user}"):
        client.repositories.rename(old, new)
    with pytest.raises(errors.ApiError, match="is unfinished"):
        client.repositories.rename(f"{new}sub/", unique("third") + "/")

    client.access.revoke(user.user, old)
    assert client.repositories.rename(old, new).repository_count == 2
    assert not grants(api, new)


def test_move_to_a_folder_in_use_or_nested_with_the_source_is_refused(api, client, old):
    with_rule, with_grant, with_deleted, with_one = (unique("used") + "/" for _ in range(4))
    client.rules.set(f"{with_rule}sub/", "main", no_force=True)
    add_user(api, "read", with_grant)
    for folder in with_deleted, with_one:
        client.repositories.create(f"{folder}x")
    client.repositories.delete(f"{with_deleted}x")

    for target in with_rule, with_grant, with_deleted, with_one:
        with pytest.raises(errors.AlreadyExists):
            client.repositories.rename(old, target, allow_weaker=True, allow_losses=True)
    for source, target in (old, f"{old}in/"), (f"{old}sub/", old), ("/", old), (old, ".importing/"):
        with pytest.raises(errors.InvalidArgument):
            client.repositories.rename(source, target)


def test_move_to_a_folder_that_has_a_webhook_is_refused(client, old, new):
    with receiving() as receiver:
        hook = client.webhooks.add(new, receiver.url, secret=SECRET)
        with pytest.raises(errors.AlreadyExists, match="it has webhook"):
            client.repositories.rename(old, new, allow_weaker=True, allow_losses=True)
        client.webhooks.remove(new, hook.id)


def test_move_to_a_less_protected_parent_requires_allow_weaker(api, client, old, new):
    source, target = f"{old}sub/", f"{new}sub/"
    user, excluded = add_user(api, "read", new), add_user(api, "read", "/")
    client.access.grant(excluded.user, "none", old)
    client.rules.set(old, "main", no_force=True, pushers=["a", "b"])
    client.rules.set(new, "main", no_force=True, pushers=["a"])
    client.rules.set(old, "release/*", no_delete=True)
    bind(api, new)

    for dry_run in True, False:
        with pytest.raises(errors.ApiError) as refused:
            client.repositories.rename(source, target, dry_run=dry_run, allow_losses=True)
        for named in user.user, excluded.user, "'release/*'", "binding", "nothing was changed":
            assert named in str(refused.value)
        assert "'main'" not in str(refused.value)
    assert len(client.repositories.rename(source, target, allow_weaker=True).warnings) == 4


def test_new_parents_rules_and_quota_refuse_before_anything_moves(api, client, old, new):
    assert push_tag(api, f"{old}sub/lib")[0]
    for limit in {"max_repositories": 1}, {"max_total_bytes": 1}, {"pushers": ["boss"]}:
        client.rules.set(new, "*", replace=True, **limit)
        with pytest.raises(errors.PermissionDenied):
            client.repositories.rename(old, f"{new}in/")
    assert paths(client, old) == ["app", "sub/lib"]


def test_tenant_cannot_move_a_limit_or_binding_set_by_a_higher_admin(
    api, client, endpoint, old, new
):
    user = add_user(api, "write", old)
    with as_user(endpoint, user) as tenant:
        for folder in old, new:
            with pytest.raises(errors.PermissionDenied):
                tenant.repositories.rename(old, f"{new}in/")
            client.access.grant(user.user, "admin", folder)

        client.rules.set(old, "*", max_total_bytes=10**9)
        with pytest.raises(errors.PermissionDenied, match="only an admin of '/'"):
            tenant.repositories.rename(old, f"{new}in/")
        client.rules.remove(old, "*")

        binding = bind(api, old)
        for path in old, f"{old}app":
            tenant.rules.set(path, "*", max_file_bytes=10**6)
        with pytest.raises(errors.ApiError, match="--allow-losses"):
            tenant.repositories.rename(old, f"{new}in/")
        tenant.repositories.rename(old, f"{new}in/", allow_losses=True)
    assert binding() == [old]
    assert [rule.set_from for rule in rules(client, new)] == [f"{new}in/"] * 2


def test_deleted_repository_keeps_its_protection(api, client, old, new):
    user = add_user(api, "read", "/")
    client.access.grant(user.user, "none", old)
    deleted = client.repositories.delete(f"{old}app")
    with pytest.raises(errors.ApiError, match="--allow-losses"):
        client.repositories.rename(old, new)

    assert f"{old}app" in str(client.repositories.rename(old, new, allow_losses=True).warnings)
    client.repositories.undelete(deleted.repository_id)
    assert not can_fetch(api, f"{old}app", user.token)


def test_move_does_not_warn_of_the_deleted_temporary_repository_of_a_refused_restore(
    client, old, new
):
    unfinished = f"{old}.restoring-{'a' * 12}-{'b' * 12}"
    client.repositories.create(unfinished)
    client.repositories.delete(unfinished)
    assert not client.repositories.rename(old, new).warnings


def test_move_that_would_stop_a_webhook_of_a_non_admin_owner_is_refused(
    api, client, endpoint, old, new
):
    with as_user(endpoint, add_user(api, "admin", old)) as owner:
        hook = owner.webhooks.add(f"{old}sub/", UNCALLED, secret=SECRET)
    with pytest.raises(errors.ApiError, match=r"webhook .* stops"):
        client.repositories.rename(f"{old}sub/", new)
    client.repositories.rename(f"{old}sub/", f"{old}other/")
    client.webhooks.remove(f"{old}other/", hook.id)


def test_mirrored_folder_does_not_move(client, old, new):
    client.mirrors.add(f"{old}cache/", UNCALLED + "/", "pull", folder=MirrorFolder())
    with pytest.raises(errors.ApiError, match="is a mirrored folder"):
        client.repositories.rename(old, new, allow_weaker=True, allow_losses=True)
    with pytest.raises(errors.ApiError, match="is a mirrored folder"):
        client.repositories.rename(f"{old}sub/", f"{old}cache/sub/")


@pytest.mark.parametrize("is_sending", [True, False])
def test_webhook_gets_each_event_once(
    api, client, old, new, before_entries, monkeypatch, is_sending
):
    for name in ("_SAVE_S", "_LEAD_S"):
        monkeypatch.setattr(dispatch, name, 0.05)
    monkeypatch.setattr(outbox, "_PAUSE_MAX_S", 0.1)
    edge = api.under_test

    def push(path):
        assert push_tag(api, path)[0]

    with receiving() as receiver:
        hook = client.webhooks.add(old, receiver.url, secret=SECRET, events=["push", "repository"])
        receiver.status = lambda _: 503
        push(f"{old}app")
        before_entries(once(is_rename, lambda: push(f"{old}app")))
        with edge.running(edge.edge.webhooks.dispatch.job()):
            [failed, *_] = receiver.wait(1, 503)
            if is_sending:
                client.repositories.rename(old, new)
                receiver.settle()
                receiver.status = lambda _: 202
                receiver.wait(4)
                finished = lambda: [one.state for one in client.webhooks.deliveries(new)]  # noqa: E731
                eventually(lambda: finished() == ["delivered"] * 4)
        if not is_sending:
            client.repositories.rename(old, new)
        receiver.settle()
        receiver.status = lambda _: 202

        client.webhooks.add(new, "", replaces=hook.id)
        client.repositories.create(f"{old}stranger")
        client.repositories.rename(f"{new}app", f"{new}last")
        with edge.running(edge.edge.webhooks.dispatch.job()):
            taken = receiver.wait(5)
            eventually(lambda: len(client.webhooks.deliveries(new)) >= 5)
        client.webhooks.remove(new, hook.id)

    assert len({one.id for one in taken}) == len(receiver.wait(5)) == 5
    assert failed.id in {one.id for one in taken}
    assert all(one.is_signed_with(SECRET) and b"stranger" not in one.content for one in taken)
    assert not list(client.webhooks.list(old))


def test_webhook_moved_and_removed_between_two_config_reloads_stops(api, client, old, new):
    edge, routings = api.under_test.edge, []
    hook = client.webhooks.add(old, UNCALLED, secret=SECRET)

    async def load():
        if not routings:
            stream = await edge.webhooks.pages.stream()
            parts = (
                edge.webhooks.deliverer,
                edge.replica.directory,
                edge.webhooks.pages,
                None,
                edge.replica.states,
            )
            routings.append(Routing(*parts, None, stream, None))
        await routings[0]._load_changes()
        return [key for key in routings[0].outboxes if hook.id in key]

    assert api.under_test.do(load()) == [(old, hook.id)]
    client.repositories.rename(old, new)
    client.webhooks.remove(new, hook.id)
    assert api.under_test.do(load()) == []


def test_folder_rename_missing_a_trailing_slash_fails_with_a_hint_to_add_it(client, old, new):
    for paths in (old, new[:-1]), (old[:-1], new[:-1]):
        with pytest.raises(errors.NotFound, match="end both paths with a slash"):
            client.repositories.rename(*paths)


def test_dry_run_also_refuses_a_rename_onto_another_repositorys_former_path(
    api, client, endpoint, old, new
):
    client.repositories.rename(f"{old}app", f"{new}app")
    with as_user(endpoint, add_user(api, "write", old)) as writer:
        writer.repositories.create(f"{old}mine")
        for dry_run in True, False:
            with pytest.raises(errors.PermissionDenied):
                writer.repositories.rename(f"{old}mine", f"{old}app", dry_run=dry_run)


def test_clones_keep_working_after_a_move_and_it_can_be_reversed(api, client, old, new):
    user = add_user(api, "read", old)
    client.repositories.rename(old, new)
    assert can_fetch(api, f"{old}app", user.token)
    assert client.repositories.rename(new, old).repository_count == 2


def test_move_onto_the_former_path_of_another_repository_requires_allow_losses(client, old, new):
    client.repositories.create(f"{new}app")
    client.repositories.rename(new, unique("third") + "/")
    for dry_run in True, False:
        with pytest.raises(errors.ApiError, match=f"clones of '{new}app'.*--allow-losses"):
            client.repositories.rename(old, new, dry_run=dry_run)

    [warning] = client.repositories.rename(old, new, allow_losses=True).warnings
    assert f"clones of '{new}app'" in warning


def test_access_history_records_the_move_under_the_new_folder(api, client, old, new):
    client.repositories.rename(old, new)
    query = "SELECT subject, scope, detail FROM access_history WHERE action = 'folder move set'"
    rows = api.under_test.edge.replica.directory.many_rows(
        lambda state: state.execute(query).fetchall()
    )
    assert (old, new, "clearing") in map(tuple, api.under_test.do(rows))


def test_trailing_slash_renames_a_repository_if_no_such_folder_exists(client, old):
    assert client.repositories.rename(f"{old}app/", f"{old}other/").path == f"{old}other"


def test_dry_run_of_a_repository_rename_gives_the_same_errors_and_warnings(api, client, old, new):
    user = add_user(api, "read", new)
    client.rules.set(old, "main", no_force=True)
    client.callbacks.set(old, UNCALLED, secret=SECRET, renames=True)
    with pytest.raises(errors.AlreadyExists):
        client.repositories.rename(f"{old}app", f"{old}sub/lib", dry_run=True)
    with pytest.raises(errors.NotFound):
        client.repositories.rename(f"{old}none", f"{old}app", dry_run=True)
    assert client.repositories.rename(f"{old}app", f"{old}b", dry_run=True).path == f"{old}b"

    client.callbacks.remove(old)
    planned = client.repositories.rename(f"{old}app", f"{new}app", dry_run=True, allow_weaker=True)
    assert user.user in planned.warnings[0]
    assert paths(client, new) == []
    assert client.repositories.rename(f"{old}app", f"{new}app", allow_weaker=True) == planned
