"""deploy/examples/agents.py: fork with a token, commit, compare, merge back, expire."""

import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

from support.access import add_user, grant
from support.edge import TOKEN
from support.git import ENVIRONMENT
from support.levels import raise_level

import quorepo

EXAMPLE = Path(__file__).parents[3] / "deploy/examples/agents.py"
COMMIT = "git add -A; git commit -qm work; git push -q"


def test_the_example_platform(api, work, path):
    raise_level(api.under_test)
    endpoint, url = api.under_test.edge.config.listen.grpc, api.under_test.url(path)
    first = work.commit("first", {"README": "first\n"})
    work.git("push", "--quiet", url, "main", "main:private")
    work.commit("meanwhile", {"README": "meanwhile\n"})
    platform = add_user(api, "write", path)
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
    work.git("pull", "--quiet", "--ff-only", url, "main")
    assert work.git("ls-files").stdout.split() == ["README", "new"]
    assert work.git("log", "-1", "--format=%s").stdout == "Merge good\n"
