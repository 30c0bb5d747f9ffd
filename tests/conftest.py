"""Options and fixtures of the whole test suite."""

import contextlib
import fcntl
import functools
import gc
import itertools
import os
import re
import sys
from pathlib import Path

import pytest
from hypothesis import settings
from support import fronts, node_logs, suites
from support.cpu_time import start_cpu_clock
from support.git import WorkTree, ignore_personal_configuration
from xdist.scheduler import LoadFileScheduling

from quorepo.rpc.edge.request.callers import as_node

# The same examples in every run, so that a failure is one of the change. How long an example takes
# says nothing on a machine that others use too.
settings.register_profile("repeated", derandomize=True, deadline=None)
settings.register_profile("fresh", deadline=None)
settings.load_profile("repeated")

# Without bytecode each of some thousand processes would compile the product anew.
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
# Otherwise pydantic reads the entry points of all installed packages in each of them.
os.environ["PYDANTIC_DISABLE_PLUGINS"] = "__all__"

ignore_personal_configuration()

# Every server of a test is on this machine. The proxy stays for what a test installs.
_NO_PROXY = os.environ.get("no_proxy") or os.environ.get("NO_PROXY") or "localhost"
os.environ["no_proxy"] = os.environ["NO_PROXY"] = f"{_NO_PROXY},localhost,127.0.0.1,::1"

gc.disable()  # until all tests are collected; a sixth less CPU time for the whole run

TESTS = Path(__file__).parent

_numbers = itertools.count()


@pytest.fixture
def path():
    """A repository path that no other test uses."""
    return f"team/project-{next(_numbers)}"


@pytest.fixture
def work(tmp_path):
    return WorkTree(tmp_path / "work")


@pytest.fixture(scope="session", autouse=True)
def _acts_as_the_node():
    """For tests that call an edge's parts directly. `EdgeUnderTest.start` keeps it from servers."""
    with as_node():
        yield


