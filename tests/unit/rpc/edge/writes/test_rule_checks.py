"""The checks of ref changes against rules, each alone."""

import dataclasses
import itertools
from types import SimpleNamespace

import pytest
from support.bare_edge import bare_edge
from support.proposals import Commit, proposed, store
from support.ref_rules import rule, rule_for_pushers, token_limit
from support.state.state_log import pack as pretended_pack

from quorepo.internal.v1.log_pb2 import PackAddition
from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.writes.rule_checks import RefsRefused, needs_name_check
from quorepo.storage.objectformat import ObjectFormat

MAIN, TOPIC, TAG = b"refs/heads/main", b"refs/heads/topic", b"refs/tags/v1"
FIRST = Commit(b"first")
SECOND = Commit(b"second", FIRST)
UNRELATED = Commit(b"unrelated")
FILES = {"protected_files": ("/file",), "may_edit": False}


def change(name, old, new):
    return RefChange(name, new and new.oid, old and old.oid)


REPLACEMENT = change(b"refs/replace/" + FIRST.oid.hex().encode(), None, SECOND)


@pytest.fixture
async def node(tmp_path):
    async with bare_edge(tmp_path) as node:
        yield node


@pytest.fixture
def checker(node):
    return node.edge.checks.rule_checker


@pytest.fixture
async def app(node):
    """Has `main` at the first commit. Its functions pass no rule."""
    resource = node.create("team/app")

    async def view():
        return await node.edge.replica.reads.find(resource.path, consistency="local")

    async def packs(commit):
        return (await proposed(node, resource, brings=commit)).verified.packs

    async def push(name, commit):
        creation = change(name, None, commit)
        store(node, await proposed(node, resource, creation, brings=commit))

    await push(MAIN, FIRST)
    return SimpleNamespace(view=view, packs=packs, push=push)


@pytest.fixture
def walked(checker, app):
    """Returns the refusals of the checks that read objects."""

    async def walked(rules, *changes, brings=None, **options):
        packs = await app.packs(brings)
        checks = checker.begin(rules, changes)
        return await checks.with_objects(await app.view(), ObjectFormat.SHA1, packs, **options)

    return walked


def test_an_atomic_refusal_names_the_first_ref_and_counts_the_others():
    assert str(RefsRefused({MAIN: "no"})).startswith("ref 'refs/heads/main': no;")
    assert "no, and 1 more" in str(RefsRefused({MAIN: "no", TOPIC: "never"}))


# ---- without objects


@pytest.mark.parametrize(
    ("flag", "one", "what"),
    [
        ("no_delete", change(MAIN, FIRST, None), "deletion"),
        ("no_force", change(MAIN, FIRST, None), "deletion"),
        ("no_force", change(TAG, FIRST, SECOND), "moving a tag"),
        ("require_signatures", change(MAIN, FIRST, None), None),
        ("no_delete", change(MAIN, None, None), None),
        ("no_delete", change(TAG, FIRST, SECOND), None),
        ("no_force", change(TAG, None, FIRST), None),
        ("no_force", change(TAG, FIRST, FIRST), None),
        ("no_force", change(MAIN, FIRST, SECOND), None),
    ],
)
async def test_rules_refuse_only_actual_ref_deletions_and_tag_moves(checker, flag, one, what):
    refused = checker.begin([rule("*", **{flag: True})], [one]).without_objects()
    assert refused == ({one.name: f"{what} prohibited by *"} if what else {})


@pytest.mark.parametrize("size", ["push_bytes", "repository_bytes"])
async def test_a_size_limit_refuses_all_but_deletions_once_it_is_exceeded(checker, size):
    rules = [rule("*", **{f"max_{size}": 10})]
    changes = change(MAIN, FIRST, SECOND), change(TOPIC, FIRST, None)

    assert not checker.begin(rules, changes).without_objects(**{size: 10})
    assert set(checker.begin(rules, changes).without_objects(**{size: 11})) == {MAIN}


