"""CommitService and BlobService: the same answers as git's, and precise errors."""

import hashlib

import pytest
from support.git import WorkTree, git
from support.grpc_api import Api, Refused, push_history

from quorepo.rpc.edge.reads.history import resolve
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.history.history_source import History
from quorepo.v1 import blob_pb2, commit_pb2, common_pb2, errors_pb2


@pytest.fixture(scope="module")
def work(tmp_path_factory: pytest.TempPathFactory) -> WorkTree:
    return WorkTree(tmp_path_factory.mktemp("objects") / "work")


@pytest.fixture(scope="module")
def pushed(api: Api, work: WorkTree) -> str:
    """One repository for all tests here, which only read its main."""
    push_history(api, work, "team/objects")
    return "team/objects"


def oid_of(work: WorkTree, expression: str) -> str:
    return work.git("rev-parse", expression).stdout.strip()


@pytest.mark.parametrize("name", ["HEAD", "main", "heads/main", "refs/heads/main", "{oid}"])
def test_commit_is_found_by_every_revision_syntax(
    api: Api, pushed: str, work: WorkTree, name: str
) -> None:
    asked = name.format(oid=work.head()).encode()
    request = commit_pb2.GetCommitRequest(repository=pushed, commit=asked)
    commit = api.call(api.commits.GetCommit, request).commit
    assert commit.oid == work.head()
    assert commit.tree_oid == oid_of(work, "HEAD^{tree}")
    assert list(commit.parent_oids) == [oid_of(work, "HEAD~1")]
    assert commit.message == b"second\n"
    assert (commit.author.name, commit.author.email) == (b"A U Thor", b"author@example.com")
    assert commit.committer.name == b"C O Mitter"
    stamp = work.git("log", "-1", "--format=%ct").stdout.strip()
    assert commit.committer.time.seconds == int(stamp)


def test_a_tag_leads_to_its_commit(api: Api, pushed: str, work: WorkTree) -> None:
    request = commit_pb2.GetCommitRequest(repository=pushed, commit=b"v1")
    assert api.call(api.commits.GetCommit, request).commit.oid == oid_of(work, "v1^{commit}")


@pytest.mark.parametrize(
    ("name", "code"),
    [
        ("{tree}", "INVALID_ARGUMENT"),
        ("nothing", "NOT_FOUND"),
        ("1" * 40, "NOT_FOUND"),
        ("", "INVALID_ARGUMENT"),
        ("x" * 5000, "INVALID_ARGUMENT"),
    ],
)
def test_get_commit_refuses_a_revision_that_names_no_commit(
    api: Api, pushed: str, work: WorkTree, name: str, code: str
) -> None:
    asked = name.format(tree=oid_of(work, "HEAD^{tree}")).encode()
    request = commit_pb2.GetCommitRequest(repository=pushed, commit=asked)
    assert api.refused(api.commits.GetCommit, request).code == code


def test_batch_of_deep_ancestry_revisions_is_refused_by_their_total_cost(
    api: Api, pushed: str, work: WorkTree
) -> None:
    """10,000 times HEAD~10000 kept a reader thread for ten minutes."""
    stream = [
        b"commit refs/heads/long\ncommitter A <a@b> %d +0000\ndata 0\n" % n for n in range(400)
    ]
    git("fast-import", "--quiet", cwd=work.path, stdin=b"".join(stream))
    work.git("push", "--quiet", api.under_test.url(pushed), "long")
    request = commit_pb2.CheckObjectsExistRequest(repository=pushed)
    for names in (
        [b"long~%d" % number for number in range(400)],
        [b"long" + b"^0" * number for number in range(1900, 1940)],
    ):
        request.revisions[:] = names
        refused = api.refused(api.commits.CheckObjectsExist, request)
        assert refused.detail(errors_pb2.LimitViolation).limit == "api.batch_objects_max"
        request.revisions[:] = names[:20]
        assert all(found.oid for found in api.call(api.commits.CheckObjectsExist, request).objects)


