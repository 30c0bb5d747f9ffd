"""The guard alone, without the checks that a protocol, a read or the gate makes after it."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest
from support.bare_edge import DIRECTORY, bare_edge
from support.levels import starting_at

from quorepo.cluster.state.machine.schema.paths import NEEDED_GRANTS_LEVEL
from quorepo.internal.v1.core_pb2 import CoreCondition
from quorepo.internal.v1.log_pb2 import Command
from quorepo.rpc.edge.access.mirror_records import FolderOptions
from quorepo.rpc.edge.callbacks.previews import PreviewReader
from quorepo.rpc.edge.request.record import Change
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import ANONYMOUS, ANYONE, Identity, Limit, Resource
from quorepo.storage.errors import (
    InvalidArgument,
    NotFound,
    PermissionDenied,
    QuorepoError,
    RepositoryNotFound,
    Unauthenticated,
    Unavailable,
)
from quorepo.storage.objectformat import ObjectFormat

APP, FREE = "team/app", "team/free"
THEN = ".git/at/1.1"
FILE_ADMIN = Identity("admin")
FILE_WRITER = Identity("ci", "write")
FILE_READER = Identity("monitor", "read")


@pytest.fixture
def guard(node):
    return node.edge.access.guard


@pytest.fixture
def app(node):
    return node.create(APP)


def limit(action, path="team/", **fields):
    return Limit(frozenset({action}), frozenset({path}), **fields)


def token(action, path="team/", **fields):
    """Returns the identity of an admin's token that is limited to one action."""
    return Identity("job", limits=(limit(action, path, **fields),), is_replicated=True)


async def refusal(node, identity, action, path):
    """Returns the error that a new request gets from the guard; None if it is allowed."""
    try:
        with node.request(identity):
            await node.edge.access.guard.authorize(action, path)
    except QuorepoError as error:
        return error
    return None


async def verdict(node, identity, action, path):
    error = await refusal(node, identity, action, path)
    return error and type(error)


def mirror_folder(node, *patterns, is_sealed=False):
    options = FolderOptions("team/", patterns, 0, 0, False, 0, forge_decides=is_sealed)
    node.mirror("team/", folder=options, is_sealed=is_sealed)


def set_past(node, identity, resource, *, is_open):
    change = node.edge.access.guard.past_change(identity, resource, is_open=is_open)
    node.apply(DIRECTORY, change_access=change)


# ---- who gets in


async def test_token_is_restricted_to_its_own_actions_and_paths(node, app):
    assert await verdict(node, token("read"), "read", APP) is None
    assert await verdict(node, token("read"), "write", APP) is PermissionDenied
    assert await verdict(node, token("read", "other/"), "read", APP) is RepositoryNotFound


async def test_cluster_without_access_settings_authorizes_most_requests_without_a_read_index(
    new_node,
):
    new_node.create(APP)

    assert await verdict(new_node, FILE_READER, "write", APP) is PermissionDenied
    assert await verdict(new_node, token("read"), "read", APP) is None
    assert await verdict(new_node, token("read", "other/"), "read", None) is PermissionDenied
    assert new_node.core.read_indexes == 1  # for the last, whose grant may be on its way


async def test_up_to_date_node_authorizes_without_a_read_index(node, app):
    user = node.user("write", "/")

    for identity, action, path in [
        (user, "read", APP),
        (user, "read", None),
        (user, "create", FREE),
        (token("read"), "read", FREE),
    ]:
        assert await verdict(node, identity, action, path) is None
    assert node.core.read_indexes == 0


async def test_an_anonymous_caller_is_asked_for_a_credential_without_a_read_index(node, app):
    assert await verdict(node, ANONYMOUS, "read", APP) is Unauthenticated
    assert node.core.read_indexes == 0


@pytest.mark.parametrize(("action", "path"), [("read", APP), ("write", FREE)])
async def test_grant_made_on_another_node_applies_at_once(node, app, action, path):
    user = node.user()
    with node.elsewhere():
        node.grant(user.user, "write", "team/")

    assert await verdict(node, user, action, path) is None


