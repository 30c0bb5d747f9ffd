"""The first push creates a repository in the object format that the client has."""

import re

import pytest
from support.git import WorkTree, clone, git, refs_of
from support.raw_http import commands, push
from support.ssh import needs_openssh, running_ssh, with_key

from quorepo.rpc.edge.reads.advertisement import push_client
from quorepo.storage.objectformat import ObjectFormat

FORMATS = ("sha1", "sha256")
GIT_VERSION = tuple(map(int, re.findall(r"\d+", git("version").stdout)[:2]))


@pytest.fixture(scope="module")
def ssh(tmp_path_factory):
    with running_ssh(tmp_path_factory.mktemp("first")) as ssh:
        yield ssh


@pytest.fixture(scope="module")
def server(ssh):
    return ssh.server


def tree_in(folder, object_format):
    work = WorkTree(folder / object_format, object_format=object_format)
    work.commit("first")
    return work


@pytest.mark.parametrize(
    ("agent", "client"),
    [
        ("git/2.56.0", "git"),
        ("git/3.0.1", "git"),
        ("git/2.39.5 (Apple Git-154)", "old git"),
        ("git/2.40.1.windows.1", "old git"),
        ("git/2.20.1", "any"),  # knows no SHA-256
        ("git/2.0 (libgit2 1.9.0)", "any"),
        ("git/dulwich/1.2.22", "any"),
        ("go-git/5.x", "any"),
        ("", "any"),
    ],
)
def test_only_the_git_user_agent_is_offered_both_object_formats(agent, client):
    assert push_client(agent) == client


def create(server, path, object_format):
    """As `quorepo repo create --object-format` does."""
    edge, chosen = server.edge, object_format and ObjectFormat(object_format)

    async def make():
        await edge.writes.repositories.create(
            path, origin=edge.base.origins.new("admin"), object_format=chosen
        )

    server.do(make())


@pytest.mark.parametrize("object_format", FORMATS)
def test_first_push_over_http_sets_the_object_format(server, path, tmp_path, object_format):
    work = tree_in(tmp_path, object_format)
    work.git("push", "--quiet", server.url(path), "main")
    assert refs_of(server.url(path))["refs/heads/main"] == work.head()
    target = clone(server.url(path), tmp_path / "clone")
    shown = git("rev-parse", "--show-object-format", cwd=target).stdout.strip()
    assert shown == object_format
    work.commit("second")
    work.git("push", "--quiet", server.url(path), "main", "main:other")


@needs_openssh
@pytest.mark.parametrize("object_format", FORMATS)
def test_first_push_over_ssh_sets_the_object_format(ssh, path, tmp_path, object_format):
    work, environment = tree_in(tmp_path, object_format), with_key(ssh.keys["write"])
    pushed = work.git(
        "push", "--quiet", ssh.url(path), "main", environment=environment, check=False
    )
    if object_format == "sha256" and GIT_VERSION < (2, 41):  # it ends before it says what it has
        command = f"quorepo repo create {path} --object-format sha256"
        assert command in pushed.stderr
        create(ssh.server, path, object_format)
        work.git("push", "--quiet", ssh.url(path), "main", environment=environment)
    else:
        assert (pushed.returncode, pushed.stderr) == (0, "")
    assert refs_of(ssh.server.url(path))["refs/heads/main"] == work.head()


@pytest.mark.parametrize("created", FORMATS)
def test_an_empty_repository_keeps_the_format_it_was_created_with(server, path, tmp_path, created):
    create(server, path, created)
    (other,) = set(FORMATS) - {created}
    assert tree_in(tmp_path, other).git("push", server.url(path), "main", check=False).returncode
    work = tree_in(tmp_path, created)
    work.git("push", "--quiet", server.url(path), "main")
    assert refs_of(server.url(path))["refs/heads/main"] == work.head()
    refused = tree_in(tmp_path / "later", other).git("push", server.url(path), "main", check=False)
    assert "does not support this repository's hash algorithm" in refused.stderr


@needs_openssh
def test_sha256_push_to_an_empty_sha1_repository_is_refused_with_the_fix(ssh, path, tmp_path):
    create(ssh.server, path, "sha1")
    work, environment = tree_in(tmp_path, "sha256"), with_key(ssh.keys["write"])
    for url in (ssh.server.url(path), ssh.url(path)):
        refused = work.git("push", url, "main", environment=environment, check=False)
        assert "--object-format sha256" in refused.stderr


@needs_openssh
def test_repository_without_an_object_format_accepts_sha256_over_ssh(ssh, path, tmp_path):
    create(ssh.server, path, None)
    work, environment = tree_in(tmp_path, "sha256"), with_key(ssh.keys["write"])
    pushed = work.git("push", ssh.url(path), "main", environment=environment, check=False)
    if GIT_VERSION < (2, 41):
        assert "push once over HTTP" in pushed.stderr
        work.git("push", ssh.server.url(path), "main")
    assert refs_of(ssh.server.url(path))["refs/heads/main"] == work.head()


def test_unknown_object_format_is_refused(server, path):
    create = f"{'0' * 40} {'1' * 40} refs/heads/main"
    answer = push(server, path, commands(create, capabilities="report-status object-format=md5"))
    assert b"unknown object format 'md5'" in answer.body


def test_shallow_sha256_push_is_refused_as_shallow_and_not_for_its_format(server, path, tmp_path):
    """It names where its history ends before it names its format."""
    work = tree_in(tmp_path, "sha256")
    work.commit("second")
    shallow = clone(f"file://{work.path}", tmp_path / "shallow", "--depth=1")
    told = git("push", server.url(path), "main", cwd=shallow, check=False).stderr
    assert "shallow update not allowed" in told
