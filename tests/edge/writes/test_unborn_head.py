"""A push that leaves HEAD without its branch says so, with the command that fixes it."""

import shlex

import pytest
from support.cli import runner
from support.git import clone, git


@pytest.mark.parametrize("branch", ["master", "it's;$(odd)"])
def test_command_in_the_unborn_head_warning_makes_clones_work(
    api, client, endpoint, work, path, tmp_path, branch
):
    client.repositories.create(path, default_branch="trunk")
    oid = work.commit("first")
    pushed = work.git("push", api.under_test.url(path), f"main:refs/heads/{branch}")
    assert "warning: the default branch 'trunk' does not exist" in pushed.stderr

    command = pushed.stderr.partition("or run: quorepo ")[2].splitlines()[0]
    assert runner(tmp_path / "home", endpoint)(*shlex.split(command)).exit_code == 0
    copy = clone(api.under_test.url(path), tmp_path / "copy")
    assert git("rev-parse", "HEAD", cwd=copy).stdout.strip() == oid


@pytest.mark.parametrize(
    ("options", "refspecs"),
    [
        ({}, ["main:topic"]),  # the first branch becomes the default
        ({"default_branch": "trunk"}, ["main:topic", "main:trunk"]),
        ({"default_branch": "trunk"}, ["main:refs/tags/v1"]),  # no branch to choose
    ],
)
def test_first_pushes_that_need_no_head_fix_get_no_warning(
    api, client, work, path, options, refspecs
):
    client.repositories.create(path, **options)
    work.commit("first")
    assert "warning" not in work.git("push", api.under_test.url(path), *refspecs).stderr
