"""Rules and the gate, as git sees them."""

import asyncio
import os

import pytest
from support.access import mint
from support.git import refs_of
from support.issuers import Platform
from support.lfs_http import Lfs
from support.ssh import make_key, needs_openssh, with_key

from quorepo import errors
from quorepo.rpc.edge.writes import new_history
from quorepo.rpc.edge.writes.rule_checks import RuleChecks


@pytest.mark.parametrize("door", ["http", pytest.param("ssh", marks=needs_openssh)])
def test_no_force_rule_refuses_only_the_offending_refs_of_a_push(
    api, admin, team, app, work, push, user, tmp_path, door
):
    via = {}
    if door == "ssh":
        admin.users.add_key(user.user, make_key(tmp_path / "key"))
        address = api.under_test.edge.config.listen.ssh
        via = {"url": f"ssh://git@{address}/{app}", "environment": with_key(tmp_path / "key")}
    admin.rules.set(team, "*", no_force=True)
    work.commit("forward")
    assert push("main", **via) == {}
    before = refs_of(api.under_test.url(app))
    counter = api.under_test.edge.base.metrics.rule_refusals.labels("force")._value
    counted = counter.get()
    work.git("commit", "--amend", "--message=rewritten")
    rule = f"prohibited by rule '*' on {team!r}"
    assert push("+main", ":other", "+main:refs/tags/v1", "main:new", **via) == {
        "main": f"non-fast-forward {rule}",
        "other": f"deletion {rule}",
        "v1": f"moving a tag {rule}",
    }
    assert counter.get() == counted + 2
    for refused in ("+main", ":other"):
        assert push("--atomic", refused, "main:newer", **via)["newer"] == "atomic push failure"
    assert refs_of(api.under_test.url(app)) == before | {"refs/heads/new": work.head()}
    admin.rules.remove(team, "*")
    assert push("+main", ":other", **via) == {}
    admin.rules.set(team, "main", pushers=["@maintainers", "bob"])
    assert push("+v1:main", **via)["main"] == (
        f"update by this user prohibited by rule 'main' on {team!r}: "
        "only @maintainers and bob can push"
    )


def test_a_refusal_names_a_bounded_number_of_pushers_and_rules(admin, team, app, push):
    for pattern, pushers in {
        "*": "@anyone",
        "many": [f"u{number:02}" for number in range(100)],
        "long": "ci:" + "x" * 256,
        "r/*": ["bob", "eve"],
        "r/wider": ["admin", "bob", "eve"],
        "r/t*": ["admin", "eve"],
        "r/three": ["admin", "eve"],
    }.items():
        admin.rules.set(app, pattern, pushers=pushers)
    admin.rules.set(team, "*", no_delete=True)  # without pushers, it admits all writers
    two = f"only bob and eve can push, and rule 'r/t*' on {app!r} allows only admin and eve"
    expected = {
        "many": "only u00, u01, u02, u03, u04 and 95 more can push",
        "long": f"only ci:{'x' * 77}... can push",
        "r/wider": "only bob and eve can push",
        "r/two": two,
        "r/three": f"{two} (3 rules apply)",
    }
    refused = push("main:free", *(f"main:{name}" for name in expected))
    assert {name: why.partition(": ")[2] for name, why in refused.items()} == expected


def test_all_matching_rules_are_enforced(admin, team, app, push):
    admin.rules.set(team, "other", no_delete=True)
    admin.rules.set(app, "other", max_file_bytes=1000)
    admin.rules.set(f"{team}ap/", "*", no_force=True)
    assert push("+main:other") == {}
    assert list(push(":other", ":v1")) == ["other"]


def test_only_a_rules_allowed_pushers_can_push(api, admin, app, work, push, user):
    admin.rules.set(app, "release/*", pushers=[f"@{user.user}s", "boss"])
    commands = len([c for c in api.under_test.core.commands if c.HasField("transaction")])
    work.commit("more")
    for token in (user.token, mint(api, app, write=True, as_name="boss")):
        assert "by this user prohibited" in push("main:release/1/x", token=token)["release/1/x"]
    assert len([c for c in api.under_test.core.commands if c.HasField("transaction")]) == commands
    admin.users.add_to_group(f"@{user.user}s", user.user)
    assert push("main:release/1/x", token=mint(api, app, user.token, write=True)) == {}


@pytest.mark.parametrize("content", [bytes(1001), os.urandom(300_000)], ids=["inline", "file"])
def test_a_large_file_is_refused_however_it_came(admin, app, work, push, content):
    admin.rules.set(app, "main", max_file_bytes=1000)
    work.commit("fits", {"a/fits": bytes(1000)})
    assert push("main") == {}
    work.commit("large", {"a/b/large": content})
    work.commit("small again", {"a/b/large": "small"})
    why = (
        f"file 'a/b/large' of {len(content)} bytes (over 1000) prohibited by rule 'main' on {app!r}"
    )
    assert push("main", "v1:refs/heads/harmless") == {"main": why}
    assert push("main") == {"main": why}
    assert push("main:free") == {}
    assert push("main") == {"main": why}
    work.commit("a pack without the large file")
    assert push("main") == {"main": why}


