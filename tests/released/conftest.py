"""A test runs against the oldest and the newest release, and with --slow against the others too.

So a new release adds at most one node to CI, which shows that its stored data opens.
"""

from __future__ import annotations

import pytest

from released.program import RELEASES, Program, Release, provide


@pytest.fixture(
    scope="session",
    params=[
        pytest.param(RELEASES[0], id="oldest"),
        *(pytest.param(one, id=one.version, marks=pytest.mark.slow) for one in RELEASES[1:-1]),
        pytest.param(RELEASES[-1], id="newest"),
    ],
)
def release(request: pytest.FixtureRequest) -> Release:
    made: Release = request.param
    return made


@pytest.fixture(scope="session")
def released(release: Release, pytestconfig: pytest.Config) -> Program:
    """The program of that release."""
    return provide(release, pytestconfig.cache.mkdir("released"))


@pytest.fixture(autouse=True)
def _a_released_node_may_crash(request: pytest.FixtureRequest) -> None:
    """Nobody can mend its bugs any more."""
    request.applymarker(pytest.mark.expects_traceback(r"/released/[0-9a-f]{40}/quorepo/"))
