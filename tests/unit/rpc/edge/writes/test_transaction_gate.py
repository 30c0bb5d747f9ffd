"""The gate alone, without the guard before it and apply after it."""

import asyncio
import dataclasses
from types import SimpleNamespace
from unittest import mock

import pytest
from support.bare_edge import STORAGE, bare_edge
from support.lfs_pointers import pointer
from support.proposals import Commit, add_lfs_file, check, proposed, refused, store
from support.state.state_log import pack as pretended_pack

from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK
from quorepo.rpc.edge.callbacks.callback_sender import CallbackResponse
from quorepo.rpc.edge.callbacks.records import record_of
from quorepo.rpc.edge.core_client.rejections import Reverify
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.rights import Identity, Limit
from quorepo.rpc.edge.writes.rule_checks import RefsRefused
from quorepo.rpc.edge.writes.space_requests import SPACE_ADVICE
from quorepo.rpc.edge.writes.transaction_gate import REFUSED_BEFORE
from quorepo.storage.errors import (
    PermissionDenied,
    RepositoryNotFound,
    Unauthenticated,
    Unavailable,
)
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.workers.shares import Slots
from quorepo.v1.callback_pb2 import Callback

APP = "team/app"
RESTORING = "team/.restoring-0123456789ab-0123456789ab"
MAIN, TOPIC, OTHER = b"refs/heads/main", b"refs/heads/topic", b"refs/heads/other"
LFS_FILE = b"large"


FIRST = Commit(b"first")
SECOND = Commit(b"second", FIRST)
UNRELATED = Commit(b"unrelated")
WITH_POINTER = Commit(pointer(LFS_FILE), FIRST)

FORWARD = RefChange(MAIN, SECOND.oid, FIRST.oid)
DELETION = RefChange(MAIN, None, FIRST.oid)
MISNAMED = RefChange(b"refs/heads/" + FIRST.oid.hex().encode(), SECOND.oid, None)
REPLACEMENT = RefChange(b"refs/replace/" + FIRST.oid.hex().encode(), SECOND.oid, None)
CASE_TWIN = RefChange(b"refs/heads/MAIN", SECOND.oid, None)


def creation(name, at=FIRST):
    return RefChange(name, at.oid, None)


@pytest.fixture
async def node(tmp_path):
    async with bare_edge(tmp_path) as node:
        yield node


@pytest.fixture
async def app(node):
    """Has `main` at the first commit."""
    app = node.create(APP)
    store(node, await proposed(node, app, creation(MAIN), brings=FIRST))
    return app


@pytest.fixture
def callback(node):
    """The callback of `team/`. It notes the refs and the number of packs that it is shown."""
    callback = SimpleNamespace(allows=True, refs=[], pack_counts=[])

    async def ask(_callback, _kind, _path, payload, _expected):
        [reader] = node.edge.replica.previews.readers.values()
        callback.pack_counts.append(len((await reader.preview.view()).pack_rows))
        callback.refs += [(ref["name"].encode(), ref["old"], ref["new"]) for ref in payload["refs"]]
        return CallbackResponse(allow=callback.allows)

    node.edge.external.sender.ask = ask
    node.policy(CALLBACK, "team/", "", record_of(Callback(), "secret"))
    return callback


def token(*actions):
    limit = Limit(frozenset(actions), frozenset({"team/"}))
    return Identity("job", limits=(limit,), is_replicated=True)


# ---- rights


async def test_nodes_own_writes_bypass_ref_rules(node, app):
    node.rule(app, "main", no_delete=True)
    proposal = await proposed(node, app, DELETION, origin=Origin.of_node("node"))

    verdict = await node.edge.checks.gate.check(proposal)
    assert not verdict.refused
    assert await node.edge.checks.gate.still_holds(proposal, verdict)


async def test_first_push_needs_create_and_write_rights_and_later_writes_only_one_of_them(
    node, app
):
    new, first = node.reserve("team/new"), creation(MAIN)
    writes, creates = token("read", "write"), token("read", "create")

    assert not await refused(node, app, DELETION, by=writes)
    assert not await refused(node, new, first, by=writes, is_begun=True)
    assert not await refused(node, new, first, by=creates, final_path=new.path)
    for identity, final_path in [(writes, ""), (creates, ""), (writes, new.path)]:
        with pytest.raises(PermissionDenied):
            await check(node, new, first, by=identity, final_path=final_path)