async def test_write_refused_by_another_rule_requests_no_repack_for_an_exceeded_size_limit(checker):
    rules = rule_for_pushers("main", "alice"), rule("*", max_repository_bytes=1)
    checks = checker.begin(rules, [change(MAIN, FIRST, SECOND)])

    assert set(checks.without_objects(repository_bytes=2)) == {MAIN}
    assert not checks.is_full


async def test_a_refusal_names_the_pushers_of_only_the_rules_for_its_ref(checker):
    rules = [rule_for_pushers(*one) for one in [("main", "a"), ("topic", "b"), ("*", "c")]]
    refused = checker.begin(rules, [change(MAIN, FIRST, SECOND)]).without_objects()
    assert refused[MAIN].endswith("by main: only a can push, and * allows only c")


# ---- names


@pytest.mark.parametrize(
    ("one", "expected"),
    [
        (change(TOPIC, None, FIRST), True),
        (RefChange(TOPIC, SECOND.oid, FIRST.oid, any_old=True), True),
        (change(REPLACEMENT.name, FIRST, None), True),
        (change(TOPIC, FIRST, SECOND), False),
        (change(TOPIC, None, None), False),
    ],
)
def test_ref_name_is_checked_only_if_the_ref_may_be_new_or_is_a_replace_ref(one, expected):
    assert needs_name_check(one) == expected


def by_names(checker, rules, *changes, existing=(), is_new=False):
    checks = checker.begin(rules, changes)
    checks.without_objects()
    checks.by_names(changes, dict.fromkeys(existing, FIRST.oid), MAIN, is_new=is_new)
    return checks.refused


def replacers(scope):
    return rule_for_pushers("refs/replace/*", "me", scope=scope, may_push=True)


NO_FORCE = rule("main", no_force=True)


@pytest.mark.parametrize(
    ("rules", "is_allowed", "is_allowed_at_first"),
    [
        ([NO_FORCE], False, True),
        ([NO_FORCE, replacers("team/")], True, True),
        ([NO_FORCE, replacers("team/below/")], False, True),
        ([NO_FORCE, rule_for_pushers("topic", "me", may_push=True)], True, True),
        ([NO_FORCE, rule_for_pushers("refs/notes/*", "me", may_push=True)], False, True),
        ([rule_for_pushers("main", "alice")], False, False),
        ([rule("main", **FILES)], False, False),
        ([rule("main", require_signatures=True)], False, False),
        ([rule("main", no_delete=True)], True, True),
        ([rule_for_pushers("refs/notes/*", "alice")], True, True),
        ([token_limit("refs/replace/*")], True, True),
    ],
)
async def test_replace_refs_need_the_right_to_rewrite_all_protected_history(
    checker, rules, is_allowed, is_allowed_at_first
):
    changes = REPLACEMENT, change(b"refs/heads/free", None, FIRST)
    for is_new, expected in (False, is_allowed), (True, is_allowed_at_first):
        refused = by_names(checker, rules, *changes, is_new=is_new)
        assert (REPLACEMENT.name not in refused) == expected


async def test_refused_replace_ref_names_only_pushers_who_could_push_it(checker):
    def reason(*rules):
        refused = by_names(checker, rules, REPLACEMENT)
        return refused[REPLACEMENT.name].removeprefix("replacing objects prohibited by ")

    main, notes, tags = (rule_for_pushers(one, one[0]) for one in ("main", "refs/notes/*", "v*"))
    assert reason(main, notes, tags) == "main: only m can push, and v* allows only v"
    assert reason(dataclasses.replace(main, require_signatures=True)) == "main"
    assert reason(dataclasses.replace(main, may_push=True, **FILES)) == "main"


async def test_a_ref_keeps_the_first_reason_for_its_refusal(checker):
    refused = by_names(checker, [rule_for_pushers("*", "alice")], REPLACEMENT)
    assert refused[REPLACEMENT.name].startswith("update by this user")


async def test_refusal_does_not_reveal_a_hidden_ref(checker):
    hiding = dataclasses.replace(checker, git=GitSection(hidden_refs=("refs/pull",)))
    rules, existing = [rule("*", no_delete=True)], [b"refs/pull/1"]
    branch = change(b"refs/heads/pull/1", None, FIRST)

    assert by_names(checker, rules, branch, existing=existing)
    assert not by_names(hiding, rules, branch, existing=existing)


