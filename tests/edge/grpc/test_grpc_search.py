"""A search that takes too long ends alone."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import Api, Refused, serving_api
from support.waiting import eventually

from quorepo.v1 import commit_pb2, errors_pb2

PATH = "team/search"
TEXT = "x" * 40 + "\n"


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    folder = tmp_path_factory.mktemp("node")
    with serving_api(folder / "data", api={"search_cpu_s": 0.3}) as api:
        push(api, WorkTree(folder / "work"))
        yield api


def push(api: Api, work: WorkTree) -> None:
    work.commit("first", {"a": TEXT, "b": "plain\n"})
    work.git("push", "--quiet", api.under_test.url(PATH), "main")


def search(api: Api, pattern: bytes, **fields: Any) -> list[tuple[bytes, int]]:
    request = commit_pb2.SearchContentRequest(
        repository=PATH, commit=b"main", pattern=pattern, **fields
    )
    answer = api.call(api.commits.SearchContent, request)
    return [(match.path, match.column) for match in answer.matches]


def test_regex_with_nested_quantifiers_does_not_backtrack_exponentially(api: Api) -> None:
    assert search(api, b"(x+x+)+y", regular_expression=True) == []
    assert search(api, b"(x+x+)+$", regular_expression=True) == [(b"a", 1)]


def test_search_over_its_cpu_budget_fails_and_its_worker_survives(api: Api) -> None:
    """Its worker goes on: only the search is broken off."""
    workers = {worker.process.pid for worker in api.under_test.edge.pools.workers._idle}
    with pytest.raises(Refused) as caught:
        search(api, b"(x+x+)+(?=y)", regular_expression=True)
    assert caught.value.code == "RESOURCE_EXHAUSTED"
    assert caught.value.detail(errors_pb2.LimitViolation).limit == "api.search_cpu_s"
    assert "api.search_cpu_s" in caught.value.text
    assert "lookaround" in caught.value.info.metadata["next_step"]
    for _ in range(3):
        assert search(api, b"plain") == [(b"b", 1)]
    assert {worker.process.pid for worker in api.under_test.edge.pools.workers._idle} == workers


def test_endless_search_does_not_block_other_searches(tmp_path: Path) -> None:
    """Also those of the same user, on a node with one worker for questions."""
    with serving_api(tmp_path / "node" / "data", api={"search_cpu_s": 1000}) as api:
        push(api, WorkTree(tmp_path / "work"))
        request = commit_pb2.SearchContentRequest(
            repository=PATH, commit=b"main", pattern=b"(x+x+)+(?=y)", regular_expression=True
        )
        metadata = (("authorization", f"Bearer {TOKEN}"),)
        slow = api.commits.SearchContent.future(request, metadata=metadata)
        eventually(lambda: api.under_test.edge.pools.workers.running == 1, what="it is searched")
        for _ in range(2):
            assert search(api, b"plain") == [(b"b", 1)]
        assert not slow.done()
        slow.cancel()
        eventually(
            lambda: api.under_test.edge.pools.workers.running == 0, what="its worker is ended"
        )