@pytest.fixture(scope="module", autouse=True)
def _freezes_what_earlier_files_left():
    """Otherwise each collection scans all that earlier tests have imported and cached, and one
    takes half a second in a long run."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def caplog(caplog):
    """Only this test's lines. asyncio logs a failed task when the collector finds it, which may be
    during any later test."""
    gc.collect()
    caplog.clear()
    return caplog


def pytest_addoption(parser):
    parser.addoption("--slow", action="store_true", help="also long chaos and simulation runs")
    parser.addoption("--suites", type=str.split, help="only these of tests/suites.toml")
    parser.addoption("--after-first", action="store_true", help="omit the tests of `make test`")
    parser.addoption("--fronts", type=int, help="give every node that many front processes")
    parser.addoption("--times", metavar="FILE", help="append the wall and CPU seconds of tests")
    parser.addoption("--failures", metavar="FILE", help="append the names of the failed tests")
    parser.addoption("--rewrite-costs", action="store_true", help="for test_push_cost.py")
    parser.addoption("--forks", type=int, default=200_000, help="the size of test_many_forks.py")
    parser.addoption("--lfs-mib", type=int, default=5120, help="the size of the largest LFS upload")


def pytest_configure(config):
    if config.option.fronts:
        os.environ[fronts.VARIABLE] = str(config.option.fronts)
    wanted = config.option.suites
    if wanted is not None and not (wanted and set(wanted) <= suites.PATTERNS.keys()):
        raise pytest.UsageError(f"no suites {wanted}; there are: {' '.join(suites.SUITES)}")
    if config.args_source is pytest.Config.ArgsSource.ARGS:
        config.option.suites = None  # whoever names files or folders wants all that is in them
    try:  # before any worker starts, whose error would be lost
        for file in TESTS.rglob("test_*.py"):
            suites.suites_in(name_of(file))
    except LookupError as error:
        raise pytest.UsageError(str(error)) from error
    if config.option.times and not hasattr(config, "workerinput"):  # a worker reports to its parent
        config.pluginmanager.register(Times(config.option.times))
    if config.option.times and not config.option.numprocesses:  # this process runs tests
        with contextlib.suppress(OSError):  # as in Docker; the file then has "-" for CPU times
            config.pluginmanager.register(CpuTimes(start_cpu_clock()))


def pytest_ignore_collect(collection_path, config):
    """A file or folder without a test of the wanted suites is not even imported."""
    wanted = config.option.suites
    if wanted is None:
        return None
    files = collection_path.rglob("test_*.py") if collection_path.is_dir() else [collection_path]
    names = [name_of(file) for file in files if file.match("test_*.py")]
    return all(suites.suites_in(name).isdisjoint(wanted) for name in names) or None


@functools.cache
def name_of(file):
    return str(file.relative_to(TESTS))


def pytest_collection_modifyitems(session, config, items):
    wanted, slow = config.option.suites, config.option.slow
    chosen, left, used = [], [], set()
    for item in items:
        found = suites.suites_of(name_of(item.path), item.name)
        is_run = slow or "slow" not in item.keywords
        used |= {one for one in found.items() if is_run or one[0] not in suites.SELECTIONS}
        is_wanted = wanted is None or not found.keys().isdisjoint(wanted)
        has_run = config.option.after_first and "first" in found
        (chosen if is_wanted and is_run and not has_run else left).append(item)
    # Else a test that is renamed or marked as slow would leave `make test` or CI unnoticed.
    unused = [p for name in wanted or () for p in suites.PATTERNS[name] if (name, p) not in used]
    # Files are missing after a syntax error, and with --last-failed.
    if unused and not (session.testsfailed or config.getoption("lf", False)):
        raise pytest.UsageError(f"tests/suites.toml: no test matches {unused}")
    config.hook.pytest_deselected(items=left)
    items[:] = sorted(chosen, key=turn_of)


def turn_of(item):
    """The files that share a cluster take longest together, and come first. Files with clusters of
    their own follow. The short files fill the gaps."""
    return is_without_nodes(item), not item.get_closest_marker("any_cluster")


class OneSharedCluster(LoadFileScheduling):
    """Gives all files with the mark `any_cluster` to one worker, or each would start a cluster."""

    def _split_scope(self, nodeid):
        file = super()._split_scope(nodeid)
        return "any_cluster" if shares_a_cluster(self.config.rootpath / file) else file


@functools.cache
def shares_a_cluster(file):
    """Reads the source, because the process that schedules tests does not collect them."""
    return "mark.any_cluster" in file.read_text(encoding="utf-8")


def pytest_xdist_make_scheduler(config, log):
    is_worthwhile = config.option.dist == "loadfile" and not config.option.slow
    return OneSharedCluster(config, log) if is_worthwhile else None


def is_without_nodes(item):
    return name_of(item.path).startswith(("unit/", "edge/"))


def pytest_sessionfinish(session, exitstatus):
    """A suite may have only slow tests. A pattern that matches nothing has failed before."""
    option = session.config.option
    is_filtered = option.keyword or option.markexpr
    if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and option.suites and not is_filtered:
        print("\nThese suites have only slow tests, which need --slow.")
        session.exitstatus = pytest.ExitCode.OK


class CpuTimes:
    """Adds to each report the CPU seconds since the last one, including all child processes."""

    def __init__(self, clock):
        self.clock = clock
        self.last = 0.0

    def pytest_collection_finish(self):
        self.last = self.clock()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        now = self.clock()
        report.cpu_s = now - self.last
        self.last = now
        return report


class Times:
    """Appends `WALL CPU FILE TEST` for each phase of each test to a file, for `.ci/run`."""

    def __init__(self, file):
        self.file = file

    def pytest_runtest_logreport(self, report):
        cpu = f"{report.cpu_s:.4f}" if hasattr(report, "cpu_s") else "-"
        with open(self.file, "a", encoding="utf-8") as times:
            print(f"{report.duration:.4f}", cpu, *report.nodeid.split("::", 1), file=times)


def pytest_terminal_summary(terminalreporter, config):
    if config.option.failures and not hasattr(config, "workerinput"):
        with open(config.option.failures, "a", encoding="utf-8") as failures:
            for outcome in ("failed", "error"):
                for report in terminalreporter.getreports(outcome):
                    print(f"{os.environ.get('STAGE')}: {outcome}: {report.nodeid}", file=failures)


def pytest_collection_finish():
    # What is there by now stays to the end: the collector need not look at it again and again.
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when == "call" and name_of(item.path).startswith("system/"):
        node_logs.search("stderr", report.capstderr)  # of nodes that have no file for their log
    return forbid_skip(report)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    with one_worker_at_a_time(collector):
        return forbid_skip((yield))


@contextlib.contextmanager
def one_worker_at_a_time(collector):
    """All workers import the same files in the same order. In a fresh clone each would compile
    them, unless it waits for the bytecode of the first."""
    if not isinstance(collector, pytest.Module):
        yield
        return
    with open(collector.path, "rb") as file:
        with contextlib.suppress(OSError):  # NFS locks only files that are open for writing
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def forbid_skip(report):
    """A test or file is skipped where the machine lacks what it needs. Where all is there, as in
    CI, that would be a test that nobody misses."""
    if report.skipped and not hasattr(report, "wasxfail") and os.environ.get("QUOREPO_REQUIRED"):
        report.outcome = "failed"
        report.longrepr = f"skipped, though QUOREPO_REQUIRED is set: {report.longrepr[2]}"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    """Fails a test during which a node logged a traceback or an alarm that it does not expect."""
    if is_without_nodes(item):
        yield
        return
    node_logs.read()  # before the test's folder goes
    yield
    expected = [mark.args[0] for mark in item.iter_markers("expects_traceback")]
    found = node_logs.take_tracebacks()
    alarms = node_logs.take_alarms()
    if unexpected := [one for one in found if not any(re.search(e, one) for e in expected)]:
        pytest.fail("a node logged a traceback:\n" + "\n\n".join(unexpected[:3]), pytrace=False)
    if alarms and not item.get_closest_marker("damages_state"):
        pytest.fail("a node raised a false alarm:\n" + "\n".join(alarms[:5]), pytrace=False)
