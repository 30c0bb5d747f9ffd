"""Options and fixtures of the whole test suite."""

import gc
import itertools
import os
import sys

import pytest
from hypothesis import settings
from support.git import WorkTree

# The same examples in every run, so that a failure is one of the change. How long an example takes
# says nothing on a machine that others use too.
settings.register_profile("repeated", derandomize=True, deadline=None)
settings.register_profile("fresh", deadline=None)
settings.load_profile("repeated")

# Without bytecode each of some thousand processes would compile the product anew.
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

gc.disable()  # until all tests are collected; a sixth less CPU time for the whole run

FIRST = ("unit", "edge", "simulation")  # folders

_numbers = itertools.count()


@pytest.fixture
def path():
    """A repository path that no other test uses."""
    return f"team/project-{next(_numbers)}"


@pytest.fixture
def work(tmp_path):
    return WorkTree(tmp_path / "work")


def pytest_addoption(parser):
    parser.addoption("--slow", action="store_true", help="also long chaos and simulation runs")
    parser.addoption(
        "--part", choices=["all", "first", "rest"], default="all",
        help="`first`: what `make test` runs; `rest`: all other tests",
    )  # fmt: skip


def pytest_configure(config):
    """Whoever names files or folders wants all that is in them."""
    named = config.args_source is pytest.Config.ArgsSource.ARGS
    if named and not hasattr(config, "workerinput"):  # a worker has the options of its parent
        config.option.part = "all"


def is_first(item):
    """Does `make test` run it? Most of some folders, and little of those with whole clusters."""
    if item.path.relative_to(item.config.rootpath / "tests").parts[0] in FIRST:
        return "thorough" not in item.keywords
    return "first" in item.keywords


def pytest_collection_modifyitems(config, items):
    part, slow = config.getoption("--part"), config.getoption("--slow")
    chosen, left = [], []
    for item in items:
        wanted = part == "all" or is_first(item) == (part == "first")
        (chosen if wanted and (slow or "slow" not in item.keywords) else left).append(item)
    config.hook.pytest_deselected(items=left)
    items[:] = chosen


def pytest_collection_finish():
    # What is there by now stays to the end: the collector need not look at it again and again.
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """A test is skipped where the machine lacks what it needs. Where all is there, as in CI, that
    would be a test that nobody misses."""
    report = yield
    if report.skipped and not hasattr(report, "wasxfail") and os.environ.get("QUOREPO_REQUIRED"):
        report.outcome = "failed"
        report.longrepr = f"skipped, though QUOREPO_REQUIRED is set: {report.longrepr[2]}"
    return report
