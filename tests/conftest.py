"""Options and fixtures of the whole test suite."""

import functools
import gc
import itertools
import os
import sys
from pathlib import Path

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

TESTS = Path(__file__).parent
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
    parser.addoption("--times", metavar="FILE", help="append the seconds that tests take")
    parser.addoption("--forks", type=int, default=200_000, help="the size of test_many_forks.py")
    parser.addoption("--lfs-mib", type=int, default=5120, help="the size of the largest LFS upload")


def pytest_configure(config):
    if hasattr(config, "workerinput"):  # a worker has the options of its parent, and reports to it
        return
    if config.args_source is pytest.Config.ArgsSource.ARGS:
        config.option.part = "all"  # whoever names files or folders wants all that is in them
    if config.option.times:
        config.pluginmanager.register(Times(config.option.times))


def folder_of(file):
    return file.relative_to(TESTS).parts[0]


def rule_of(file):
    """The part that a file's tests belong to, and the mark that puts a test into the other part."""
    return ("first", "thorough") if folder_of(file) in FIRST else ("rest", "first")


@functools.cache
def mentions(file, mark):
    return f"mark.{mark}" in file.read_text(encoding="utf-8")


def pytest_ignore_collect(collection_path, config):
    """A file without a test of the wanted part is not even imported."""
    part = config.getoption("--part")
    if part != "all" and collection_path.match("test_*.py"):
        usual, mark = rule_of(collection_path)
        if part != usual and not mentions(collection_path, mark):
            return True
    return None


def part_of(item):
    usual, mark = rule_of(item.path)
    if usual == "rest" and item.get_closest_marker("thorough"):  # though its file is `first`
        return usual
    if not item.get_closest_marker(mark):
        return usual
    assert mentions(item.path, mark), f"no part would run {item.nodeid}: write `mark.{mark}` there"
    return "rest" if usual == "first" else "first"


def pytest_collection_modifyitems(config, items):
    part, slow = config.getoption("--part"), config.getoption("--slow")
    chosen, left = [], []
    for item in items:
        wanted = part in ("all", part_of(item))
        (chosen if wanted and (slow or "slow" not in item.keywords) else left).append(item)
    config.hook.pytest_deselected(items=left)
    # Files with whole clusters take longest. The short files fill the gaps that they leave.
    items[:] = sorted(chosen, key=lambda item: folder_of(item.path) in FIRST)


class Times:
    """Appends the seconds of each phase of each test to a file, for the list of `.ci/run`."""

    def __init__(self, file):
        self.file = file

    def pytest_runtest_logreport(self, report):
        with open(self.file, "a", encoding="utf-8") as times:
            print(f"{report.duration:.4f}", report.nodeid.partition("::")[0], file=times)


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
