"""Rules hold for every call of the API that changes a ref or moves a repository."""

import asyncio
import os
import uuid

import pytest
from support import importing
from support.api.api_writes import all_methods, call_any, good_writes
from support.edge import TOKEN
from support.git import refs_of, through_the_api
from support.grpc_api import Refused
from support.http_backend import backend, bare_clone
from support.issuers import Platform
from support.load.operators import ADA
from support.maintenance import run_maintenance

import quorepo
from quorepo.errors import ApiError, PermissionDenied, ReferenceMismatch
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.writes.transaction_gate import REFUSED_BEFORE, Gate
from quorepo.types import FileAction, RefTransaction, RefUpdate

MAIN, OTHER = "refs/heads/main", "refs/heads/other"
RESTORING = f".restoring-{'a' * 12}-{'b' * 12}"


def denied(words):
    return pytest.raises(PermissionDenied, match=words)


def commit(client, path, branch, content, **named):
    actions = [FileAction("create", uuid.uuid4().hex, content)]
    return client.operations.commit_files(path, branch, actions, message="m", author=ADA, **named)


def test_every_ref_changing_call_is_refused_for_a_user_who_is_no_allowed_pusher(
    api, admin, app, work, push
):
    push("main:later")  # gives RestoreRefs a revision to undo
    admin.rules.set(app, "*", pushers="boss")
    before, requests = refs_of(api.under_test.url(app)), good_writes(app, work.head())
    methods = [
        method
        for method in all_methods()
        if method.containing_service.name in ("OperationService", "RefService")
        and "request_id" in method.input_type.fields_by_name
    ]
    assert len(methods) >= 12
    for method in methods:
        with pytest.raises(Refused, match=r"PERMISSION_DENIED.*by rule '\*'.*: only boss can push"):
            call_any(api, method, requests[method.name])
    with denied("prohibited"):
        commit(admin, app, "main", b"x")
    [outcome] = admin.refs.update_many([RefTransaction(app, [RefUpdate(OTHER, "", None)])])
    assert isinstance(outcome.error, PermissionDenied)
    bridge = through_the_api(api.under_test.edge.config.listen.grpc, TOKEN)
    assert "prohibited" in push(":other", url=f"ssh://127.0.0.1/{app}", environment=bridge)["other"]
    assert refs_of(api.under_test.url(app)) == before


def test_no_force_rule_refuses_non_fast_forwards_and_deletions(admin, app, work):
    admin.rules.set(app, "other", no_force=True)
    with denied("non-fast-forward"):
        admin.operations.rebase(app, "other", "main", committer=ADA)
    with denied("non-fast-forward"):
        admin.refs.update(app, [RefUpdate(OTHER, work.head(), None)])
    with denied("non-fast-forward"):
        commit(admin, app, "main", b"x", to_ref=OTHER, expected_oid=admin.refs.get(app, OTHER).oid)
    with denied("deletion"):
        admin.refs.delete(app, [OTHER])
    with pytest.raises(ReferenceMismatch):
        admin.refs.update(app, [RefUpdate(OTHER, work.head(), "1" * 40)])
    admin.operations.merge(app, "other", "main", author=ADA)


def test_file_and_push_size_limits_refuse_large_api_writes(admin, app):
    admin.rules.set(app, "main", max_file_bytes=1000)
    large = commit(admin, app, "other", bytes(1001)).commit_oid
    for change in (
        lambda: commit(admin, app, "main", bytes(1001)),
        lambda: commit(admin, app, "main", os.urandom(300_000)),
        lambda: admin.refs.update(app, [RefUpdate(MAIN, large, None)]),
        lambda: admin.operations.merge(app, "main", "other", author=ADA),
        lambda: admin.operations.merge(app, "main", "other", author=ADA, mode="squash"),
        lambda: admin.operations.cherry_pick(app, "main", large, committer=ADA),
        lambda: admin.operations.merge(app, "other", "main", author=ADA, to_ref=MAIN),
    ):
        with denied("over 1000"):
            change()
    admin.rules.set(app, "main", max_push_bytes=1000, replace=True)
    commit(admin, app, "main", b"small")
    with denied("push of"):
        commit(admin, app, "main", os.urandom(1000))


@pytest.mark.parametrize("rival_is_behind", [True, False])
def test_update_without_an_expected_value_is_checked_again_if_the_ref_moves(
    admin, app, after_job, rival_is_behind
):
    behind = commit(admin, app, "ahead", b"1", start="main").commit_oid
    ahead = commit(admin, app, "ahead", b"2").commit_oid
    rival = behind if rival_is_behind else commit(admin, app, "x", b"3", start="main").commit_oid
    admin.rules.set(app, "main", no_force=True)
    after_job("rules", lambda: admin.refs.update(app, [RefUpdate(MAIN, rival, None)]))
    updates, request_id = [RefUpdate(MAIN, ahead, None)], str(uuid.uuid4())
    if rival_is_behind:
        first = admin.refs.update(app, updates, request_id=request_id)
        admin.rules.remove(app, "main")
        assert admin.refs.update(app, updates, request_id=request_id) == first
    else:
        with denied("non-fast-forward"):
            admin.refs.update(app, updates)
    assert admin.refs.get(app, MAIN).oid == (ahead if rival_is_behind else rival)


