"""Nodes without servers, for the tests of access."""

import pytest
from support.bare_edge import bare_edge


@pytest.fixture
async def new_node(tmp_path):
    """A node of a cluster that has no access settings."""
    async with bare_edge(tmp_path) as node:
        yield node


@pytest.fixture
def node(new_node):
    new_node.user()
    return new_node
