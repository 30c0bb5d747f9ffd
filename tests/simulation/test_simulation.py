"""Schedules of the simulator in the test run, and that it is worth something.

The seeds come from the code under simulation (seeds.py): a change of it has fresh ones, the same
tree the same. The base seed is printed, and a failing one with the command
that shows it again. Schedules run in processes of their own, because PYTHONHASHSEED has to be
pinned.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from simulation.mutations import FAILING_TESTS, MUTATIONS, NARROW, hunt
from simulation.regressions import REGRESSIONS
from simulation.run import environment, run_in_processes
from simulation.seeds import ROOT, base_of_tree

PROCESSES = 2
FRESH_SCHEDULES = 10  # .ci/run goes on with them
SLOW_SCHEDULES = 3000
# Caught within a handful of schedules: a sample in every run, the rest with --slow.
QUICK_MUTATIONS = (
    "acknowledges before the sync",
    "vote file in memory only",
    "removes what matches (S1)",
    "reads do not wait for the state",
    "a timeout counts as refused",
    "repair: the log is always erased",
)


def _base_seed() -> int:
    told = os.environ.get("QUOREPO_SIMULATION_SEED")
    return int(told) if told else base_of_tree()


def _run(count: int) -> None:
    base = _base_seed()
    print(f"base seed {base} (QUOREPO_SIMULATION_SEED={base} repeats this run)")
    total = run_in_processes(range(base, base + count), processes=PROCESSES)
    print(total.report())
    assert not total.failed, total.report()
    assert total.schedules == count
    assert total.sums["virtual_s"] >= 20 * total.schedules
    assert total.sums["proposals"] >= 200 * total.schedules
    assert total.sums["faults"] >= 3 * total.schedules
    assert total.sums["reads"] >= 5 * total.schedules
    if count >= 100:  # then ten have a tier
        assert all(total.sums[f"tier: {what}"] for what in ("evictions", "loads", "files expired"))
        assert all(total.sums[f"repairs: {what}"] for what in ("logs kept", "logs restarted"))
        assert total.sums["reverted nodes refused"]


def test_fresh_schedules_violate_no_invariant() -> None:
    _run(FRESH_SCHEDULES)


def test_regression_seeds_pass() -> None:
    total = run_in_processes(list(REGRESSIONS), processes=PROCESSES)
    assert not total.failed, total.report()
    assert total.schedules == len(REGRESSIONS)


@pytest.mark.parametrize("seed", [5, 14])
def test_same_seed_gives_the_same_run_in_two_processes(seed: int) -> None:
    """In two processes, to the last verdict. 14 has its state in files."""
    stories = [_story(seed) for _ in range(2)]
    assert stories[0] == stories[1]


def test_schedules_are_the_same_however_they_are_spread_over_processes() -> None:
    """Also what came before in the same process changes nothing."""
    seeds = range(100, 108)
    runs = [run_in_processes(order, processes=n)
            for order, n in ((seeds, 1), (seeds[::-1], 2))]  # fmt: skip
    assert runs[0].stories == runs[1].stories
    assert len(runs[0].stories) == len(seeds)
    assert runs[0].stories_hash() == runs[1].stories_hash()


def test_simulation_fails_if_its_workers_ran_fewer_schedules_than_requested(tmp_path: Path) -> None:
    """Also when no worker says that anything went wrong."""
    (tmp_path / "sitecustomize.py").write_text(
        "import os, sys\nif '--worker' in sys.argv:\n    sys.stdin.read()\n    os._exit(0)\n"
    )
    code = (
        "from simulation import run\n"
        f"run.environment = lambda: {{'PYTHONPATH': {str(tmp_path)!r}}}\n"
        "raise SystemExit(run.main())"
    )
    command = [sys.executable, "-c", code, "--seeds=1-9"]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "simulation: 0 of 8 schedules, 0 faults, 0 violations" in done.stdout


def test_seeds_depend_only_on_the_code_under_simulation(tmp_path: Path) -> None:
    """Not from the time, from git, or from what this process imported; each change has others."""
    assert base_of_tree() == base_of_tree(ROOT)
    copy = tmp_path / "copy"
    for name in ("cluster", "storage", "quorepo/internal", "tests/simulation", "tests/support"):
        shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("cluster", "storage"):
        (copy / "quorepo" / name).symlink_to(f"../{name}")
    base = base_of_tree(copy)
    assert base == base_of_tree()
    (copy / "tests" / "simulation" / "README.md").write_text("another text")
    (copy / "tests" / "simulation" / "run.py").write_text("")
    assert base_of_tree(copy) == base
    bases = {base}
    for name in (
        "cluster/raft/journal.py", "cluster/state/machine/schema/schema.sql",
        "storage/disk/layout.py", "quorepo/internal/v1/log_pb2.py", "tests/simulation/faults.py",
    ):  # fmt: skip
        with (copy / name).open("a") as changed:
            changed.write("\n")
        bases.add(base_of_tree(copy))
    assert len(bases) == 6


def _story(seed: int) -> object:
    command = [sys.executable, "-m", "simulation.run", "--seed", str(seed)]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, check=True)
    return json.loads(done.stdout)


@pytest.mark.parametrize("name", QUICK_MUTATIONS)
def test_twenty_simulated_schedules_catch_a_mutant_that_lacks_a_safety_rule(name: str) -> None:
    caught = hunt(name, first=1, seeds=20, processes=1)  # a second one would work in vain
    assert caught.violation, caught


def test_every_mutation_still_applies_to_the_source() -> None:
    """Each in a process of its own: it is for good."""
    code = """
