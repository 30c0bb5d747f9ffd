"""Which rules a caller gets, and what their refusals say."""

import dataclasses
from unittest import mock

import pytest
from support.bare_edge import bare_edge
from support.ref_rules import rule, rule_for_pushers, token_limit

from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR
from quorepo.rpc.edge.access.mirror_records import MirrorRecord, encoded
from quorepo.rpc.edge.access.ref_rules import (
    caller_name,
    file_rules,
    judged_head,
    pusher_names,
    rules_for,
    signs_commits,
    who_can_edit,
    who_can_push,
)
from quorepo.rpc.edge.access.rule_fields import RESTRICTIONS
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import ANYONE, Identity, Limit, RefLimit
from quorepo.storage.errors import Unavailable
from quorepo.storage.operations.carried_edits import FileRule

MAIN, TOPIC = b"refs/heads/main", b"refs/heads/topic"
ADMIN = Identity("admin")
WRITING = Limit(frozenset({"read", "write"}), frozenset({"team/"}))


@pytest.fixture
async def node(tmp_path):
    async with bare_edge(tmp_path) as node:
        yield node


@pytest.fixture
def app(node):
    return node.create("team/app")


@pytest.fixture
def rules_of(node, app):
    def rules_of(identity, **options):
        return rules_for(node.edge.replica.directory, identity, app, **options)

    return rules_of


# ---- one rule


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, True),
        ({"set_from": "/"}, True),
        ({"pushers": frozenset()}, True),
        ({"set_from": "team/app"}, False),
        ({"pushers": frozenset({"alice", "bob"})}, False),
        ({"require_signatures": False}, False),
    ],
)
def test_signature_rule_can_stand_in_for_another_only_if_it_is_at_least_as_strict(change, expected):
    strict = rule("main", require_signatures=True, set_from="team/", pushers=frozenset({"alice"}))
    assert dataclasses.replace(strict, **change).satisfies(strict) == expected


def test_refs_count_as_protected_under_a_tokens_ref_limit_but_not_under_a_size_limit():
    assert token_limit("agent/*").protects
    assert rule("main", no_delete=True).protects
    assert not rule("main", max_file_bytes=1).protects


def test_only_a_rule_without_wildcards_has_literal_ref_names():
    assert rule("main").literal_names == [MAIN, b"refs/tags/main"]
    assert rule("main*").literal_names == token_limit("main").literal_names == []


def test_rule_exposes_the_ref_prefixes_that_it_can_match():
    assert rule("heads/release/*").starts == [b"refs/heads/release/"]
    assert token_limit("agent/*").starts == [b""]


def test_rule_lists_as_breaking_a_cache_only_the_restrictions_that_bind_the_caches_owner():
    exempt = rule("*", no_delete=True, pushers=frozenset({"alice"}), protected_files=("/ci/",))
    assert exempt.cache_failures == []

    bound = dataclasses.replace(exempt, no_force=True, may_push=False, may_edit=False)
    names = "no_force", "pushers", "protected_files"
    assert bound.cache_failures == [RESTRICTIONS[name].fails_cache for name in names]


@pytest.mark.parametrize(
    ("created", "expected"),
    [([], MAIN), ([b"refs/tags/v1"], MAIN), ([b"refs/tags/v1", TOPIC], TOPIC)],
)
def test_default_branch_of_a_new_repository_is_its_first_branch_or_else_main(created, expected):
    assert judged_head(None, created) == expected


# ---- callers


@pytest.mark.parametrize(
    ("identity", "names"),
    [
        (Identity("alice", account="alice"), ("alice", ANYONE)),
        (Identity("sso:1", account="alice"), ("alice", ANYONE)),
        (Identity("alice"), (ANYONE,)),
        (Identity("ci:a:b"), ("ci:a:b", "ci:*")),
        (Identity("agent", minted_by="ci:job"), ("ci:job", "ci:*")),
        (Identity("ci:x/:bob", revalidator=mock.Mock()), ("ci:x/:bob", "ci:x/:*")),
    ],
    ids=["user", "linked user", "file's user", "issuer's", "minted", "callback's"],
)
async def test_pusher_names_of_a_caller_depend_on_its_login_source(node, app, identity, names):
    node.rule(app, "main", no_delete=True)
    assert pusher_names(node.edge.replica.directory, caller_name(identity)) == names