def test_large_file_from_before_the_rule_blocks_no_push_until_it_changes(admin, app, work, push):
    work.commit("large", {"large": bytes(2000)})
    assert push("main:old") == {}
    admin.rules.set(app, "*", max_file_bytes=1000)
    work.git("mv", "large", "moved")
    work.commit("moved")
    assert push("main", "main:new") == {}
    work.commit("changed", {"moved": bytes(2001)})
    for name, target in (("blob", "main:moved"), ("tree", "main^{tree}"), ("commit", "main")):
        work.git("tag", "--message=m", name, target)
    assert set(push("--tags", "main~:refs/heads/fine")) == {"blob", "tree", "commit"}


def test_first_push_is_scanned_for_oversized_files_only_if_its_pack_holds_one(
    api, admin, team, work, push, monkeypatch
):
    admin.rules.set(team, "*", max_file_bytes=1000)
    work.commit("fits", {"file": bytes(1000)})
    with monkeypatch.context() as patch:
        patch.delattr(RuleChecks, "_large_files")
        assert push("main", url=api.under_test.url(f"{team}fits")) == {}
    work.commit("too large", {"file": bytes(1001)})
    assert "of 1001 bytes" in push("main", url=api.under_test.url(f"{team}large"))["main"]


@pytest.fixture
def develop(app, work, push, monkeypatch):
    """The tip of a branch that is far ahead of `main`, and has deleted a large file of it."""
    monkeypatch.setattr(new_history, "_NEAR_COMMITS_MIN", 2)
    work.commit("large", {"large": bytes(2000)})
    work.git("switch", "--quiet", "--create", "develop")
    work.git("rm", "large")
    for number in range(3):
        work.commit(f"ahead {number}")
    assert push("main", "develop") == {}
    return bytes.fromhex(work.head())


def test_push_checks_skip_history_already_accepted_on_a_long_lived_branch(
    api, admin, app, push, user, develop, monkeypatch
):
    admin.rules.set(app, "*", max_file_bytes=1000, require_signatures=True)
    lfs = Lfs(api.under_test.address, app, user.token)
    lfs.upload(b"logo")
    lfs.lock("logo")
    pool = type(api.under_test.edge.pools.workers)
    run, finished = pool.run, []

    async def run_and_note(self, job, *arguments, **named):
        result = await run(self, job, *arguments, **named)
        if hasattr(job, "accepted"):
            finished.append((type(job).__name__, develop in job.accepted))
        return result

    monkeypatch.setattr(pool, "run", run_and_note)
    assert push("develop:topic") == {}
    jobs = "FindLargeFiles", "ListSigners", "FindUnsigned", "FindChanges", "FindPointers"
    assert finished == [(name, True) for name in jobs]


def test_size_limit_works_the_same_on_a_branch_far_from_the_default_branch(
    admin, app, work, push, develop
):
    admin.rules.set(app, "*", max_file_bytes=1000)
    work.commit("back, as on main", {"large": bytes(2000)})
    assert push("develop:back") == {}
    work.commit("changed", {"large": bytes(2001)})
    assert list(push("develop:changed", "develop~:refs/heads/fine")) == ["changed"]


def test_first_push_that_breaks_a_rule_is_refused_and_creates_no_repository(
    api, admin, team, work, push
):
    admin.rules.set(team, "*", max_file_bytes=1000)
    work.commit("large", {"large": bytes(2000)})
    assert list(push("main", url=api.under_test.url(f"{team}new"))) == ["main"]
    assert not admin.repositories.exists(f"{team}new")


def test_push_above_max_push_bytes_is_refused(admin, app, work, push):
    admin.rules.set(app, "*", max_push_bytes=5000)
    work.commit("one", {"one": os.urandom(3000)})
    work.commit("two", {"two": os.urandom(3000)})
    refused = push("main", ":other")
    assert list(refused) == ["main"]
    assert "(over 5000)" in refused["main"]
    assert push("main~:main") == push("main") == {}


def test_repository_size_limit_excludes_bytes_that_a_fork_shares(api, admin, team, app, work, push):
    work.commit("large", {"large": os.urandom(20_000)})
    push("main")
    admin.rules.set(team, "*", max_repository_bytes=5000)
    admin.repositories.fork(app, f"{team}fork")
    fork = api.under_test.url(f"{team}fork")
    work.commit("one", {"one": os.urandom(3000)})
    assert list(push("main", ":other")) == ["main"]
    assert push("+v1:main") == push("main", url=fork) == {}
    work.commit("two", {"two": os.urandom(3000)})
    assert push("main", url=fork)["main"].startswith("repository of ")


