"""Small states in memory that have sums, for tests that damage single rows, sums or bytes."""

import contextlib
import sqlite3

import pytest

from quorepo.cluster.state.sums.connection import StateConnection
from quorepo.cluster.state.sums.head import Trust
from quorepo.cluster.state.sums.tables import tables_in
from quorepo.cluster.state.sums.writer import SumsWriter


def opened(content: bytes) -> contextlib.closing[StateConnection]:
    """Opens a file's content in memory. Nothing maintains its sums."""
    state = sqlite3.connect(":memory:", isolation_level=None, factory=StateConnection)
    state.deserialize(content)
    return contextlib.closing(state)


def with_sums(source: sqlite3.Connection, range_bytes_max: int = 1) -> bytes:
    """Returns the content of a summed copy. By default, each row has a range of its own."""
    with opened(source.serialize()) as state, pytest.MonkeyPatch.context() as patch:
        for table in tables_in(state):
            patch.setitem(vars(table), "range_bytes_max", range_bytes_max)
        SumsWriter(state).rebuild(Trust.CONFIRMED)
        state.execute("VACUUM")
        return state.serialize()
