"""GitHub's workflows are valid, call a contributor's three commands, and run each test once."""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest
import yaml
from support.suites import RERUNS, ROOT, SUITES

from quorepo import __version__

ACTIONLINT = ROOT / "build/actionlint/bin/actionlint"
WORKFLOWS = sorted(ROOT.glob(".github/workflows/*.yml"))


@pytest.mark.skipif(not ACTIONLINT.exists(), reason="run `make actionlint`")
def test_actionlint_finds_no_fault():
    done = subprocess.run([ACTIONLINT, *WORKFLOWS], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_workflows_run_make_test_ci_run_and_make_test_release():
    jobs = [job for one in WORKFLOWS for job in yaml.safe_load(one.read_text())["jobs"].values()]
    commands = {step.get("run") for job in jobs for step in job["steps"]}
    assert {
        "make test",
        ".ci/run ${{ matrix.arguments }}",
        'make test-release PARTS="$PART"',
    } <= commands


@pytest.mark.parametrize(
    ("event", "suites"),
    [("push", SUITES | RERUNS), ("pull_request", ("unit", "edge", "sample"))],
)
def test_each_suite_has_its_own_job(tmp_path, event, suites):
    jobs = yaml.safe_load((ROOT / ".github/workflows/checks.yml").read_text())["jobs"]
    variables = {"GITHUB_EVENT_NAME": event, "GITHUB_OUTPUT": str(tmp_path / "output")}
    script = jobs["runs"]["steps"][-1]["run"]
    subprocess.run(["bash", "-ec", script], cwd=ROOT, env=os.environ | variables, check=True)
    arguments = json.loads((tmp_path / "output").read_text().removeprefix("arguments="))
    assert arguments == [f"--after-first --suite {name}" for name in ("check", "first", *suites)]


@pytest.mark.parametrize("compiler", ["cc", "gcc", "g++", "clang", "$CC", "$CXX"])
def test_first_ci_stage_runs_without_a_working_compiler(compiler):
    script = (ROOT / ".ci/run").read_text()
    assert ".ci/without-compiler make .venv/.dev\n" in script
    assert "stage first .ci/without-compiler make test;" in script

    command = [ROOT / ".ci/without-compiler", "sh", "-c", f"{compiler} --version"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 1
    assert "must not need a compiler" in done.stderr


def collected(suites, options=""):
    make = ["make", f"VENV={sys.prefix}", f"--old-file={sys.prefix}/.dev", "test"]
    done = subprocess.run(
        [*make, f"SUITES={suites}", f"TEST_ARGS=--collect-only -q {options}"],
        cwd=ROOT, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return set(re.findall(r"(?m)^tests/(.*::.*)", done.stdout))


def test_deploy_suite_selects_only_its_own_tests_although_a_directory_has_the_same_name():
    assert {test.startswith(tuple(SUITES["deploy"])) for test in collected("deploy")} == {True}


def test_after_first_option_omits_the_tests_that_make_test_already_ran():
    (omitted,) = collected("simulation") - collected("simulation", "--after-first")
    assert "test_fresh_schedules" in omitted


def test_ci_lists_unimportable_skipped_and_failing_test_files_all_as_failures(tmp_path):
    (tmp_path / "tests/simulation").mkdir(parents=True)
    shutil.copy(ROOT / "tests/conftest.py", tmp_path / "tests")
    files = {
        "simulation": "syntax error",  # `first` names this file
        "skipped": "import pytest; pytest.importorskip('absent')",
        "failing": "def test_it(): assert False",
    }
    for name, source in files.items():
        (tmp_path / f"tests/simulation/test_{name}.py").write_text(source)
    options = "--suites=first simulation", "--failures=failures", "--continue-on-collection-errors"
    (tmp_path / "pytest.ini").write_text(f"[pytest]\ntestpaths=tests\npythonpath={ROOT}/tests")
    variables = {"PATH": os.environ["PATH"], "QUOREPO_REQUIRED": "1", "STAGE": "suites"}
    subprocess.run([sys.executable, "-m", "pytest", *options], cwd=tmp_path, env=variables)
    named = re.findall(r"suites: \w+: \S*/test_(\w+)", (tmp_path / "failures").read_text())
    assert sorted(named) == sorted(files)


@pytest.mark.parametrize("tag", [f"v{__version__}", f"v{__version__}-rc1", "v0.1.0"])
def test_only_the_tag_of_this_version_is_published(tmp_path, tag):
    jobs = yaml.safe_load((ROOT / ".github/workflows/publish.yml").read_text())["jobs"]
    (script,) = (step["run"] for step in jobs["build"]["steps"] if step.get("id") == "names")
    output = tmp_path / "output"
    variables = {
        "GITHUB_REF_NAME": tag,
        "GITHUB_REPOSITORY": "Team/Git",
        "GITHUB_OUTPUT": str(output),
    }
    done = subprocess.run(["bash", "-ec", script], cwd=ROOT, env=os.environ | variables)
    if tag == f"v{__version__}":
        assert done.returncode == 0
        assert output.read_text() == f"version={__version__}\nrepository=ghcr.io/team/git\n"
    else:
        assert done.returncode == 1


def test_only_the_job_that_publishes_can_write():
    writers = []
    for file in WORKFLOWS:
        workflow = yaml.safe_load(file.read_text())
        assert workflow["permissions"] == {"contents": "read"}
        writers += [name for name, job in workflow["jobs"].items() if "permissions" in job]
    assert writers == ["publish"]


def test_actions_are_pinned_by_version():
    text = "".join(file.read_text() for file in ROOT.glob(".github/**/*.yml"))
    actions = re.findall(r"uses: (\w\S+)", text)
    assert actions
    assert [one for one in actions if not re.search(r"@v\d+\.\d+\.\d+$", one)] == []