@pytest.mark.parametrize("pattern", ["a/*", "z/*"])
def test_each_part_of_a_multi_part_push_is_checked_against_the_rules(
    api, admin, app, work, push, pattern
):
    admin.rules.set(app, pattern, max_file_bytes=1000)
    work.commit("large", {"large": bytes(2000)})
    names = {f"{folder}/{number}" for folder in "az" for number in range(25)}
    refused = push(*(f"main:{name}" for name in names))
    assert set(refused) == {name for name in names if name[0] == pattern[0]}
    assert list(refs_of(api.under_test.url(app)).values()).count(work.head()) == 25
    assert not admin.repositories.fsck(app).problems


def test_refs_claim_of_a_token_limits_which_refs_it_can_push(api, admin, team, app, work, push):
    platform = Platform(api, team.rstrip("/"))
    refs = [{"pattern": "agent/*"}, {"pattern": "other", "no_force": True}]
    token = platform.token(operations=["write"], refs=refs)
    work.commit("more")
    refused = push("main", "main:agent/1", "main:refs/tags/agent/2", "+main:other", token=token)
    assert refused.pop("other") == "non-fast-forward prohibited by the token's rule 'other'"
    why = "update by this user prohibited by the token's claim 'refs'"
    assert refused == {"main": why, "agent/2": why}
    assert push("main", token=mint(api, app, token, write=True))
    assert push("main:agent/3", token=platform.token(operations=["write"], refs=[]))
    admin.rules.set(app, "*", pushers="admin")  # the token's `sub`, which is no user of ours
    assert push(":agent/1", token=token)
    admin.rules.set(app, "*", pushers=f"{platform.name}:admin")
    assert push(":agent/1", token=token) == {}


@pytest.mark.parametrize("job", ["ingest", "rules"])
@pytest.mark.parametrize("change", ["grant", "rule", "rename"])
def test_grant_rule_or_rename_during_a_push_can_refuse_the_push(
    admin, team, app, work, push, user, after_job, job, change
):
    before, moved = work.head(), f"{team}strict/app"
    admin.rules.set(f"{team}strict/", "*", pushers="admin")
    if job == "rules":
        admin.rules.set(team, "main", no_force=True)
    action, words = {
        "grant": (lambda: admin.access.grant(user.user, "read", team), "may not write"),
        "rule": (lambda: admin.rules.set(app, "main", max_file_bytes=1), "(over 1)"),
        "rename": (lambda: admin.repositories.rename(app, moved), "strict/"),
    }[change]
    after_job(job, action)
    work.commit("more")
    assert words in push("main", token=user.token)["main"]
    assert admin.refs.get(moved if change == "rename" else app, "refs/heads/main").oid == before


def test_push_to_a_new_path_is_refused_if_another_user_creates_it_meanwhile(
    api, admin, team, push, user, after_job
):
    def create():
        admin.repositories.create(f"{team}new")
        admin.access.grant(user.user, "read", f"{team}new")

    after_job("ingest", create)
    assert "may not write" in push("main", url=api.under_test.url(f"{team}new", user.token))["main"]
    assert refs_of(api.under_test.url(f"{team}new")) == {}


def test_a_push_that_a_prune_overtakes_is_checked_again(api, admin, app, work, push, after_job):
    def prune():
        admin.refs.delete(app, ["refs/heads/other"])
        api.under_test.core.ahead_ms += 1
        admin.refs.delete(app, ["refs/tags/v1"])  # log time must pass the first deletion
        assert admin.repositories.prune(app, grace_s=0).objects_dropped

    admin.rules.set(app, "main", no_force=True)
    work.git("commit", "--amend", "--message=rewritten")
    after_job("ingest", prune)
    assert list(push("+main", "main:new")) == ["main"]
    assert admin.refs.get(app, "refs/heads/new").oid == work.head()


def test_a_token_minted_by_an_issuers_user_pushes_as_that_user(api, admin, team, app, push):
    platform = Platform(api, team.rstrip("/"))
    token = mint(api, app, platform.token(sub="org", operations=["write"]), write=True, as_name="x")
    admin.rules.set(team, "own", pushers=[f"{platform.name}:org"])
    admin.rules.set(team, "foreign", pushers=[f"{platform.name}:org:x"])
    assert list(push("main:own", "main:foreign", token=token)) == ["foreign"]


def test_fork_is_refused_if_its_source_gains_a_large_file_after_the_rule_check(
    api, admin, team, app, work, push, monkeypatch
):
    admin.rules.set(f"{team}small/", "*", max_file_bytes=1000)
    work.commit("large", {"large": bytes(2000)})
    propose, pushes = api.under_test.core.propose, []

    async def overtaken(group, command, timeout_s):
        if command.HasField("fork_repository"):
            pushes.append(await asyncio.to_thread(push, "main"))
        return await propose(group, command, timeout_s)

    monkeypatch.setattr(api.under_test.core, "propose", overtaken)
    with pytest.raises(errors.PermissionDenied, match="by rule"):
        admin.repositories.fork(app, f"{team}small/fork")
    assert pushes == [{}]
    assert not admin.repositories.exists(f"{team}small/fork")
