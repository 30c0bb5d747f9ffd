"""A restored copy does not undo a later withdrawal of its original."""

import random
from types import SimpleNamespace

import pytest
from support.access import add_user, mint
from support.access_model import ROLES, World

from quorepo import errors
from quorepo.cluster.backup.archive.faults import ArchiveUnavailable
from quorepo.cluster.backup.archive.replay import LATEST
from quorepo.rpc.cli.restore import archived_state
from quorepo.rpc.cli.restore.object_push import ObjectPush
from quorepo.rpc.client.synchronous.access import Access
from quorepo.rpc.client.synchronous.backup import Backup
from quorepo.rpc.client.synchronous.repositories import Repositories

WITHDRAWN = {"@anyone": "none", "@dev": "read"}


@pytest.fixture
def app(site, work, path):
    """A repository in the public folder `pub/`, beside the private folder `in/`."""
    work.commit("first")
    site.push(work, f"{path}/pub/app")
    site.client.access.grant("@anyone", "read", f"{path}/pub/")
    site.client.access.grant("@dev", "write", f"{path}/pub/")
    site.client.access.grant("@dev", "read", f"{path}/in/")
    return f"{path}/pub/app"


def withdraw(site, app):
    """Moves the repository to `in/`, and returns a moment before that, and the new path."""
    at, moved = site.moment(), app.replace("/pub/", "/in/")
    site.client.repositories.rename(app, moved)
    return at, moved


def own_grants(site, path):
    return {grant.subject: grant.role for grant in site.client.access.list(path)}


@pytest.mark.parametrize("since", ["not archived", "archived", "deleted", "deleted just now"])
def test_restored_copy_keeps_the_access_restrictions_of_a_later_move(site, app, since, monkeypatch):
    at, moved = withdraw(site, app)
    site.client.rules.set(moved, "main", no_force=True)
    if since.startswith("deleted"):
        site.client.repositories.delete(moved)
    if since == "deleted just now":
        status = SimpleNamespace(url=site.folder.as_uri(), behind_s=0.0001)
        monkeypatch.setattr("quorepo.rpc.cli.restore.repositories._CLOCK_SKEW_S", 0)
        monkeypatch.setattr(Backup, "status", lambda _: status)
        monkeypatch.setattr(Backup, "now", lambda _, timeout_s: site.moment())
    elif since != "not archived":
        site.moment()
    reports = site.restore(app, at, "--dry-run"), site.restore(app, at)
    assert own_grants(site, app) == WITHDRAWN
    for report in reports:
        assert {one["subject"]: one["role"] for one in report["restrictions"]} == WITHDRAWN
        assert f"not restored: later rule main on {moved}" in report["notes"]
        assert f"to lift one: quorepo access revoke NAME {app}" in report["notes"]
    site.client.access.revoke("@anyone", app)
    assert site.restore(app, at)["action"] == "none"
    assert own_grants(site, app) == {"@dev": "read"}


def test_restore_by_a_non_admin_fails_and_names_the_unfinished_copy(site, path, app):
    token = mint(site.api, f"{path}/", add_user(site.api, "write", f"{path}/").token, write=True)
    said = site.refusal(app, site.moment(), "--as", f"{app}2", QUOREPO_TOKEN=token)
    (left,) = site.paths(f"{path}/pub/.restoring-")
    assert f"not an admin of the unfinished copy {left!r}" in said


def test_restore_after_a_deletion_keeps_a_lowered_role_and_adds_no_restriction(site, path, app):
    site.client.access.grant("@dev", "read", app)
    at = site.moment()
    site.client.repositories.delete(app)
    site.moment()
    site.client.access.grant("@new", "write", f"{path}/pub/")
    assert "not restored" not in str(site.restore(app, at)["notes"])
    assert own_grants(site, app) == {"@dev": "read"}