async def test_write_needs_read_access_to_the_repository_its_objects_come_from(node, app):
    source = node.create("other/source")
    user = node.user("write", app)
    node.grant(user.user, "read", source)
    proposal = await proposed(node, app, DELETION, by=user)
    with proposal.origin.ctx:
        await node.edge.access.guard.authorize("read", source.path)

    node.grant(user.user, "", source)
    with pytest.raises(RepositoryNotFound):
        await node.edge.checks.gate.check(proposal)


async def test_write_is_refused_if_the_guests_login_is_no_longer_valid(node, app):
    revalidator = mock.Mock(renewed=mock.AsyncMock(side_effect=Unauthenticated("no longer")))
    guest = revalidator.now.return_value = Identity("team/:guest", revalidator=revalidator)

    with pytest.raises(Unauthenticated):
        await check(node, app, DELETION, by=guest)


async def test_a_lagging_node_catches_up_before_it_accepts_a_write(node, app):
    user = node.user("write", app)
    with node.elsewhere():
        node.grant(user.user, "read", app)

    with node.overdue(), pytest.raises(PermissionDenied):
        await check(node, app, DELETION, by=user)


async def test_partitioned_node_accepts_no_write_based_on_stale_permissions(node, app):
    user = node.user("write", app)
    node.core.has_leader = False

    with node.overdue(), pytest.raises(Unavailable):
        await check(node, app, DELETION, by=user)


async def test_a_read_index_is_needed_only_for_access_settings_that_may_be_outdated(node, app):
    with node.overdue():
        await check(node, app, DELETION)
    await check(node, app, DELETION, by=node.user("write", app))

    assert node.core.read_indexes == 0


async def test_passed_write_check_no_longer_holds_after_a_new_ref_rule_is_added(node, app):
    gate, proposal = node.edge.checks.gate, await proposed(node, app, DELETION)
    verdict = await gate.check(proposal)
    assert await gate.still_holds(proposal, verdict)

    node.rule(app, "main", no_delete=True)
    assert not await gate.still_holds(proposal, verdict)


# ---- which repository, and which values


async def test_a_renamed_repository_has_the_rules_of_its_new_path(node, app):
    node.rule("strict/", "main", no_delete=True)
    proposal = await proposed(node, app, DELETION)
    node.rename(app, "strict/app")

    assert MAIN in (await node.edge.checks.gate.check(proposal)).refused


async def test_an_import_is_checked_at_its_temporary_path_by_its_final_rules(node, app):
    node.rule("strict/", "main", no_delete=True)
    staged = node.rename(app, ".importing/app")

    assert await refused(node, staged, DELETION, final_path="strict/app") == {MAIN}


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize("is_begun", [False, True])
async def test_write_to_a_deleted_repository_is_not_found_even_if_its_path_is_reused(
    node, is_begun, is_replaced
):
    node.rule("team/", "main", no_delete=True)
    app = node.reserve(APP)
    later_part = await proposed(node, app, DELETION, is_begun=True)
    node.finish_creation(app)
    proposal = later_part if is_begun else await proposed(node, app, DELETION)

    node.delete(app)
    if is_replaced:
        node.create(APP)
    with pytest.raises(RepositoryNotFound):
        await node.edge.checks.gate.check(proposal)


async def test_forced_update_under_a_rule_is_pinned_to_the_checked_old_value(node, app):
    node.rule(app, "main", no_delete=True)
    forced = [RefChange(name, SECOND.oid, None, any_old=True) for name in (MAIN, TOPIC)]
    assert (await check(node, app, *forced)).changes == [FORWARD, forced[1]]

    verdict = await check(node, app, RefChange(MAIN, None, SECOND.oid))
    assert verdict.changes == [RefChange(MAIN, None, ObjectFormat.SHA1.zero)]
    assert not verdict.refused


async def test_queued_merge_is_checked_as_if_earlier_queued_merges_had_landed(node, app):
    node.rule(app, "main", no_force=True)
    ahead = (await proposed(node, app, brings=SECOND)).verified.packs

    assert await refused(node, app, RefChange(MAIN, FIRST.oid, SECOND.oid), ahead=ahead) == {MAIN}
    assert await refused(node, app, creation(b"refs/tags/main"), ahead=()) == {b"refs/tags/main"}


