"""Rules and callbacks for changes of HEAD, forks, renames and deletions, without the guard."""

import contextlib
from types import SimpleNamespace

import pytest
from support.bare_edge import STORAGE, bare_edge
from support.proposals import ADMIN, Commit, proposed, store

from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK, RULE
from quorepo.internal.v1.log_pb2 import ForkRepository, SetHead
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.ref_patterns import DEFAULT_BRANCH_LEVEL
from quorepo.rpc.edge.callbacks.callback_sender import CallbackResponse
from quorepo.rpc.edge.callbacks.records import record_of
from quorepo.rpc.edge.request.origin import Origin, Step
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.rights import Identity, Limit, RefLimit
from quorepo.rpc.edge.writes.repository_rules import head_command
from quorepo.rpc.edge.writes.rule_checks import RefsRefused
from quorepo.storage.errors import PermissionDenied, RepositoryNotFound, Unavailable
from quorepo.v1.callback_pb2 import Callback

MAIN, TOPIC = b"refs/heads/main", b"refs/heads/topic"
UNBORN = b"refs/heads/unborn"
FIRST = Commit(b"first")
DETACHED = {"detached_oid": FIRST.oid}
ONLY_BOSS = {"pushers": ["boss"]}
PROTECTED_FILE = {"protected_files": ["file"], "file_editors": ["boss"]}


@pytest.fixture
async def node(tmp_path):
    async with bare_edge(tmp_path) as node:
        yield node


@pytest.fixture
async def app(node):
    """`team/app`, with the branches `main` and `topic`."""
    app = node.create("team/app")
    changes = [RefChange(name, FIRST.oid, None) for name in (MAIN, TOPIC)]
    store(node, await proposed(node, app, *changes, brings=FIRST))
    set_head(node, app, branch=MAIN)
    return app


@pytest.fixture
def receiver(node):
    """Answers for all callbacks. It notes the questions, and calls `meanwhile` during the first."""
    receiver = SimpleNamespace(allows=True, asked=[], refs=[], previews=[], meanwhile=None)

    async def ask(callback, kind, _path, payload, _expected):
        receiver.asked.append((callback.scope, kind))
        receiver.refs += [(ref["name"], ref["old"], ref["new"]) for ref in payload.get("refs", ())]
        for reader in list(node.edge.replica.previews.readers.values()):
            view = await reader.preview.view()
            receiver.previews.append((view.head, list(view.refs)))

        if receiver.meanwhile and len(receiver.asked) == 1:
            receiver.meanwhile()
        return CallbackResponse(allow=receiver.allows)

    node.edge.external.sender.ask = ask
    return receiver


def add_callback(node, place, **fields):
    node.policy(CALLBACK, place, "", record_of(Callback(**fields), "secret"))


def set_head(node, app, **target):
    node.apply(STORAGE, set_head={"repository_id": app.repository_id, "any_old": True, **target})


def limited_to(ref, *, is_minted):
    actions = frozenset({"read", "write", "create", "admin"})
    limit = Limit(actions, frozenset({"team/", "new/"}), refs=(ref,), is_minted=is_minted)
    return Identity("job", limits=(limit,), is_replicated=True)


@contextlib.contextmanager
def request(node, by=ADMIN):
    """Yields the checks and the origin of a running request."""
    context = node.request(by)
    with context:
        yield node.edge.checks.repository_rules, Origin.new(context, by.user)


async def view_of(node, app):
    return await node.edge.replica.reads.find(app.path, consistency="local")


async def check_head(node, app, by=ADMIN, **fields):
    with request(node, by) as (rules, _):
        rules.check_head(await view_of(node, app), command := SetHead(**fields))
    return command


async def ask_about_head(node, app, **fields):
    with request(node) as (rules, origin):
        await rules.ask_about_head(origin, await view_of(node, app), command := SetHead(**fields))
    return command


async def rename(node, app, path="new/app", by=ADMIN, **more):
    with request(node, by) as (rules, origin):
        await rules.check_rename(origin, await view_of(node, app), path, **more)
    return True


async def fork(node, app, path="new/app", by=ADMIN, only=()):
    """Returns the fork's command after its last check."""
    with request(node, by) as (rules, origin):
        check = await rules.check_fork(origin, await view_of(node, app), path, only)
        check(command := ForkRepository())
    return command


# ---- HEAD