@pytest.mark.parametrize("role", ["write", "admin"])
def test_copy_in_another_folder_inherits_its_grants_except_for_revoked_subjects(
    site, path, app, role
):
    caller, copy = add_user(site.api, role, f"{path}/other/"), f"{path}/other/app"
    for subject in ("@anyone", "@guests"):
        site.client.access.grant(subject, "read", f"{path}/other/")
    at = site.moment()
    site.client.access.revoke("@anyone", f"{path}/pub/")
    site.moment()
    options = "--repository", app, "--at", at, "--as", copy, "--yes"
    told = site.command(*options, QUOREPO_TOKEN=caller.token).stdout
    assert "warning: the new folder gives" in told
    assert ("@guests (read)" in told) == (role == "admin")
    roles = [site.client.access.check(name, copy).role for name in ("@anyone", "@guests")]
    assert roles == ["none", "read"]


def test_restricted_copy_keeps_admin_access_only_for_the_caller_and_root_admins(site, path, app):
    root, caller, other = add_user(site.api, "admin", "/"), add_user(site.api), add_user(site.api)
    for user in (caller, other):
        site.client.users.add_to_group("@owners", user.user)
    site.client.access.grant("@owners", "admin", f"{path}/pub/")
    site.client.access.grant(root.user, "none", f"{path}/in/")
    at, _ = withdraw(site, app)
    site.moment()
    site.command("--repository", app, "--at", at, "--yes", QUOREPO_TOKEN=caller.token)
    roles = [site.client.access.check(one.user, app).role for one in (root, caller, other)]
    assert roles == ["admin", "admin", "none"]


@pytest.mark.parametrize(
    ("owner", "step"),
    [(Repositories, "create"), (Access, "grant"), (ObjectPush, "send"), (Repositories, "rename")],
)
def test_interrupted_restore_exposes_no_content_to_revoked_users(
    site, path, app, owner, step, monkeypatch
):
    at, _ = withdraw(site, app)
    real = getattr(owner, step)

    def then_stop(*arguments, **named):
        real(*arguments, **named)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(owner, step, then_stop)
        site.refusal(app, at)
    (left,) = site.paths(f"{path}/pub/")
    assert own_grants(site, left) == WITHDRAWN or not site.client.repositories.get(left).pack_count
    site.restore(app, at)
    assert own_grants(site, app) == WITHDRAWN


def test_restore_stops_if_it_cannot_set_the_grant_that_keeps_the_repository_private(
    site, path, app, monkeypatch
):
    def refuse(*_):
        raise errors.PermissionDenied("no admin")

    at, _ = withdraw(site, app)
    monkeypatch.setattr(Access, "grant", refuse)
    monkeypatch.delattr(ObjectPush, "send")
    assert "needs the grant none for @anyone" in site.refusal(app, at)
    assert not site.paths(f"{path}/pub/")


def test_an_unavailable_archive_stops_the_restore(site, path, app, monkeypatch):
    at, _ = withdraw(site, app)
    real = archived_state.rebuild

    def rebuild(log, folder, moment):
        if moment == LATEST:
            raise ArchiveUnavailable("the store does not answer")
        return real(log, folder, moment)

    monkeypatch.setattr(archived_state, "rebuild", rebuild)
    site.refusal(app, at, code=3)
    assert not site.paths(f"{path}/pub/")


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=[pytest.mark.slow] * (n >= 2)) for n in range(10)]
)
def test_after_random_operations_no_copy_is_more_open_than_its_original(site, seed):
    world = World(site.api, random.Random(seed))
    model, compared = world.model, 0

    def paths():
        return {one.repository_id: one.path for one in site.client.repositories.list(world.team)}

    for number in range(4):
        at, then = site.moment(), paths()
        for _ in range(8):
            world.step()
        site.moment()
        for key, path in paths().items():
            if key not in then or then[key] not in world.paths[:6]:  # no copies of copies
                continue
            world.paths.append(copy := f"{then[key]}-{number}")
            site.restore(then[key], at, "--as", copy)
            own = {name: ROLES.index(role) for name, role in own_grants(site, copy).items()}
            model.own[copy] = own
            for user in world.browsers:
                assert model.role(user, copy, own) <= model.role(user, path, model.own[path])
                world.compare(user, copy)
                compared += 1
    assert compared