async def test_concurrent_prune_forces_reverification_only_for_checks_that_read_objects(node, app):
    garbage = await proposed(node, app, creation(TOPIC, UNRELATED), brings=UNRELATED)
    store(node, garbage)
    store(node, await proposed(node, app, RefChange(TOPIC, None, UNRELATED.oid)))
    node.rule(app, "main", no_force=True)
    changes = [FORWARD, MISNAMED, DELETION, creation(TOPIC)]
    forward, misnamed, deletion, unprotected = [await proposed(node, app, c) for c in changes]

    node.core.ahead_ms = 2000
    prune = {
        "repository_id": app.repository_id,
        "object_format": "OBJECT_FORMAT_SHA1",
        "computed_from": forward.verified.target.revision,
        "unreachable_before_ms": node.edge.base.clock.now_ms() + 1000,
        "removed": [garbage.verified.packs[0].digest],
    }
    node.apply(STORAGE, prune=prune)

    for proposal in (forward, misnamed):
        with pytest.raises(Reverify):
            await node.edge.checks.gate.check(proposal)
    assert MAIN in (await node.edge.checks.gate.check(deletion)).refused
    assert not (await node.edge.checks.gate.check(unprotected)).refused


async def test_retry_is_not_checked_again_and_its_early_check_refuses_nothing(node, app):
    node.rule(app, "main", no_delete=True)
    proposal = await proposed(node, app, DELETION)
    first_attempt = {"repository_id": app.repository_id, "description": "any stored result"}
    node.apply(STORAGE, proposal.origin, update_repository=first_attempt)
    gate = node.edge.checks.gate

    assert (await gate.check(proposal)).refused == {MAIN: REFUSED_BEFORE}
    assert not (await gate.check(dataclasses.replace(proposal, is_early=True))).refused


async def test_early_check_leaves_out_callbacks_and_lfs_files(node, app, callback):
    add_lfs_file(node, app)
    change = creation(TOPIC, WITH_POINTER)

    assert not await refused(node, app, change, brings=WITH_POINTER, is_early=True)
    assert not callback.refs


# ---- the default branch


async def test_default_branch_rule_covers_only_the_branch_that_becomes_the_default(node, app):
    node.rule("team/", ":default", max_push_bytes=1)
    node.rule("team/", "release", pushers=["nobody"])
    new, both = node.reserve("team/new"), (creation(TOPIC), creation(MAIN))
    no_main = RefChange(MAIN, None, None, any_old=True)

    assert await refused(node, new, *both, brings=FIRST) == {MAIN}
    assert await refused(node, new, *both, brings=FIRST, head=TOPIC) == {TOPIC}
    assert await refused(node, new, no_main, creation(TOPIC), brings=FIRST) == {TOPIC}
    assert await refused(node, app, FORWARD, creation(TOPIC), brings=SECOND, head=TOPIC) == {MAIN}


async def test_only_a_pusher_of_the_default_branch_creates_the_first_branches(node, app):
    node.rule("team/", ":default", pushers=["nobody"])
    both = creation(TOPIC), creation(OTHER)

    for new in (node.reserve("team/new"), node.create("team/empty")):
        assert await refused(node, new, *both, brings=FIRST) == {TOPIC, OTHER}
    assert not await refused(node, app, *both)


# ---- what a write costs


async def test_a_write_that_nothing_can_refuse_reads_no_refs(node, app):
    async def reads_refs(change):
        proposal = await proposed(node, app, change)
        with mock.patch.object(
            node.edge.replica.reads, "find", wraps=node.edge.replica.reads.find
        ) as find:
            await node.edge.checks.gate.check(proposal)
        return find.called

    assert not await reads_refs(creation(TOPIC))

    node.rule(app, "release", max_file_bytes=1000)
    assert not await reads_refs(creation(TOPIC))

    node.rule(app, "release", no_force=True)
    assert not await reads_refs(FORWARD)

    add_lfs_file(node, app)
    assert not await reads_refs(DELETION)


async def test_push_under_a_no_delete_rule_is_accepted_without_starting_a_worker_job(node, app):
    node.rule(app, "main", no_delete=True)

    assert not await refused(node, app, FORWARD, brings=SECOND)
    assert not node.worker_jobs


