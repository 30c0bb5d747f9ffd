"""Setting, listing and removing rules, and what their patterns match."""

import json
import shlex

import pytest
from support.cli import runner
from support.edge import TOKEN
from support.issuers import Platform

from quorepo import errors
from quorepo.rpc.edge.access import rule_reach
from quorepo.rpc.edge.access.ref_patterns import checked_pattern, compile_patterns, meant_by

REFS = "heads/main heads/main2 heads/x/main heads/release/1/é tags/main tags/v1.0 notes/main"


@pytest.mark.parametrize(
    ("pattern", "matched"),
    [
        ("main", "heads/main tags/main"),
        ("refs/heads/main", "heads/main"),
        ("release/*", "heads/release/1/é"),
        ("**/é", "heads/release/1/é"),
        ("tags/*", "tags/main tags/v1.0"),
        ("v[0-9].?", "tags/v1.0"),
        ("m.in", ""),
        ("*", REFS),
    ],
)
def test_rule_pattern_selects_branches_and_tags_by_name_or_glob(pattern, matched):
    refs = compile_patterns(checked_pattern(pattern), with_tags=True)
    assert [ref for ref in REFS.split() if refs.match(f"refs/{ref}".encode())] == matched.split()


@pytest.mark.parametrize(
    ("pattern", "meant"),
    [
        ("{main,rel{1,2}}/*", "main/* rel1/* rel2/*"),
        ("main, dev", "main dev"),
        ("main|dev", "main dev"),
        ("@(main|dev)", "main dev"),
        ("release/**/*", "release/*"),
        ("**/main", "main */main"),
        ("rel-.*", "rel-*"),
        ("v[0-9]+", "v[0-9]*"),
        (r"/^v\d{1,3}\.[^/]+$/", "v[0-9]*.?*"),
        ("^(main|dev)(-.*)?$", "main main-* dev dev-*"),
        ("^release/", "release/*"),
        ("[^m]*", "[!m]*"),
        ("^(?!main).*", ""),
        ("v1.*", ""),
        ("release/**", ""),
        ("{a,b}" * 50, ""),
    ],
)
def test_pattern_in_another_tools_syntax_is_translated(pattern, meant):
    assert meant_by(pattern) == meant.split()


@pytest.fixture
def told(api, tmp_path):
    """Runs `quorepo access`, and gives the lines of standard error."""
    command = runner(tmp_path, api.under_test.edge.config.listen.grpc)
    return lambda *words: command("access", *words, QUOREPO_TOKEN=TOKEN).stderr.splitlines()


def test_setting_a_rule_reports_how_many_refs_it_matches(admin, team, app, told, monkeypatch):
    admin.repositories.fork(app, f"{team}deep/fork")
    monkeypatch.setattr(rule_reach, "_PAGE_SIZE", 1)
    for path, pattern, words in (
        (app, "main", "the rule matches 1 ref"),
        (team, ":default", "the rule matches 2 refs"),
        (team, "*", "the rule matches 6 refs"),
        (team, "tags/v[0-9]", "the rule matches 2 refs"),
        (team, "mian", f"warning: 'mian' matches no ref on {team!r}"),
    ):
        assert told("rule", "set", path, pattern, "--no-force") == [words]
    monkeypatch.setattr(rule_reach, "_COUNTING_S", -1)
    assert told("rule", "set", team, "*", "--no-force") == ["the rule matches at least 1 ref"]


@pytest.mark.parametrize("pattern", ["{main,other}", "main,other", "**/main"])
def test_a_new_rule_in_the_syntax_of_another_tool_is_refused(admin, app, pattern):
    with pytest.raises(errors.ApiError) as refused:
        admin.rules.set(app, pattern, no_force=True)
    assert refused.value.metadata["needs_field"] == "replace"

    admin.rules.set(app, pattern, no_force=True, replace=True)
    admin.rules.set(app, pattern, no_force=True)


@pytest.mark.parametrize(
    ("branch", "pattern"), [("main", "master"), ("master", "main"), ("main", "refs/heads/master")]
)
def test_rule_for_main_where_the_branch_is_master_or_vice_versa_needs_the_replace_option(
    api, admin, team, work, branch, pattern
):
    work.commit("first")
    work.git("push", api.under_test.url(app := f"{team}app"), f"main:refs/heads/{branch}")
    with pytest.raises(errors.ApiError, match=f"which has '{branch}'") as refused:
        admin.rules.set(app, pattern, no_force=True)
    assert refused.value.metadata["needs_field"] == "replace"

    admin.rules.set(app, pattern, no_force=True, replace=True)
    admin.rules.set(app, pattern, no_force=True)