async def test_pusher_list_restricts_only_pushes_and_editor_list_only_protected_file_changes(
    node, app, rules_of
):
    alice, bob = node.user("write"), node.user("write")
    node.rule(app, "a", pushers=[alice.user])
    node.rule(app, "b", protected_files=["/ci/"], file_editors=[alice.user])

    def rights(identity):
        return {one.pattern: (one.may_push, one.may_edit) for one in rules_of(identity)}

    assert rights(alice) == {"a": (True, True), "b": (True, True)}
    assert rights(bob) == {"a": (False, True), "b": (True, False)}


async def test_minted_token_or_ci_job_may_never_change_protected_files(node, app, rules_of):
    node.rule(app, "*", protected_files=["/ci/"], file_editors=["ci:*"])

    def may_edit(*limits, **fields):
        [stored] = rules_of(Identity("ci:job", limits=limits, **fields))
        return stored.may_edit

    assert may_edit(WRITING)
    assert not may_edit(WRITING, minted_by="ci:job")
    assert not may_edit(WRITING._replace(is_minted=True))
    assert not may_edit(WRITING._replace(parts=(WRITING,)))


@pytest.mark.parametrize(
    "fields",
    [{"pushers": ["alice"]}, {"protected_files": ["/ci/"], "file_editors": ["alice"]}],
    ids=["pushers", "editors"],
)
async def test_a_refusal_that_readers_can_see_names_no_users(node, app, rules_of, fields):
    writer = node.user("write")
    node.rule(app, "*", **fields)

    def shown(identity, **options):
        return "".join(r.shown_pushers + r.shown_editors for r in rules_of(identity, **options))

    assert shown(writer) == "alice"
    assert not shown(node.user("read"))
    assert not shown(writer, is_import=True)
    assert not shown(dataclasses.replace(writer, mirror=node.mirror(app)))


async def test_only_a_global_admin_who_asks_for_it_passes_the_stored_rules(node, app, rules_of):
    node.rule("team/", "main", no_force=True)
    admin, owner = node.user("admin"), node.user("admin", "team/")

    assert not rules_of(admin, overrides_rules=True)[0].no_force
    assert rules_of(admin)[0].no_force
    assert rules_of(admin, claims_restore=True)[0].no_force
    assert rules_of(owner, overrides_rules=True)[0].no_force


# ---- tokens and mirrors


@pytest.mark.parametrize("flag", ["no_force", "no_delete"])
async def test_token_can_set_no_force_or_no_delete_independently(rules_of, flag):
    refs = RefLimit("main", **{flag: True}), RefLimit("topic")
    _limit, own = rules_of(Identity("job", limits=(WRITING._replace(refs=refs),)))

    assert getattr(own, flag)
    assert own.matches(MAIN)


async def test_ref_limit_is_named_as_a_claim_for_an_external_token_and_as_a_limit_if_minted(
    rules_of,
):
    claimed = WRITING._replace(refs=(RefLimit("topic"),))
    limits = claimed, claimed._replace(is_minted=True), WRITING._replace(parts=(claimed,)), WRITING

    rules = rules_of(Identity("job", limits=limits))
    assert [(one.is_minted, one.name) for one in rules] == [
        (False, "the token's claim 'refs'"),
        (True, "the token's limit to 'topic'"),
        (True, "the token's limit to 'topic'"),
    ]


async def test_only_the_current_pull_mirror_writes_its_refs(node, app, rules_of):
    lineage = node.mirror(app)
    assert not rules_of(Identity("admin", mirror=lineage))

    [reserved] = rules_of(ADMIN)
    assert not reserved.may_push
    assert reserved.matches(MAIN)
    assert not reserved.matches(b"refs/notes/ci")

    [stopped] = rules_of(Identity("admin", mirror=b"a former one"))
    assert not stopped.may_push
    assert stopped.matches(b"refs/notes/ci")