async def test_a_public_repository_from_another_node_is_readable_at_once(node):
    node.grant(ANYONE, "read", "team/")
    with node.elsewhere():
        node.create(APP)

    assert await verdict(node, ANONYMOUS, "read", APP) is None


async def test_hidden_repository_gets_the_same_error_as_a_missing_one(node, app):
    writer, stranger = node.user("write", "team/"), node.user()
    node.grant(ANYONE, "read", "team/")
    for subject in (writer.user, ANYONE):
        node.grant(subject, "none", app)

    for identity, action, after_path, expected in [
        (writer, "read", "", RepositoryNotFound),
        (writer, "admin", "", PermissionDenied),
        (stranger, "read", THEN, RepositoryNotFound),
        (token("read", "other/"), "read", "", RepositoryNotFound),
        (FILE_READER, "create", "", PermissionDenied),
        (token("read", "other/"), "create", "", PermissionDenied),
        (ANONYMOUS, "read", "", Unauthenticated),
    ]:
        for path in (APP, FREE):
            assert await verdict(node, identity, action, path + after_path) is expected
    assert await verdict(node, writer, "write", APP) is RepositoryNotFound


async def test_unreadable_folder_denies_a_create_and_answers_a_write_with_not_found(node, app):
    stranger = node.user()

    for path in (APP, FREE):
        assert await verdict(node, stranger, "create", path) is PermissionDenied
        assert await verdict(node, stranger, "write", path) is RepositoryNotFound


async def test_grants_on_an_unfinished_repository_creation_do_not_block_push_to_create(node):
    reserved = node.reserve(APP)
    user = node.user("admin", "team/")
    node.grant(user.user, "none", reserved)
    only_writes = Identity(user.user, "none", user.user, (limit("write"),), is_replicated=True)

    assert await verdict(node, user, "write", APP) is None
    assert await verdict(node, user, "delete", APP) is RepositoryNotFound
    assert await verdict(node, only_writes, "write", APP) is RepositoryNotFound

    node.finish_creation(reserved)
    assert await verdict(node, user, "write", APP) is RepositoryNotFound


async def test_callbacks_token_for_previewing_a_push_gives_no_access_to_real_repositories(
    node, guard, app
):
    other = node.create("team/other")
    preview = node.edge.replica.previews.new(APP, None, ObjectFormat.SHA1, {})
    callback = PreviewReader(preview, "callback").now()

    assert await verdict(node, callback, "write", APP) is PermissionDenied
    assert await verdict(node, callback, "read", other.path) is RepositoryNotFound
    with node.request(callback):
        await guard.authorize("read", APP)
        with pytest.raises(RepositoryNotFound):
            await node.edge.replica.reads.find(APP)


async def test_superseded_cluster_refuses_even_an_admin_at_a_repository(node, app):
    node.core.condition = CoreCondition(superseded_by=2)
    node.edge.access.guard.stale_reads.superseded_by = 2

    assert "superseded" in (await refusal(node, FILE_ADMIN, "read", APP)).message
    assert await verdict(node, FILE_ADMIN, "admin", None) is None


async def test_only_a_global_admin_may_override_rules(node, guard):
    guard.require_override(node.user("admin"))
    with pytest.raises(PermissionDenied):
        guard.require_override(node.user("admin", "team/"))


async def test_rename_depends_on_the_grants_that_let_the_caller_create_its_new_path(node, guard):
    user, command = node.user("write", "team/"), Command(rename_path={"new_path": FREE})
    node.grant(ANYONE, "read", "team/")
    guard.authorize_rename(user, command)
    assert [one.subject for one in command.rename_path.needed_grants] == [user.user]

    with pytest.raises(PermissionDenied):
        guard.authorize_rename(node.user(), command)


async def test_rename_names_no_grants_while_older_members_could_not_apply_that(tmp_path):
    command = Command(rename_path={"new_path": FREE})
    with starting_at(NEEDED_GRANTS_LEVEL - 1):
        async with bare_edge(tmp_path) as node:
            node.edge.access.guard.authorize_rename(node.user("write"), command)

    assert command == Command(rename_path={"new_path": FREE})


# ---- former paths


