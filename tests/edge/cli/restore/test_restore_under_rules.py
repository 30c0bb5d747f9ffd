"""A plan knows what rules and grants refuse, and an admin of `/` copies protected refs."""

import json
import shlex

import pytest
from support.access import add_user, git_request, mint
from support.raw_http import CAPABILITIES, ZERO, commands
from support.repositories.packing import git_bytes
from support.waiting import eventually

from quorepo import Client, errors
from quorepo.types import RefUpdate

MAIN, HIDDEN = "refs/heads/main", "refs/internal/keep"
OVERRIDE = "--override-rules"


@pytest.fixture
def app(path):
    return f"{path}/app"


@pytest.fixture
def oids(site, work, app):
    made = [work.commit("change", {"ci.yml": str(number)}) for number in range(2)]
    site.push(work, app)
    return made


def drop(site, app, oid):
    site.moment()
    site.client.repositories.create(f"{app}-tick")  # the grace is measured in log time
    site.client.repositories.prune(app, grace_s=0)
    assert not site.has(app, oid)


def dry_run(site, app, at, *options, code=1, **environment):
    count = len(site.core.commands)
    options = "--repository", app, "--at", at, "--dry-run", *options
    result = site.command(*options, code=code, **environment)
    assert len(site.core.commands) == count
    return result.stdout + result.stderr


def test_root_admin_restores_a_copy_into_a_protected_folder(site, work, path, app, oids):
    site.set(app, HIDDEN, work.git("rev-parse", "main^").stdout.strip())
    rules = site.client.rules
    rules.set(f"{path}/", "main", no_force=True, pushers=["@maintainers"], require_signatures=True)
    rules.set(f"{path}/", "*", pushers=["@maintainers"], protected_files=["/ci.yml"])
    at = site.moment()

    assert "not checked" not in dry_run(site, app, at, "--as", f"{app}-old", code=0)
    site.restore(app, at, "--as", f"{app}-old")

    assert site.picture(f"{app}-old") == site.picture(app)
    work.commit("later")
    pushed = work.git("push", site.url(f"{app}-old"), "main", check=False)
    assert "only @maintainers can push" in pushed.stderr


def test_restore_push_bypasses_rules_only_for_a_root_admin_at_a_temporary_path(site, work, path):
    site.client.rules.set(f"{path}/", "*", pushers=["@maintainers"])
    oid = work.commit("first")
    revs = f"{oid}\n".encode()
    pack = git_bytes("pack-objects", "--stdout", "--revs", cwd=work.path, stdin=revs)
    unfinished, finished = f"{path}/.restoring-{'a' * 12}-{'b' * 12}", f"{path}/app"
    site.client.repositories.create(unfinished)
    site.client.repositories.create(finished)

    def is_accepted(token, target, claim=f" restore-to={finished}", ref=MAIN):
        body = commands(f"{ZERO} {oid} {ref}", capabilities=CAPABILITIES + claim) + pack
        answer = git_request(site.api, token, f"/{target}.git/git-receive-pack", body)
        return f"ok {ref}" in answer.report()

    admin, owner = add_user(site.api, "admin").token, add_user(site.api, "admin", f"{path}/").token
    assert not is_accepted(owner, unfinished)
    assert not is_accepted(mint(site.api, f"{path}/", admin, write=True), unfinished)
    assert not is_accepted(admin, unfinished, claim="")
    assert not is_accepted(admin, finished)
    assert is_accepted(admin, unfinished)

    site.client.rules.remove(f"{path}/", "*")
    assert not is_accepted(owner, unfinished, ref=HIDDEN)
    assert not is_accepted(admin, finished, ref=HIDDEN)


@pytest.mark.parametrize("role", ["write", "admin"])
def test_dry_run_reports_that_the_caller_is_no_allowed_pusher(site, path, app, oids, role):
    pusher, other = (add_user(site.api, role, f"{path}/") for _ in range(2))
    site.client.rules.set(f"{path}/", "main", pushers=[pusher.user])
    site.client.rules.set(app, "*", pushers=["@nobody"])  # it does not cover the copy
    options = app, site.moment(), "--as", f"{app}-old"

    told = dry_run(site, *options, QUOREPO_TOKEN=other.token)
    assert f"prohibited by rule 'main' on '{path}/': only {pusher.user} can push" in told
    assert "next: repeat the command as an admin of '/'" in told

    for token in (pusher.token, mint(site.api, f"{path}/", pusher.token, write=True)):
        dry_run(site, *options, code=0, QUOREPO_TOKEN=token)


