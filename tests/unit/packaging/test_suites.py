"""Each test has a suite, each suite is selected by some change, and doubt selects everything."""

import os
import re
import subprocess
import sys

import pytest
from support import suites
from support.git import WorkTree
from support.suites import CHANGES, ROOT, SUITES

TESTS = [str(file.relative_to(ROOT / "tests")) for file in (ROOT / "tests").rglob("test_*.py")]


def selected(*paths):
    return suites.select(list(paths))[0]


def test_each_test_file_has_a_suite_and_each_pattern_a_file():
    assert len(TESTS) > 400
    used = {pattern for file in TESTS for _, pattern, _ in suites._rows_for(file)}
    assert used == {pattern for patterns in SUITES.values() for pattern in patterns}
    with pytest.raises(LookupError, match="no suite for tests/new/test_it"):
        suites.suites_in("new/test_it.py")


def test_each_suite_is_reachable_through_a_row_of_the_table():
    rows = [start for start, row in CHANGES.items() if row != "everything"]
    assert {name for start in rows for name in CHANGES[start]} <= SUITES.keys()
    assert {name for start in rows for name in selected(start)} == SUITES.keys()
    assert [start for start in CHANGES if not (ROOT / start).exists()] == []


def test_a_change_selects_the_tests_that_import_the_changed_module():
    left_out = set()
    for file in [*TESTS, *(f"simulation/{one.name}" for one in ROOT.glob("tests/simulation/*.py"))]:
        text = (ROOT / "tests" / file).read_text()
        for module in re.findall(r"(?m)^ *from quorepo\.([\w.]+) import", text):
            path = module.replace(".", "/") + "/"
            left_out |= {(path, one) for one in suites.suites_in(file) - set(selected(path))}
    assert sorted(left_out) == []


def test_a_change_of_one_feature_selects_its_suites():
    assert selected() == selected("README.md", ".ci/base") == ["first"]
    assert selected("rpc/edge/web/site.py") == ["first", "web", "edge"]
    assert selected("tests/system/cluster/tier/test_gone.py") == ["first", "tier"]
    assert selected("tests/edge/ssh/test_git_over_ssh.py") == ["first", "tier", "edge", "lowest"]
    assert "kubernetes" in selected("docs/kubernetes.md")
    assert "deploy" in selected("docs/deployment.md")


@pytest.mark.parametrize(
    "path",
    ["new/file", "cluster/raft/group.py", "deploy/lock.txt", "tests/support/demo.py", ".ci/run"],
)
def test_an_unknown_or_central_path_selects_everything(path):
    assert selected("rpc/edge/web/site.py", path) == list(SUITES)


def test_changes_count_whether_they_are_committed_or_not(tmp_path):
    work = WorkTree(tmp_path / "work")
    base = work.commit("base", {"moved": "a", "edited": "b", "kept": "c"})
    work.git("mv", "moved", "new näme")
    work.git("commit", "-m", "move")
    for name in ("edited", "untracked\udcff"):
        (work.path / name).write_text("changed")
    changed = suites.changed_since(base, work.path)
    assert sorted(changed) == ["edited", "moved", "new näme", "untracked\udcff"]
    for unknown in ("0" * 40, "", "HEAD"):
        assert suites.select(suites.changed_since(unknown, work.path))[0] == list(SUITES)


@pytest.mark.parametrize("name", [name for name in SUITES if (ROOT / name).exists()])
def test_make_finds_a_suite_that_has_the_name_of_a_folder(name):
    make = ["make", f"VENV={sys.prefix}", f"--old-file={sys.prefix}/.dev", "test-suites"]
    done = subprocess.run(
        [*make, f"SUITES={name}", "TEST_ARGS=--collect-only -q"],
        cwd=ROOT, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    tests = re.findall(r"(?m)^tests/(.*?)::(.*)", done.stdout)
    assert {suites.suite_of(*test)[0] for test in tests} == {name}


def test_the_base_is_a_whole_commit_id():
    assert re.fullmatch(r"[0-9a-f]{40}\n", (ROOT / ".ci/base").read_text())


def test_make_test_shows_each_promise_of_the_readme():
    table = (ROOT / "README.md").read_text().partition("## Guarantees")[2].partition("\n## ")[0]
    rows = [re.findall(r"`tests/(.*?)`", row) for row in re.findall(r"(?m)^\| [A-Z].*", table)]
    assert len(rows) >= 13
    assert [row for row in rows if not any(p.startswith(tuple(row)) for p in SUITES["first"])] == []