def test_revision_repeated_in_one_existence_check_is_resolved_only_once(
    api: Api, pushed: str, work: WorkTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    looked_up: list[bytes] = []

    def counted(history: History, view: RepositoryView, name: bytes) -> bytes:
        looked_up.append(name)
        return resolve(history, view, name)

    monkeypatch.setattr("quorepo.rpc.edge.grpc.services.content.commit_service.resolve", counted)
    names = [b"main", b"main~1", b"nothing"] * 100
    request = commit_pb2.CheckObjectsExistRequest(repository=pushed, revisions=names)
    objects = api.call(api.commits.CheckObjectsExist, request).objects
    assert [found.name for found in objects] == names
    assert [found.oid for found in objects] == [work.head(), oid_of(work, "HEAD~1"), ""] * 100
    assert looked_up == names[:3]


def test_tree_pages_stay_on_the_same_commit_when_the_branch_moves(
    api: Api, pushed: str, work: WorkTree
) -> None:
    url = api.under_test.url(pushed)
    work.git("push", "--quiet", url, "main:refs/heads/pages")
    request = commit_pb2.ListTreeRequest(repository=pushed, commit=b"pages", page_size=2)
    first = api.call(api.commits.ListTree, request)
    work.git("checkout", "--quiet", "-b", "pages")
    work.commit("third", {"AAA": "new\n"})
    work.git("push", "--quiet", url, "pages")
    work.git("checkout", "--quiet", "main")
    request.page_token = first.next_page_token
    second = api.call(api.commits.ListTree, request)
    seen = [
        f"{entry.mode:06o} {entry.oid} {entry.path.decode()}"
        for entry in [*first.entries, *second.entries]
    ]
    lines = work.git("ls-tree", "HEAD", "--format=%(objectmode) %(objectname) %(path)").stdout
    assert seen == lines.splitlines()
    assert second.next_page_token == ""
    assert first.tree_oid == second.tree_oid == oid_of(work, "HEAD^{tree}")


def test_a_folder_is_listed_with_full_paths(api: Api, pushed: str) -> None:
    request = commit_pb2.ListTreeRequest(repository=pushed, commit=b"main", path=b"src/")
    entries = api.call(api.commits.ListTree, request).entries
    assert [entry.path for entry in entries] == [b"src/a.txt", b"src/b.txt", b"src/sub"]
    assert [entry.type for entry in entries] == [
        common_pb2.OBJECT_TYPE_BLOB,
        common_pb2.OBJECT_TYPE_BLOB,
        common_pb2.OBJECT_TYPE_TREE,
    ]
    of_file = commit_pb2.ListTreeRequest(repository=pushed, commit=b"main", path=b"README")
    assert api.refused(api.commits.ListTree, of_file).code == "INVALID_ARGUMENT"


def test_get_tree_entry_includes_the_file_content_only_within_the_requested_size(
    api: Api, pushed: str, work: WorkTree
) -> None:
    request = commit_pb2.GetTreeEntryRequest(
        repository=pushed, commit=b"main", path=b"src/sub/deep.txt", data_bytes_max=5
    )
    found = api.call(api.commits.GetTreeEntry, request)
    assert found.entry.oid == oid_of(work, "HEAD:src/sub/deep.txt")
    assert (found.size, found.data, found.entry.mode) == (5, b"deep\n", 0o100644)
    request.data_bytes_max = 4
    found = api.call(api.commits.GetTreeEntry, request)
    assert not found.HasField("data")
    request.path = b""
    root = api.call(api.commits.GetTreeEntry, request)
    assert root.entry.oid == oid_of(work, "HEAD^{tree}")
    request.data_bytes_max = 1 << 30
    assert "ReadBlob" in api.refused(api.commits.GetTreeEntry, request).text


@pytest.mark.parametrize(
    ("inside", "code"),
    [
        (b"/README", "INVALID_ARGUMENT"),
        (b"src/../README", "INVALID_ARGUMENT"),
        (b"src//a.txt", "INVALID_ARGUMENT"),
        (b"./README", "INVALID_ARGUMENT"),
        (b"x" * 70_000, "INVALID_ARGUMENT"),
        (b"nothing", "NOT_FOUND"),
        (b"README/below", "NOT_FOUND"),
        (b"\xff\xfe", "NOT_FOUND"),
    ],
)
def test_get_tree_entry_gives_different_errors_for_invalid_and_missing_paths(
    api: Api, pushed: str, inside: bytes, code: str
) -> None:
    request = commit_pb2.GetTreeEntryRequest(repository=pushed, commit=b"main", path=inside)
    assert api.refused(api.commits.GetTreeEntry, request).code == code


def test_a_small_blob_comes_whole(api: Api, pushed: str, work: WorkTree) -> None:
    oid = oid_of(work, "HEAD:README")
    blob = api.call(api.blobs.GetBlob, blob_pb2.GetBlobRequest(repository=pushed, oid=oid))
    assert (blob.size, blob.data, blob.oid) == (6, b"hello\n", oid)


def test_a_large_blob_is_streamed_with_its_digest_last(
    api: Api, pushed: str, work: WorkTree
) -> None:
    oid = oid_of(work, "HEAD:large.bin")
    refused = api.refused(api.blobs.GetBlob, blob_pb2.GetBlobRequest(repository=pushed, oid=oid))
    assert (refused.code, refused.info.reason) == ("RESOURCE_EXHAUSTED", "LIMIT_EXCEEDED")
    assert "use ReadBlob" in refused.text
    parts = api.stream(api.blobs.ReadBlob, blob_pb2.ReadBlobRequest(repository=pushed, oid=oid))
    assert parts[0].header.size == 4_000_000
    assert parts[0].header.revision.counter > 0
    chunks = [part.chunk for part in parts[1:-1]]
    assert max(map(len, chunks)) <= 256 * 1024
    content = b"".join(chunks)
    assert content == b"\0\1\2\3" * 1_000_000
    assert parts[-1].trailer.sha256 == hashlib.sha256(content).digest()


def test_blob_reads_refuse_an_id_that_names_no_blob(api: Api, pushed: str, work: WorkTree) -> None:
    for oid, code in (
        (work.head(), "INVALID_ARGUMENT"),
        ("1" * 40, "NOT_FOUND"),
        ("README", "INVALID_ARGUMENT"),
        ("", "INVALID_ARGUMENT"),
    ):
        request = blob_pb2.GetBlobRequest(repository=pushed, oid=oid)
        assert api.refused(api.blobs.GetBlob, request).code == code
        with pytest.raises(Refused) as caught:
            api.stream(api.blobs.ReadBlob, blob_pb2.ReadBlobRequest(repository=pushed, oid=oid))
        assert caught.value.code == code
