"""One edge with its gRPC server per module, and a folder of repositories per test."""

import pytest
from support.access import unique
from support.grpc_api import serving_api


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        yield api


@pytest.fixture
def team():
    return unique("team")


@pytest.fixture
def endpoint(api):
    return str(api.under_test.edge.config.listen.grpc)
