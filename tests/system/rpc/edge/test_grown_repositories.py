"""Clones and fetches are whole, however a repository came to its packs."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from support.grpc_api import Api, serving_api
from support.load.grower import Grower

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        yield api


def follow(api: Api, folder: Path, seed: int) -> None:
    grower = Grower(api, folder, seed)
    try:
        for _ in range(7):
            grower.step()
    except AssertionError as error:
        error.add_note(f"seed {seed}: {'; '.join(grower.steps)}")
        raise


@pytest.mark.parametrize(
    "seed", [*range(7), pytest.param(35, id="a large pack behind a small one of more objects")]
)
def test_clones_and_fetches_are_complete_after_a_random_history(
    api: Api, tmp_path: Path, seed: int
) -> None:
    follow(api, tmp_path, seed)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(100, 400, 50))
def test_clones_and_fetches_are_complete_for_many_more_seeds(
    api: Api, tmp_path: Path, first: int
) -> None:
    for seed in range(first, first + 50):
        follow(api, tmp_path / f"{seed}", seed)