async def test_push_mirror_does_not_restrict_users_pushes_and_may_not_itself_write_refs(
    node, app, rules_of
):
    record = MirrorRecord("https://forge.invalid/", "", (), False, 0, b"", 1, "id")
    node.policy(MIRROR, app, "backup", encoded(record))
    assert not rules_of(ADMIN)

    [stopped] = rules_of(Identity("admin", mirror=record.lineage.encode()))
    assert not stopped.may_push


@pytest.mark.parametrize("is_sealed", [False, True])
async def test_refused_write_to_a_mirror_advises_removing_the_mirror_only_if_it_is_not_sealed(
    node, app, rules_of, is_sealed
):
    node.mirror(app, is_sealed=is_sealed)
    [reserved] = rules_of(ADMIN)
    assert ("remove it" in reserved.name) != is_sealed


# ---- the server's commits


async def test_the_server_signs_only_for_the_refs_of_a_rule_that_asks_for_it(node, app):
    directory = node.edge.replica.directory
    assert not signs_commits(directory, app, MAIN, MAIN)

    node.rule(app, "main", sign_commits=True)
    node.rule(app, "topic", no_delete=True)
    assert signs_commits(directory, app, MAIN, MAIN)
    assert not signs_commits(directory, app, TOPIC, MAIN)


async def test_protected_file_patterns_for_a_merge_come_from_folder_and_repository_rules(node, app):
    directory = node.edge.replica.directory
    assert file_rules(directory, app) == []

    node.rule("team/", "a", protected_files=["/ci/"])
    node.rule(app, "b", protected_files=["*.env"])
    node.rule(app, "c", no_delete=True)
    assert sorted(file_rules(directory, app), key=repr) == [
        FileRule("rule 'a' on 'team/'", ("/ci/",)),
        FileRule("rule 'b' on 'team/app'", ("*.env",)),
    ]


async def test_a_cluster_without_access_settings_needs_no_lookup_of_rules(node, app, rules_of):
    directory = node.edge.replica.directory
    with mock.patch.object(Directory, "remembered", side_effect=Unavailable("the file is busy")):
        assert not rules_of(ADMIN)
        assert not file_rules(directory, app)
        assert not signs_commits(directory, app, MAIN, MAIN)


# ---- refusals


def test_a_refusal_mentions_only_the_other_rules_that_could_stop_a_pusher():
    refusing = rule_for_pushers("main", "alice", "bob")
    harmless = [
        refusing,
        rule("*", no_force=True),
        rule_for_pushers("m*", ANYONE),
        rule_for_pushers("ma*", "alice", "bob", "carol"),
    ]
    narrower = rule_for_pushers("*n", "alice")

    text = ": only alice and bob can push"
    assert who_can_push(refusing, harmless) == text
    text += ", and *n allows only alice"
    assert who_can_push(refusing, [*harmless, narrower]) == text
    assert who_can_push(refusing, [narrower, narrower]) == f"{text} (3 rules apply)"


def test_refused_change_of_a_protected_file_names_who_may_change_it_or_how_to_allow_it():
    assert who_can_push(token_limit("topic"), []) == ""
    assert "--file-editor" in who_can_edit(rule("*"))
    assert "only alice can change it" in who_can_edit(rule("*", shown_editors="alice"))


@pytest.mark.parametrize(
    ("pushers", "shown"),
    [
        (["a"], "a"),
        ([*"abc"], "a, b and c"),
        ([*"abcdefg"], "a, b, c, d, e and 2 more"),
        (["a" * 81], "a" * 80 + "..."),
    ],
)
async def test_list_of_allowed_pushers_in_a_push_refusal_is_truncated(
    node, app, rules_of, pushers, shown
):
    node.rule(app, "main", pushers=pushers)
    assert [one.shown_pushers for one in rules_of(ADMIN)] == [shown]