async def test_a_reader_cannot_change_head(node, app):
    with pytest.raises(PermissionDenied):
        await check_head(node, app, node.user("read", app), branch=TOPIC, any_old=True)


async def test_moving_head_off_a_protected_branch_needs_the_right_to_change_that_branch(node, app):
    for fields, target, reason in [
        ({"no_force": True, "pushers": ["@anyone"]}, DETACHED, "detaching .* on 'team/';"),
        (ONLY_BOSS, {"branch": TOPIC}, "update by this user .* only boss can push"),
        (PROTECTED_FILE, {"branch": TOPIC}, "only boss can change it"),
        (ONLY_BOSS | PROTECTED_FILE, {"branch": TOPIC}, "only boss can push"),
    ]:
        node.rule("team/", "main", **fields)
        with pytest.raises(RefsRefused, match=reason):
            await check_head(node, app, any_old=True, **target)

    for fields, target in [
        ({"no_force": True}, {"branch": TOPIC}),
        ({"no_delete": True}, DETACHED),
    ]:
        node.rule("team/", "main", **fields)
        assert (await check_head(node, app, any_old=True, **target)).any_old


async def test_repositorys_admin_switches_the_default_branch_under_its_rule_but_no_mirror_does(
    node, app
):
    node.rule(app, ":default", no_delete=True)
    await check_head(node, app, node.user("admin", app), branch=TOPIC, any_old=True)

    mirror = Identity("admin", mirror=node.mirror(app))
    with pytest.raises(RefsRefused, match="and no mirror"):
        await check_head(node, app, mirror, branch=TOPIC, any_old=True)


async def test_writer_cannot_move_a_detached_head_under_a_default_branch_rule(node, app):
    node.rule("team/", ":default", no_delete=True)
    set_head(node, app, **DETACHED)
    writer = node.user("write", app)

    for target in (DETACHED, {"branch": TOPIC}):
        with pytest.raises(RefsRefused, match="another default branch"):
            await check_head(node, app, writer, any_old=True, **target)


async def test_writer_switches_an_unborn_default_branch_only_to_no_unchecked_commit(node, app):
    node.rule("team/", ":default", max_file_bytes=1)
    set_head(node, app, branch=UNBORN)
    writer = node.user("write", app)

    await check_head(node, app, writer, branch=UNBORN + b"-too", any_old=True)
    for target, reason in [({"branch": TOPIC}, "another default branch"), (DETACHED, "detaching")]:
        with pytest.raises(RefsRefused, match=reason):
            await check_head(node, app, writer, any_old=True, **target)


async def test_default_branch_switch_pins_the_revision_only_under_a_rule_for_refs(node, app):
    set_head(node, app, branch=UNBORN)
    writer, origin = node.user("write", app), Origin.of_node("test")

    node.rule("team/", ":default", sign_commits=True)
    change = await check_head(node, app, writer, branch=TOPIC, any_old=True)
    assert not change.HasField("judged_counter")
    assert head_command(origin, change).level < DEFAULT_BRANCH_LEVEL

    node.rule("team/", ":default", no_delete=True)
    change = await check_head(node, app, writer, branch=TOPIC, any_old=True)
    assert change.judged_counter == (await view_of(node, app)).row.counter
    assert head_command(origin, change).level == DEFAULT_BRANCH_LEVEL


@pytest.mark.parametrize("check", [check_head, ask_about_head])
async def test_checked_head_change_is_pinned_to_the_old_head_value(node, app, receiver, check):
    assert (await check(node, app, branch=TOPIC, any_old=True)).any_old

    node.rule("team/", "release", **ONLY_BOSS)
    add_callback(node, "team/")
    pinned = await check(node, app, branch=TOPIC, any_old=True)
    assert pinned == SetHead(branch=TOPIC, expected_branch=MAIN)

    set_head(node, app, **DETACHED)
    pinned = await check(node, app, branch=TOPIC, any_old=True)
    assert pinned == SetHead(branch=TOPIC, expected_detached_oid=FIRST.oid)
    assert (await check(node, app, branch=TOPIC, expected_branch=MAIN)).expected_branch == MAIN


async def test_denial_by_a_push_callback_blocks_a_change_of_the_default_branch(node, app, receiver):
    add_callback(node, "team/")
    receiver.allows = False

    with pytest.raises(RefsRefused):
        await ask_about_head(node, app, branch=TOPIC, any_old=True)
    assert receiver.refs == [("HEAD", "ref: refs/heads/main", "ref: refs/heads/topic")]


