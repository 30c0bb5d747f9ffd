"""Through a repository's whole life, git, the API and the pages agree with a small model."""

import random

import pytest
from support.access_model import World


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=[pytest.mark.slow] * (n >= 3)) for n in range(20)]
)
def test_access_decisions_match_a_reference_model_after_random_operations(api, seed):
    world = World(api, random.Random(seed))
    for _ in range(50):
        changed = world.step()
        for user in world.browsers:
            world.compare(user, changed)
