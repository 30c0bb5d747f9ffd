"""An id opens no LFS file that only commits name which the caller may not read."""

import itertools
from types import SimpleNamespace

import pytest
from support.access import add_user, grant
from support.lfs_http import Lfs, named
from support.lfs_pointers import pointer
from support.repositories.packing import git_bytes

import quorepo
from quorepo import errors
from quorepo.rpc.edge.reads import fork_walks
from quorepo.types import FileAction, RefUpdate, Signature

KEPT, SECRET, ODD, UNNAMED = FILES = b"kept", b"secret", b"oddly named", b"never named"
ANN = Signature("Ann", "ann@example.org")


@pytest.fixture
def app(api, path, work):
    """`main` points to KEPT in an unusual spelling, and `gone` also to SECRET and ODD."""
    for content in FILES:
        Lfs(api.under_test.address, path).upload(content)
    work.commit("kept", {"kept.bin": pointer(KEPT) + b"\n"})
    work.git("checkout", "-q", "-b", "gone")
    work.commit("gone", {"secret.bin": pointer(SECRET), "odd.bin": pointer(ODD) + b"\n"})
    work.git("checkout", "-q", "main")
    work.git("push", "-q", api.under_test.url(path), "main", "gone")
    return path


def readable(lfs):
    """The files that a batch offers. A download without a batch must agree."""
    offered = [code == "link" for code in lfs.codes("download", *FILES)]
    targets = [f"/{lfs.path}/info/lfs/objects/{named(content)['oid']}" for content in FILES]
    assert [lfs.ask("GET", each, None, lfs.headers).status == 200 for each in targets] == offered
    return {content for content, is_offered in zip(FILES, offered, strict=True) if is_offered}


def test_a_reader_gets_no_file_that_was_removed_before_its_grant(api, client, app):
    early = add_user(api, "read", app)
    client.operations.delete_branch(app, "gone")
    late, writer = add_user(api, "read", app), add_user(api, "write", app)
    for user, files in ((early, FILES), (late, (KEPT, UNNAMED)), (writer, FILES)):
        assert readable(Lfs(api.under_test.address, app, user.token)) == set(files)


def test_a_reader_of_a_repository_without_packs_gets_a_file_without_a_search(api, path):
    Lfs(api.under_test.address, path).upload(UNNAMED)
    reader = Lfs(api.under_test.address, path, add_user(api, "read", path).token)
    searches = api.under_test.edge.base.metrics.queries.labels("pointers", "worker")._value
    before = searches.get()
    assert reader.codes("download", UNNAMED) == ["link"]
    assert searches.get() == before


@pytest.fixture
def fork(api, client, app):
    """The LFS API of a fork of `main`, for its writer."""
    path, user = client.repositories.fork(app, f"{app}-fork", only="main").path, add_user(api)
    grant(api, user.user, "write", path)
    return Lfs(api.under_test.address, path, user.token)


def test_a_fork_serves_no_file_that_its_refs_never_reached(fork):
    assert readable(fork) == {KEPT, UNNAMED}


@pytest.mark.parametrize("options", [[], ["--push-option=allow-missing-lfs"]])
def test_pointer_to_a_withheld_file_can_be_pushed_only_after_uploading_the_file(
    api, fork, work, options
):
    url = api.under_test.url(fork.path, fork.headers["Authorization"].removeprefix("Bearer "))
    work.commit("guessed", {"guess": pointer(SECRET)})
    refused = work.git("push", *options, url, "main", check=False)
    assert "LFS files are missing here: 'guess'" in refused.stderr
    assert readable(fork) == {KEPT, UNNAMED}

    assert fork.codes("upload", KEPT, SECRET) == ["nothing", "link"]
    fork.upload(SECRET)
    work.git("push", *options, url, "main")
    assert readable(fork) == {KEPT, UNNAMED, SECRET}


def test_reader_of_the_source_pushes_a_pointer_to_a_withheld_file_without_an_upload(
    api, app, fork, work
):
    user = add_user(api, "read", app)
    grant(api, user.user, "write", fork.path)
    work.commit("taken", {"taken": pointer(SECRET)})
    work.git("push", api.under_test.url(fork.path, user.token), "main")
    assert readable(fork) == {KEPT, UNNAMED, SECRET}


def test_global_admin_commits_a_pointer_to_a_withheld_file_without_an_upload(client, fork):
    files = [FileAction("write", "taken", pointer(SECRET))]
    client.operations.commit_files(fork.path, "main", files, message="m", author=ANN)
    assert readable(fork) == {KEPT, UNNAMED, SECRET}


