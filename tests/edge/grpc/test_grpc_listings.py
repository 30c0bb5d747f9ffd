"""A listing of many pages asks a leader once, and no page is older than the one before."""

import base64
import json
from typing import Any

from support.grpc_api import Api

from quorepo.storage.git.protocol.ref_table import RefBlock
from quorepo.storage.history import queries
from quorepo.v1 import blob_pb2, commit_pb2, common_pb2, diff_pb2, ref_pb2, repository_pb2

DIGEST_BYTES = 8  # of the question, before what a token holds


def methods(api: Api, path: str) -> dict[str, tuple[Any, Any]]:
    """Listings of more than one row, with the requests for them."""
    changes = diff_pb2.DiffRange(base=b"main~1", head=b"main")
    return {
        "ListCommits": (api.commits, commit_pb2.ListCommitsRequest(repository=path)),
        "ListTree": (api.commits, commit_pb2.ListTreeRequest(repository=path, commit=b"main")),
        "ListFiles": (api.commits, commit_pb2.ListFilesRequest(repository=path, commit=b"main")),
        "ListBlobs": (api.blobs, blob_pb2.ListBlobsRequest(repository=path, commit=b"main")),
        "ListRefs": (api.refs, ref_pb2.ListRefsRequest(repository=path)),
        "ListChangedPaths": (
            api.diffs,
            diff_pb2.ListChangedPathsRequest(repository=path, range=changes),
        ),
        "ListRepositories": (api.repositories, repository_pb2.ListRepositoriesRequest()),
    }


def test_only_the_first_page_asks_the_leader(api: Api, pushed: str) -> None:
    for other in ("a", "b"):
        create = repository_pb2.CreateRepositoryRequest(path=f"{pushed}-{other}")
        api.call(api.repositories.CreateRepository, create)
    core = api.under_test.core
    for name, (service, request) in methods(api, pushed).items():
        request.page_size = 1
        request.consistency.linearizable.SetInParent()
        before = core.read_indexes
        pages = [api.call(getattr(service, name), request)]
        while token := pages[-1].next_page_token:
            request.page_token = token
            pages.append(api.call(getattr(service, name), request))
        assert len(pages) > 1, name
        assert core.read_indexes == before + 1, name


def test_node_behind_the_previous_pages_revision_asks_the_leader(api: Api, pushed: str) -> None:
    """As the token of another node's page tells it."""
    core = api.under_test.core
    request = commit_pb2.ListCommitsRequest(repository=pushed, page_size=1)
    raw = base64.urlsafe_b64decode(api.call(api.commits.ListCommits, request).next_page_token)
    content = json.loads(raw[DIGEST_BYTES:])
    content["seen"][1] += 100
    ahead = raw[:DIGEST_BYTES] + json.dumps(content).encode()
    request.page_token = base64.urlsafe_b64encode(ahead).decode()
    before = core.read_indexes
    assert len(api.call(api.commits.ListCommits, request).commits) == 1
    assert core.read_indexes == before + 1

    spanning = repository_pb2.ListRepositoriesRequest(page_size=1)
    create = repository_pb2.CreateRepositoryRequest(path=f"{pushed}-other")
    api.call(api.repositories.CreateRepository, create)
    first = api.call(api.repositories.ListRepositories, spanning)
    raw = base64.urlsafe_b64decode(first.next_page_token)
    key, _, _ = raw.partition(b"\0")
    for seen, asked in ((b"\0" + b"1:999999999", 1), (b"", 1), (b"\0" + b"0:1,1:1", 0)):
        spanning.page_token = base64.urlsafe_b64encode(key + seen).decode()
        before = core.read_indexes
        second = api.call(api.repositories.ListRepositories, spanning)
        assert second.repositories[0].path > first.repositories[0].path
        assert core.read_indexes == before + asked
    for wrong in (b"\0x", b"\0" + b"1:-1"):
        spanning.page_token = base64.urlsafe_b64encode(key + wrong).decode()
        refused = api.refused(api.repositories.ListRepositories, spanning)
        assert refused.code == "INVALID_ARGUMENT"