async def test_write_queues_for_a_history_check_slot_only_if_it_has_commits_to_check(node, app):
    node.rule(app, "main", no_force=True)
    walks, asked = Slots(1), asyncio.Event()
    holder, ask = walks.ask(""), walks.ask
    walks.ask = lambda caller: asked.set() or ask(caller)

    async def phases(change):
        proposal = await proposed(node, app, change, brings=SECOND, walks=walks)
        with proposal.origin.ctx as ctx:
            await node.edge.checks.gate.check(proposal)
        return ctx.phases.seconds()

    waiting = asyncio.create_task(phases(FORWARD))
    await asyncio.wait([waiting, asyncio.create_task(asked.wait())], return_when="FIRST_COMPLETED")
    assert not node.worker_jobs
    walks.end(holder)
    assert "queue" in await waiting
    assert "queue" not in await phases(FORWARD)

    asked.clear()
    await phases(creation(TOPIC))
    assert not asked.is_set()


# ---- LFS


async def test_only_an_import_or_a_cache_may_point_to_missing_lfs_files(node, app):
    add_lfs_file(node, app)
    change = creation(TOPIC, WITH_POINTER)
    assert await refused(node, app, change, brings=WITH_POINTER) == {TOPIC}

    node.rule("team/", "topic", no_force=True)
    assert not await refused(node, app, change, brings=WITH_POINTER, final_path=APP)
    assert not await refused(node, app, change, brings=WITH_POINTER, marks=["is_for_cache"])


async def test_a_push_finds_the_lfs_file_that_it_uploaded_to_another_node(node, app):
    add_lfs_file(node, app)
    proposal = await proposed(node, app, creation(TOPIC, WITH_POINTER), brings=WITH_POINTER)
    proposal.origin.ctx.relies_on_advertisement = True
    with node.elsewhere():
        add_lfs_file(node, app, LFS_FILE)

    assert not (await node.edge.checks.gate.check(proposal)).refused


async def test_lfs_files_of_a_deleted_repository_do_not_affect_a_new_one_at_its_path(node, app):
    add_lfs_file(node, app)
    node.delete(app, frees_path=False)

    assert not await refused(node, app, creation(MAIN, UNRELATED), brings=UNRELATED)


@pytest.mark.parametrize(("has_quota", "is_behind"), [(True, True), (True, False), (False, True)])
async def test_push_needs_a_second_read_index_only_for_a_quota_on_a_lagging_node(
    node, app, has_quota, is_behind
):
    if has_quota:
        node.rule("team/", "*", max_total_bytes=10**6)
    if is_behind:
        with node.elsewhere():
            node.create("team/other")
    await node.edge.replica.states.confirm_directory()
    proposal = await proposed(node, app, creation(TOPIC))
    proposal.origin.ctx.relies_on_advertisement = True

    await node.edge.checks.gate.check(proposal)
    assert node.core.read_indexes == 1 + (has_quota and is_behind)


# ---- names


async def test_a_new_ref_may_not_shadow_a_protected_one(node, app):
    node.rule("team/", "main", no_force=True)
    node.rule("team/", "release/*", no_force=True)
    store(node, await proposed(node, app, creation(b"refs/heads/release/1")))
    shadows = [b"refs/tags/release/1", b"refs/heads/Release/1", b"refs/tags/main"]

    assert await refused(node, app, *map(creation, [*shadows, TOPIC])) == set(shadows)
    new = node.reserve("team/new")
    assert await refused(node, new, creation(MAIN), CASE_TWIN) == {CASE_TWIN.name}


@pytest.mark.parametrize(
    ("stored", "pushed_first", "becomes_default"),
    [
        ([], [], True),
        ([creation(b"refs/tags/v1")], [], True),
        ([], [creation(b"refs/tags/v1")], True),
        ([], [RefChange(MAIN, None, None, any_old=True)], True),
        ([], [creation(MAIN)], False),
        ([creation(MAIN)], [], False),
        ([creation(MAIN), creation(OTHER), DELETION], [], False),
    ],
)
async def test_protected_files_rule_refuses_a_tag_named_like_the_future_default_branch(
    node, stored, pushed_first, becomes_default
):
    app = node.create(APP)
    for change in stored:
        store(node, await proposed(node, app, change, brings=FIRST))
    node.rule(app, "refs/*", protected_files=["/secret"])
    tag = b"refs/tags/topic"
    changes = [*pushed_first, creation(TOPIC), creation(tag)]
    proposal = await proposed(node, app, *changes, brings=FIRST)

    assert (tag in (await node.edge.checks.gate.check(proposal)).refused) == becomes_default

    store(node, proposal)
    view = await node.edge.replica.reads.find(APP, consistency="local")
    assert (view.head == TOPIC) == becomes_default


