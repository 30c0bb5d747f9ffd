"""A fork serves and takes over the LFS files that the caller could download from its source."""

import json
from functools import partial

import pytest
from support.access import add_user, delete, grant, mint, rename, revoke
from support.lfs_http import Lfs, named
from support.lfs_pointers import WITHOUT_FILES, pointer
from support.load.operators import ADA

import quorepo
from quorepo import errors
from quorepo.types import FileAction

OLD, NEW, LOST = b"before the fork", b"after the fork", b"lost"


class Fork:
    """A fork whose writer reads the source. The source's `main` has got the file NEW since."""

    def __init__(self, api, client, source, work):
        self.server, self.work = api.under_test, work
        self.source, self.path = source, f"{source}-fork"
        self.add_to_source(OLD)
        client.repositories.fork(source, self.path)
        self.add_to_source(NEW)

        self.user, self.reader = add_user(api, "read", source), add_user(api, "read", self.path)
        grant(api, self.user.user, "write", self.path)
        self.as_writer, self.as_reader = self.lfs(self.user.token), self.lfs(self.reader.token)

    def add_to_source(self, content, branch="main"):
        Lfs(self.server.address, self.source).upload(content)
        self.work.commit("add", {f"{content.decode()}.bin": pointer(content)})
        self.work.git("push", "-q", self.server.url(self.source), f"HEAD:refs/heads/{branch}")

    def lfs(self, token):
        return Lfs(self.server.address, self.path, token)

    def push(self, token, *arguments):
        """Pushes without git-lfs's hook. Returns git's words of a refusal, or nothing."""
        pushed = self.work.git("push", self.server.url(self.path, token), *arguments, check=False)
        return pushed.stderr if pushed.returncode else ""


@pytest.fixture
def fork(api, client, path, work):
    return Fork(api, client, path, work)


def is_served(lfs, content):
    """Whether a batch offers the file. A download without a batch must agree."""
    target = f"/{lfs.path}/info/lfs/objects/{named(content)['oid']}"
    is_offered = lfs.codes("download", content) == ["link"]
    assert lfs.ask("GET", target, None, lfs.headers).status == (200 if is_offered else 404)
    return is_offered


def test_fork_serves_a_file_of_its_source_only_to_current_readers_of_the_source(api, fork):
    rename(api, fork.source, moved := f"{fork.source}-moved")
    assert fork.as_writer.download(NEW) == NEW
    assert not is_served(fork.as_reader, NEW)

    link = fork.as_writer.link("download", NEW)
    revoke(api, fork.user.user, moved)
    assert fork.as_writer.follow(link).status == 404


@pytest.mark.parametrize("who", ["another user", "a token for the fork", "after a deletion"])
def test_source_file_looks_nonexistent_to_callers_who_cannot_read_the_source(api, fork, who):
    token = fork.user.token
    if who == "another user":
        token = add_user(api, "write", fork.path).token
    elif who == "a token for the fork":
        token = mint(api, fork.path, token, write=True)
    else:
        delete(api, fork.source)
    lfs, unknown = fork.lfs(token), b"x" * len(NEW)

    def answer(content):
        return json.dumps(lfs.objects("download", content)).replace(named(content)["oid"], "")

    assert answer(NEW) == answer(unknown)
    assert not is_served(lfs, NEW)
    assert lfs.codes("upload", NEW, unknown) == ["link", "link"]
    assert "LFS files are missing here" in fork.push(token, "main")


def test_separate_fork_does_not_serve_files_added_to_its_source_later(api, client, fork):
    path = client.repositories.fork(fork.source, f"{fork.path}-apart", separate=True).path
    fork.add_to_source(b"later")
    lfs = Lfs(api.under_test.address, path)
    assert (is_served(lfs, NEW), is_served(lfs, b"later")) == (True, False)


def test_fork_of_a_fork_serves_an_lfs_file_only_to_users_who_get_it_from_the_first_fork(
    api, client, fork
):
    path = client.repositories.fork(fork.path, f"{fork.path}-again").path
    for user, may_download in ((fork.user, True), (fork.reader, False)):
        grant(api, user.user, "read", path)
        assert is_served(Lfs(api.under_test.address, path, user.token), NEW) == may_download