def test_update_stale_at_the_rule_check_fails_even_if_the_ref_matches_later(
    admin, app, work, after_job
):
    """No rule has examined it, so it must not win when the ref gets its expected value."""
    behind = work.head()
    ahead = commit(admin, app, "ahead", b"1", start="main").commit_oid
    forward = RefUpdate(OTHER, commit(admin, app, "x", b"2", start="other").commit_oid, None)
    admin.rules.set(app, "*", no_force=True)
    after_job("rules", lambda: admin.refs.update(app, [RefUpdate(MAIN, ahead, None)]))

    with pytest.raises(ReferenceMismatch):
        admin.refs.update(app, [RefUpdate(MAIN, behind, ahead), forward])
    assert admin.refs.get(app, MAIN).oid == ahead


def test_commit_pruned_before_the_rule_check_is_refused_like_a_missing_commit(
    api, admin, app, monkeypatch
):
    gone = commit(admin, app, "gone", b"1", start="main").commit_oid
    admin.refs.delete(app, ["refs/heads/gone"])
    admin.rules.set(app, "main", no_force=True)
    admin.refs.delete(app, [OTHER])  # so that log time passes the first deletion
    check = Gate.check

    async def after_a_prune(gate, proposal):
        await asyncio.to_thread(run_maintenance, api, app, "prune", grace_s=0.0)
        return await check(gate, proposal)

    def refusal():
        with pytest.raises(ApiError) as refused:
            admin.refs.update(app, [RefUpdate(MAIN, gone, None)])
        return type(refused.value), str(refused.value)

    with monkeypatch.context() as patch:
        patch.setattr(Gate, "check", after_a_prune)
        overtaken = refusal()
    assert overtaken == refusal()


def test_batch_of_ref_updates_longer_than_the_worker_queue_passes_the_rule_check(admin, app, work):
    admin.rules.set(app, "*", max_file_bytes=1000)
    batch = [RefTransaction(app, [RefUpdate(f"refs/x/{n}", work.head(), "")]) for n in range(20)]
    assert [outcome.error for outcome in admin.refs.update_many(batch)] == [None] * 20


def test_retried_partial_update_keeps_its_refusal_after_the_rule_is_removed(admin, app, work):
    admin.rules.set(app, "other", no_delete=True)
    updates = [RefUpdate(OTHER, "", None), RefUpdate("refs/heads/new", work.head(), "")]
    named = {"allow_partial": True, "request_id": str(uuid.uuid4())}
    revision, results = admin.refs.update(app, updates, **named)
    why = f"deletion prohibited by rule 'other' on {app!r}"
    assert [(each.status, each.refusal) for each in results] == [("refused", why), ("ok", "")]
    admin.rules.remove(app, "other")
    again, results = admin.refs.update(app, updates, **named)
    assert again == revision
    verdicts = [(each.status, each.refusal) for each in results]
    assert verdicts == [("refused", REFUSED_BEFORE), ("ok", "")]


def test_retry_gets_its_original_result_despite_a_new_rule(admin, team, app):
    ids = [str(uuid.uuid4()) for _ in range(4)]

    def calls():
        return (
            admin.refs.delete(app, ["refs/tags/v1"], request_id=ids[0]),
            admin.refs.set_head(app, branch="other", request_id=ids[1]),
            admin.operations.create_branch(app, "new", "main", request_id=ids[2]),
            admin.repositories.fork(app, f"{team}forks/app", request_id=ids[3]),
        )

    first = calls()
    for path in (app, f"{team}forks/"):
        admin.rules.set(path, "*", pushers="boss")
    assert calls() == first


def test_only_writers_can_see_a_rules_allowed_pushers(api, admin, team, app, work, tmp_path):
    new, hidden = f"{team}strict/app", "by rule 'main' on '[^']*'; nothing was"
    admin.rules.set(f"{team}strict/", "main", pushers="boss")
    with denied("only boss can push"):
        admin.repositories.fork(app, new)
    platform = Platform(api, team.rstrip("/"))
    token = platform.token(operations=["read", "create"], repositories=[team])
    address = api.under_test.edge.config.listen.grpc
    with quorepo.Client(address, token=token) as creator, denied(hidden):
        creator.repositories.fork(app, new)
    work.git("bundle", "create", str(tmp_path / "bundle"), "--all")
    with denied(hidden):  # readers of the users file see the errors of all imports
        admin.imports.from_bundle(new, tmp_path / "bundle")


def test_moving_head_off_a_protected_branch_is_refused_as_that_branchs_rule_says(
    admin, writer, app, work
):
    admin.rules.set(app, "main", no_force=True, pushers="admin")
    with denied("by this user"):
        writer.refs.set_default_branch(app, "other")
    with denied("detaching"):
        admin.refs.set_head(app, oid=work.head())
    admin.refs.set_default_branch(app, "other")
    writer.refs.set_head(app, oid=work.head())
    writer.refs.set_default_branch(app, "main")


