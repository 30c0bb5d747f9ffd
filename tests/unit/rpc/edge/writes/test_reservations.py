"""Paths and repositories agree, whoever creates, renames, deletes and takes back meanwhile."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from support.load.one_order import is_explained, told
from support.state.two_groups import run

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.writes.reservations import Reservation, Reservations
from quorepo.storage.errors import AlreadyExists, Unavailable


def check(seed: int) -> None:
    # A read whose client died changed nothing and told nothing, but would multiply the search.
    calls = [call for call in run(seed) if call.kind != "read" or call.answer]
    assert is_explained(calls), f"seed {seed}: {told(calls)}"


@pytest.mark.parametrize("seed", range(30))
def test_concurrent_path_operations_are_linearizable(seed: int) -> None:
    check(seed)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(239, id="creation refused for a repository that was taken back elsewhere"),
        pytest.param(1721, id="undeletion refused for one that was taken back elsewhere"),
        pytest.param(2628, id="the search gave up among reads without an answer"),
        pytest.param(11137, id="rename moved the path of an undeletion under way"),
    ],
)
def test_path_operations_are_linearizable_for_regression_seeds(seed: int) -> None:
    check(seed)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 5000, 1000))
def test_thousands_of_random_histories_are_linearizable(first: int) -> None:
    for seed in range(first, first + 1000):
        check(seed)


def test_rename_that_always_loses_the_race_times_out_as_retryable() -> None:
    """The new path is taken at each proposal, and free again at each read."""
    core = Mock(propose=AsyncMock(side_effect=AlreadyExists("taken")))
    holder, applied = AsyncMock(return_value=None), AsyncMock(return_value={1: 0})
    reservations = Reservations(
        core, holder, applied, AsyncMock(), holder, AsyncMock(return_value=None)
    )
    origin = Mock(Origin, command=log_pb2.Command)
    origin.step.return_value = origin
    with pytest.raises(Unavailable, match=r"concurrent requests .* 'new'"):
        asyncio.run(reservations.rename(Reservation("old", "id", 1), "new", 1, origin, 0.02))
