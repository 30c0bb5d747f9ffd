"""deploy/examples/agents.py: fork with a token, commit, merge, review, publish, expire."""

import runpy
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from support.access import add_user, grant
from support.edge import TOKEN
from support.git import ENVIRONMENT, refs_of

import quorepo

EXAMPLE = Path(__file__).parents[3] / "deploy/examples/agents.py"
COMMIT = "git add -A; git commit -qm work; git push -q"
STEPS = "".join(f"step {number}\n" for number in range(20))


def test_example_platform_runs_an_agent_in_a_fork_and_merges_its_work(api, work, path):
    endpoint, url = api.under_test.edge.config.listen.grpc, api.under_test.url(path)
    first = work.commit("first", {"README": "first\n"})
    work.git("push", "--quiet", url, "main", "main:private")
    work.commit("meanwhile", {"README": "meanwhile\n"})
    platform = add_user(api, "admin", path)
    grant(api, platform.user, "write", "agents/")
    environment = ENVIRONMENT | {"QUOREPO_ENDPOINT": endpoint, "QUOREPO_TOKEN": platform.token}

    def run(task, script):
        command = [sys.executable, EXAMPLE, path, task, "sh", "-ec", script]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    def is_kept(task, life):
        left = client.repositories.get(f"agents/{task}").expire_time - datetime.now(UTC)
        return life / 2 < left < life * 2

    with quorepo.Client(endpoint, token=TOKEN) as client:
        meanwhile = f"(unset GIT_CONFIG_COUNT; git -C {work.path} push -q {url} main)"
        done = run("clash", f"echo agent > README; {COMMIT}; {meanwhile}")
        assert (done.returncode, "conflict" in done.stdout) == (1, True), done.stdout + done.stderr
        assert is_kept("clash", timedelta(days=7))
        grant(api, platform.user, "write", path)  # the rule exists now

        for task, script in {"sly": "mkdir .ci; date > .ci/check", "link": "ln -s x .ci"}.items():
            done = run(task, f"{script}; {COMMIT}")
            assert (done.returncode, "change of '.ci" in done.stderr) == (1, True), done.stderr
            assert not client.refs.exists(f"agents/{task}", f"refs/heads/agent/{task}")
        done = run("orphan", f"git checkout -q --orphan o; {COMMIT} origin HEAD:agent/orphan")
        assert is_kept("orphan", timedelta(days=7)), done.stderr

        confined = 'test -z "$QUOREPO_TOKEN$(git ls-remote origin private)"'
        confined += "; if git push -f origin HEAD:main; then exit 1; fi"
        done = run("good", f"git reset -q --hard {first}; echo x > new; {COMMIT}; {confined}")
        assert done.returncode == 0, done.stdout + done.stderr
        assert "  new +1 -0\n" in done.stdout
        assert is_kept("good", timedelta(minutes=10))
        assert not [name for name in refs_of(url) if name.startswith("refs/merges/")]
    work.git("pull", "--quiet", "--ff-only", url, "main")
    assert work.git("ls-files").stdout.split() == ["README", "new"]
    assert work.git("log", "-1", "--format=%s").stdout == "Merge good\n"


@pytest.fixture
def example(api, client, work, path, monkeypatch):
    """The example's functions. `main` has notes, and then a workflow with their text instead."""
    work.commit("notes", {"notes": STEPS, "README": "first\n"})
    (work.path / "notes").unlink()
    work.commit("workflow", {".github/ci.yml": STEPS})
    work.git("push", "--quiet", api.under_test.url(path), "main")
    monkeypatch.setenv("QUOREPO_ENDPOINT", api.under_test.edge.config.listen.grpc)
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    return runpy.run_path(str(EXAMPLE))


def test_example_keeps_existing_rules_and_refuses_an_edit_of_the_ci_workflow(
    example, client, path, capsys
):
    client.rules.set(path, "*", no_force=True)
    example["protect"](client, path)
    assert [rule.no_force for rule in client.rules.list(path)] == [True, False]

    script = f"git reset -q --hard HEAD~; echo evil >> notes; {COMMIT}"
    assert example["run_task"](client, path, "carry", ["sh", "-ec", script]) == 1
    assert "'notes' into '.github/ci.yml'" in capsys.readouterr().out


def test_example_merge_lacks_editor_rights_and_cannot_change_protected_files(
    example, client, path, work, api
):
    example["protect"](client, path)
    run_agent = example["run_agent"]

    def run_unprotected(*arguments):
        client.rules.remove("agents/editor", "*")
        run_agent(*arguments)

    run_task = example["run_task"]
    run_task.__globals__["run_agent"] = run_unprotected
    script = f"echo evil >> .github/ci.yml; {COMMIT}"
    assert run_task(client, path, "editor", ["sh", "-ec", script]) == 1
    assert client.refs.exists("agents/editor", "refs/heads/agent/editor")
    assert refs_of(api.under_test.url(path))["refs/heads/main"] == work.head()


def test_only_a_reviewed_result_is_published(example, client, path, work, api, capsys):
    review, run_task, reviewed = example["review"], example["run_task"], []

    def review_and_push(*arguments):
        review(*arguments)
        reviewed.append(arguments[-1])
        if len(reviewed) == 1:
            work.git("mv", "README", "README.md")
            work.commit("meanwhile")
            work.git("push", "--quiet", api.under_test.url(path), "main")

    client.rules.set(path, "*", no_force=True)
    run_task.__globals__["review"] = review_and_push
    script = f"echo second >> README; echo x > 'two\nlines'; {COMMIT}"
    assert run_task(client, path, "raced", ["sh", "-ec", script]) == 0
    assert client.refs.get(path, "refs/heads/main").oid == reviewed[1]
    assert "  README.md +1 -0\n  'two\\nlines' +1 -0\nmerged" in capsys.readouterr().out
