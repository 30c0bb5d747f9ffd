"""The level of an edge's fake cluster, which has no leader that would raise it."""

from quorepo.cluster.state.levels import LEVEL


def raise_level(under_test, level=LEVEL):
    async def propose():
        command = under_test.edge.origins.new("node").command()
        command.raise_level.level = level
        await under_test.core.propose(0, command, 10)

    under_test.do(propose())
