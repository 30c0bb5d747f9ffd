"""A node that may import from loopback, and C git's `http-backend` as the source."""

import hashlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.git import WorkTree
from support.grpc_api import Api, serving_api
from support.http_backend import Backend, backend, bare_clone
from support.importing import configure

OPEN = {"allow_http": True, "allow_private": True}


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    folder = tmp_path_factory.mktemp("node") / "data"
    with serving_api(folder, imports=OPEN, git={"hidden_refs": ["refs/heads/hidden"]}) as api:
        yield api


@pytest.fixture(autouse=True)
def _leaves_nothing_behind(api: Api) -> Iterator[None]:
    configured = api.under_test.edge.config.imports.model_dump()
    yield
    configure(api, **configured)
    api.under_test.settle()
    assert api.under_test.uploads() == []


@pytest.fixture(scope="module")
def history(tmp_path_factory: pytest.TempPathFactory) -> WorkTree:
    """Branches, tags, a hidden branch, a note, and HEAD on neither main nor master."""
    work = WorkTree(tmp_path_factory.mktemp("work") / "work")
    work.commit("first", {"a.txt": "a\n", "large.bin": hashlib.shake_256(b"x").digest(2**20)})
    work.git("tag", "--annotate", "--message=release", "v1")
    work.git("branch", "hidden/one")
    work.git("update-ref", "refs/pull/1/head", "HEAD")
    work.git("checkout", "--quiet", "-b", "trunk")
    work.commit("second", {"b.txt": "b\n"})
    return work


@pytest.fixture
def source(history: WorkTree, tmp_path: Path) -> Iterator[Backend]:
    bare_clone(history.path, tmp_path / "served" / "app.git")
    with backend(tmp_path / "served") as served:
        yield served
