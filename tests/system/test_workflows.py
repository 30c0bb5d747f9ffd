"""GitHub's workflows are valid, and call the three commands that a contributor calls."""

import json
import os
import re
import subprocess

import pytest
import yaml
from support.suites import ROOT, SUITES

from quorepo import __version__

ACTIONLINT = ROOT / "build/actionlint/bin/actionlint"
WORKFLOWS = sorted(ROOT.glob(".github/workflows/*.yml"))


@pytest.mark.skipif(not ACTIONLINT.exists(), reason="run `make actionlint`")
def test_actionlint_finds_no_fault():
    done = subprocess.run([ACTIONLINT, *WORKFLOWS], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_they_call_the_three_commands():
    jobs = [job for one in WORKFLOWS for job in yaml.safe_load(one.read_text())["jobs"].values()]
    commands = {step.get("run") for job in jobs for step in job["steps"]}
    assert {
        "make test",
        ".ci/run ${{ matrix.arguments }}",
        'make test-release PARTS="$PART"',
    } <= commands


@pytest.mark.parametrize(("event", "suites"), [("push", SUITES), ("pull_request", ())])
def test_a_push_to_main_also_runs_every_suite(tmp_path, event, suites):
    jobs = yaml.safe_load((ROOT / ".github/workflows/checks.yml").read_text())["jobs"]
    variables = {"GITHUB_EVENT_NAME": event, "GITHUB_OUTPUT": str(tmp_path / "output")}
    script = jobs["runs"]["steps"][-1]["run"]
    subprocess.run(["bash", "-ec", script], cwd=ROOT, env=os.environ | variables, check=True)
    arguments = json.loads((tmp_path / "output").read_text().removeprefix("arguments="))
    assert arguments == ["", *(f"--suite {name}" for name in suites)]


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
