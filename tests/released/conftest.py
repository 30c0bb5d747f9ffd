"""A test of a released program runs against the oldest and the newest release, and with --slow
against the others too. A test of stored data runs on every fixture."""

import pytest

from released.fixture import WITH_FIXTURES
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


@pytest.fixture(
    scope="module",
    params=WITH_FIXTURES,
    ids=[*(one.version for one in WITH_FIXTURES[:-1]), "newest"],
)
def writer(request: pytest.FixtureRequest) -> Release:
    """The release that wrote the fixture."""
    wrote: Release = request.param
    return wrote


@pytest.fixture(autouse=True)
def _a_released_node_may_crash(request: pytest.FixtureRequest) -> None:
    """Nobody can mend its bugs any more."""
    request.applymarker(pytest.mark.expects_traceback(r"/released/[0-9a-f]{40}/quorepo/"))


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "since(level): leaves out the fixtures of lower levels")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """A skipped test would fail CI, so these do not exist at all."""

    def is_too_old(item: pytest.Item) -> bool:
        mark = item.get_closest_marker("since")
        return mark is not None and item.callspec.params["writer"].level < mark.args[0]

    items[:] = [item for item in items if not is_too_old(item)]