@pytest.fixture
def writer(endpoint, fork):
    token = fork.headers["Authorization"].removeprefix("Bearer ")
    with quorepo.Client(endpoint, token=token) as client:
        yield client


@pytest.fixture
def sent(writer, fork, work):
    """A commit that points to SECRET. It was pushed to the fork, but no ref reaches it."""
    main = work.git("rev-parse", "main").stdout.strip()
    commit = work.commit("guessed", {"guess": pointer(SECRET)})
    pack = git_bytes("pack-objects", "--revs", "--stdout", cwd=work.path, stdin=b"main\n^main~1\n")
    line = f"{'0' * 40} {main} refs/tags/other\0report-status".encode()
    request = b"%04x%b0000%b" % (len(line) + 4, line, pack)
    assert b"ok refs/tags/other" in b"".join(writer.transfers.receive_pack(fork.path, request))
    return commit


def test_head_can_be_detached_at_a_withheld_files_pointer_only_after_its_upload(writer, fork, sent):
    with pytest.raises(errors.ApiError, match="LFS files are missing here: 'guess'"):
        writer.refs.set_head(fork.path, oid=sent)
    assert readable(fork) == {KEPT, UNNAMED}

    fork.upload(SECRET)
    writer.refs.set_head(fork.path, oid=sent)


def test_no_api_call_makes_a_pointer_to_a_withheld_file_reachable(api, writer, fork, work, sent):
    path, other, operations = fork.path, f"{fork.path}-other", writer.operations
    work.git("push", "-o", "allow-missing-lfs", api.under_test.url(other), "main")
    grant(api, "@anyone", "read", other)
    foreign = {"source_repository": other, "allow_missing_lfs": True}
    files = [FileAction("write", "guess", pointer(SECRET))]

    for name in ("main", "main:", "main:guess"):
        update = RefUpdate("refs/tags/new", work.git("rev-parse", name).stdout.strip(), None)
        with pytest.raises(errors.ApiError, match="LFS files are missing"):
            writer.refs.update(path, [update])
    for call in (
        lambda: operations.fetch_ref(path, "refs/heads/new", "main", **foreign),
        lambda: operations.merge(path, "main", "main", author=ANN, **foreign),
        lambda: operations.commit_files(path, "main", files, message="m", author=ANN),
    ):
        with pytest.raises(errors.ApiError, match="LFS files are missing"):
            call()
    for call in (
        lambda: operations.create_branch(path, "new", sent),
        lambda: operations.create_tag(path, "new", sent),
        lambda: operations.merge(path, "main", sent, author=ANN),
    ):
        with pytest.raises(errors.NotFound):
            call()
    assert readable(fork) == {KEPT, UNNAMED}


@pytest.fixture
def reader(api, client, path, work, monkeypatch):
    """The LFS API for a reader who came after the only pointer to ODD went. Searches are short."""
    Lfs(api.under_test.address, path).upload(ODD)
    work.commit("unique", {"README": path})  # no worker has searched this pack
    work.git("branch", "kept")
    work.commit("gone", {"odd.bin": pointer(ODD) + b"\n"})
    work.git("push", "-q", api.under_test.url(path), "kept:main", "main:gone")
    client.operations.delete_branch(path, "gone")
    monkeypatch.setattr(fork_walks, "_WALK_S", 0)
    return Lfs(api.under_test.address, path, add_user(api, "read", path).token)


def test_search_for_non_canonical_pointers_ends_at_the_worker_timeout(api, reader, monkeypatch):
    days_s = itertools.count(step=86_400)
    monkeypatch.setattr(fork_walks, "time", SimpleNamespace(monotonic=lambda: next(days_s)))
    searches = api.under_test.edge.base.metrics.queries.labels("pointers", "worker")._value
    before = searches.get()

    target = f"/{reader.path}/info/lfs/objects/{named(ODD)['oid']}"
    answer = reader.ask("GET", target, None, reader.headers)
    assert b"limits.worker_timeout_s" in answer.body
    assert searches.get() == before + 1


def test_search_for_non_canonical_pointers_is_split_into_short_jobs(api, reader):
    searches = api.under_test.edge.base.metrics.queries.labels("pointers", "worker")._value
    before = searches.get()
    assert reader.codes("download", ODD) == [404]
    assert searches.get() > before + 1
