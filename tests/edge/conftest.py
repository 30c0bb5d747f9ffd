"""An edge over a core without Raft, one for each file of tests, and its clients."""

import contextlib

import pytest
from support.access import unique
from support.edge import TOKEN, edge_config, running_edge
from support.fake_tier import EVICTS, NEED_A_WARM_DISK, FakeTier
from support.grpc_api import push_history, serving_api
from support.templates import Templates

import quorepo
from quorepo.rpc.features.imports import fetching
from quorepo.storage.workers import child_process


@pytest.fixture(scope="session")
def templates():
    with contextlib.closing(Templates()) as templates:
        yield templates


@pytest.fixture(scope="module", autouse=True)
def _forks_children(templates):
    """For one file at a time, because the tests of other folders may run in between."""
    with pytest.MonkeyPatch.context() as patch:
        for module in (child_process, fetching):
            patch.setattr(module, "start_child", templates.start_child)
        yield


@pytest.fixture(autouse=True)
def _retries_without_delay(monkeypatch):
    monkeypatch.setattr(fetching, "_FIRST_RETRY_S", 0.0)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """An edge that serves HTTP only."""
    with running_edge(edge_config(tmp_path_factory.mktemp("node") / "data")) as server:
        yield server


@pytest.fixture(scope="session", autouse=True)
def _loads_packs_if_it_evicts():
    yield
    assert FakeTier.loaded_in_all or not EVICTS, "this run was to evict, but nothing was loaded"


def pytest_collection_modifyitems(config, items):
    if EVICTS:
        left = [item for item in items if item.originalname in NEED_A_WARM_DISK]
        config.hook.pytest_deselected(items=left)
        items[:] = [item for item in items if item not in left]


@pytest.fixture(autouse=True)
def _leaves_nothing_behind(request):
    """Whatever a test did to `server`, no upload and no built pack may be left behind."""
    yield
    if "server" in request.fixturenames:
        server = request.getfixturevalue("server")
        server.settle()
        assert server.uploads() == []
        assert server.fetch_files() == []


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    """An edge that serves HTTP and gRPC."""
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        yield api


@pytest.fixture
def endpoint(api):
    return str(api.under_test.edge.config.listen.grpc)


@pytest.fixture
def client(endpoint):
    with quorepo.Client(endpoint, token=TOKEN) as made:
        yield made


@pytest.fixture
def pushed(api, work, path):
    """The path of a repository with the history of `push_history`."""
    push_history(api, work, path)
    return path


@pytest.fixture
def team():
    """A folder of repositories that no other test uses."""
    return unique("team")