@pytest.mark.parametrize("change", ["path", "callback"])
async def test_head_change_fails_if_the_path_or_callbacks_change_concurrently(
    node, app, receiver, change
):
    add_callback(node, "team/")
    receiver.meanwhile = {
        "path": lambda: node.rename(app, "new/app"),
        "callback": lambda: add_callback(node, app),
    }[change]

    with pytest.raises(Unavailable):
        await ask_about_head(node, app, branch=TOPIC, any_old=True)


# ---- leaving a path


async def test_only_a_folder_admin_deletes_or_moves_a_repository_with_protected_refs(node, app):
    user = node.user("write", "team/")
    staged = node.create("team/.restoring-0123456789ab-0123456789ab")
    for place in (app, staged, "team/sub/"):
        node.grant(user.user, "admin", place)

    node.rule("team/", "main", max_push_bytes=1)
    for by in (user, limited_to(RefLimit("main", no_delete=True), is_minted=False)):
        with request(node, by) as (rules, _):
            rules.check_deletion(app.path)

    node.rule("team/", "main", no_delete=True)
    with request(node, user) as (rules, _):
        for check in (rules.check_deletion, rules.check_expiry):
            with pytest.raises(PermissionDenied):
                check(app.path)
        with pytest.raises(PermissionDenied):
            rules.check_folder_move("team/sub/", [])
    with pytest.raises(PermissionDenied):
        await rename(node, app, "team/other", user)
    assert await rename(node, staged, "team/other", user)


@pytest.mark.parametrize("name", ["rule 'main'", "the callback"])
async def test_moving_a_repository_away_from_a_folders_rule_or_callback_needs_the_folders_admin(
    node, app, name
):
    user = node.user("admin", app)
    node.grant(user.user, "admin", "new/")
    if name == "the callback":
        add_callback(node, "team/")
    else:
        node.rule("team/", "main", max_push_bytes=1)
    transfer = await node.edge.policy.restrictions.of_undeletion(app, "new/app")

    with pytest.raises(PermissionDenied, match=f"because of {name} on 'team/'"):
        await rename(node, app, by=user)
    with request(node, user) as (rules, _):
        with pytest.raises(PermissionDenied):
            rules.check_folder_move("team/sub/", ["team/"])
        with pytest.raises(PermissionDenied):
            rules.check_undeletion(transfer)


async def test_undelete_cannot_bypass_a_rename_callback_or_make_a_repository_public(node, app):
    user = node.user("admin", app)
    node.grant("@anyone", "read", "public/")
    restrictions = node.edge.policy.restrictions

    with request(node, user) as (rules, _):
        with pytest.raises(PermissionDenied):
            rules.check_undeletion(await restrictions.of_undeletion(app, "public/app"))

        add_callback(node, "team/", renames=True)
        rules.check_undeletion(await restrictions.of_undeletion(app, app.path))
        with pytest.raises(PermissionDenied):
            rules.check_undeletion(await restrictions.of_undeletion(app, "team/other"))


# ---- renames


async def test_rename_without_rights_on_source_and_target_calls_no_callback(node, app, receiver):
    add_callback(node, "new/", renames=True)
    admin_of_source, writer = node.user("admin", app), node.user("write", "/")

    for user in (admin_of_source, writer):
        with pytest.raises(PermissionDenied):
            await rename(node, app, by=user)
    assert receiver.asked == []


async def test_rename_calls_rename_callbacks_and_the_push_callbacks_of_its_target(
    node, app, receiver
):
    add_callback(node, "/")
    add_callback(node, "team/", renames=True)
    add_callback(node, "new/")

    await rename(node, app, is_dry_run=True)
    assert receiver.asked == []
    await rename(node, app)
    assert receiver.asked == [("team/", "rename"), ("new/", "push")]

    receiver.allows = False
    with pytest.raises(PermissionDenied, match="the rename"):
        await rename(node, app, "team/other")


async def test_a_rename_stops_if_its_callbacks_change_meanwhile(node, app, receiver):
    add_callback(node, "team/", renames=True)
    receiver.meanwhile = lambda: add_callback(node, "/", renames=True)

    with pytest.raises(Unavailable):
        await rename(node, app)