def test_rule_can_be_set_before_its_branch_exists(admin, team, app):
    admin.rules.set(team, "master", no_force=True)
    admin.rules.set(app, "release", no_force=True)
    admin.rules.set(app, "master*", no_force=True)
    admin.repositories.create(f"{team}empty")
    admin.rules.set(f"{team}empty", "master", no_force=True)
    admin.refs.set_default_branch(app, "master")
    admin.rules.set(app, "master", no_force=True)


def test_rule_for_head_warns_and_suggests_the_default_branch_pattern(app, told):
    warning, count = told("rule", "set", app, "HEAD", "--no-force")
    assert (":default" in warning, count) == (True, "the rule matches 1 ref")


def test_granting_none_on_an_unused_folder_gives_a_warning(admin, team, app, user):
    def warns(path):
        warnings = admin.access.grant(user.user, "none", path).warnings
        return any("closes nothing" in warning for warning in warnings)

    admin.rules.set(f"{team}planned/", "*", no_force=True)
    assert warns(f"{team}secert/")
    assert not any(map(warns, [f"{team}planned/", app, team, "/"]))


def test_commands_suggested_for_another_tools_pattern_protect_the_intended_refs(app, told, push):
    warning, *steps = told("rule", "set", app, "{other,v?}", "--no-delete", "--replace")
    assert "matches no ref" in warning
    for step in steps:
        told(*shlex.split(step.removeprefix("next: quorepo access ")))
    assert set(push(":other", ":v1")) == {"other", "v1"}
    push("main:a/b")
    warning, *_ = told("rule", "set", app, "**/*", "--no-delete", "--replace")
    assert "fewer refs than you mean" in warning
    assert "'main' and 'other'" in "".join(told("rule", "set", app, "^(main|other)$", "--no-force"))


def test_pattern_in_another_tools_syntax_is_accepted_if_a_ref_has_exactly_that_name(
    admin, app, push
):
    with pytest.raises(errors.ApiError, match="fewer refs than you mean"):
        admin.rules.set(app, "{a,b}", no_delete=True)

    push("main:{a,b}")
    admin.rules.set(app, "{a,b}", no_delete=True)


def test_unknown_user_or_group_in_a_rule_or_grant_gives_a_warning(
    api, admin, team, app, user, told
):
    group, issuer = f"@{user.user}s", Platform(api, team.rstrip("/")).name
    assert "does not exist" in told("grant", group, "read", team)[0]
    admin.users.add_to_group(group, user.user)
    assert told("grant", group, "read", team) == []
    assert "every user now" in told("grant", "@anyone", "admin", team)[0]
    known = ["admin", user.user, group, "@anyone", f"{issuer}:*"]
    assert admin.rules.set(app, "main", pushers=known).warnings == ()
    for name in ("nobody", "@nobody", group[1:], "nobody:*", f"{team}:ann"):
        [warning] = admin.rules.set(app, "main", pushers=["admin", name]).warnings
        assert repr(name) in warning


def test_refusal_points_to_rule_list_instead_of_truncating_many_omitted_options(
    api, admin, team, tmp_path
):
    admin.rules.set(team, "*", protected_files=[f"/folder-{n}/" for n in range(99)])
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)
    refusal = run("access", "rule", "set", team, "*", "--no-force", QUOREPO_TOKEN=TOKEN).stderr
    assert f"quorepo access rule list {team}" in refusal
    assert "folder-1" not in refusal