async def test_only_an_admin_may_create_a_repository_at_a_former_path(node, app):
    writers, admin = [FILE_WRITER, node.user("write")], node.user("admin", "team/")
    node.rename(app, "moved/app")

    assert await verdict(node, FILE_ADMIN, "create", APP) is None
    assert await verdict(node, FILE_WRITER, "create", None) is None
    for writer in writers:
        assert await verdict(node, writer, "create", FREE) is None
        assert await verdict(node, writer, "write", APP) is None
    assert node.core.read_indexes == 0

    assert await verdict(node, admin, "create", APP) is None
    for writer in writers:
        assert await verdict(node, writer, "create", APP) is PermissionDenied


async def test_former_path_stays_taken_while_its_repository_exists_without_a_path(node, app):
    """An undeletion that was interrupted leaves that state."""
    node.apply(DIRECTORY, release_path=node.rename(app, "moved/app")._asdict())

    assert await verdict(node, FILE_WRITER, "create", APP) is PermissionDenied


async def test_former_path_of_a_repository_that_was_never_created_is_free(node):
    node.apply(DIRECTORY, release_path=node.rename(node.reserve(APP), "moved/app")._asdict())

    assert await verdict(node, FILE_WRITER, "create", APP) is None


async def test_former_path_that_another_node_has_given_away_is_no_longer_one(node, guard, app):
    node.rename(app, "moved/app")
    with node.elsewhere():
        node.create(APP)

    assert await verdict(node, FILE_WRITER, "create", APP) is None


async def test_request_that_keeps_former_paths_is_refused_at_one_and_advised_by_its_role(
    node, guard, app
):
    node.rename(app, "moved/app")

    for identity, advice in (FILE_ADMIN, "choose another"), (FILE_WRITER, "ask an admin"):
        with node.request(identity), pytest.raises(RepositoryNotFound) as refused:
            await guard.keep_former_path(APP)
        assert advice in refused.value.next_step


async def fetched(node, identity, path):
    with node.request(identity):
        return await node.edge.access.guard.authorize_fetch(path)


async def test_fetch_at_a_present_path_is_decided_without_a_read_index(node, app):
    assert await fetched(node, node.user("read"), APP) == APP
    with pytest.raises(Unauthenticated):
        await fetched(node, ANONYMOUS, APP)
    assert node.core.read_indexes == 0


async def test_fetch_at_a_former_path_is_served_only_to_readers_of_the_present_one(node, app):
    node.rename(app, "moved/app")
    reader = node.user("read", "moved/")

    assert await fetched(node, reader, APP) == "moved/app"
    with pytest.raises(PermissionDenied):
        await fetched(node, reader, APP + THEN)
    with pytest.raises(RepositoryNotFound):
        await fetched(node, node.user("read", "team/"), APP)


async def test_fetch_gets_the_repository_that_another_node_has_put_at_a_former_path(node, app):
    node.rename(app, "moved/app")
    with node.elsewhere():
        node.create(APP)

    assert await fetched(node, FILE_ADMIN, APP) == APP


async def test_fetch_at_a_former_path_that_a_mirrored_folder_follows_is_not_redirected(node, app):
    node.rename(app, "moved/app")
    mirror_folder(node)

    assert await fetched(node, FILE_ADMIN, APP) == APP


async def test_running_fetch_follows_a_rename_unless_the_repository_is_a_cache(node, guard, app):
    node.rename(app, "moved/app")

    async def opener(path):
        if path != "moved/app":
            raise RepositoryNotFound(path)
        return "its view"

    with node.request(FILE_ADMIN):
        assert await guard.open_following_rename(opener, APP) == "its view"
        with pytest.raises(RepositoryNotFound):
            await guard.open_following_rename(opener, FREE)
        with (
            mock.patch.object(guard.reads.sources, "is_partial", return_value=True),
            pytest.raises(RepositoryNotFound),
        ):
            await guard.open_following_rename(opener, APP)


# ---- what a request remembers


