"""The browser, and a cluster with the hostile repository for each file of tests."""

import contextlib
import select
import socket

import pytest
from support.demo import Demo
from support.lfs_http import lfs_at

from browser.hostile import BRANCH, EMPTY, HOSTILE, LARGE_FILE, hostile_repository
from browser.visitor import Visitor, running_chromium


@pytest.fixture(scope="module")
def chromium():
    with running_chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def elsewhere():
    """The server from which the hostile repository wants to load."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


@pytest.fixture(scope="module")
def cluster(chromium, elsewhere, tmp_path_factory):
    folder = tmp_path_factory.mktemp("browser")
    with Demo(folder / "demo", f"--set=backup.url={(folder / 'archive').as_uri()}") as demo:
        work = hostile_repository(folder / "work", f"http://127.0.0.1:{elsewhere.getsockname()[1]}")
        for path in (HOSTILE, EMPTY):
            demo.cli("repo", "create", path)
        lfs_at(demo, "n1", HOSTILE).upload(LARGE_FILE)
        work.git("push", "--tags", demo.url("n1", HOSTILE), "main", BRANCH)
        yield demo


@pytest.fixture(scope="module")
def signed_in(chromium, cluster):
    """The admin's tab. Most tests share it, because a new one costs a second of CPU."""
    with contextlib.closing(Visitor(chromium)) as visitor:
        visitor.open(cluster.nodes["n1"].http, "/-/sign-in")
        visitor.sign_in(cluster.token)
        yield visitor


@pytest.fixture
def visit(request, chromium, cluster, elsewhere):
    """Opens a URL as the admin, or as an outsider. The test fails if a page had a fault."""
    faults = []
    with contextlib.ExitStack() as stack:

        def visit(url, *, node="n1", outsider=False, scripts=True):
            if outsider:
                visitor = stack.enter_context(
                    contextlib.closing(Visitor(chromium, scripts=scripts))
                )
            else:
                visitor = request.getfixturevalue("signed_in")
            visitor.faults = faults
            visitor.open(cluster.nodes[node].http, url)
            return visitor

        yield visit
    assert not faults, "\n".join(faults)
    assert not select.select([elsewhere], [], [], 0)[0], "a page has called another server"
