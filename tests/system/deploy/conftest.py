"""The release files, which several files of tests share."""

import pytest
from support.release_files import make_dist


@pytest.fixture(scope="session")
def dist(tmp_path_factory):
    return make_dist(tmp_path_factory.mktemp("release"))