async def test_only_ref_creations_are_checked_for_ambiguous_names(checker):
    rules, rival = [rule("heads/main", no_delete=True)], b"refs/tags/main"
    assert by_names(checker, rules, change(rival, None, FIRST))

    assert not by_names(checker, rules, change(rival, None, None))
    assert not by_names(checker, rules, RefChange(rival, SECOND.oid, None, True), existing=[rival])


async def test_refused_ref_does_not_make_another_new_ref_ambiguous(checker):
    changes = change(b"refs/heads/v1", None, FIRST), change(TAG, None, FIRST)
    assert set(by_names(checker, [token_limit("tags/*")], *changes)) == {b"refs/heads/v1"}


async def test_a_name_whose_letter_case_is_too_costly_to_check_is_refused(checker):
    spellings = itertools.product(*zip(b"feature", b"FEATURE", strict=True))
    refs = sorted(b"refs/heads/" + bytes(one) for one in spellings)

    def first_ref(prefix):
        return next((name for name in refs if name.startswith(prefix)), None)

    new = change(b"refs/heads/feature-1", None, FIRST)
    checks = checker.begin([rule("*", no_delete=True), rule("*n", no_delete=True)], [new])
    checks.by_case([new], dict.fromkeys(refs, FIRST.oid), MAIN, first_ref)
    assert "too costly to compare in all letter cases prohibited by *n;" in checks.refused[new.name]


# ---- with objects


async def test_no_force_allows_only_a_fast_forward(walked):
    assert not await walked([NO_FORCE], change(MAIN, FIRST, SECOND), brings=SECOND)

    rewrite = change(MAIN, FIRST, UNRELATED)
    assert not await walked([rule("main", no_delete=True)], rewrite, brings=UNRELATED)
    assert set(await walked([NO_FORCE], rewrite, brings=UNRELATED)) == {MAIN}


async def test_no_worker_starts_for_unchanged_deleted_or_refused_refs(node, checker, app):
    strict = rule("*", no_force=True, max_file_bytes=1, require_signatures=True, **FILES)
    changes = change(MAIN, FIRST, FIRST), change(TOPIC, FIRST, None), change(TAG, FIRST, SECOND)
    checks = checker.begin([strict], changes)

    before = set(checks.without_objects())
    assert set(await checks.with_objects(await app.view(), ObjectFormat.SHA1)) == before
    assert not node.worker_jobs


async def test_file_sizes_are_checked_unless_the_largest_is_known_to_fit_the_limit(node, walked):
    rules, forward = [rule("*", max_file_bytes=5)], change(MAIN, FIRST, SECOND)
    for largest in None, 6:
        assert await walked(rules, forward, brings=SECOND, largest_file_bytes=largest)

    assert not await walked(rules, forward, brings=SECOND, largest_file_bytes=5)
    assert not node.worker_jobs


async def test_file_size_rule_skips_commits_only_if_a_ref_under_that_rule_already_has_them(
    app, walked
):
    await app.push(TOPIC, SECOND)
    for pattern, new, expected in [
        ("v*", FIRST, {TAG}),  # the default branch is no exception
        ("v*", SECOND, {TAG}),
        ("[tv]*", SECOND, set()),
    ]:
        refused = await walked([rule(pattern, max_file_bytes=1)], change(TAG, None, new))
        assert set(refused) == expected


async def test_push_without_violations_is_compared_only_with_its_ref_and_the_default_branch(
    node, app, walked
):
    await app.push(TOPIC, SECOND)
    await app.push(TAG, UNRELATED)
    third = Commit(b"third", SECOND)

    rules = [rule("*", max_file_bytes=100)]
    assert not await walked(rules, change(TOPIC, SECOND, third), brings=third)
    assert [set(job.accepted) for job in node.worker_jobs] == [{FIRST.oid, SECOND.oid}]


async def test_file_size_rule_refuses_existing_history_of_a_repository_that_moves_under_it(walked):
    rules, arrival = [rule("*", max_file_bytes=1)], change(MAIN, None, FIRST)
    assert not await walked(rules, arrival)
    assert await walked(rules, arrival, is_new=True)