def test_cli_sets_lists_replaces_and_removes_a_rule(api, admin, team, tmp_path):
    def run(*arguments, code=0):
        command = runner(tmp_path, api.under_test.edge.config.listen.grpc)
        result = command("access", "rule", *arguments, QUOREPO_TOKEN=TOKEN)
        assert bool(result.exit_code) == bool(code), result.output
        return result.output

    contract = ["--no-force", "--no-delete", "--max-file-bytes", "1"]
    more = ["--pusher=@a", "--pusher=b:*", "--max-push-bytes=2", "--max-repository-bytes=3"]
    run("set", team, "main", *contract, *more)
    [listed] = json.loads(run("list", team, "-o", "json"))
    given = [team, "main", True, True, ["@a", "b:*"], 1, 2, 3, 0, 0]
    others = [False, False, False, False, "admin", "/", False, False, [], []]
    assert list(listed.values()) == [*given, *others]
    refusal = " ".join(run("set", team, "main", "--no-delete", code=1).split())
    omitted = "--no-force --pusher @a --pusher 'b:*' --max-file-bytes 1 --max-push-bytes 2"
    assert f"keep them with {omitted} --max-repository-bytes 3, or" in refusal
    assert "no_force" not in refusal
    assert "--replace" in refusal
    run("set", team, "main", "--no-delete", "--replace")
    assert [word for word in run("list", team).split() if "--no" in word] == ["--no-delete"]
    assert "restricts nothing" in run("set", team, "main", code=1)
    run("remove", team, "main", *contract)
    assert "there is no rule" in run("remove", team, "main", code=1)


def test_bad_rules_are_refused(admin, team):
    for pattern in ("", "release/", "a b", "^main$", "a..b", "[", "x" * 256):
        with pytest.raises(errors.InvalidArgument):
            admin.rules.set(team, pattern, no_force=True)
    for named in (
        {"pushers": "a,b"},
        {"pushers": "a:"},
        {"pushers": "a/b:c"},
        {"pushers": "a/:"},
        {"max_file_bytes": -1},
    ):
        with pytest.raises(errors.InvalidArgument):
            admin.rules.set(team, "main", **named)
    with pytest.raises(errors.NotFound):
        admin.rules.set(f"{team}missing", "main", no_force=True)
    for number in (*range(100), 0):
        admin.rules.set(team, f"b{number}", no_force=True)
    with pytest.raises(errors.ApiError, match="100 rules"):
        admin.rules.set(team, "main", no_force=True)


def test_rule_listing_includes_parent_folders_and_follows_a_rename(admin, writer, team):
    def paths(client, path):
        return [rule.path.removeprefix(team) for rule in client.rules.list(path, page_size=1)]

    admin.repositories.create(f"{team}a/app")
    for path in ("", "a/", "a/app", "a2/"):
        admin.rules.set(team + path, "main", no_force=True)
    assert paths(admin, f"{team}a/") == paths(writer, f"{team}a/app") == ["", "a/", "a/app"]
    with pytest.raises(errors.PermissionDenied):
        paths(writer, team)
    with pytest.raises(errors.PermissionDenied):
        writer.rules.set(f"{team}a/app", "main", no_delete=True)
    admin.repositories.rename(f"{team}a/app", f"{team}b")
    assert paths(admin, f"{team}b") == ["", "b"]
    deleted = admin.repositories.delete(f"{team}b")
    admin.repositories.create(f"{team}b")
    assert paths(admin, f"{team}b") == [""]
    assert deleted.repository_id not in paths(admin, "/")


def test_adding_a_user_or_group_lists_existing_rules_and_grants_for_that_name(
    api, admin, team, user, tmp_path
):
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)
    name, group = f"new-{team[:-1]}", f"@{team[:-1]}"
    admin.rules.set(team, "main", pushers=[name, group])
    admin.access.grant(group, "admin", team)
    rule = f"inherits the right to push under rules: 'main' on '{team}'"
    assert rule in run("user", "add", name).stderr
    assert "inherits" not in run("user", "add", f"{name}2").stderr
    told = run("user", "group", "add", group, name, user.user).stderr
    assert told.count(rule) == told.count(f"inherits grants: admin on '{team}'") == 1
    assert "inherits" not in run("user", "group", "add", group, f"{name}2").stderr


def test_adding_a_removed_user_again_needs_the_inherit_flag_if_a_rule_still_names_it(
    api, admin, team, tmp_path
):
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)
    pusher, other = f"pusher-{team[:-1]}", f"other-{team[:-1]}"
    admin.rules.set(team, "main", pushers=[pusher])
    for name in (pusher, other):
        admin.users.add(name)
        admin.users.remove(name)

    admin.users.add(other)
    with pytest.raises(errors.ApiError, match=f"'main' on '{team}'.*--inherit"):
        admin.users.add(pusher)
    assert "inherits" in run("user", "add", pusher, "--inherit").stderr
    with pytest.raises(errors.AlreadyExists):
        admin.users.add(pusher)
