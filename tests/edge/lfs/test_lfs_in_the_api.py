"""The API and the command line list LFS files, and give them in the place of their pointers."""

import hashlib
import io
import json
import tarfile
import zipfile
from unittest.mock import AsyncMock

import pytest
from support.access import add_user
from support.cli import runner
from support.grpc_api import serving_api
from support.lfs_http import Lfs
from support.lfs_pointers import WITHOUT_FILES, oid, pointer
from support.load.operators import ADA

import quorepo
from quorepo import errors
from quorepo.rpc.edge.grpc.services.repositories import repository_fsck
from quorepo.storage.errors import LimitExceeded
from quorepo.types import FileAction

LARGE = hashlib.shake_256(b"large").digest(700_000)  # several chunks
TRACKED = {".gitattributes": "*.bin filter=lfs\n"}


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node") / "data"
    settings = {"api": {"archive_bytes_max": 1_000_000}, "git": {"hidden_refs": ["refs/hidden"]}}
    with serving_api(folder, **settings) as api:
        yield api


@pytest.fixture
def store(api, work, path):
    """Pushes files, and then uploads some: the gate would refuse a pointer without its file."""

    def store(files, *uploads):
        work.commit("files", TRACKED | files)
        work.git("push", WITHOUT_FILES, api.under_test.url(path), "main")
        for content in uploads:
            Lfs(api.under_test.address, path).upload(content)

    return store


def unpacked(chunks, kind):
    whole = io.BytesIO(b"".join(chunks))
    if kind == "zip":
        with zipfile.ZipFile(whole) as archive:
            return {name: archive.read(name) for name in archive.namelist()}
    with tarfile.open(fileobj=whole) as archive:
        return {one.name: archive.extractfile(one).read() for one in archive if one.isfile()}


def test_lfs_files_are_listed_in_pages_and_counted_in_repo_info(
    api, client, endpoint, store, path, tmp_path
):
    contents = sorted([b"a", b"bb", b"ccc"], key=oid)
    store({}, *contents)
    pages = [page.items for page in client.lfs.files(path, page_size=2).pages()]
    listed = [[(file.oid_sha256, file.size) for file in page] for page in pages]
    expected = [(oid(content).hex(), len(content)) for content in contents]
    assert listed == [expected[:2], expected[2:]]
    run = runner(tmp_path, endpoint)
    shown = json.loads(run("lfs", "files", path, "-o", "json").stdout)
    assert [(file["oid_sha256"], file["size"]) for file in shown] == expected
    info = json.loads(run("repo", "info", path, "-o", "json").stdout)
    assert (info["lfs_file_count"], info["lfs_bytes"]) == (3, 6)

    with (
        quorepo.Client(endpoint, token=add_user(api, "read", path).token) as reader,
        pytest.raises(errors.PermissionDenied, match="hidden_refs"),
    ):
        list(reader.lfs.files(path))


@pytest.mark.parametrize("kind", ["tar", "tar.gz", "zip"])
def test_archive_with_lfs_has_the_same_files_as_a_checkout(client, store, path, kind):
    files = {"a.bin": pointer(LARGE), "empty.bin": pointer(b""), "plain.bin": b"no pointer"}
    files["example.txt"] = pointer(LARGE)  # not tracked
    store(files, LARGE)
    got = unpacked(client.repositories.archive(path, kind=kind, lfs=True), kind)
    assert {name: got[name] for name in files} == files | {"a.bin": LARGE, "empty.bin": b""}
    assert unpacked(client.repositories.archive(path, kind=kind), kind)["a.bin"] == pointer(LARGE)


def test_lfs_files_count_towards_the_archive_size_limit(client, store, path):
    store({"a.bin": pointer(LARGE), "b.bin": pointer(LARGE)}, LARGE)
    with pytest.raises(errors.LimitExceeded, match="more than 1000000 bytes"):
        list(client.repositories.archive(path, lfs=True))


def test_read_with_lfs_returns_the_file_instead_of_its_pointer(
    client, endpoint, store, path, tmp_path
):
    store({"a.bin": pointer(LARGE), "text": b"x" * 200}, LARGE)
    assert client.blobs.file(path, "a.bin", lfs=True).data == LARGE
    assert client.blobs.file(path, "a.bin").data == pointer(LARGE)
    assert client.blobs.file(path, "text", lfs=True).data == b"x" * 200
    run = runner(tmp_path, endpoint)
    assert run("file", "get", path, "a.bin", "--lfs").stdout_bytes == LARGE


def test_cli_archive_contains_lfs_content_by_default_and_pointers_with_no_lfs(
    api, endpoint, store, path, tmp_path
):
    store({"a.bin": pointer(b"art")})
    run, file = runner(tmp_path, endpoint), tmp_path / "a.zip"

    def archived(*options):
        assert run("repo", "archive", path, str(file), *options).exit_code == 0
        return unpacked([file.read_bytes()], "zip")["a.bin"]

    failed = run("repo", "archive", path, str(file))
    assert (failed.exit_code != 0, "--no-lfs" in failed.stderr, file.exists()) == (
        True,
        True,
        False,
    )
    Lfs(api.under_test.address, path).upload(b"art")
    assert [archived(), archived("--lfs"), archived("--no-lfs")] == [
        b"art",
        b"art",
        pointer(b"art"),
    ]


