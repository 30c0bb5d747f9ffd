"""Whoever cancels a run of the tests gets the machine back: nothing that it started goes on."""

import contextlib
import os
import pty
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.leave_nothing import descendants, keep_orphans
from support.waiting import eventually

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]
# With the packages of this run: nothing is installed.
MAKE = ["make", f"--directory={ROOT}", f"VENV={sys.prefix}", f"--old-file={sys.prefix}/.dev"]


def command_line(pid):
    try:
        return Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    except (FileNotFoundError, ProcessLookupError):
        return []


class Run:
    """A command in a terminal of its own, as somebody at a desk has it."""

    def __init__(self, argv, log):
        self.log = log
        self._before = set(descendants(os.getpid()))
        self._terminal, inside = pty.openpty()
        # What this run of the tests was told is not for the one that it starts.
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(("MAKE", "PYTEST_"))}
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                ["env", "--default-signal", "setsid", "--ctty", *argv],
                stdin=inside, stdout=output, stderr=output, env=inherited,
            )  # fmt: skip
        os.close(inside)

    def wait_for(self, count, word):
        """Until so many of its processes have this word in their command lines."""

        def there():
            assert self.process.poll() is None, self.log.read_text()
            return sum(word in command_line(pid) for pid in descendants(self.process.pid)) >= count

        eventually(there, what=f"{count} processes of {word}")

    def press_ctrl_c(self):
        os.write(self._terminal, b"\x03")

    def close_terminal(self):
        os.close(self._terminal)

    def terminate(self):
        self.process.terminate()

    def left(self):
        """What there is now and was not before, wherever it hides."""
        return {pid: command_line(pid) for pid in set(descendants(os.getpid())) - self._before}


@pytest.fixture
def start(tmp_path):
    """Starts a run. Processes that it leaves become children of this one."""
    runs = []

    def begin(*argv):
        runs.append(Run(argv, tmp_path / "log"))
        return runs[-1]

    keep_orphans()
    yield begin
    for run in runs:
        for pid in run.left():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        run.process.wait()
    keep_orphans(False)


def check_end(run):
    assert run.process.wait() != 0

    def all_ended():
        assert run.left() == {}
        return True

    eventually(all_ended)


WAYS = [Run.press_ctrl_c, Run.terminate, Run.close_terminal]


@pytest.mark.parametrize("cancel", WAYS)
def test_no_node_outlives_a_cancelled_run_of_the_tests(start, cancel):
    run = start(*MAKE, "test", "TEST_ARGS=tests/system/rpc/edge/test_push_and_clone.py")
    run.wait_for(3, "quorepo.rpc.node.edge_main")
    cancel(run)
    check_end(run)


@pytest.mark.parametrize("cancel", WAYS)
def test_no_schedule_outlives_a_cancelled_run_of_the_simulator(start, cancel):
    run = start(*MAKE, "simulate")
    run.wait_for(2, "--worker")
    cancel(run)
    check_end(run)


CI_STEPS = [
    "clients",
    ".venv/.dev",
    "check",
    "simulate",
    "test",
    "test-lowest",
    "test-evicting",
    "test-rest",
]


def ci_with(folder, rules):
    """The real script, over a Makefile whose targets do nothing but for these rules."""
    for name in (".ci/run", "tests/support/leave_nothing.py"):
        (folder / name).parent.mkdir(parents=True)
        shutil.copy2(ROOT / name, folder / name)
    targets = [*CI_STEPS, "promtool", "seaweedfs", "browser", "kubernetes"]
    (folder / "Makefile").write_text(f"{' '.join(targets)}:\n{rules}\n")
    return str(folder / ".ci/run")


@pytest.mark.parametrize("cancel", WAYS)
def test_ci_leaves_nothing_in_the_background(start, tmp_path, cancel):
    run = start(ci_with(tmp_path, "clients check test:\n\tsetsid sleep 3600 & sleep 3600"))
    run.wait_for(6, "sleep")
    cancel(run)
    check_end(run)


@pytest.mark.parametrize("step", CI_STEPS)
def test_ci_fails_when_any_step_does(start, tmp_path, step):
    run = start(ci_with(tmp_path, f"{step}:\n\t@echo the reason; false"))
    check_end(run)
    assert "the reason" in run.log.read_text()


def test_ci_ends_with_the_20_slowest_files(start, tmp_path):
    times = "for n in $$(seq 30); do echo $$n file$$n; done >> $${PYTEST_ADDOPTS#--times=}"
    run = start(ci_with(tmp_path, f"test test-rest:\n\t@{times}"))
    assert run.process.wait() == 0
    listed = run.log.read_text().partition("the 20 slowest files, in seconds")[2]
    assert listed.split() == [
        word for n in range(30, 10, -1) for word in (f"{2 * n}.0", f"file{n}")
    ]
