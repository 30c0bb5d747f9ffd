"""A node without servers, for the tests of renames and moves."""

import pytest
from support.bare_edge import bare_edge


@pytest.fixture
async def node(tmp_path):
    async with bare_edge(tmp_path) as node:
        node.user()  # so the directory has access settings
        yield node