async def test_delayed_request_cannot_propose_after_losing_write_access(node, guard, app):
    user = node.user("write", "team/")
    with node.request(user) as ctx:
        await guard.authorize("write", APP)
        node.grant(user.user, "read", "team/")
        ctx.has_waited = True

        with pytest.raises(PermissionDenied):
            node.edge.base.origins.new(user.user).command()


async def test_delayed_request_needs_no_access_to_the_old_path_of_a_renamed_source(
    node, guard, app
):
    user = node.user("read", "team/")
    node.grant(user.user, "read", "moved/")
    with node.request(user) as ctx:
        await guard.authorize("read", APP)
        node.rename(app, "moved/app")
        node.grant(user.user, "", "team/")
        ctx.has_waited = True

        assert node.edge.base.origins.new(user.user).command().actor == user.user


async def test_request_that_created_a_repository_continues_after_losing_the_right_to_create(
    node, guard
):
    user = node.user("write", "team/")
    with node.request(user):
        await guard.authorize("create", APP)
        node.grant(user.user, "admin", node.create(APP))
        node.grant(user.user, "", "team/")

        assert await node.edge.replica.reads.find(APP)


async def test_refusal_records_the_path_and_missing_permission_for_the_audit(node, guard, app):
    with node.request(node.user()) as ctx, pytest.raises(RepositoryNotFound):
        await guard.authorize("write", APP)

    assert (ctx.repository, ctx.lacked) == (APP, {APP: "write"})


# ---- the past


async def test_historical_view_is_read_only_even_for_admins(node, app):
    assert await verdict(node, FILE_ADMIN, "read", APP + THEN) is None
    assert await verdict(node, FILE_ADMIN, "create", APP + THEN) is InvalidArgument
    with Change("fork", "grpc", ""):
        assert await verdict(node, FILE_ADMIN, "read", APP + THEN) is InvalidArgument


async def test_historical_view_needs_write_access_until_it_is_opened_to_readers(node, app):
    readers = [node.user("read", app), FILE_READER, token("read")]
    for identity in readers:
        assert await verdict(node, identity, "read", APP + THEN) is PermissionDenied
    assert await verdict(node, node.user("write", app), "read", APP + THEN) is None

    set_past(node, FILE_ADMIN, app, is_open=True)
    for identity in readers:
        assert await verdict(node, identity, "read", APP + THEN) is None


async def test_historical_read_of_a_missing_repository_is_not_denied(node):
    assert await verdict(node, FILE_READER, "read", FREE + THEN) is None


async def test_writers_read_a_historical_view_without_a_read_index(node, app):
    assert await verdict(node, node.user("write", app), "read", APP + THEN) is None
    with node.overdue():
        assert await verdict(node, FILE_WRITER, "read", APP + THEN) is None
    assert node.core.read_indexes == 0


async def test_lagging_node_sees_historical_views_being_opened_and_closed(node, app):
    with node.elsewhere():
        set_past(node, FILE_ADMIN, app, is_open=True)
    assert await verdict(node, FILE_READER, "read", APP + THEN) is None

    with node.elsewhere():
        set_past(node, FILE_ADMIN, app, is_open=False)
    with node.overdue():
        assert await verdict(node, FILE_READER, "read", APP + THEN) is PermissionDenied


async def test_denied_historical_read_advises_opening_only_if_no_rule_forbids_it(node, app):
    node.grant(ANYONE, "read", app)
    assert await verdict(node, ANONYMOUS, "read", APP + THEN) is Unauthenticated
    assert "open the past" in (await refusal(node, FILE_READER, "read", APP + THEN)).next_step

    node.rule("team/", "*", close_past=True)
    assert "open the past" not in (await refusal(node, FILE_READER, "read", APP + THEN)).next_step


async def test_only_a_global_admin_opens_historical_views_of_a_public_repository(node, guard, app):
    owner = node.user("admin", app)
    set_past(node, owner, app, is_open=True)
    assert guard.is_past_open(app)

    node.grant(ANYONE, "read", app)
    assert not guard.is_past_open(app)
    with pytest.raises(PermissionDenied):
        set_past(node, owner, app, is_open=True)

    set_past(node, FILE_ADMIN, app, is_open=True)
    assert guard.is_past_open(app)
    set_past(node, owner, app, is_open=False)
    assert not guard.is_past_open(app)


