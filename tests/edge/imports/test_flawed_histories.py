"""Every way in names the setting that allows a flaw, and a fork keeps what its source may have."""

import pytest
from support.edge import TOKEN
from support.git import refs_of
from support.http_backend import backend, bare_clone
from support.importing import failed, imported
from support.repositories.flawed import commit_with_dot_git

import quorepo
from quorepo import errors
from quorepo.rpc.config.git_settings import GitSection


@pytest.fixture
def client(api):
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client:
        yield client


@pytest.fixture
def allow(api):
    """Allows the flaw at one path, and nowhere else."""
    edge = api.under_test.edge
    yield lambda path: edge.checks.fsck.take(GitSection(fsck={path: {"hasDotgit": "warn"}}))
    edge.checks.fsck.take(edge.config.git)


@pytest.fixture
def flawed(work):
    oid = commit_with_dot_git(work)
    work.git("update-ref", "refs/heads/main", oid)
    return oid


def setting(path):
    return f'[git.fsck]: "{path}" = {{ hasDotgit = "warn" }}'


def test_bundle_with_a_flawed_object_is_refused_naming_the_setting_that_allows_it(
    client, allow, work, flawed, path, tmp_path
):
    work.git("bundle", "create", str(tmp_path / "bundle"), "--all")
    with pytest.raises(errors.ApiError) as caught:
        client.imports.from_bundle(path, tmp_path / "bundle")
    assert str(caught.value).count(setting(path)) == 1

    allow(path)
    client.imports.from_bundle(path, tmp_path / "bundle")
    assert [ref.oid for ref in client.refs.list(path)] == [flawed]


def test_import_of_a_flawed_object_is_refused_naming_the_setting_that_allows_it(
    api, allow, work, flawed, path, tmp_path
):
    bare_clone(work.path, tmp_path / "served" / "app.git")
    with backend(tmp_path / "served") as source:
        assert setting(path) in failed(api, path, source.url("app.git")).error_message

        allow(path)
        imported(api, path, source.url("app.git"))


def test_separate_fork_accepts_the_flawed_objects_allowed_for_its_source(
    api, client, allow, work, flawed, path
):
    allow(path)
    work.git("push", api.under_test.url(path), "main")

    client.repositories.fork(path, f"{path}-fork", separate=True)
    assert refs_of(api.under_test.url(f"{path}-fork"))["refs/heads/main"] == flawed

    # The setting stays with the source's path.
    with pytest.raises(errors.ApiError) as caught:
        client.repositories.fork(f"{path}-fork", f"{path}-next", separate=True)
    assert setting(f"{path}-next") in str(caught.value)
    allow(f"{path}-next")
    client.repositories.fork(f"{path}-fork", f"{path}-next", separate=True)
