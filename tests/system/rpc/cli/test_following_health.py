"""An operator who does only what health says reaches a healthy cluster, and loses no push.

`pytest -s` prints the steps.
"""

import datetime
import re

import pytest
from support.nodes.follower import PATH, Follower, Machines
from support.waiting import eventually

pytestmark = pytest.mark.system


def found(machines, work, *options):
    """Node a with a repository, and node b."""
    machines.prepare_founder("a")
    machines.start("a")
    machines.cli("node", "wait", "a", at="a")
    machines.cli("repo", "create", PATH, at="a")
    push(machines, work, "a", "main")
    machines.join("b", "a", *options)


def push(machines, work, name, branch):
    work.commit(branch)
    refspec = f"HEAD:refs/heads/{branch}"
    eventually(lambda: not machines.git("push", name, refspec, folder=work.path).returncode)


def branches(machines, name):
    listed = eventually(lambda: machines.git("ls-remote", name).stdout)
    return set(re.findall(r"refs/heads/(\S+)", listed))


def return_as_it_was(machines, name):
    machines.lost.remove(name)
    machines.start(name)


def doubted_after(printed):
    (moment,) = set(re.findall(r"lost: only what was pushed after (\S+),", printed))
    return datetime.datetime.fromisoformat(moment)


def test_health_advice_fails_over_to_a_learner_and_rejoins_the_old_site(tmp_path, work):
    with Machines(tmp_path) as machines:
        found(machines, work, "--learner")
        assert machines.roles("a") == {"a": "voter", "b": "learner"}
        machines.stop("b")
        pushed_at = datetime.datetime.now(datetime.UTC)
        push(machines, work, "a", "only-archived")
        machines.cli("backup", "now", at="a")
        machines.kill("a")
        machines.start("b")
        follower = Follower(machines)
        follower.follow("b")
        assert doubted_after(follower.printed) > pushed_at
        push(machines, work, "b", "second-site")

        return_as_it_was(machines, "a")
        eventually(
            lambda: "superseded" in machines.cli("cluster", "health", at="a", check=False).stdout
        )
        assert "was superseded" in machines.git("clone", "a", "old").stderr
        follower.heal("a")
        machines.cli("node", "wait", "a", at="b")  # the steps waited at a alone
        assert machines.health("b")["verdict"] == "healthy"
        assert machines.roles("b") == {"a": "learner", "b": "voter"}
        assert branches(machines, "a") > {"main", "only-archived", "second-site"}


@pytest.mark.slow
def test_health_advice_reunites_two_clusters_that_both_took_pushes(tmp_path, work):
    with Machines(tmp_path, has_archive=False) as machines:
        found(machines, work, "--learner")
        machines.kill("a")
        Follower(machines).follow("b")
        return_as_it_was(machines, "a")
        push(machines, work, "a", "only-at-the-old-site")
        Follower(machines).heal("b")
        assert machines.roles("b") == {"a": "learner", "b": "voter"}
        assert branches(machines, "b") > {"main", "saved/only-at-the-old-site"}


@pytest.mark.slow
def test_health_advice_recovers_from_a_lost_majority(tmp_path, work):
    with Machines(tmp_path) as machines:
        found(machines, work)
        machines.kill("b")
        Follower(machines).heal("a")
        assert machines.roles("a") == {"a": "voter", "b": "removed", "c": "voter"}
        assert branches(machines, "c") == {"main"}


@pytest.mark.slow
def test_health_advice_adds_a_voter_after_a_restore(tmp_path, work):
    with Machines(tmp_path) as machines:
        found(machines, work)
        machines.cli("backup", "now", at="a")
        machines.kill("a")
        machines.kill("b")
        machines.prepare_founder("c")
        machines.cli(
            "restore", "--from", machines.archive, "--config", machines.config("c"), "--yes"
        )
        machines.start("c")
        Follower(machines).heal("c")
        assert machines.roles("c") == {"c": "voter", "d": "voter"}
        assert branches(machines, "d") == {"main"}