def test_a_dry_run_tells_a_reader_that_it_cannot_write(site, path, app, oids):
    reader = add_user(site.api, "read", f"{path}/")
    at = site.moment()
    site.set(app, MAIN, oids[0])
    for options in ((), ("--as", f"{app}-old"), ("--as", f"{path}-other/app")):
        told = dry_run(site, app, at, *options, QUOREPO_TOKEN=reader.token)
        assert "needs the role 'write'" in told


@pytest.mark.parametrize(
    ("rule", "ref", "what"),
    [
        ({"no_force": True}, MAIN, "non-fast-forward"),
        ({"no_force": True}, "refs/tags/v1", "moving a tag"),
        ({"no_delete": True}, "refs/heads/new", "deletion"),
        ({"pushers": ["@maintainers"]}, MAIN, "update by this user"),
        ({"pushers": ["@maintainers"]}, "HEAD", "update by this user"),
    ],
)
def test_dry_run_of_a_rollback_that_breaks_a_rule_prints_the_same_refusal_as_the_server(
    site, path, app, oids, monkeypatch, rule, ref, what
):
    for name in (MAIN, "refs/tags/v1", "refs/heads/other"):
        site.set(app, name, oids[0])
    at = site.moment()
    if ref == "HEAD":
        site.client.refs.set_head(app, branch="refs/heads/other")
    else:
        site.set(app, ref, oids[1])
    site.client.rules.set(f"{path}/", "*", **rule)

    refusal = f"ref '{ref}': {what} prohibited by rule '*' on '{path}/'"
    assert refusal in dry_run(site, app, at)
    monkeypatch.setattr("quorepo.rpc.cli.restore.refusals.Refusals.check", lambda *_: None)
    assert refusal in site.refusal(app, at)


@pytest.mark.parametrize(
    ("ref", "what"), [("refs/heads/trunk", "non-fast-forward"), ("HEAD", "another default branch")]
)
def test_dry_run_reports_a_refusal_by_the_default_branch_rule(
    site, path, app, oids, monkeypatch, ref, what
):
    for name in (MAIN, "refs/heads/trunk"):
        site.set(app, name, oids[0])
    site.client.refs.set_default_branch(app, "trunk")
    at = site.moment()
    if ref == "HEAD":
        site.client.refs.set_default_branch(app, "main")
    else:
        site.set(app, MAIN, oids[1])
        site.set(app, ref, oids[1])
    site.client.rules.set(f"{path}/", ":default", no_force=True)
    owner = add_user(site.api, "admin", app).token

    refusal = f"ref '{ref}': {what} prohibited by rule ':default' on '{path}/'"
    assert refusal in dry_run(site, app, at, QUOREPO_TOKEN=owner)
    monkeypatch.setattr("quorepo.rpc.cli.restore.refusals.Refusals.check", lambda *_: None)
    refused = site.command("--repository", app, "--at", at, "--yes", code=1, QUOREPO_TOKEN=owner)
    assert refusal in refused.stdout + refused.stderr


def test_fast_forward_rollback_is_allowed_under_a_no_force_rule(site, path, app, oids):
    at = site.moment()
    site.set(app, MAIN, oids[0])
    site.client.rules.set(f"{path}/", "main", no_force=True)
    assert site.restore(app, at)["restored"]


@pytest.mark.parametrize("prune", [False, True])
def test_root_admin_overrides_the_rules_to_roll_back(site, work, path, app, oids, prune):
    at, then, new = site.moment(), site.picture(app), f"{path}/new"
    key = site.client.repositories.rename(app, new).repository_id
    site.set(new, MAIN, oids[0])
    site.set(new, "refs/heads/junk", oids[0])
    bad = site.picture(new)
    if prune:  # so the rollback needs a push
        drop(site, new, oids[1])
    site.client.rules.set(f"{path}/", "*", no_force=True, pushers=["@maintainers"])
    options = app, at, "--as", new

    assert "repeat the command with --override-rules" in site.refusal(*options)
    assert f"overrides rule '*' on '{path}/'" in dry_run(site, *options, OVERRIDE, code=0)
    undo = site.restore(*options, OVERRIDE)["undo"]

    assert site.picture(new) == then
    assert site.client.repositories.get(new).repository_id == key
    eventually(
        lambda: "overrode the rules" in site.run("audit", "--path", new, "-o", "json").stdout
    )
    with pytest.raises(errors.PermissionDenied, match="prohibited by rule"):
        site.set(new, MAIN, oids[0])

    site.moment()
    site.command(*shlex.split(undo)[2:], "--yes")
    assert site.picture(new) == bad