def test_file_that_the_source_withholds_is_neither_served_nor_copied_to_the_fork(api, client, fork):
    fork.add_to_source(b"secret", "gone")
    client.operations.delete_branch(fork.source, "gone")
    late = add_user(api, "read", fork.source)
    grant(api, late.user, "write", fork.path)

    assert "LFS files are missing here: 'secret.bin';" in fork.push(late.token, "main")
    assert fork.lfs(late.token).codes("upload", b"secret") == ["link"]
    assert not is_served(fork.lfs(late.token), b"secret")
    assert is_served(fork.as_writer, b"secret")


def test_transfer_token_for_a_fork_file_gives_no_access_to_source_files(fork):
    holder = fork.lfs("")
    holder.headers = fork.as_writer.link("download", OLD)["header"]
    assert (is_served(holder, OLD), is_served(holder, NEW)) == (True, False)

    holder.headers = fork.as_writer.link("upload", b"own")["header"]
    assert holder.codes("upload", NEW) == ["link"]


@pytest.mark.parametrize("way", ["batch", "push", "landing"])
def test_file_copied_to_the_fork_survives_deletion_of_the_source(api, client, fork, way):
    if way == "batch":
        assert fork.as_writer.codes("upload", NEW, b"own") == ["nothing", "link"]
    else:
        assert fork.push(fork.user.token, "main" if way == "push" else "main:refs/land/main") == ""

    delete(api, fork.source)
    assert fork.as_reader.download(NEW) == NEW


def test_file_copied_from_the_source_counts_towards_the_forks_size_limit(client, fork):
    Lfs(fork.server.address, fork.source).upload(large := b"large" * 20_000)
    client.rules.set(fork.path, "**", max_repository_bytes=50_000)
    assert fork.as_writer.codes("upload", large, NEW) == [413, "nothing"]
    assert not is_served(fork.as_reader, large)


def test_pointer_committed_through_the_api_copies_no_file_from_the_source(client, fork):
    """A platform may commit a tenant's bytes with a credential that reads everything."""
    files = [FileAction("write", "guess", pointer(NEW))]
    with pytest.raises(errors.PermissionDenied, match="LFS files are missing"):
        client.operations.commit_files(fork.path, "main", files, message="m", author=ADA)
    assert not is_served(fork.as_reader, NEW)


@pytest.mark.parametrize("way", ["push", "fetch", "merge", "pick"])
def test_source_reader_can_bring_commits_into_a_fork_although_their_lfs_file_is_missing(
    api, endpoint, fork, work, way
):
    work.commit("lost", {"lost.bin": pointer(LOST)})
    work.git("push", "-q", WITHOUT_FILES, fork.server.url(fork.source), "main")
    stranger = add_user(api, "write", fork.path)
    assert "'lost.bin'" in fork.push(stranger.token, "main")

    with quorepo.Client(endpoint, token=fork.user.token) as client:
        do, source = client.operations, {"source_repository": fork.source}
        if way == "push":
            assert fork.push(fork.user.token, "main") == ""
        else:
            pick = partial(do.cherry_pick, committer=ADA)
            call = {"fetch": do.fetch_ref, "merge": do.merge, "pick": pick}[way]
            call(fork.path, "main", "main", **source)
        assert client.blobs.file(fork.path, "lost.bin").data == pointer(LOST)
    assert is_served(fork.as_reader, NEW) == (way != "pick")


def test_pointer_pushed_to_the_source_gives_no_access_to_a_withheld_file(api, client, fork, work):
    fork.add_to_source(secret := b"secret", "gone")
    path = client.repositories.fork(fork.source, f"{fork.path}-main", only="main").path
    grant(api, fork.user.user, "write", path)
    client.operations.delete_branch(fork.source, "gone")
    fork.server.core.ahead_ms += 2000
    fork.as_writer.upload(b"an entry that advances the log's time")
    assert client.repositories.prune(fork.source, grace_s=1).lfs_files_dropped == 1
    work.git("push", "-q", WITHOUT_FILES, fork.server.url(fork.source), "main")

    fork.path = path
    assert "a fork needs them" in fork.push(fork.user.token, "main")
    assert not is_served(fork.lfs(fork.user.token), secret)
