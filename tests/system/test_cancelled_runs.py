"""Whoever cancels a run of the tests gets the machine back: nothing that it started goes on."""

import contextlib
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.cpu_time import start_cpu_clock
from support.leave_nothing import descendants, keep_orphans
from support.suites import SUITES
from support.waiting import eventually

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]
# With the packages of this run: nothing is installed.
MAKE = ["make", f"--directory={ROOT}", f"VENV={sys.prefix}", f"--old-file={sys.prefix}/.dev"]


def command_line(pid):
    try:
        return Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    except FileNotFoundError, ProcessLookupError:
        return []


class Run:
    """A command in a terminal of its own, as somebody at a desk has it."""

    def __init__(self, argv, log):
        self.log = log
        self._before = set(descendants(os.getpid()))
        self._terminal, inside = pty.openpty()
        # What this run of the tests was told is not for the one that it starts.
        told = ("MAKE", "PYTEST_", "SUITES", "TEST_ARGS")
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(told)}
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
    *("clients", ".venv/.dev", "check", "docs", "simulate"),
    *("test", "test-lowest", "test-newest", "test-evicting", "test-fronts"),
]


def ci_with(folder, rules, script=".ci/run"):
    """The real script, over a Makefile whose targets do nothing but for these rules."""
    shutil.copytree(ROOT / ".ci", folder / ".ci")
    (folder / "tests/support").mkdir(parents=True)
    for name in ("support/leave_nothing.py", "support/suites.py", "suites.toml"):
        shutil.copy2(ROOT / "tests" / name, folder / "tests" / name)
    (folder / "deploy").mkdir()
    for name in ("deploy/find_python.sh", ".python-version"):
        shutil.copy2(ROOT / name, folder / name)
    targets = [*CI_STEPS, "promtool", "seaweedfs", "browser", "kubernetes", "actionlint", "guest"]
    targets.append("build/newest/venv/.installed")
    (folder / "Makefile").write_text(f"{' '.join(targets)}:\n{rules}\n")
    return str(folder / script)


@pytest.mark.parametrize("cancel", WAYS)
def test_ci_leaves_nothing_in_the_background(start, tmp_path, cancel):
    run = start(ci_with(tmp_path, "clients check docs:\n\tsetsid sleep 3600 & sleep 3600"))
    run.wait_for(6, "sleep")
    cancel(run)
    check_end(run)


@pytest.mark.parametrize("step", CI_STEPS)
def test_ci_fails_when_any_step_does(start, tmp_path, step):
    run = start(ci_with(tmp_path, f"{step}:\n\t@echo the reason; false"), "--all")
    check_end(run)
    assert "the reason" in run.log.read_text()


def test_ci_reports_lint_first_and_sums_up_all_failures(start, tmp_path):
    failing_test = "test:\n\t@echo failed: test_it >> $${PYTEST_ADDOPTS#*--failures=}; false"
    run = start(ci_with(tmp_path, f"check simulate:\n\t@false\n{failing_test}"))
    check_end(run)
    _, first, *_, summary = run.log.read_text().split("== ")
    assert first.startswith("check\n")
    failed = {"check", "first", "suites", "clusters", "simulator"}
    assert set(re.findall(r"(\w+) +FAILED", summary)) == failed
    assert set(re.findall(r"(\w+) +passed", summary)) == {"programs", "docs", "newest", "fronts"}
    assert summary.endswith("failed: test_it\n")


def test_the_summary_of_an_interrupted_run_says_so(start, tmp_path):
    run = start(ci_with(tmp_path, "test:\n\tsleep 3600"))
    run.wait_for(1, "sleep")
    run.press_ctrl_c()
    check_end(run)
    assert "INCOMPLETE" in run.log.read_text()


def test_ci_ends_with_the_seconds_of_each_folder_and_file(start, tmp_path):
    lines = "2 1 a/short 1 3 a/busy 9 2 a/idle 30 - b/c/unknown"
    rule = f"test:\n\t@printf '%s %s %s test\\n' {lines} >> build/times.txt"
    run = start(ci_with(tmp_path, rule), "--suite", "first", "unit")  # two stages
    assert run.process.wait() == 0
    *_, folders, files, _ = (part.splitlines()[1:] for part in run.log.read_text().split("== "))
    assert [line.split() for line in folders] == [["12.0", "24.0", "a"], ["-", "60.0", "b/c"]]
    assert [line.split() for line in files] == [
        ["6.0", "2.0", "a/busy"],
        ["4.0", "18.0", "a/idle"],
        ["-", "60.0", "b/c/unknown"],
    ]


def test_ci_cpu_clock_counts_an_orphaned_process_before_and_after_it_is_killed():
    try:
        clock = start_cpu_clock()
    except OSError as error:
        pytest.xfail(str(error))  # a skip would fail CI, which may run in a container
    code = (
        "import os, time\n"
        "if not os.fork():\n"
        "    while time.process_time() < 0.5: pass\n"
        "    print(os.getpid(), flush=True)\n"
        "    input()\n"
    )
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", code], stdin=pipe, stdout=pipe) as parent:
        orphan = int(parent.stdout.readline())
        parent.wait()
        running = clock()
        os.kill(orphan, signal.SIGKILL)
        assert parent.stdout.read() == b""
    assert clock() >= running > 0.4


def test_ci_script_runs_a_sample_by_default_and_one_suite_or_all_on_request(start, tmp_path):
    recipe = "@echo made $@ $(SUITES) $(filter --after-first,$(TEST_ARGS))"
    script = ci_with(tmp_path, f"{' '.join(CI_STEPS)}:\n\t{recipe}")

    def made(*arguments):
        run = start(script, *arguments)
        assert run.process.wait() == 0, run.log.read_text()
        return set(re.findall(r"(?m)^made (.*)", run.log.read_text()))

    setup, first = {".venv/.dev", "clients"}, {"check", "docs", "test"}
    samples = {"simulate", "test-newest newest", "test-fronts"}
    samples |= {"test unit edge --after-first", "test sample --after-first"}
    assert made() == setup | first | samples
    assert made("--suite", "tier") == setup | {"test tier"}
    assert made("--after-first", "--suite", "tier") == setup | {"test tier --after-first"}
    assert made("--after-first", "--suite", "first") == {".venv/.dev", "test"}
    assert start(script, "--suite", "none").process.wait() == 2
    assert {step.split()[0] for step in made("--all")} == set(CI_STEPS)


def test_release_script_runs_every_test_suite_and_names_the_one_that_fails(start, tmp_path):
    rule = 'test:\n\t@echo made $(SUITES) $(TEST_ARGS); test "$(SUITES)" != tier'
    run = start(ci_with(tmp_path, rule, ".ci/release"))
    check_end(run)
    told = run.log.read_text()
    assert re.findall(r"made (\w+) --slow", told) == list(SUITES)
    assert re.findall(r"(\w+) +FAILED", told) == ["tier"]
