"""The command line in this process, and a stub of the API that it talks to."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from support.cli import Run, Stub, runner, serving


@pytest.fixture(scope="module")
def cli_server() -> Iterator[Stub]:
    with serving() as stub:
        yield stub


@pytest.fixture
def stub(cli_server: Stub) -> Stub:
    """What the command line of `run` talks to."""
    cli_server.reset()
    return cli_server


@pytest.fixture
def run(stub: Stub, tmp_path: Path) -> Run:
    """Runs `quorepo ARGUMENTS` in this process."""
    return runner(tmp_path / "home", stub.address)