async def test_a_rename_stops_if_a_folder_protects_its_refs_meanwhile(node, app, receiver):
    user = node.user("write", "team/")
    node.grant(user.user, "admin", app)
    add_callback(node, "team/", renames=True)
    receiver.meanwhile = lambda: node.rule("team/", "main", no_delete=True)

    with pytest.raises(PermissionDenied, match="because of rule 'main'"):
        await rename(node, app, "team/other", user)


async def test_folder_move_skips_the_rules_and_callbacks_that_move_with_it(node, app, receiver):
    async def depends_on_refs(**more):
        with request(node) as (rules, origin):
            view = await view_of(node, app)
            return await rules.check_in_folder(origin, view, "new/team/app", "new/team/", **more)

    node.rule("new/team/", "main", **ONLY_BOSS)
    add_callback(node, "new/team/", renames=True)
    assert not await depends_on_refs(is_dry_run=False)

    add_callback(node, "new/", renames=True)
    assert not await depends_on_refs(is_dry_run=True)
    assert receiver.asked == []
    assert await depends_on_refs(is_dry_run=False)
    assert receiver.asked == [("new/", "rename"), ("new/", "push")]


async def test_rename_skips_a_target_rule_only_for_a_folder_admin_with_an_equal_rule(node, app):
    async def passes(by, check=rename):
        with contextlib.suppress(RefsRefused):
            return await check(node, app, "team/new/app", by) is not None
        return False

    app = node.rename(app, "team/old/app")
    limit = {"max_file_bytes": 1}
    both, source, outer = (node.user("write", "team/") for _ in range(3))
    for user, folder in [(both, "team/old/"), (both, "team/new/"), (source, "team/old/")]:
        node.grant(user.user, "admin", folder)
    node.grant(outer.user, "admin", "team/")

    node.rule("team/new/", "main", **limit)
    node.rule("team/old/", "topic", **limit)
    node.rule(app, "main", **limit)
    assert not await passes(both), "another ref, and the repository's own rule"
    node.rule("team/old/", "main", max_file_bytes=2)
    assert not await passes(both)

    node.rule("team/old/", "main", **limit)
    assert await passes(both)
    assert not await passes(both, fork)

    node.rule("team/new/", "main", set_from="team/", **limit)
    assert not await passes(both), "a tenant's copy of a limit from above"
    assert await passes(outer)
    node.rule("team/old/", "main", set_from="team/", **limit)
    assert await passes(both)
    assert not await passes(source)


async def test_equal_rule_in_a_folder_the_user_cannot_administer_gives_no_exemption(node, app):
    user = node.user("admin", app)
    node.grant(user.user, "admin", "team/new/")
    for folder in ("team/", "team/new/"):
        node.rule(folder, "main", max_file_bytes=1)

    with pytest.raises(RefsRefused):
        await rename(node, app, "team/new/app", user)


async def test_rename_is_refused_by_a_rule_even_if_an_equal_rule_is_removed_during_the_check(
    node, app, monkeypatch
):
    def administers(_guard, _identity, _resource):
        node.policy(RULE, "new/", "main", b"")
        return True

    node.rule("/", "main", max_file_bytes=1)
    node.rule("new/", "main", max_file_bytes=1)
    monkeypatch.setattr(Guard, "administers", administers)

    with pytest.raises(RefsRefused):
        await rename(node, app)


# ---- the refs at their new path


@pytest.mark.parametrize("check", [rename, fork])
async def test_moved_or_forked_refs_are_checked_only_against_newly_applying_rules(node, app, check):
    node.rule("/", "main", max_file_bytes=1)
    await check(node, app, by=limited_to(RefLimit("other"), is_minted=False))
    with pytest.raises(RefsRefused):
        await check(node, app, by=limited_to(RefLimit("other"), is_minted=True))

    for fields in (ONLY_BOSS, {"max_file_bytes": 1}):
        node.rule("new/", "topic", **fields)
        with pytest.raises(RefsRefused):
            await check(node, app)


async def test_target_folders_repository_size_limit_blocks_a_rename_but_not_a_fork(node, app):
    node.rule("new/", "*", max_repository_bytes=1)

    assert (await fork(node, app)).judged_counter == (await view_of(node, app)).row.counter
    with pytest.raises(RefsRefused):
        await rename(node, app)


async def test_a_partial_fork_checks_and_shows_only_the_chosen_refs(node, app, receiver):
    node.rule("new/", "main", **ONLY_BOSS)
    add_callback(node, "/")

    assert (await fork(node, app, only=["topic"])).only.head == TOPIC
    assert receiver.refs == [("refs/heads/topic", None, FIRST.oid.hex())]
    assert receiver.previews == [(TOPIC, [TOPIC])]

    receiver.allows = False
    with pytest.raises(RefsRefused):
        await fork(node, app, only=["topic"])


