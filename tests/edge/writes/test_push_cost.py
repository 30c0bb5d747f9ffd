"""What small pushes and a merge of packs cost, counted, so that a loss shows with no benchmark."""

import importlib.metadata
import json
import os
import re
import sqlite3
import subprocess
import sys
import sysconfig
import zlib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
TABLE = Path(__file__).with_name("push_cost.json")
REWRITE = ".venv/bin/pytest tests/edge/writes/test_push_cost.py --rewrite-costs"
RISE_PERCENT_MAX = 5
PINNED = {"Python": "3.14", "SQLite": "3.54.1", "zlib": "1.3.2"}  # of conda-forge, as in CI
OF_ANY_VERSION = ("syncs", "worker starts", "worker jobs", "calls in threads")


def unpinned_versions():
    """Names the programs and libraries whose version is not the one that the table is for."""
    programs = {
        "Python": sysconfig.get_python_version(),
        "SQLite": sqlite3.sqlite_version,
        "zlib": zlib.ZLIB_RUNTIME_VERSION,  # the packs' digests decide which rows share a sum
    }
    found = [f"{name} {version}" for name, version in programs.items() if version != PINNED[name]]

    lock = (ROOT / "deploy/lock.txt").read_text(encoding="utf-8")
    pins = set(re.findall(r"^([\w-]+)==([^\s;]+)", lock, re.MULTILINE))
    for name in sorted({name for name, _ in pins}):
        for installed in importlib.metadata.distributions(name=name):
            if (name, installed.version) not in pins:
                found.append(f"{name} {installed.version}")
    return found


def measure(folder):
    environment = {key: value for key, value in os.environ.items() if "QUOREPO" not in key}
    environment |= {"PYTHONPATH": str(ROOT / "tests"), "PYTHONHASHSEED": "0"}
    command = [sys.executable, "-m", "support.push_cost"]
    run = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert run.returncode == 0, run.stderr[-5000:]
    return json.loads(run.stdout)


def rises(table, counts, *, is_pinned=True):
    """Returns a line for each count that is too far above the table's."""
    found = []
    for workload, costs in counts.items():
        for key, new in sorted(costs.items()):
            old = table.get(workload, {}).get(key, 0)
            applies = is_pinned or key.endswith(OF_ANY_VERSION)
            if applies and 100 * new > (100 + RISE_PERCENT_MAX) * old:
                found.append(f"{workload}: {key}: {old} -> {new}")
    return found


def read_table():
    return json.loads(TABLE.read_text(encoding="utf-8"))


def test_operation_counts_do_not_exceed_the_recorded_baseline(tmp_path, pytestconfig):
    counts = measure(tmp_path)
    unpinned = unpinned_versions()

    # A counter that the product no longer passes would look like a gain.
    keys = " ".join(key for costs in counts.values() for key in costs)
    for name in ("worker: Python calls", "SQL of checks", "hashed rows", "files", *OF_ANY_VERSION):
        assert name in keys

    if pytestconfig.option.rewrite_costs:
        assert not unpinned, f"the table is for {PINNED} and deploy/lock.txt"
        TABLE.write_text(json.dumps(counts, indent=2, sort_keys=True) + "\n", encoding="utf-8")

    if found := rises(read_table(), counts, is_pinned=not unpinned):
        head = f"these counts rose by over {RISE_PERCENT_MAX} % (old -> new):"
        advice = f"If that is intended, rewrite {TABLE.name} and commit it: {REWRITE}"
        pytest.fail("\n".join([head, *found, advice]), pytrace=False)


@pytest.mark.parametrize("part", ["edge", "core"])
@pytest.mark.parametrize("kind", ["queries", "changes", "other", "of checks"])
def test_one_more_sql_statement_per_push_is_detected_as_a_regression(part, kind):
    table = read_table()
    key = f"{part}: SQL {kind}"
    more = table["40 lone pushes"].get(key, 0) + 40
    assert rises(table, {"40 lone pushes": {key: more}})


def test_baseline_check_fails_only_on_rises_in_applicable_counters():
    table = {"w": {"edge: Python calls": 100, "core: syncs": 100}}
    assert rises(table, {"w": {"edge: Python calls": 105, "core: syncs": 1}}) == []

    risen = {"w": {"edge: Python calls": 106, "edge: syncs": 1}}
    assert rises(table, risen) == ["w: edge: Python calls: 100 -> 106", "w: edge: syncs: 0 -> 1"]
    assert rises(table, risen, is_pinned=False) == ["w: edge: syncs: 0 -> 1"]
