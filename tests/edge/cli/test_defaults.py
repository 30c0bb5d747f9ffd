"""What a command does without an option is what the user would mean."""

import json

import pytest
from support.cli import runner

from quorepo.types import FileAction, Signature

ADA = Signature("Ada", "ada@example.org")


@pytest.fixture
def run(endpoint, tmp_path):
    return runner(tmp_path, endpoint)


@pytest.mark.parametrize(("created_with", "branch"), [("trunk", "trunk"), ("", "main")])
def test_a_file_is_put_on_the_default_branch(run, client, path, tmp_path, created_with, branch):
    client.repositories.create(path, default_branch=created_with)
    (source := tmp_path / "source").write_text("text\n")
    put = ("--author", "Ada <ada@example.org>", "-o", "json")
    for name in ("first", "second"):
        made = json.loads(run("file", "put", path, name, str(source), *put).stdout)
        assert (made["branch"], made["branch_created"]) == (branch, name == "first")
    client.refs.set_head(path, oid=made["commit_oid"])
    detached = run("file", "put", path, "third", str(source), *put)
    assert (detached.exit_code, "--branch" in detached.stderr) == (2, True)
    assert [ref.name.decode() for ref in client.refs.list(path)] == [f"refs/heads/{branch}"]


def test_the_name_of_an_archive_chooses_its_format(run, client, path, tmp_path):
    client.repositories.create(path)
    files = [FileAction("write", "a.txt", b"a\n")]
    client.operations.commit_files(path, "main", files, message="a\n", author=ADA)
    tar, zip_, gzip = b"././@PaxHeader", b"PK", b"\x1f\x8b"
    starts = {"a.tar": tar, "a.ZIP": zip_, "a.tgz": gzip, "a.tar.gz": gzip, "a-1.0": gzip}
    for line, start in {**starts, "b.zip --kind tar": tar}.items():
        name, *options = line.split()
        assert run("repo", "archive", path, str(tmp_path / name), *options).exit_code == 0
        assert (tmp_path / name).read_bytes().startswith(start), line
    refused = run("repo", "archive", path, str(tmp_path / "a.tar.xz"))
    assert (refused.exit_code, "the format xz" in refused.stderr) == (2, True)
    assert not (tmp_path / "a.tar.xz").exists()


def test_the_name_of_a_debug_bundle_chooses_its_format(run, tmp_path):
    run("cluster", "debug-bundle", "--file", str(tmp_path / "a.tar"), "--timeout", "300ms")
    assert (tmp_path / "a.tar").read_bytes().startswith(b"quorepo-debug/")
    assert run("cluster", "debug-bundle", "--file", str(tmp_path / "a.zip")).exit_code == 2


def test_undeletion_dry_run_shows_the_parsed_since_time(run, client, path):
    client.repositories.create(path)
    client.repositories.delete(path)
    plan = run("repo", "undelete", "--below", "team/", "--since", "@60", "--dry-run").stdout
    assert plan.startswith("the moment is 1970-01-01T00:01:00Z")
    assert path in plan