@pytest.mark.parametrize("branches", [0, 25], ids=["at once", "in parts"])
def test_import_is_checked_against_the_rules_of_its_target_path_not_its_temporary_one(
    api, admin, writer, team, work, tmp_path, branches
):
    work.commit("large", {"large": bytes(2000)})
    work.git("push", ".", *(f"main:b{n}" for n in range(branches)), "main:z")
    work.git("bundle", "create", str(tmp_path / "bundle"), "--all")
    admin.rules.set(f"{team}strict/", "z", max_file_bytes=1000)
    admin.rules.set(team, "main", no_force=True)
    with denied("over 1000"):
        writer.imports.from_bundle(f"{team}strict/app", tmp_path / "bundle")
    bare_clone(work.path, tmp_path / "served/app.git")
    with backend(tmp_path / "served") as source:
        assert "over 1000" in str(importing.failed(api, f"{team}strict/app", source.url("app.git")))
    assert not [each for each in admin.repositories.list() if each.path.startswith(".importing")]
    writer.imports.from_bundle(f"{team}app", tmp_path / "bundle")


@pytest.mark.parametrize("way", ["fork", "rename"])
def test_repository_forked_or_moved_into_a_folder_is_checked_against_its_rules(
    admin, team, app, after_job, way
):
    arrive, strict = getattr(admin.repositories, way), f"{team}strict/"
    admin.rules.set(strict, "main", pushers="boss")
    with denied("by this user"):
        arrive(app, f"{strict}app")
    admin.rules.set(strict, "main", max_file_bytes=1000, replace=True)
    after_job("rules", lambda: commit(admin, app, "main", bytes(1001)))
    with denied("over 1000"):
        arrive(app, f"{strict}app")
    admin.rules.set(strict, "main", max_file_bytes=1001)
    admin.rules.set(team, "*", max_file_bytes=1, pushers="boss")  # the source is under it too
    arrive(app, f"{strict}app")


@pytest.mark.parametrize("way", ["fork", "rename"])
def test_detached_head_of_a_forked_or_moved_repository_is_checked(admin, team, app, way):
    large = commit(admin, app, "other", bytes(1001)).commit_oid
    admin.refs.set_head(app, oid=large)
    admin.refs.delete(app, [OTHER])
    admin.rules.set(f"{team}strict/", "*", max_file_bytes=1000)
    with denied("'HEAD'.*over 1000"):
        getattr(admin.repositories, way)(app, f"{team}strict/app")


def test_creator_cannot_escape_a_folders_rules_by_rename_or_deletion(admin, writer, user, team):
    strict = f"{team}strict/"
    admin.rules.set(strict, "main", no_force=True)
    writer.repositories.create(f"{strict}a")
    admin.repositories.rename(f"{strict}a", f"{strict}b")
    for change in (
        lambda: writer.repositories.rename(f"{strict}b", f"{strict}aside"),
        lambda: writer.repositories.rename(f"{strict}b", strict + RESTORING),
        lambda: writer.rules.remove(strict, "main"),
        lambda: writer.repositories.rename(f"{strict}b", f"{team}b"),
        lambda: writer.repositories.delete(f"{strict}b"),
    ):
        with denied(strict):
            change()
    admin.access.grant(user.user, "admin", strict)
    writer.repositories.rename(f"{strict}b", f"{team}b", allow_weaker=True)
    admin.rules.set(team, "*", max_file_bytes=1)
    writer.rules.set(f"{team}b", "*", no_delete=True)
    writer.repositories.delete(f"{team}b")


def test_temporary_restore_path_can_be_renamed_only_within_the_rules_folder(admin, writer, team):
    strict, request_id = f"{team}strict/", str(uuid.uuid4())
    admin.rules.set(strict, "main", no_force=True)
    writer.repositories.create(strict + RESTORING)
    with denied(strict):
        writer.repositories.rename(strict + RESTORING, f"{team}a")
    for _repeat in range(2):
        writer.repositories.rename(strict + RESTORING, f"{strict}a", request_id=request_id)


def test_rename_or_undeletion_cannot_escape_a_folders_callback(api, admin, writer, user, team):
    path, edge = f"{team}watched/mine/a", api.under_test.edge
    admin.access.grant(user.user, "admin", f"{team}watched/mine/")
    writer.repositories.create(path)
    policy = SetPolicy(kind="callback", scope=f"{team}watched/", record=b"\xf8\x07\x01")
    api.under_test.do(
        edge.access.access_changes.propose(ChangeAccess(set_policy=policy), Origin.of_node("admin"))
    )
    with denied("the callback"):
        writer.repositories.rename(path, f"{team}a")
    deleted = writer.repositories.delete(path).repository_id
    with denied("the callback"):
        writer.repositories.undelete(deleted, f"{team}a")
    writer.repositories.undelete(deleted)