import os
from simulation.mutations import MUTATIONS, apply_mutation
for name in MUTATIONS:
    child = os.fork()
    if not child:
        apply_mutation(name)
        os._exit(0)
    if os.waitpid(child, 0)[1]:
        print(name)
"""
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, check=True)
    assert done.stdout == "", done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("name", FAILING_TESTS)
def test_mutant_that_schedules_cannot_catch_fails_its_dedicated_test(name: str) -> None:
    code = (
        "import sys, pytest\n"
        "from simulation.mutations import apply_mutation\n"
        "apply_mutation(sys.argv[1])\n"
        "sys.exit(pytest.main(['-qx', sys.argv[2]]))"
    )
    command = [sys.executable, "-c", code, name, FAILING_TESTS[name]]
    done = subprocess.run(
        command, cwd=ROOT, env=environment(), capture_output=True, text=True, check=False
    )
    assert "1 failed" in done.stdout, done.stdout + done.stderr


def test_crashed_worker_is_an_error_and_not_a_surviving_mutant() -> None:
    with pytest.raises(RuntimeError, match="no such mutation"):
        hunt("no such mutation", first=1, seeds=2, processes=PROCESSES)


def test_mutant_that_raises_name_error_is_an_error_and_not_a_catch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "from simulation.mutations import MUTATIONS, host, source\n"
        "MUTATIONS['typo'] = source(host.RaftHost, 'step', 'self._journal', 'no_such_name')\n"
    )
    variables = environment()
    variables["PYTHONPATH"] += os.pathsep + str(tmp_path)
    monkeypatch.setattr("simulation.run.environment", lambda: variables)
    with pytest.raises(RuntimeError, match="broke no rule, but raised NameError"):
        hunt("typo", first=1, seeds=1, processes=1)


def test_mutation_run_raises_an_error_if_the_schedule_also_fails_without_the_mutant(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "from simulation.mutations import MUTATIONS, apply_mutation\n"
        "MUTATIONS['harmless'] = lambda: None\n"
        "apply_mutation('acknowledges before the sync')\n"
    )
    variables = environment()
    variables["PYTHONPATH"] += os.pathsep + str(tmp_path)
    monkeypatch.setattr("simulation.run.environment", lambda: variables)
    with pytest.raises(RuntimeError, match="also fails without the mutant"):
        hunt("harmless", first=1, seeds=20, processes=1)


@pytest.mark.slow
def test_thousands_of_fresh_schedules_violate_no_invariant() -> None:
    _run(SLOW_SCHEDULES)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(MUTATIONS.keys() - {*QUICK_MUTATIONS, *NARROW}))
def test_schedules_detect_a_removed_safety_rule(name: str) -> None:
    caught = hunt(name, first=1, seeds=3000, processes=PROCESSES)
    assert caught.violation, caught
