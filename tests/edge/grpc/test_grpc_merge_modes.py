"""Merges as each mode wants them, and merge commits picked and reverted, as git does it."""

import pytest
from support.git import WorkTree, refs_of
from support.grpc_api import Api

from quorepo.v1 import commit_pb2, operation_pb2

PB = operation_pb2
ADA = commit_pb2.Signature(name=b"Ada", email=b"ada@example.org")
LINES = [f"line {number}\n" for number in range(30)]


def oid_of(work: WorkTree, what: str) -> str:
    return work.git("rev-parse", what).stdout.strip()


def with_line(number: int, text: str) -> dict[str, str]:
    return {"file": "".join([*LINES[:number], f"{text}\n", *LINES[number + 1 :]])}


@pytest.fixture
def ahead(api: Api, path: str, work: WorkTree) -> str:
    """The path of a repository whose branch `topic` is two commits ahead of main."""
    work.commit("base", with_line(0, "base"))
    work.git("switch", "--quiet", "--create", "topic")
    for number in (10, 20):
        work.commit(f"topic {number}", with_line(number, "topic"))
    work.git("switch", "--quiet", "main")
    work.git("push", "--quiet", api.under_test.url(path), "main", "topic")
    return path


@pytest.fixture
def merged(api: Api, path: str, work: WorkTree) -> str:
    """The path of a repository whose branch `merged` is a merge of `one` and `two`, which both
    began at main's parent."""
    work.commit("base", with_line(0, "base"))
    for number, branch in ((10, "one"), (20, "two")):
        work.git("switch", "--quiet", "--create", branch, "main")
        work.commit(branch, {**with_line(number, branch), f"new-{branch}": branch})
    work.git("switch", "--quiet", "--create", "merged", "one")
    work.git("merge", "--quiet", "--no-edit", "two")
    work.git("switch", "--quiet", "main")
    work.commit("main", with_line(29, "main"))
    work.git("push", "--quiet", api.under_test.url(path), "main", "merged")
    return path


def fetched(api: Api, work: WorkTree, path: str, branch: str) -> str:
    work.git("fetch", "--quiet", api.under_test.url(path), f"refs/heads/{branch}")
    work.git("fsck", "--strict", "--no-dangling")
    return "FETCH_HEAD"


def test_fast_forward_moves_the_branch_to_the_very_commit(
    api: Api, ahead: str, work: WorkTree
) -> None:
    answer = api.call(api.operations.Merge, PB.MergeRequest(
        repository=ahead, branch=b"main", source=b"topic",
        mode=PB.MergeRequest.MODE_FAST_FORWARD_ONLY,
    ))  # fmt: skip
    assert answer.outcome == PB.MergeResponse.OUTCOME_FAST_FORWARD
    assert answer.commit_oid == oid_of(work, "topic")
    assert refs_of(api.under_test.url(ahead))["refs/heads/main"] == oid_of(work, "topic")


def test_merge_commit_mode_makes_a_merge_commit_instead_of_a_fast_forward(
    api: Api, ahead: str, work: WorkTree
) -> None:
    answer = api.call(api.operations.Merge, PB.MergeRequest(
        repository=ahead, branch=b"main", source=b"topic", author=ADA,
        mode=PB.MergeRequest.MODE_MERGE_COMMIT,
    ))  # fmt: skip
    assert answer.outcome == PB.MergeResponse.OUTCOME_COMMIT
    made = fetched(api, work, ahead, "main")
    assert oid_of(work, made) == answer.commit_oid
    work.git("merge", "--quiet", "--no-ff", "--no-edit", "topic")
    for part in ("^1", "^2", "^{tree}"):
        assert oid_of(work, made + part) == oid_of(work, f"main{part}")


@pytest.mark.parametrize("mainline", [1, 2])
def test_cherry_pick_of_a_merge_with_mainline_matches_git(
    api: Api, merged: str, work: WorkTree, mainline: int
) -> None:
    answer = api.call(api.operations.CherryPick, PB.CherryPickRequest(
        repository=merged, branch=b"main", commit=b"merged", mainline=mainline, committer=ADA
    ))  # fmt: skip
    made = fetched(api, work, merged, "main")
    work.git("cherry-pick", "-m", f"{mainline}", "merged")
    assert oid_of(work, f"{made}^") == oid_of(work, "main^")
    assert oid_of(work, f"{made}^{{tree}}") == oid_of(work, "main^{tree}") == answer.tree_oid


@pytest.mark.parametrize("mainline", [1, 2])
def test_revert_of_a_merge_with_mainline_matches_git(
    api: Api, merged: str, work: WorkTree, mainline: int
) -> None:
    work.git("switch", "--quiet", "merged")
    work.commit("later", {"later": "stays\n"})
    work.git("push", "--quiet", api.under_test.url(merged), "merged")
    answer = api.call(api.operations.Revert, PB.RevertRequest(
        repository=merged, branch=b"merged", commit=b"merged~1", mainline=mainline, author=ADA
    ))  # fmt: skip
    made = fetched(api, work, merged, "merged")
    work.git("revert", "--no-edit", "-m", f"{mainline}", "HEAD~1")
    assert oid_of(work, f"{made}^") == oid_of(work, "merged^")
    assert oid_of(work, f"{made}^{{tree}}") == oid_of(work, "merged^{tree}") == answer.tree_oid