def test_listing_with_local_consistency_never_asks_the_leader(api: Api, pushed: str) -> None:
    core = api.under_test.core
    local = common_pb2.Consistency(local=common_pb2.Consistency.Local())
    request = commit_pb2.ListCommitsRequest(repository=pushed, page_size=1, consistency=local)
    before = core.read_indexes
    request.page_token = api.call(api.commits.ListCommits, request).next_page_token
    api.call(api.commits.ListCommits, request)
    assert core.read_indexes == before


def test_listing_after_one_new_ref_reuses_the_encoding_of_most_unchanged_refs(
    api, pushed, monkeypatch
):
    tip = api.call(api.refs.GetRef, ref_pb2.GetRefRequest(repository=pushed, name=b"HEAD")).ref.oid

    def create(names):
        updates = [ref_pb2.RefUpdate(name=n, new_oid=tip, any_old=True) for n in names]
        api.call(api.refs.UpdateRefs, ref_pb2.UpdateRefsRequest(repository=pushed, updates=updates))

    def listed(**options):
        request = ref_pb2.ListRefsRequest(repository=pushed, prefix=b"refs/many/", **options)
        pages = [api.call(api.refs.ListRefs, request)]
        while token := pages[-1].next_page_token:
            request.page_token = token
            pages.append(api.call(api.refs.ListRefs, request))
        assert {ref.oid for page in pages for ref in page.refs} == {tip}
        return [ref.name for page in pages for ref in page.refs]

    names = [b"refs/many/%05d" % number for number in range(5000)]
    create(names[:-1])
    assert listed(page_size=700) == names[:-1]
    assert listed(page_size=10_000) == names[:-1]
    create(names[-1:])
    parsed, rows = [], RefBlock.rows
    monkeypatch.setattr(RefBlock, "rows", lambda block: parsed.append(block.count) or rows(block))
    assert listed(page_size=10_000) == names
    assert sum(parsed) < 1000
    assert listed(page_size=1000, descending=True) == names[::-1]


def test_full_pages_of_many_small_folders_need_no_worker(api, work, path):
    work.commit("first", {f"{n // 30}/{n}/file": str(n) for n in range(800)})
    work.git("push", "--quiet", api.under_test.url(path), "main")
    jobs = [
        api.under_test.edge.base.metrics.queries.labels(it, "worker") for it in ("tree", "blobs")
    ]
    before = [count._value.get() for count in jobs]

    fields = {"repository": path, "commit": b"main", "page_size": 1000}
    tree = api.call(api.commits.ListTree, commit_pb2.ListTreeRequest(recursive=True, **fields))
    blobs = api.call(api.blobs.ListBlobs, blob_pb2.ListBlobsRequest(**fields))
    expected = work.git("ls-tree", "-r", "--name-only", "main").stdout.split()
    assert [entry.path.decode() for entry in tree.entries] == expected
    assert [blob.path.decode() for blob in blobs.blobs] == expected
    assert [count._value.get() for count in jobs] == before


def test_later_pages_of_changed_paths_compare_no_trees(api, work, path, monkeypatch):
    work.commit("first", {f"{number}.txt": str(number) for number in range(5)})
    work.git("push", "--quiet", api.under_test.url(path), "main")
    request = diff_pb2.ListChangedPathsRequest(
        repository=path, range=diff_pb2.DiffRange(head=b"main"), page_size=2
    )
    pages = [api.call(api.diffs.ListChangedPaths, request)]

    monkeypatch.delattr(queries, "changed_paths")
    while token := pages[-1].next_page_token:
        request.page_token = token
        pages.append(api.call(api.diffs.ListChangedPaths, request))
    paths = [[change.new_path for change in page.changes] for page in pages]
    assert paths == [[b"0.txt", b"1.txt"], [b"2.txt", b"3.txt"], [b"4.txt"]]