def test_only_a_root_admin_may_override_rules(site, path, app, oids):
    at, owner = site.moment(), add_user(site.api, "admin", f"{path}/").token
    site.set(app, MAIN, oids[0])
    site.client.rules.set(app, "main", pushers=["@maintainers"])
    refusal, address = "only an admin of '/' may", site.api.under_test.edge.config.listen.grpc
    body = commands(f"{oids[0]} {ZERO} {MAIN}", capabilities=f"{CAPABILITIES} override-rules")

    for token in (owner, mint(site.api, f"{path}/", add_user(site.api, "admin").token, write=True)):
        assert refusal in dry_run(site, app, at, OVERRIDE, QUOREPO_TOKEN=token)
        with (
            Client(address, token=token) as client,
            pytest.raises(errors.PermissionDenied, match=refusal),
        ):
            client.refs.update(app, [RefUpdate(MAIN, oids[1], None)], override_rules=True)
        answer = git_request(site.api, token, f"/{app}.git/git-receive-pack", body)
        assert refusal in str(answer.report())


def test_refusal_suggests_overriding_rules_only_if_that_would_help(site, app, oids):
    at = site.moment()
    site.set(app, MAIN, oids[0])
    drop(site, app, oids[1])
    site.client.rules.set(app, "main", protected_files=["/ci.yml"], max_push_bytes=10)

    for options in ((), (OVERRIDE,)):
        told = site.refusal(app, at, *options)
        assert "prohibited by rule" in told
        assert OVERRIDE not in told

    site.client.rules.set(app, "main", protected_files=["/ci.yml"], replace=True)
    assert OVERRIDE in site.refusal(app, at)
    assert site.restore(app, at, OVERRIDE)["restored"]


def test_dry_run_counts_the_repositories_it_would_create_against_the_quota(site, path, app):
    for name in ("app", "lib"):
        site.client.repositories.create(f"{path}/{name}")
    site.client.rules.set(f"{path}/", "*", max_repositories=3)
    options = "--below", path, "--as", f"{path}/old", "--at", site.moment(), "-o", "json"

    plan = json.loads(site.command(*options, "--dry-run", code=1).stdout)

    assert [bool(one["error"]) for one in plan["repositories"]] == [False, True]


def test_a_dry_run_names_the_rules_that_it_cannot_check(site, path, app, oids):
    site.client.rules.set(f"{path}/", "*", max_file_bytes=10_000, max_repository_bytes=10**9)
    options = app, site.moment(), "--as", f"{app}-old"

    assert f"not checked: max_file_bytes of rule '*' on '{path}/'" in dry_run(
        site, *options, code=0
    )
    assert site.restore(*options)["notes"] == []


def test_dry_run_refuses_a_target_whose_temporary_path_would_be_too_long(site, path, app):
    site.client.repositories.create(app)
    long = "/".join([path, *["x" * 250] * 3, "x" * (250 - len(path)), "app"])
    assert "next: give another path with --as" in dry_run(site, app, site.moment(), "--as", long)


def test_dry_run_refuses_a_former_path_as_target_unless_the_caller_is_admin(site, path, app):
    former, renamed = f"{path}/former", f"{path}/renamed"
    for each in app, former:
        site.client.repositories.create(each)
    site.client.repositories.rename(former, renamed)
    user = add_user(site.api, "write", f"{path}/")
    options = app, site.moment(), "--as", former

    assert f"former path of '{renamed}'" in dry_run(site, *options, QUOREPO_TOKEN=user.token)
    site.client.access.grant(user.user, "admin", renamed)
    assert "will get the copy" in dry_run(site, *options, code=0, QUOREPO_TOKEN=user.token)
    assert "will get the copy" in dry_run(site, *options, code=0)
