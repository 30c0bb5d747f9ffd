"""One edge per module that serves SSH, and users with keys."""

from collections.abc import Iterator

import pytest
from support.ssh import SshUnderTest, running_ssh


@pytest.fixture(scope="module")
def ssh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SshUnderTest]:
    with running_ssh(tmp_path_factory.mktemp("node")) as server:
        yield server
