"""The recipes of docs/mirrors.md serve CI jobs from a Gitea's private repositories."""

import itertools
import re
import secrets
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from support.ci_runners import RUNNERS
from support.demo import Demo
from support.forge_page import code_under
from support.git import ENVIRONMENT
from support.git_lfs import LfsTree, with_git_lfs
from support.gitea import Gitea

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("runner", RUNNERS)]  # installs Gitea

OPEN = "--set", "imports.allow_http=true", "--set", "imports.allow_private=true"
MAIN = "refs/heads/main"
# Records each URL that git and git-lfs ask for.
TRACE = "export GIT_TRACE=$HOME/trace; git lfs install --skip-repo\n"


class Team:
    """A forge whose `acme/app` has two submodules of its own and a third party's, and a cache."""

    def __init__(self, folder, gitea, demo):
        self.folder, self.gitea, self.demo = folder, gitea, demo
        self._nodes = itertools.cycle(demo.nodes.values())
        for owner in "acme", "third":
            gitea.api("POST", "orgs", username=owner)
        account = {"email": "outsider@example.org", "password": secrets.token_hex()}
        gitea.api("POST", "admin/users", username="outsider", must_change_password=False, **account)
        self.work = self._create("acme", "app")
        for owner, name, url in (
            ("acme", "relative", "../relative.git"),
            ("acme", "absolute", f"{gitea.origin}/acme/absolute.git"),
            ("third", "party", f"{gitea.origin}/third/party.git"),
        ):
            self._create(owner, name).path.rename(self.work.path / name)
            self.work.git("submodule", "add", url, name)
        self.push("main")
        admin = {"QUOREPO_ENDPOINT": demo.nodes["n1"].grpc, "QUOREPO_TOKEN": demo.token}
        done = self._run(code_under("Add the cache"), **admin)
        assert done.returncode == 0, done.stderr

    def _create(self, owner, name):
        self.gitea.api("POST", f"orgs/{owner}/repos", name=name, private=owner == "acme")
        work = LfsTree(self.folder / name)
        work.commit("first", {"a.bin": name})
        work.git("remote", "add", "origin", self.gitea.url(name, owner))
        work.git("push", "origin", "main")
        return work

    def push(self, branch):
        """Pushes a commit with a new LFS file to the forge."""
        self.work.commit("more", {"a.bin": secrets.token_hex()})
        self.work.git("push", "origin", f"HEAD:refs/heads/{branch}")

    def _run(self, script, **variables):
        self.home = Path(tempfile.mkdtemp(dir=self.folder))
        path = f"{Path(sys.executable).parent}:{with_git_lfs()['PATH']}"
        environment = {**ENVIRONMENT, "PATH": path, "HOME": str(self.home), **variables}
        environment |= {"FORGE": self.gitea.origin, "ORG": "acme"}
        del environment["GIT_CONFIG_GLOBAL"]
        return subprocess.run(
            ["bash", "-ec", script], cwd=self.home, env=environment,
            capture_output=True, text=True, timeout=300, check=False,
        )  # fmt: skip

    def job(self, runner, token, ref=MAIN, steps=""):
        """Runs a job for the last commit, with a new `home` and the next node as its `cluster`."""
        self.cluster = next(self._nodes).http.rstrip("/")
        variables = {"CLUSTER": self.cluster, "TOKEN": token, "REF": ref, "SHA": self.work.head()}
        return self._run(TRACE + RUNNERS[runner] + steps, **variables)

    def asked(self):
        """Returns the URLs of the repositories that the last job has contacted."""
        trace = re.sub(r"//\S*@", "//", (self.home / "trace").read_text())
        urls = re.findall(r"(?:remote-http \S+|HTTP: [A-Z]+) '?(http://[^\s']+)", trace)
        return {re.sub(r"(\.git|/info/lfs).*", "", url) for url in urls}

    def downloads(self):
        """Counts the packs that the nodes have asked the forge for."""
        metrics = "".join(map(self.demo.metrics, self.demo.nodes))
        counts = re.findall(r'quorepo_forge_requests_total\{.*download".*\} (\S+)', metrics)
        return sum(map(float, counts))

    def check_out_through_the_cache(self, runner, token, ref=MAIN):
        done = self.job(runner, token, ref)
        assert done.returncode == 0, done.stderr
        for file in "a.bin", "relative/a.bin", "absolute/a.bin", "party/a.bin":
            assert (self.home / "app" / file).read_text() == (self.work.path / file).read_text()
        cached = {f"{self.cluster}/forge/acme/{name}" for name in ("app", "relative", "absolute")}
        assert self.asked() == {*cached, f"{self.gitea.origin}/third/party"}
        assert done.stdout.splitlines()[-1].startswith(f"{self.cluster}/forge/acme/app")
        assert token not in done.stdout


@pytest.fixture(scope="module")
def team(tmp_path_factory):
    folder = tmp_path_factory.mktemp("team")
    with Gitea(folder / "gitea") as gitea, Demo(folder / "demo", *OPEN) as demo:
        yield Team(folder, gitea, demo)


def test_forge_sends_a_commit_only_once_for_ci_jobs_on_all_nodes(team, runner):
    team.push("main")
    counts = [team.downloads()]
    for node in team.demo.nodes:
        team.check_out_through_the_cache(runner, team.gitea.new_token(f"{runner}-{node}"))
        counts.append(team.downloads())
    assert counts[0] < counts[1] == counts[-1]
    assert "forge/acme/app" in team.demo.cli("mirror", "list", "forge/").stdout


def test_ci_job_checks_out_a_pull_request_ref_through_the_mirror_after_its_branch_is_deleted(
    team, runner
):
    team.push(runner)
    pull = team.gitea.api("POST", "repos/acme/app/pulls", base="main", head=runner, title="more")
    team.work.git("push", "origin", f":{runner}")
    token = team.gitea.new_token(f"{runner}-pull")
    team.check_out_through_the_cache(runner, token, f"refs/pull/{pull['number']}/head")


def test_ci_job_that_cloned_through_the_mirror_can_push_to_the_upstream_forge(
    team, runner, tmp_path
):
    team.push("main")
    steps = f"""
        echo {runner} > a.bin; git commit -am built; git lfs update
        git push origin HEAD:refs/heads/built-by-{runner}
    """
    done = team.job(runner, team.gitea.new_token(f"{runner}-push"), steps=steps)
    assert done.returncode == 0, done.stderr
    clone = LfsTree(tmp_path / "clone", url=team.gitea.url("app", "acme"))
    clone.git("checkout", f"built-by-{runner}")
    assert (clone.path / "a.bin").read_text() == f"{runner}\n"


def test_a_revoked_token_and_an_outsider_get_no_cached_commit(team, runner):
    team.push("main")
    token = team.gitea.new_token(f"{runner}-revoked")
    team.check_out_through_the_cache(runner, token)
    team.gitea.api("DELETE", f"users/bench/tokens/{runner}-revoked")
    # Other nodes serve these jobs. The first one may keep the forge's yes for a minute.
    outsider = team.gitea.new_token(runner, "outsider")
    for refused, words in (token, "Authentication failed"), (outsider, "not found"):
        done = team.job(runner, refused)
        assert done.returncode
        assert words in done.stderr
        assert team.asked() == {f"{team.cluster}/forge/acme/app"}
        assert not (team.home / "app/a.bin").exists()