ALL_NAMES = {MISNAMED.name, REPLACEMENT.name, CASE_TWIN.name}


@pytest.mark.parametrize(
    ("writer", "expected"),
    [
        ("push", ALL_NAMES),
        ("import", {REPLACEMENT.name}),
        ("restore of refs", {REPLACEMENT.name}),
        ("mirror", {REPLACEMENT.name}),
        ("restore of a repository", set()),
    ],
)
async def test_import_restore_and_mirror_may_keep_ref_names_that_a_push_may_not(
    node, app, writer, expected
):
    node.rule("team/", "main", no_force=True)
    fields = {}
    match writer:
        case "import":
            fields["final_path"] = APP
        case "restore of refs":
            fields["marks"] = ["is_restore"]
        case "mirror":
            fields["by"] = Identity("admin", mirror=node.mirror(app))
        case "restore of a repository":
            app = node.rename(app, RESTORING)

    changes = MISNAMED, REPLACEMENT, CASE_TWIN
    assert await refused(node, app, *changes, brings=SECOND, **fields) == expected


@pytest.mark.parametrize(
    ("when_verified", "at_the_gate", "part", "is_first"),
    [
        ("missing", "missing", {}, True),
        ("missing", "empty", {}, True),
        ("missing", "filled", {}, False),
        ("missing", "filled", {"is_begun": True, "began_empty": True}, True),
        ("missing", "filled", {"is_begun": True, "began_empty": False}, False),
        ("empty", "empty", {}, True),
        ("empty", "filled", {}, False),
        ("filled", "filled", {}, False),
    ],
)
async def test_replace_refs_are_allowed_only_in_the_first_push(
    node, when_verified, at_the_gate, part, is_first
):
    node.rule("team/", "main", no_force=True)
    app = node.reserve(APP)
    states = ["missing", "empty", "filled"]

    for state in states[: states.index(at_the_gate) + 1]:
        if state == "empty":
            node.finish_creation(app)
        if state == "filled":
            store(node, await proposed(node, app, creation(MAIN), brings=FIRST))
        if state == when_verified:
            proposal = await proposed(node, app, REPLACEMENT, **part)

    assert bool((await node.edge.checks.gate.check(proposal)).refused) != is_first


async def test_replace_ref_push_gets_no_first_push_exemption_if_all_refs_are_deleted_meanwhile(
    node, app
):
    node.rule("team/", "stable", no_force=True)
    proposal = await proposed(node, app, REPLACEMENT)
    store(node, await proposed(node, app, DELETION))

    assert list((await node.edge.checks.gate.check(proposal)).refused) == [REPLACEMENT.name]


async def test_first_push_only_warns_of_a_ref_named_like_a_commit_id(node, app):
    node.rule("team/", "main", no_force=True)
    store(node, await proposed(node, app, DELETION))
    proposal = await proposed(node, app, MISNAMED, brings=SECOND)

    assert not (await node.edge.checks.gate.check(proposal)).refused
    assert proposal.origin.ctx.warnings


# ---- sizes and quotas


async def test_a_size_limit_counts_only_the_packs_that_are_new(node, app):
    node.rule(app, "*", max_repository_bytes=1)
    change, pack = creation(TOPIC), pretended_pack(1)

    assert not await refused(node, app, change)
    assert not await refused(node, app, change, brings=FIRST)
    assert not await refused(node, app, change, brings=pack, is_begun=True)
    assert not node.edge.checks.rule_checker.full

    assert await refused(node, app, change, brings=pack) == {TOPIC}
    assert node.edge.checks.rule_checker.full[app.repository_id].cause == "limit"


async def test_a_full_quota_refuses_only_the_refs_that_would_store_a_pack(node, app):
    node.rule("team/", "*", max_total_bytes=1)
    change, pack = creation(TOPIC), pretended_pack(1)

    assert not await refused(node, app, change)
    assert not await refused(node, app, change, brings=pack, is_begun=True)
    assert node.core.read_indexes == 0
    assert await refused(node, app, change, DELETION, brings=pack) == {TOPIC}


