"""What a cluster once accepted can be restored, or the refusal names a way out that works."""

import hashlib
import os
import re
import tomllib

import pytest
from support.access import add_user, git_request, mint
from support.callbacks import NO, SECRET, serving_hook
from support.raw_http import CAPABILITIES, ZERO, commands
from support.repositories.flawed import commit_with_dot_git, commit_without_email
from support.repositories.packing import git_bytes

from quorepo.rpc.config.git_settings import GitSection

MAIN = "refs/heads/main"
WORKER_LIMITS = {"object_bytes_max", "push_objects_max", "push_inflated_bytes_max"}


@pytest.fixture
def app(path):
    return f"{path}/the app"


@pytest.fixture
def set_fsck(site):
    """Replaces `[git.fsck]`, as a change of the node's file does."""
    edge = site.api.under_test.edge
    yield lambda fsck: edge.checks.fsck.take(GitSection(fsck=fsck))
    edge.checks.fsck.take(edge.config.git)


def offered_setting(refusal):
    return tomllib.loads(re.search(r"\[git\.fsck\]: (.*? })", refusal)[1])


def push(site, work, path, *refspecs):
    site.push(work, path.replace(" ", "%20"), *refspecs)


def reload_limit(site, key):
    """Restarts the workers if they enforce this limit, because they read it only at their start."""
    node = site.api.under_test
    if key in WORKER_LIMITS:
        node.do(node.edge.pools.workers.close())
        node.do(node.edge.pools.workers.start())


def test_admin_restores_malformed_commits_despite_strict_fsck_settings(site, work, app, set_fsck):
    set_fsck({app: {"missingEmail": "warn"}})
    push(site, work, app, f"{commit_without_email(work)}:{MAIN}")
    at, then = site.moment(), site.picture(app)
    site.client.repositories.rename(app, f"{app}-renamed")
    set_fsck({"*": {"missingEmail": "error"}})

    site.restore(app, at, "--as", f"{app}-copy")
    site.restore(app, at)

    assert site.picture(app) == site.picture(f"{app}-copy") == then


def test_only_a_root_admins_restore_bypasses_fsck_checks(site, work, path, app, set_fsck):
    set_fsck({app: {"missingEmail": "warn"}})
    refspec = f"{commit_without_email(work)}:{MAIN}"
    push(site, work, app, refspec)
    owner = add_user(site.api, "admin", f"{path}/")
    at = site.moment()
    site.client.repositories.delete(app)

    refusal = site.refusal(app, at, QUOREPO_TOKEN=owner.token)
    assert re.search("missingEmail.*\nnext: repeat the command as an admin of '/'", refusal)
    assert "git.fsck" not in refusal

    like_a_restore = site.url(f"{path}/.restoring-{'a' * 12}-{'b' * 12}")
    assert "missingEmail" in work.git("push", like_a_restore, refspec, check=False).stderr
    assert site.paths(f"{path}/") == []


def test_restore_push_bypasses_fsck_only_with_a_root_admins_own_token(site, work, path):
    oid = commit_without_email(work)
    body = commands(f"{ZERO} {oid} {MAIN}", capabilities=f"{CAPABILITIES} restore-to={path}")
    body += git_bytes(
        "pack-objects", "--stdout", "--revs", cwd=work.path, stdin=f"{oid}\n".encode()
    )
    site.client.repositories.create(path)

    def report(token):
        return git_request(site.api, token, f"/{path}.git/git-receive-pack", body).report()

    admin = add_user(site.api, "admin").token
    for token in (add_user(site.api, "write").token, mint(site.api, path, admin, write=True)):
        assert "missingEmail" in report(token)[0]
    assert f"ok {MAIN}" in report(admin)


