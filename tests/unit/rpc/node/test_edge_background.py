"""The edge's own work does not end in silence."""

import asyncio
import contextlib

import pytest

from quorepo.rpc.node.edge_main import _in_background


async def test_a_failure_is_logged_when_it_happens(caplog):
    async def work():
        raise ZeroDivisionError

    stack = contextlib.AsyncExitStack()
    await asyncio.wait([_in_background(stack, work(), "sums")])
    assert [each.message for each in caplog.records] == ["background work failed"]
    with pytest.raises(ZeroDivisionError):
        await stack.aclose()