async def test_rule_and_quota_refusals_are_each_reported_for_their_own_ref(node, app):
    node.rule("team/", "*", max_total_bytes=1)
    node.rule(app, "topic", pushers=["nobody"])
    protected, free, pack = creation(TOPIC), creation(OTHER), pretended_pack(1)

    assert await refused(node, app, protected, brings=pack) == {TOPIC}
    with pytest.raises(RefsRefused) as caught:
        await check(node, app, protected, free, brings=pack, atomic=True)
    assert caught.value.reasons.keys() == {TOPIC}
    assert not node.edge.checks.rule_checker.full

    reasons = (await check(node, app, protected, free, brings=pack)).refused
    assert "rule 'topic'" in reasons[TOPIC]
    assert "rule '*'" in reasons[OTHER]


async def test_a_quota_refuses_an_atomic_write_as_a_whole(node, app):
    node.rule("team/", "*", max_total_bytes=1)

    with pytest.raises(RefsRefused):
        await check(node, app, creation(TOPIC), DELETION, brings=pretended_pack(1), atomic=True)


async def test_new_repository_without_a_pack_counts_toward_the_repository_quota(node, app):
    node.rule("team/", "*", max_repositories=1)

    assert await refused(node, node.reserve("team/new"), creation(MAIN)) == {MAIN}


async def test_quota_refusal_mentions_a_repack_only_where_it_can_help(node, app):
    async def promises(resource, **fields):
        verdict = await check(node, resource, creation(TOPIC), brings=pretended_pack(1), **fields)
        return verdict.refused[TOPIC].endswith(SPACE_ADVICE)

    node.rule("team/", "*", max_total_bytes=1)
    assert await promises(app)
    assert not await promises(node.reserve("team/new"))

    node.rule("team/", "*", max_repositories=1)
    assert not await promises(node.create(".importing/new"), final_path="team/imported")


@pytest.mark.parametrize("limit", ["max_repository_bytes", "max_total_bytes", "max_push_bytes"])
async def test_accumulated_thin_pack_bases_trigger_a_repack_before_a_size_limit(node, limit):
    node.rule("team/", "*", **{limit: 10**6})
    plain, thin = node.reserve("team/plain"), node.reserve("team/thin")
    for resource in (plain, thin):
        proposal = await proposed(node, resource, creation(MAIN), brings=FIRST)
        assert not (await node.edge.checks.gate.check(proposal)).refused
        if resource is thin:
            [pack] = proposal.verified.packs
            pack.thin_bytes, pack.thin_object_count = pack.pack_bytes // 4, 1
        store(node, proposal)

        assert not await refused(node, resource, creation(TOPIC), brings=pretended_pack(1))

    asked = {key: request.cause for key, request in node.edge.checks.rule_checker.full.items()}
    assert asked == ({} if limit == "max_push_bytes" else {thin.repository_id: "bases"})


# ---- callbacks


async def test_a_callback_decides_on_the_refs_with_their_old_and_new_values(node, app, callback):
    assert not await refused(node, app, DELETION, creation(TOPIC))
    assert callback.refs == [(MAIN, FIRST.oid.hex(), None), (TOPIC, None, FIRST.oid.hex())]

    callback.allows = False
    assert await refused(node, app, DELETION, creation(TOPIC)) == {MAIN, TOPIC}


async def test_callback_is_not_asked_about_already_refused_refs(node, app, callback):
    node.rule(app, "main", no_delete=True)

    with mock.patch.object(node.edge.replica.previews, "new") as new_preview:
        assert await refused(node, app, DELETION) == {MAIN}
        with pytest.raises(RefsRefused):
            await check(node, app, DELETION, creation(TOPIC), atomic=True)
    assert not new_preview.called

    await check(node, app, DELETION, creation(TOPIC))
    await check(node, app, creation(OTHER), atomic=True)
    assert [name for name, _old, _new in callback.refs] == [TOPIC, OTHER]


async def test_callbacks_preview_of_a_push_includes_its_incoming_packs_only_until_they_are_stored(
    node, app, callback
):
    """A merge may have replaced them before a later part of the request."""
    await check(node, app, FORWARD, brings=SECOND)
    await check(node, app, creation(TOPIC), brings=pretended_pack(1), is_begun=True)

    assert callback.pack_counts == [2, 1]
