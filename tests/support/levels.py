"""Older levels of an edge's fake cluster, for the tests of upgrades."""

from unittest import mock

from quorepo.cluster.state.levels import LEVEL
from support.fake_core import FakeCore


def starting_at(level):
    """Within the block, a new fake core begins at `level` instead of the newest."""
    return mock.patch.object(FakeCore, "first_level", level)


def raise_level(under_test, level=LEVEL):
    """Finishes the upgrade of a fake core that began at an older level."""

    async def propose():
        command = under_test.edge.base.origins.new("node").command()
        command.raise_level.level = level
        await under_test.core.propose(0, command, 10)

    under_test.do(propose())
