"""`git fetch --deepen` in histories with merges: a client keeps all that it had."""

from pathlib import Path

import pytest
from support.edge import EdgeUnderTest
from support.git import git
from support.repositories.histories import random_repository
from support.repositories.moved_files import dated_commit


def commits_of(repository: Path) -> set[str]:
    return set(git("rev-list", "--all", cwd=repository).stdout.split())


def ends_of(repository: Path) -> set[str]:
    file = repository / "shallow"
    return set(file.read_text().split()) if file.exists() else set()


@pytest.mark.parametrize("version", [0, 2])
@pytest.mark.parametrize("seed", range(1, 5))
def test_fetch_deepen_keeps_all_commits_of_a_shallow_clone_and_adds_their_ancestors(
    server: EdgeUnderTest, path: str, tmp_path: Path, seed: int, version: int
) -> None:
    """git's own server ended histories in the middle of what the client had, up to 2.53."""
    source = random_repository(tmp_path / "source", seed, 60)
    git("push", "--quiet", "--mirror", server.url(path), cwd=source)
    parents = {
        commit: above
        for commit, *above in map(
            str.split, git("rev-list", "--all", "--parents", cwd=source).stdout.splitlines()
        )
    }
    target = tmp_path / "shallow"
    protocol = ["-c", f"protocol.version={version}"]
    url = server.url(path)
    git(
        *protocol, "clone", "--quiet", "--bare", "--no-single-branch", "--depth=3", url, str(target)
    )
    while ends := ends_of(target):
        before = commits_of(target)
        git(*protocol, "fetch", "--quiet", "--deepen=2", url, "+refs/*:refs/*", cwd=target)
        after = commits_of(target)
        below = {parent for end in ends for parent in parents[end]}
        below |= {parent for commit in below for parent in parents[commit]}
        assert before | below <= after
        assert ends_of(target) <= after, "a history ends at a commit that is not in it"
        git("fsck", "--full", "--strict", cwd=target)
    assert commits_of(target) == set(parents)


def test_deepening_the_only_shallow_branch_takes_no_commit_from_a_complete_one(
    server: EdgeUnderTest, path: str, tmp_path: Path
) -> None:
    """The client names `side` only after its first 16 haves, and the new end lies inside it."""
    lines = dated_commit("side", 1, [], {})
    lines += dated_commit("side", 2, [1], {}) + dated_commit("side", 3, [2], {})
    for mark in range(4, 24):
        lines += dated_commit("main", mark, [2 if mark == 4 else mark - 1], {})
    source, client = tmp_path / "source", tmp_path / "client"
    for repository in (source, client):
        git("init", "--quiet", "--bare", str(repository))
    git("fast-import", "--quiet", cwd=source, stdin=b"\n".join(lines))
    git("push", "--quiet", "--mirror", server.url(path), cwd=source)

    fetch = "-c", "protocol.version=2", "fetch", "--quiet", server.url(path)
    git(*fetch, "--depth=20", "main:main", cwd=client)
    git(*fetch, "side:side", cwd=client)
    assert (len(ends_of(client)), commits_of(client)) == (1, commits_of(source))

    git(*fetch, "--deepen=1", "main:main", cwd=client)
    assert commits_of(client) == commits_of(source)
