"""A new path with a trailing slash never puts a repository outside its folder unnoticed."""

import pytest
from support.access import add_user, create, grant, unique
from support.cli import runner
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api

import quorepo
from quorepo import errors
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.v1 import repository_pb2

IGNORED = "the trailing slash is ignored"


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        yield api


@pytest.fixture
def client_of(api):
    return lambda token: quorepo.Client(api.under_test.edge.config.listen.grpc, token=token)


@pytest.fixture
def admin(client_of):
    with client_of(TOKEN) as client:
        yield client


@pytest.fixture
def org():
    return unique("org")


@pytest.fixture
def app(api, org):
    create(api, f"{org}/team/app")
    return f"{org}/team/app"


@pytest.fixture(scope="module")
def bundle(tmp_path_factory):
    work = WorkTree(tmp_path_factory.mktemp("bundle") / "work")
    work.commit("first")
    work.git("bundle", "create", "../app.bundle", "--all")
    return work.path.parent / "app.bundle"


@pytest.mark.parametrize("content", ["repository", "rule", "grant"])
@pytest.mark.parametrize("below", ["", "2030/"])
def test_target_that_is_a_used_folder_is_refused_with_a_suggested_path(
    api, admin, org, app, bundle, content, below
):
    folder = f"{org}/archive/"
    if content == "repository":
        create(api, f"{folder}{below}other")
    elif content == "rule":
        admin.rules.set(folder + below, "main", no_force=True)
    else:
        add_user(api, "read", folder + below)

    for call, name in (
        (lambda: admin.repositories.rename(app, folder), "app"),
        (lambda: admin.repositories.fork(f"/{app}.git", f"/{folder}/"), "app"),
        (lambda: admin.repositories.fork(app, folder, separate=True), "app"),
        (lambda: admin.imports.start(folder, api.under_test.url("old/app.git")), "app"),
        (lambda: admin.imports.from_bundle(folder, bundle), "NAME"),
    ):
        with pytest.raises(errors.InvalidArgument, match=f"such as '{folder}{name}'"):
            call()
    assert not admin.repositories.exists(f"{org}/archive")

    # As in a URL, this names a repository.
    assert not admin.repositories.fork(app, f"{org}/archive.git/").warnings


def test_trailing_slash_on_an_unused_target_is_ignored_with_a_warning(
    api, admin, org, app, bundle, tmp_path
):
    admin.rules.set(f"{org}/", "main", no_delete=True)  # above the folders, so not in them
    create(api, f"{org}/forked-too/other")
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)
    for name, *command in (
        ("created", "create", "{}"),
        ("forked", "fork", app, "{}"),
        ("unbundled", "unbundle", "{}", str(bundle)),
        ("renamed", "rename", app, "{}"),
    ):
        done = run("repo", *(word.replace("{}", f"{org}/{name}/") for word in command))
        assert (done.exit_code, done.stderr.count(IGNORED)) == (0, 1), done.output
        assert admin.repositories.exists(f"{org}/{name}")

    deleted = admin.repositories.get(f"{org}/created").repository_id
    admin.repositories.delete(f"{org}/created")
    request = repository_pb2.UndeleteRepositoryRequest(repository_id=deleted, path=f"{org}/back/")
    assert IGNORED in api.call(api.repositories.UndeleteRepository, request).warnings[0]


def test_a_folder_that_the_caller_cannot_see_is_not_revealed(api, admin, client_of, org, app):
    user = add_user(api, "write", f"{org}/")
    create(api, f"{org}/secret/plan")
    grant(api, user.user, "none", f"{org}/secret/")
    for folder in (f"{org}/secret/", f"{org}/unlisted/"):
        admin.rules.set(folder, "main", no_force=True)
        add_user(api, "write", folder)

    with client_of(user.token) as client:
        answers = [
            str(client.repositories.fork(app, f"{org}/{name}/").warnings).replace(name, "NAME")
            for name in ("secret", "unlisted", "unused")
        ]
    assert answers[0] == answers[1] == answers[2]


def test_fork_to_an_empty_writable_folder_suggests_a_path_instead_of_denying_access(
    api, client_of, org, app
):
    user = add_user(api, "read", app)
    grant(api, user.user, "write", f"{org}/mine/")
    with client_of(user.token) as client, pytest.raises(errors.InvalidArgument, match="mine/app"):
        client.repositories.fork(app, f"{org}/mine/")


def test_retried_fork_is_reported_as_applied_after_its_target_became_a_folder(api, admin, org, app):
    request_id = new_request_uuid()
    admin.repositories.fork(app, f"{org}/late/", request_id=request_id)
    create(api, f"{org}/late/other")
    with pytest.raises(errors.ApiError) as raised:
        admin.repositories.fork(app, f"{org}/late/", request_id=request_id)
    assert raised.value.conclusion == "applied"


def test_move_warns_of_a_lost_rule_only_if_no_equal_rule_still_applies(admin, org, app):
    for path in (f"{org}/", f"{org}/team/"):
        admin.rules.set(path, "main", no_force=True)
    admin.rules.set(f"{org}/team/", "next", no_force=True)
    assert not admin.repositories.rename(app, f"{app}2").warnings
    moved = admin.repositories.rename(f"{app}2", f"{org}/archive/app", allow_weaker=True)
    assert moved.warnings == (f"rule 'next' on '{org}/team/' no longer applies",)