async def test_protected_files_rule_forbids_deleting_only_the_default_branch(walked):
    rules = [rule("*", **FILES)]
    assert set(await walked(rules, change(MAIN, FIRST, None), change(TOPIC, FIRST, None))) == {MAIN}
    assert not await walked(rules, change(MAIN, None, None))
    assert not await walked(rules, change(MAIN, FIRST, FIRST))


@pytest.mark.parametrize(
    ("name", "rules", "is_allowed"),
    [
        (TOPIC, [rule("*", **FILES)], True),
        (TOPIC, [rule("*", **FILES), NO_FORCE], True),
        (TOPIC, [rule("*", **FILES), rule("topic", no_delete=True)], False),
        (TOPIC, [rule("topic", **FILES)], False),
        (TAG, [rule("*", **FILES)], False),
    ],
    ids=["branch", "another branch is kept", "kept branch", "unprotected default branch", "tag"],
)
async def test_resetting_protected_files_to_the_default_branchs_is_allowed_on_deletable_branches(
    app, walked, name, rules, is_allowed
):
    await app.push(name, SECOND)
    refused = await walked(rules, change(name, SECOND, FIRST))
    assert (name not in refused) == is_allowed


async def test_restore_of_unsigned_commits_into_a_new_repository_violates_a_signature_rule(
    checker, app
):
    checks = checker.begin([rule("*", require_signatures=True)], [change(MAIN, None, UNRELATED)])
    packs = await app.packs(UNRELATED)
    assert set(await checks.with_objects(None, ObjectFormat.SHA1, packs, is_restore=True)) == {MAIN}


# ---- questions of callbacks and mirrors


async def test_moved_tag_and_rewritten_branch_count_as_forced_updates(checker, app):
    await app.push(TOPIC, SECOND)
    changes = [
        change(MAIN, FIRST, SECOND),
        change(TOPIC, SECOND, UNRELATED),
        change(TAG, FIRST, SECOND),
        change(b"refs/tags/new", None, FIRST),
        change(b"refs/tags/deleted", FIRST, None),
    ]
    packs = await app.packs(UNRELATED)
    assert await checker.forced(await app.view(), changes, packs) == {TOPIC, TAG}


async def test_moved_tag_counts_as_a_forced_update_without_starting_a_worker_job(
    node, checker, app
):
    assert await checker.forced(await app.view(), [change(TAG, FIRST, SECOND)], []) == {TAG}
    assert not node.worker_jobs


async def test_pushed_commits_count_as_related_history_only_if_they_reach_an_existing_commit(
    checker, app
):
    for commit, expected in (SECOND, True), (UNRELATED, False):
        packs = await app.packs(commit)
        found = await checker.shares_history(await app.view(), [commit.oid], [FIRST.oid], packs)
        assert found == expected


async def test_history_checks_accept_a_pack_that_is_already_stored(checker, app):
    await app.push(TOPIC, SECOND)
    view = await app.view()
    as_files = [PackAddition(digest=digest) for digest in view.pack_digests]

    assert not await checker.forced(view, [change(MAIN, FIRST, SECOND)], as_files)
    assert await checker.shares_history(view, [SECOND.oid], [FIRST.oid], as_files)


# ---- sizes


async def test_repository_size_is_computed_only_if_a_rule_limits_it(checker, app):
    view, new = await app.view(), [pretended_pack(1)]
    limit = [rule("*", max_repository_bytes=1)]

    assert await checker.own_bytes(view, [NO_FORCE], new) == 0
    assert 0 < await checker.own_bytes(None, limit, new) < await checker.own_bytes(view, limit, new)


async def test_repack_request_from_a_refusal_is_not_replaced_by_a_routine_one(checker, app):
    view = await app.view()

    def after(cause):
        checker.request_pack_merge(view, cause)
        return checker.full[view.repository_id].cause

    causes = ["bases", "limit", "bases", "quota"]
    assert [*map(after, causes)] == ["bases", "limit", "limit", "quota"]
