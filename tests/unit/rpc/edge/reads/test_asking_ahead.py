"""Only a node that is far from the majority asks for confirmations that no request waits for."""

import asyncio
from types import SimpleNamespace

import pytest

from quorepo.rpc.edge.core_client.client import Position
from quorepo.rpc.edge.reads import confirmations

QUICK_S, SLOW_S = 0.001, 0.05


class Node:
    """Stands in for the core and for the clock, which only confirmations advance."""

    def __init__(self):
        self.now_s, self.delay_s, self.asked = 1000.0, 0.0, 0
        self.confirmations = confirmations.Confirmations(self, [1])

    async def read_index(self, *_):
        self.now_s += self.delay_s
        self.asked += 1
        return {1: Position(1, 1, 1)}

    async def serve(self, delay_s, requests):
        self.delay_s = delay_s
        for _ in range(requests):
            await self.confirmations.ask(60)

    async def asks_ahead(self):
        before = self.asked
        self.confirmations.prefetch()
        await asyncio.gather(*self.confirmations._ahead)
        return self.asked > before


@pytest.fixture
def node(monkeypatch):
    node = Node()
    monkeypatch.setattr(confirmations, "time", SimpleNamespace(monotonic=lambda: node.now_s))
    monkeypatch.setattr(confirmations, "FRESH_S", 3600)  # it is also a timeout in real time
    return node


async def test_node_that_is_slow_only_from_load_does_not_prefetch_a_read_index(node):
    for _ in range(3):
        await node.serve(QUICK_S, 1)
        node.now_s += 3600
        await node.serve(SLOW_S, 100)
        assert not await node.asks_ahead()


async def test_node_requests_its_read_index_early_while_the_majority_is_distant(node):
    await node.serve(SLOW_S, 3)
    assert await node.asks_ahead()

    await node.serve(QUICK_S, 1)
    assert not await node.asks_ahead()

    await node.serve(SLOW_S, 3)
    node.now_s += confirmations._FAR_AFTER_S
    assert await node.asks_ahead()
