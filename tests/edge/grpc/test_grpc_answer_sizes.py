"""No unary answer is larger than a client takes: what does not fit comes with the next page, or is
marked."""

from collections.abc import Iterator
from typing import Any

import pytest
from support.api.api_methods import ask, good, reads
from support.git import WorkTree, git
from support.grpc_api import Api, push_history, serving_api
from support.lfs_http import add_files_and_locks

from quorepo.rpc.edge.grpc.services.common import read_messages
from quorepo.rpc.edge.grpc.services.common.read_messages import COMMIT_MESSAGE_BYTES_MAX
from quorepo.v1 import commit_pb2, operation_pb2, repository_pb2

PATH = "team/sizes"
READS = {method.name: method for method in reads()}
PAGED = {
    name: next(field.name for field in method.output_type.fields if field.is_repeated)
    for name, method in READS.items()
    if "page_token" in method.input_type.fields_by_name
}


@pytest.fixture(scope="module")
def work(tmp_path_factory: pytest.TempPathFactory) -> WorkTree:
    return WorkTree(tmp_path_factory.mktemp("sizes") / "work")


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory, work: WorkTree) -> Iterator[Api]:
    """What every listing has several of."""
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        push_history(api, work, PATH)
        url = api.under_test.url(PATH)
        work.git("push", "--quiet", url, *(f"main:refs/heads/b{n}" for n in range(5)))
        for number in range(3):
            gone = f"{PATH}-{number}"
            create = repository_pb2.CreateRepositoryRequest(path=gone)
            api.call(api.repositories.CreateRepository, create)
            delete = repository_pb2.DeleteRepositoryRequest(path=gone)
            api.call(api.repositories.DeleteRepository, delete)
            api.call(api.repositories.CreateRepository, create)
        add_files_and_locks(api.under_test, PATH, 3)
        yield api


def pages(api: Api, name: str) -> list[Any]:
    """All of a listing, in pages as large as they may be."""
    request = good(READS[name], PATH)
    if name in ("ListRepositories", "ListDeletedRepositories"):
        request.Clear()
    if name == "ListChangedPaths":
        request.range.base, request.range.head = b"main~1", b"main"
    request.page_size = 1000
    found: list[Any] = []
    while not found or request.page_token:
        (answer,) = ask(api, READS[name], request)
        found.append(answer)
        request.page_token = answer.next_page_token
    return found


@pytest.mark.parametrize("name", sorted(PAGED))
def test_page_ends_at_the_response_size_limit(
    api: Api, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (whole,) = pages(api, name)
    rows = list(getattr(whole, PAGED[name]))
    assert len(rows) > 1, "nothing could be told apart"
    one = len(rows[0]) if isinstance(rows[0], bytes) else rows[0].ByteSize()
    monkeypatch.setattr(read_messages, "ANSWER_BYTES_MAX", one + 20)
    parts = [list(getattr(page, PAGED[name])) for page in pages(api, name)]
    assert len(parts) > 1
    assert [row for part in parts for row in part] == rows


def test_unpaged_response_over_the_size_limit_is_marked_as_truncated(
    api: Api, work: WorkTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    search = commit_pb2.SearchContentRequest(
        repository=PATH,
        commit=b"main",
        pattern=b"",
    )
    search.pattern, search.regular_expression = b"[a-z]", True
    whole = api.call(api.commits.SearchContent, search)
    assert (len(whole.matches) > 1, whole.truncated_by) == (True, "")
    work.git("checkout", "--quiet", "-b", "left", "main")
    work.commit("left", {f"f{n}": "left\n" for n in range(4)})
    work.git("checkout", "--quiet", "-b", "right", "main")
    work.commit("right", {f"f{n}": "right\n" for n in range(4)})
    work.git("push", "--quiet", api.under_test.url(PATH), "left", "right")
    check = operation_pb2.MergeCheckRequest(repository=PATH, target=b"left", source=b"right")
    assert len(api.call(api.operations.MergeCheck, check).conflicts) == 4
    monkeypatch.setattr(read_messages, "ANSWER_BYTES_MAX", 200)
    cut = api.call(api.commits.SearchContent, search)
    assert list(cut.matches) == list(whole.matches)[: len(cut.matches)]
    assert (len(cut.matches) < len(whole.matches), cut.truncated_by) == (True, "matches_max")
    conflicted = api.call(api.operations.MergeCheck, check)
    assert (len(conflicted.conflicts) < 4, conflicted.conflict_count) == (True, 4)


def test_oversized_commit_does_not_break_the_log_listing(api: Api, work: WorkTree) -> None:
    """Its message comes as far as it fits, and its size is told."""
    message = b"absurd\n" + b"x" * (5 * 1024 * 1024)
    tree = work.git("rev-parse", "main^{tree}").stdout.strip()
    (work.path / "message").write_bytes(message)
    oid = work.git("commit-tree", "-p", "main", "-F", "message", tree).stdout.strip()
    work.git("push", "--quiet", api.under_test.url(PATH), f"{oid}:refs/heads/absurd")
    request = commit_pb2.GetCommitRequest(repository=PATH, commit=b"absurd")
    found = api.call(api.commits.GetCommit, request).commit
    assert found.message == message[:COMMIT_MESSAGE_BYTES_MAX]
    assert found.message_size == len(message)
    log = commit_pb2.ListCommitsRequest(repository=PATH, revisions=[b"absurd"])
    listed = api.call(api.commits.ListCommits, log).commits
    assert [commit.message_size for commit in listed] == [len(message), 0, 0]


def test_oversized_commit_header_does_not_break_the_log_listing(api: Api, work: WorkTree) -> None:
    """Names and signatures as long as nobody's come as far as they fit, and that is told."""
    tree = work.git("rev-parse", "main^{tree}").stdout.strip()
    parent = work.git("rev-parse", "main").stdout.strip()
    long = "x" * (2 * 1024 * 1024)
    person = "<a@example.com> 1700000000 +0000"
    text = f"tree {tree}\nparent {parent}\nauthor {long} {person}\ncommitter C {person}\n"
    text += f"gpgsig {long}\n\nabsurd\n"
    oid = git("hash-object", "-t", "commit", "-w", "--stdin", cwd=work.path, stdin=text.encode())
    name = oid.stdout.strip()
    work.git("push", "--quiet", api.under_test.url(PATH), f"{name}:refs/heads/long")
    log = commit_pb2.ListCommitsRequest(repository=PATH, revisions=[b"long"])
    listed = api.call(api.commits.ListCommits, log).commits
    assert [commit.is_cut for commit in listed] == [True, False, False]
    assert long.encode().startswith(listed[0].pgp_signature)
    assert (listed[0].oid, listed[0].message) == (name, b"absurd\n")
    tree_request = commit_pb2.ListTreeRequest(repository=PATH, commit=b"long")
    tree_request.with_last_commit = True
    assert api.call(api.commits.ListTree, tree_request).entries
