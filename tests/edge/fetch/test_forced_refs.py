"""Clients that were told of a commit before somebody forced or deleted its branch still get it."""

import pytest
from support.git import git


@pytest.fixture
def amended(server, work, path):
    """(what main named a moment ago, what it names now)."""
    work.commit("first")
    before = work.commit("second")
    work.git("push", "-q", server.url(path), "main")
    work.git("commit", "-q", "--amend", "-m", "better")
    work.git("push", "-q", "--force", server.url(path), "main")
    return before, work.head()


def fetch(server, path, folder, oid, *options):
    if not folder.exists():
        git("init", "-q", str(folder))
    return git("fetch", "-q", *options, server.url(path), oid, cwd=folder, check=False)


@pytest.mark.parametrize("version", ["0", "2"])
def test_force_pushed_commit_can_still_be_fetched_by_id(server, path, amended, tmp_path, version):
    before, now = amended
    protocol = ("-c", f"protocol.version={version}")
    for number, options in enumerate(((), ("--depth=1",))):
        folder = tmp_path / str(number)
        git("init", "-q", str(folder))
        done = git(*protocol, "fetch", "-q", *options, server.url(path), before, cwd=folder,
                   check=False)  # fmt: skip
        assert done.returncode == 0, done.stderr
        assert git("rev-parse", "FETCH_HEAD", cwd=folder).stdout.strip() == before
    clone = tmp_path / "clone"
    git(*protocol, "clone", "-q", server.url(path), str(clone))
    assert git("rev-parse", "HEAD", cwd=clone).stdout.strip() == now
    held = git("cat-file", "--batch-all-objects", "--batch-check=%(objectname)", cwd=clone).stdout
    assert before not in held, "nobody is sent it who does not ask for it"


def test_a_shallow_job_deepens_a_deleted_branch(server, work, path, tmp_path):
    work.commit("first")
    work.git("push", "-q", server.url(path), "main")
    commits = [work.commit(name) for name in ("second", "third")]
    work.git("push", "-q", server.url(path), "HEAD:topic")
    work.git("push", "-q", server.url(path), ":topic")

    for option in ("--depth=1", "--deepen=1", "--unshallow"):
        done = fetch(server, path, tmp_path / "job", commits[-1], option)
        assert done.returncode == 0, done.stderr
    assert git("rev-list", "--count", commits[-1], cwd=tmp_path / "job").stdout == "3\n"


@pytest.mark.parametrize(
    ("kind", "refspec"),
    [("blob:none", "+HEAD~:topic"), ("tree:0", "+HEAD~:topic"), ("blob:none", ":topic")],
)
def test_partial_clone_can_still_check_out_a_commit_that_its_remote_branch_has_lost(
    server, work, path, tmp_path, kind, refspec
):
    work.commit("first")
    work.commit("second", {"draft": "only in the second commit"})
    work.git("push", "-q", server.url(path), "HEAD~:refs/heads/main", "HEAD:refs/heads/topic")
    clone = tmp_path / "clone"
    git("clone", "-q", "--no-checkout", f"--filter={kind}", server.url(path), str(clone))
    work.git("push", "-q", server.url(path), refspec)
    done = git("checkout", "topic", cwd=clone, check=False)
    assert (clone / "draft").exists(), done.stderr