async def test_rule_that_forbids_historical_views_lets_an_admin_close_but_not_open_them(node, app):
    node.rule("team/", "*", close_past=True)

    set_past(node, FILE_ADMIN, app, is_open=False)
    with pytest.raises(PermissionDenied):
        set_past(node, FILE_ADMIN, app, is_open=True)


# ---- paths that an admin names


async def test_path_resolves_to_a_repository_just_created_on_another_node(node, guard):
    with node.elsewhere():
        app = node.create(APP)

    assert await guard.named(APP) == app


async def test_a_path_is_resolved_with_one_read_index(node, guard, app):
    for number, resource in enumerate([app, Resource(FREE), Resource("team/")], 1):
        assert await guard.named(resource.path) == resource
        assert node.core.read_indexes == number


@pytest.mark.parametrize("with_storage", [False, True])
async def test_folder_lookup_waits_for_storage_groups_only_if_requested(node, guard, with_storage):
    with node.elsewhere():
        node.create(APP)

    await guard.named("team/", with_storage=with_storage)
    assert (node.edge.replica.reads.lookup(APP) is not None) == with_storage


async def test_an_admin_administers_folders_and_existing_repositories(node, guard, app):
    admin = node.user("admin", "team/")

    assert await guard.administered(admin, APP) == app
    assert await guard.administered(admin, "team/new/") == Resource("team/new/")
    with pytest.raises(NotFound):
        await guard.administered(admin, FREE)
    with pytest.raises(PermissionDenied):
        await guard.administered(admin, "other/")


# ---- what a refusal says


async def test_only_readers_learn_the_new_path_of_a_renamed_repository(node, app):
    reader, stranger = node.user("read", app), node.user()
    node.rename(app, "moved/app")

    assert (await refusal(node, reader, "read", APP)).metadata["renamed_to"] == "moved/app"
    assert "renamed_to" not in (await refusal(node, stranger, "read", APP)).metadata
    assert await verdict(node, ANONYMOUS, "read", APP) is Unauthenticated


async def test_anonymous_read_of_a_private_repository_at_a_public_ones_old_path_needs_a_login(
    node, app
):
    node.grant(ANYONE, "read", app)
    node.rename(app, "moved/app")
    assert (await refusal(node, ANONYMOUS, "read", APP)).metadata["renamed_to"] == "moved/app"

    node.create(APP)
    assert await verdict(node, ANONYMOUS, "read", APP) is Unauthenticated


async def test_anonymous_read_at_a_former_path_in_a_public_folder_is_told_the_new_path(node, app):
    node.grant(ANYONE, "read", "team/")
    node.rename(app, "team/new")

    assert (await refusal(node, ANONYMOUS, "read", APP)).metadata["renamed_to"] == "team/new"


async def test_mistyped_historical_view_path_gets_a_hint_even_without_access_settings(new_node):
    for path, advice in [(f"{APP}/at/1.1", "for a past moment"), (APP, "")]:
        error = RepositoryNotFound(path)
        new_node.edge.access.guard.add_new_path(FILE_ADMIN, error)
        assert error.next_step.partition(",")[0] == advice


async def test_only_readers_of_a_mirrored_folder_are_told_that_a_path_is_not_mirrored(node, guard):
    mirror_folder(node, "app")
    reader, stranger = node.user("read", "team/"), node.user()

    for identity, path, is_told in [
        (reader, FREE, True),
        (reader, APP, False),
        (stranger, FREE, False),
        (FILE_ADMIN, "other/app", False),
    ]:
        error = RepositoryNotFound(path)
        guard.add_new_path(identity, error)
        assert ("mirrored folder" in error.next_step) == is_told


async def test_refusal_in_a_sealed_folder_says_that_the_forge_decides_access(node):
    mirror_folder(node, is_sealed=True)
    user = node.user("read", "/")

    assert "the forge decides" in (await refusal(node, user, "read", APP)).next_step
    assert not (await refusal(node, user, "read", "other/app")).next_step


