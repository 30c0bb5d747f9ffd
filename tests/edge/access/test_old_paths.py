"""The old path of a renamed repository leads its readers to the new path, and nobody else."""

import pytest
from support.access import add_user, create, delete, grant, listed, rename
from support.edge import TOKEN
from support.git import git
from support.grpc_api import serving_api
from support.ssh import needs_openssh, running_ssh, with_key

from quorepo.v1 import ref_pb2, repository_pb2


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        yield api


@pytest.fixture
def moved(api, team):
    """(old path, present path), two renames apart."""
    create(api, f"{team}/a/old")
    rename(api, f"{team}/a/old", f"{team}/between")
    rename(api, f"{team}/between", f"{team}/b/new")
    return f"{team}/a/old", f"{team}/b/new"


def answers(api, work, path, token):
    """Of a push, a fetch, a read and a write of the API."""
    url, head = api.under_test.url(path, token), work.commit("one more")
    results = [work.git(command, url, "main", check=False) for command in ("push", "fetch")]
    assert all(result.returncode for result in results)
    get = repository_pb2.GetRepositoryRequest(path=path)
    read = api.refused(api.repositories.GetRepository, get, token)
    assert read.code == "NOT_FOUND"
    update = {"name": b"refs/heads/x", "new_oid": head, "any_old": True}
    batch = ref_pb2.BatchUpdateRefsRequest(requests=[{"repository": path, "updates": [update]}])
    written = str(api.call(api.refs.BatchUpdateRefs, batch, token))
    return [*(result.stderr for result in results), f"{read.text} {read.info}", written]


def test_readers_are_told_the_new_path(api, work, team, moved):
    old, new = moved
    single = add_user(api, "write", new)
    for token in (TOKEN, add_user(api, "write", f"{team}/").token, single.token):
        for answer in answers(api, work, old, token):
            assert new in answer
            assert f"quorepo repo create {old}" in answer
    assert listed(api, TOKEN, path_prefix=team) == [new]


def test_others_learn_no_path_and_create_nothing_by_a_push(api, work, team, moved):
    old, new = moved
    for folder in ("a/", "c/"):
        for answer in answers(api, work, old, add_user(api, "write", f"{team}/{folder}").token):
            assert "renamed" not in answer
            assert new not in answer
    assert listed(api, TOKEN, path_prefix=team) == [new]


def test_a_public_repository_is_found_without_a_credential(api, moved):
    old, new = moved
    add_user(api)
    url = "http://" + api.under_test.url(old).rpartition("@")[2]
    assert "could not read Username" in git("ls-remote", url, check=False).stderr
    grant(api, "@anyone", "read", new)
    assert new in git("ls-remote", url, check=False).stderr
    create(api, old)  # git must be asked for the credential of this repository
    assert "could not read Username" in git("ls-remote", url, check=False).stderr


def test_the_old_path_can_be_used_again(api, work, team, moved):
    old, new = moved
    work.commit("first")
    create(api, old)
    work.git("push", api.under_test.url(old), "main")
    delete(api, old)
    work.git("push", api.under_test.url(old), "main")
    delete(api, new)
    work.git("push", api.under_test.url(f"{team}/between"), "main")


@needs_openssh
def test_ssh_tells_the_new_path(tmp_path, work):
    (tmp_path / "node").mkdir()
    with running_ssh(tmp_path / "node") as ssh:
        edge, key = ssh.server.edge, with_key(ssh.keys["write"])
        work.commit("first")
        work.git("push", ssh.url("old"), "main", environment=key)
        place = ssh.server.do(edge.repositories.resolve("old"))
        ssh.server.do(
            edge.repositories.reservations.rename(place, "new", 1, edge.origins.new("boss"))
        )
        for command in ("push", "fetch"):
            result = work.git(command, ssh.url("old"), "main", environment=key, check=False)
            assert "it was renamed to 'new'" in result.stderr
