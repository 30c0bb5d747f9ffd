"""A node that waits for its state must not bury the line that says what to do."""

import asyncio
import logging
from unittest.mock import AsyncMock, Mock

import pytest

from quorepo.rpc.edge.upkeep.expiry import Expiry
from quorepo.storage.errors import Unavailable


def test_a_reason_is_logged_once_while_it_lasts(caplog):
    no_state = Unavailable("no state yet")
    answers = [no_state, no_state, no_state, [], no_state, no_state, EOFError]
    reads = AsyncMock(in_group=AsyncMock(side_effect=answers))
    expiry = Expiry(Mock(), Mock(), reads, Mock(), Mock(), Mock(), Mock())
    with caplog.at_level(logging.INFO), pytest.raises(EOFError):
        asyncio.run(expiry.run())
    assert caplog.messages == ["an end is put off"] * 2
