"""Object checks are strict but for what old histories have; messages are relaxed, or made strict,
for a repository, all below a path, or all."""

import subprocess
from collections.abc import Iterator

import pytest
from pydantic import ValidationError
from support.edge import EdgeUnderTest, edge_config, running_edge
from support.git import ENVIRONMENT, WorkTree, git, refs_of

from quorepo.rpc.config.git_settings import GitSection


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EdgeUnderTest]:
    """Takes no padded file modes below `new`, but for one repository there."""
    policies = {
        "new/*": {"zeropaddedfilemode": "error"},
        "new/of-old.git": {"zeroPaddedFilemode": "ignore"},
    }
    config = edge_config(tmp_path_factory.mktemp("fsck") / "data", git={"fsck": policies})
    with running_edge(config) as server:
        yield server


def padded_commit(work: WorkTree) -> str:
    """A commit whose tree has a mode with a leading zero, as some old tools wrote."""
    work.commit("first")
    blob = work.git("rev-parse", "HEAD:file.txt").stdout.strip()
    tree = subprocess.run(
        ["git", "hash-object", "-w", "-t", "tree", "--literally", "--stdin"],
        cwd=work.path,
        env=ENVIRONMENT,
        input=b"0100644 file.txt\0" + bytes.fromhex(blob),
        capture_output=True,
        check=True,
    ).stdout.decode()
    return work.git("commit-tree", "-m", "padded", tree.strip()).stdout.strip()


def test_most_specific_path_pattern_sets_the_fsck_policy(
    server: EdgeUnderTest, work: WorkTree
) -> None:
    oid = padded_commit(work)
    refused = work.git("push", server.url("new/history"), f"{oid}:refs/heads/main", check=False)
    assert refused.returncode != 0
    assert "zeroPaddedFilemode" in refused.stderr
    assert '[git.fsck]: "new/history" = { zeroPaddedFilemode = "warn" }' in refused.stderr
    for path in ("new/of-old", "old/history"):
        work.git("push", "--quiet", server.url(path), f"{oid}:refs/heads/main")
        assert refs_of(server.url(path))["refs/heads/main"] == oid


def commit_by(work: WorkTree, author: str) -> str:
    """A commit with this author line, whatever git thinks of it."""
    work.commit("first")
    tree = work.git("rev-parse", "HEAD^{tree}").stdout.strip()
    who = "a <a@example.com> 1300000000 +0000"
    return subprocess.run(
        ["git", "hash-object", "-w", "-t", "commit", "--literally", "--stdin"],
        cwd=work.path, env=ENVIRONMENT, capture_output=True, check=True,
        input=f"tree {tree}\nauthor {author}\ncommitter {who}\n\nold\n".encode(),
    ).stdout.decode().strip()  # fmt: skip


@pytest.mark.parametrize(
    "author",
    ["a <a@example.com> 1312735823 +051800", "a <a@example.com>1300000000 +0000"],
    ids=["badTimezone", "missingSpaceBeforeDate"],
)
def test_malformed_author_lines_of_well_known_projects_are_accepted(server, work, tmp_path, author):
    oid = commit_by(work, author)
    url = server.url(f"old/{oid[:8]}")
    work.git("push", "--quiet", url, f"{oid}:refs/heads/main")
    git("clone", "--quiet", url, str(tmp_path / "clone"))
    assert (
        author.encode()
        in subprocess.run(
            ["git", "cat-file", "commit", oid],
            cwd=tmp_path / "clone",
            capture_output=True,
            check=True,
        ).stdout
    )


def test_wildcard_fsck_policy_applies_unless_a_more_specific_pattern_matches():
    section = GitSection(fsck={"*": {"hasDotgit": "warn"}, "a/*": {"hasDotgit": "ignore"}})
    severities = {path: section.fsck_policy(path).severity("hasDotgit") for path in ("a/b", "c")}
    assert severities == {"a/b": "ignore", "c": "warn"}


@pytest.mark.parametrize(
    ("overrides", "problem"),
    [
        ({"noSuchMessage": "ignore"}, "unknown fsck message id"),
        ({"hasDotdot": "maybe"}, "is not ignore, warn or error"),
        ({"badTree": "ignore"}, "cannot be relaxed"),
    ],
)
def test_invalid_fsck_policy_is_refused(overrides: dict[str, str], problem: str) -> None:
    with pytest.raises(ValidationError, match=problem):
        GitSection(fsck={"team/app": overrides})