async def test_fork_with_another_default_branch_is_checked_again_by_the_rule_for_that(node, app):
    node.rule("/", "topic", max_file_bytes=1)
    await fork(node, app, only=["topic"])

    node.rule("/", ":default", max_file_bytes=1)
    await fork(node, app)
    with pytest.raises(RefsRefused, match=":default"):
        await fork(node, app, only=["topic"])


async def test_new_default_branch_rule_above_both_stops_only_a_fork_with_another_head(node, app):
    with request(node) as (rules, origin):
        view = await view_of(node, app)
        whole = await rules.check_fork(origin, view, "new/app", ())
        partial = await rules.check_fork(origin, view, "new/app", ["topic"])

    node.rule("/", ":default", max_file_bytes=1)
    whole(ForkRepository())
    with pytest.raises(Unavailable):
        partial(ForkRepository())


async def test_detached_head_is_copied_and_checked_only_in_a_full_fork(node, app, receiver):
    set_head(node, app, **DETACHED)
    add_callback(node, "new/")
    await fork(node, app, only=["topic"])
    await fork(node, app)
    names = [name.removeprefix("refs/heads/") for name, _, _ in receiver.refs]
    assert names == ["topic", "main", "topic", "HEAD"]

    branches = limited_to(RefLimit("refs/heads/*"), is_minted=True)
    await fork(node, app, by=branches)
    node.rule("new/", "release", max_file_bytes=1)
    await fork(node, app, by=branches, only=["topic"])
    with pytest.raises(RefsRefused, match="HEAD"):
        await fork(node, app, by=branches)

    set_head(node, app, branch=MAIN)
    await fork(node, app, by=branches)


async def test_fork_is_rechecked_if_its_source_changes_concurrently(node, app, receiver):
    add_callback(node, "new/")
    receiver.meanwhile = lambda: set_head(node, app, branch=TOPIC)

    assert (await fork(node, app)).judged_counter == (await view_of(node, app)).row.counter
    assert len(receiver.asked) == 2


async def test_a_fork_stops_if_another_repository_takes_its_sources_path(node, app, receiver):
    add_callback(node, "new/")
    receiver.meanwhile = lambda: (node.rename(app, "team/other"), node.create(app.path))

    with pytest.raises(Unavailable):
        await fork(node, app)


@pytest.mark.parametrize("folder", ["team/", "new/"])
async def test_a_fork_stops_if_a_right_is_revoked_meanwhile(node, app, receiver, folder):
    user = node.user("write", "/")
    add_callback(node, "new/")
    receiver.meanwhile = lambda: node.grant(user.user, "none", folder)

    with pytest.raises((PermissionDenied, RepositoryNotFound)):
        await fork(node, app, by=user)


async def test_a_fork_stops_if_a_rule_is_added_before_its_proposal(node, app):
    with request(node) as (rules, origin):
        check = await rules.check_fork(origin, await view_of(node, app), "new/app", ())

    node.rule("new/", "main", **ONLY_BOSS)
    with pytest.raises(Unavailable):
        check(ForkRepository())


async def test_fork_that_violates_a_rule_passes_only_as_a_retry_with_the_same_repository_id(
    node, app
):
    taken = node.create("new/app")
    node.rule("new/", "main", **ONLY_BOSS)
    with request(node) as (rules, origin):
        check = await rules.check_fork(origin, await view_of(node, app), taken.path, ())

    check(ForkRepository(repository_id=taken.repository_id))
    with pytest.raises(RefsRefused):
        check(ForkRepository(repository_id="another"))


async def test_fork_retry_skips_the_callback_only_if_it_targets_the_path_that_it_reserved(
    node, app, receiver
):
    add_callback(node, "new/")
    made = node.reserve("new/app")
    node.create("new/taken")

    with request(node) as (rules, origin):
        body = {"repository_id": made.repository_id, "source_id": app.repository_id}
        node.apply(STORAGE, origin.at(Step.FORK), fork_repository=body)

        for path, questions in [(made.path, 0), ("new/taken", 1), ("new/free", 2)]:
            await rules.check_fork(origin, await view_of(node, app), path, ())
            assert len(receiver.asked) == questions