def test_restore_of_a_dangerous_object_needs_an_fsck_setting_for_the_target_path(
    site, work, path, app, set_fsck
):
    set_fsck({app: {"hasDotgit": "warn"}})
    push(site, work, app, f"{commit_with_dot_git(work)}:{MAIN}")
    at, then = site.moment(), site.picture(app)
    site.client.repositories.delete(app)

    site.restore(app, at)
    assert site.picture(app) == then

    setting = offered_setting(site.refusal(app, at, "--as", f"{path}/copy"))
    assert setting == {f"{path}/copy": {"hasDotgit": "warn"}}
    set_fsck(setting)
    site.restore(app, at, "--as", f"{path}/copy")
    assert site.picture(f"{path}/copy") == then


@pytest.mark.parametrize(
    ("key", "lowered"),
    [
        ("push_bytes_max", 1000),
        ("lfs_file_bytes_max", 3),
        ("refs_per_push_max", 1),
        ("ref_name_bytes_max", 16),
        ("ref_name_levels_max", 3),
        ("worker_timeout_s", 1e-6),
        ("object_bytes_max", 1000),
        pytest.param("push_objects_max", 1, marks=pytest.mark.slow),
        pytest.param("push_inflated_bytes_max", 1000, marks=pytest.mark.slow),
    ],
)
def test_restore_over_a_since_lowered_limit_is_refused_with_the_config_key(
    site, work, path, monkeypatch, key, lowered
):
    app = f"{path}/app"
    content = os.urandom(150_000)
    work.commit("large", {"large": content})
    site.push(work, app, "main", "main:refs/heads/deep/branch")
    site.client.lfs.upload(app, work.path / "large", oid_sha256=hashlib.sha256(content).hexdigest())
    at = site.moment()

    with monkeypatch.context() as patch:
        patch.setitem(site.api.under_test.edge.config.limits.__dict__, key, lowered)
        reload_limit(site, key)
        refusal = site.refusal(app, at, "--as", f"{app}2")
    reload_limit(site, key)
    assert f"next: change limits.{key} on the nodes, restart them" in refusal
    assert site.paths(f"{path}/") == [app]

    site.restore(app, at, "--as", f"{app}2")
    assert site.picture(f"{app}2") == site.picture(app)


@pytest.mark.parametrize(
    "rule", [{"max_file_bytes": 10}, {"max_total_bytes": 10}, {"max_repositories": 1}], ids=str
)
def test_restore_refused_by_a_rule_or_quota_suggests_another_path_and_succeeds_there(
    site, work, path, rule
):
    app = f"{path}/app"
    work.commit("large", {"large": os.urandom(1000)})
    site.push(work, app)
    at = site.moment()
    site.client.repositories.delete(app)
    site.client.repositories.create(f"{path}/other")
    site.client.rules.set(f"{path}/", "*", **rule)

    assert "next: give --as a path where this does not apply" in site.refusal(app, at)
    assert site.restore(app, at, "--as", f"{path}-free/app")["restored"]


def test_a_callback_may_refuse_an_admins_restore(site, work, path, monkeypatch):
    app = f"{path}/app"
    work.commit("first")
    site.push(work, app)
    at = site.moment()
    for key in ("allow_http", "allow_private"):
        monkeypatch.setitem(site.api.under_test.edge.config.callbacks.__dict__, key, True)

    with serving_hook() as hook:
        hook.answer = lambda _: NO
        site.client.callbacks.set(f"{path}/", hook.url, secret=SECRET, timeout_s=60)
        refusal = site.refusal(app, at, "--as", f"{app}2")

    assert re.search("declined by the callback.*\nnext: give --as a path where", refusal)
    assert site.paths(f"{path}/") == [app]


def test_restore_suggests_another_path_if_the_temporary_path_would_be_too_long(site, work, path):
    app = "/".join([path, *["x" * 250] * 3, "x" * (250 - len(path)), "app"])
    site.client.repositories.create(app)
    at = site.moment()
    site.client.repositories.delete(app)

    assert "next: give another path with --as" in site.refusal(app, at)
    site.restore(app, at, "--as", f"{path}/short")
    site.client.repositories.rename(f"{path}/short", app)