def test_pointer_gives_no_access_to_a_file_of_another_repository(api, client, store, path):
    Lfs(api.under_test.address, f"{path}-other").upload(b"secret")
    store({"a.bin": pointer(b"secret")})
    with pytest.raises(errors.NotFound, match=r"has no LFS file .*git lfs push --all"):
        client.blobs.file(path, "a.bin", lfs=True)
    with pytest.raises(errors.NotFound, match=r"lacks the LFS file of 'a\.bin'"):
        list(client.repositories.archive(path, lfs=True))


def test_reading_a_corrupt_lfs_file_fails_and_marks_it_suspect(api, client, store, path):
    store({"a.bin": pointer(b"right")}, b"right")
    layout = api.under_test.edge.replica.states.layout(1)
    layout.lfs_path(oid(b"right")).write_bytes(b"wrong")
    with pytest.raises(errors.ApiError, match="lost or damaged"):
        client.blobs.file(path, "a.bin", lfs=True)
    with pytest.raises(errors.ApiError, match="lost or damaged"):
        list(client.repositories.archive(path, lfs=True))
    assert [name.name[2:] for name in layout.suspects.iterdir()] == [oid(b"right").hex()]


def commit(client, path, files, **options):
    actions = [FileAction("write", name, content) for name, content in files.items()]
    return client.operations.commit_files(path, "main", actions, message="m", author=ADA, **options)


@pytest.mark.parametrize("content", [b"small\r\n", LARGE], ids=["small", "large"])
def test_commit_with_apply_attributes_stores_tracked_files_in_lfs_and_commits_pointers(
    client, store, path, content
):
    store({}, b"old")
    files = {"a.txt": b"a", "a.bin": content, "b.bin": b"b", "twin.bin": b"b", "empty.bin": b""}
    files["old.bin"] = pointer(b"old")
    assert commit(client, path, files, apply_attributes=True).warnings == ()
    pointers = {name: pointer(files[name]) for name in ("a.bin", "b.bin", "twin.bin")}
    for lfs, other in ((False, pointers), (True, {"old.bin": b"old"})):
        got = unpacked(client.repositories.archive(path, kind="tar", lfs=lfs), "tar")
        assert {name: got[name] for name in files} == files | other


def test_lfs_file_is_not_stored_without_opt_in_over_the_limit_or_with_an_external_server(
    client, store, path
):
    store({})
    with pytest.raises(errors.ApiError, match="set apply_attributes"):
        commit(client, path, {"a.bin": b"a"})
    client.rules.set(path, "main", max_repository_bytes=100_000)
    with pytest.raises(errors.LimitExceeded, match="with this LFS file"):
        commit(client, path, {"a.bin": LARGE}, apply_attributes=True)
    files = {"a.bin": b"b", ".lfsconfig": b"[lfs]\nurl = https://lfs.example.org/app\n"}
    assert "no pointer" in commit(client, path, files, apply_attributes=True).warnings[0]
    assert list(client.lfs.files(path)) == []


def test_fsck_lists_missing_lfs_files_without_counting_them_as_problems(
    api, client, work, path, monkeypatch
):
    url = api.under_test.url(path)
    work.commit("no LFS")
    work.git("push", url, "main")
    assert client.repositories.fsck(path).missing_lfs_file_count == 0
    work.commit("first", {"a.bin": pointer(b"lost"), "empty.bin": pointer(b"")})
    work.commit("second", {"a.bin": pointer(b"here")})
    work.commit("taken back", {"b.bin": pointer(b"unreachable")})
    work.git("push", WITHOUT_FILES, url, "main")
    work.git("push", url, "+main~1:main")
    Lfs(api.under_test.address, path).upload(b"here")
    report = client.repositories.fsck(path)
    [file] = report.missing_lfs_files
    assert (file.path, file.oid_sha256, file.size) == (b"a.bin", oid(b"lost").hex(), 4)
    assert (report.problems, report.missing_lfs_file_count) == ((), 1)

    too_slow = LimitExceeded("the query took too long", limit="api.fsck_timeout_s")
    monkeypatch.setattr(repository_fsck, "missing_files", AsyncMock(side_effect=too_slow))
    with pytest.raises(errors.LimitExceeded):  # the report would look healthy
        client.repositories.fsck(path)


def test_pointers_for_another_lfs_server_are_accepted_with_a_warning(
    api, endpoint, work, path, tmp_path
):
    config = "[lfs]\nurl = https://lfs.example.com/app\n"
    work.commit("first", {"a.bin": pointer(b"a"), ".lfsconfig": config})
    work.git("bundle", "create", bundle := str(tmp_path / "bundle"), "main")
    unbundled = runner(tmp_path, endpoint)("repo", "unbundle", f"{path}-copy", bundle)
    pushed = work.git("push", api.under_test.url(path), "main")
    assert unbundled.exit_code == 0
    assert all(".lfsconfig names another server" in one.stderr for one in (unbundled, pushed))