async def test_a_cut_off_node_does_not_claim_that_a_repository_is_missing(node):
    user = node.user("read", "/")
    node.core.has_leader = False

    assert await verdict(node, user, "read", FREE) is Unavailable


async def test_denial_names_the_required_role_and_its_scope(node, app):
    user = node.user("read", "/")

    error = await refusal(node, user, "write", APP)
    assert error.message.endswith(f"has the role 'read' and may not write {APP!r}")
    assert error.next_step == f"ask an admin for the role 'write' on {APP!r}"

    error = await refusal(node, user, "admin", FREE)
    assert error.message.endswith(f"may not administer {FREE!r}")
    assert "'admin' on 'team/', which applies to all repositories in that folder" in error.next_step

    error = await refusal(node, FILE_READER, "admin", None)
    assert error.message.startswith("this operation requires the role 'admin' on '/'")
    assert "a token with the role 'admin' on '/', which applies to all repositories," in (
        error.next_step
    )


async def test_denial_explains_why_a_binding_did_not_match_the_jobs_token(node, app):
    missed = (("its claim 'env' differs", limit("admin")), ("it is a fork", limit("write")))

    error = await refusal(node, token("read", missed=missed), "write", APP)
    assert error.message == f"this token of 'job' may not write {APP!r}: it is a fork"


# ---- running requests


async def running(node, identity, action, path):
    """Returns an authorized request that the guard reviews, and whose end interrupts nothing."""
    with node.request(identity) as ctx:
        await node.edge.access.guard.authorize(action, path)
    node.edge.access.guard.contexts.add(ctx)
    return ctx


async def review(node):
    await node.edge.access.guard.job().step()


async def test_revoked_grant_aborts_a_running_read_but_not_a_running_write(node, app):
    user = node.user("write", "team/")
    read, write = [await running(node, user, action, APP) for action in ("read", "write")]
    await review(node)
    assert read.ended_by is None

    node.grant(user.user, "", "team/")
    await review(node)
    assert isinstance(read.ended_by, RepositoryNotFound)
    assert write.ended_by is None


async def test_read_is_aborted_if_its_repository_moves_to_an_unreadable_path(node, app):
    read = await running(node, node.user("read", "team/"), "read", APP)
    node.rename(app, "secret/app")
    await review(node)

    assert read.ended_by.path == APP


async def test_historical_read_is_aborted_when_historical_views_are_closed(node, app):
    set_past(node, FILE_ADMIN, app, is_open=True)
    read = await running(node, node.user("read", app), "read", APP + THEN)
    await review(node)
    assert read.ended_by is None

    set_past(node, FILE_ADMIN, app, is_open=False)
    await review(node)
    assert isinstance(read.ended_by, PermissionDenied)


async def test_disabling_a_user_does_not_abort_a_request_that_has_already_proposed(node, app):
    user = node.user("write", app)
    early, late = [await running(node, user, "write", APP) for _ in range(2)]
    late.has_proposed = True
    node.change_access(disable_user={"user": user.user, "disabled": True})

    for _ in range(2):
        await review(node)
    assert isinstance(early.ended_by, Unauthenticated)
    assert late.ended_by is None
    assert node.edge.base.metrics.requests_ended._value.get() == 1


async def test_long_access_recheck_yields_and_skips_finished_requests(node, guard):
    user, close = node.user(), mock.Mock()
    guard.contexts.update(RequestContext(guard, user, close) for _ in range(300))
    node.change_access(disable_user={"user": user.user, "disabled": True})

    asyncio.get_running_loop().call_soon(guard.contexts.clear)
    await review(node)
    assert 0 < close.call_count < 300


async def test_idle_request_is_reauthorized_periodically_for_a_guest_but_not_for_a_user(
    node, guard
):
    user = node.user("read", "/")
    guest = Identity("team/:guest", revalidator=SimpleNamespace(now=lambda: guest))

    for identity, expected in [(guest, 3), (user, 0)]:
        with node.request(identity), guard.idle(on_review := mock.Mock()):
            for _ in range(2):  # the first to be held may be due once more
                await review(node)
            on_review.reset_mock()

            for _ in range(3):
                await review(node)
            assert on_review.call_count == expected
