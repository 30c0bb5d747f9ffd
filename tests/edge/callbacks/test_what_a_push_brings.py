"""A callback learns which updates are forced, and lists just the new commits."""

import random

import pytest
from support.callbacks import YES

import quorepo
from quorepo import errors
from quorepo.types import RefUpdate


@pytest.fixture
def told(hook, push):
    """Pushes. Returns `forced` by short name, and the subjects of the new commits."""

    def answer(asked):
        with quorepo.Client(asked["endpoint"], token=asked["token"]) as client:
            ends, before = (asked["repository"], "@{after}"), ["@{before}"]
            commits = list(client.commits.pushed(asked["repository"]))
            assert list(client.commits.list(*ends, exclusions=before, page_size=1)) == commits
            assert client.commits.count(*ends, exclusions=before) == len(commits)
        asked["brings"] = sorted(commit.message.decode().strip() for commit in commits)
        return YES

    def told(*arguments):
        if arguments:
            push(*arguments)
        asked = hook.asked[-1]
        return {r["name"].split("/")[-1]: r["forced"] for r in asked["refs"]}, asked["brings"]

    hook.answer = answer
    return told


def test_callback_sees_forced_flags_and_new_commits_for_branches_and_tags(told, work):
    assert told("main") == ({"main": False}, ["first"])
    work.commit("a")
    work.commit("b", {"large": random.Random(1).randbytes(300_000)})
    assert told("main") == ({"main": False}, ["a", "b"])
    assert told("main~:refs/heads/known") == ({"known": False}, [])
    work.git("reset", "--hard", "main~")
    work.commit("c")
    assert told("+main", "main:known") == ({"main": True, "known": False}, ["c"])
    assert told("+main~:known") == ({"known": True}, [])
    work.git("tag", "blob", "main:README")
    assert told("blob", "main:refs/tags/v1") == ({"blob": False, "v1": False}, [])
    work.commit("d")
    work.git("tag", "-am", "annotated", "v2")
    assert told("v2") == ({"v2": False}, ["d"])
    assert told("+main:refs/tags/v1", ":known") == ({"v1": True, "known": False}, [])


def test_callback_sees_stored_commits_as_new_if_readers_could_not_fetch_them_before(
    told, push, work, admin, app, team
):
    push("main")
    hidden = work.commit("hidden")
    work.commit("deleted")
    push("main:gone")
    assert told(":gone", "main:renamed")[1] == []
    admin.refs.update(app, [RefUpdate("refs/keep/1", hidden, expected_oid=None)])
    push(":renamed")
    assert told("main")[1] == ["deleted", "hidden"]
    admin.repositories.fork(app, f"{team}fork")
    assert told()[1] == ["deleted", "first", "hidden"]
    with pytest.raises(errors.InvalidArgument, match="token that a callback was sent"):
        list(admin.commits.pushed(app))
