"""`quorepo ref|file|log|diff` against a real edge over a core without Raft."""

import hashlib
import json
import random
import shlex
from pathlib import Path

import pytest
from support.cli import Run, runner

import quorepo
from quorepo.rpc.common.units import size_text
from quorepo.types import FileAction, Signature

AUTHOR = "Ada <ada@example.org>"
ADA = Signature("Ada", "ada@example.org")


@pytest.fixture
def run(endpoint: str, tmp_path: Path) -> Run:
    return runner(tmp_path, endpoint)


@pytest.fixture
def commits(client: quorepo.Client, path: str) -> list[str]:
    client.repositories.create(path, default_branch="main")
    return [
        client.operations.commit_files(
            path, "main", [FileAction("write", "a.txt", content)], message=f"{n}\n", author=ADA
        ).commit_oid
        for n, content in enumerate([b"one\n", b"two\n"])
    ]


def test_ref_update_needs_the_expected_old_value_and_deletion_needs_confirmation(
    run: Run, path: str, commits: list[str]
) -> None:
    first, second = commits
    name = "refs/heads/b"
    assert run("ref", "update", path, name, first).exit_code == 2
    assert run("ref", "update", path, name, first, "--create").stdout == f"{name} is {first}\n"
    missed = run("ref", "update", path, name, second, "--expect", second)
    assert missed.exit_code == 1
    assert "nothing was changed" in missed.stderr
    assert run("ref", "update", path, name, second, "--expect", first).exit_code == 0
    assert run("ref", "update", path, name, first, "--force").exit_code == 0
    shown = json.loads(run("ref", "get", path, name, "-o", "json").stdout)
    assert shown == {"name": name, "oid": first, "peeled_oid": None, "symbolic_target": None}
    listed = json.loads(run("ref", "list", path, "--prefix", "refs/heads/", "-o", "json").stdout)
    assert [ref["name"] for ref in listed] == [name, "refs/heads/main"]
    assert "refs/heads/main" in run("ref", "list", path).stdout
    assert run("ref", "delete", path, name).exit_code == 5
    wrong = run("ref", "rm", path, "refs/heads/typo")
    assert (wrong.exit_code, "does not exist" in wrong.stderr) == (1, True)
    assert run("ref", "delete", path, name, "--yes").stdout == f"deleted {name}\n"
    assert run("ref", "get", path, name).exit_code == 1


def test_the_suggested_deletion_of_refs_is_safe_to_paste(run, path, commits):
    name = "refs/heads/x;$(id)'"
    run("ref", "update", path, name, commits[0], "--create")

    suggested = run("ref", "delete", path, name).stderr.partition("next: ")[2]

    assert suggested.strip() == shlex.join(["quorepo", "ref", "delete", path, name, "--yes"])


def test_confirmation_prompt_for_deleting_many_refs_is_short(run, path, commits):
    refused = run("ref", "delete", path, *["refs/heads/main"] * 50)

    assert (refused.exit_code, len(refused.stderr) < 500) == (5, True)
    assert "and 40 more" in refused.stderr


def test_file_put_and_file_get_round_trip_binary_content(
    run: Run, path: str, commits: list[str], tmp_path: Path
) -> None:
    content = bytes(range(256))
    source = tmp_path / "source"
    source.write_bytes(content)
    put = run("file", "put", path, "dir/b.bin", str(source), "--author", AUTHOR, "-o", "json")
    assert put.exit_code == 0, put.output
    made = json.loads(put.stdout)
    assert made["branch"] == "main"
    assert run("file", "get", path, "dir/b.bin").stdout_bytes == content
    assert run("file", "get", path, "a.txt", "--revision", commits[0]).stdout == "one\n"
    stale = run("file", "put", path, "x", str(source), "--author", AUTHOR, "--expect", commits[0])
    assert stale.exit_code == 1
    assert run("file", "put", path, "x", str(source), "--author", "Ada").exit_code == 2
    assert run("file", "get", path, "nothing").exit_code == 1
    assert run("file", "get", path, "dir").exit_code == 1


def test_log_command_lists_commits_newest_first(run: Run, path: str, commits: list[str]) -> None:
    found = json.loads(run("log", path, "-o", "json").stdout)
    assert [(commit["oid"], commit["message"]) for commit in found] == [
        (commits[1], "1\n"),
        (commits[0], "0\n"),
    ]
    assert found[0]["author"]["name"] == "Ada"
    assert len(json.loads(run("log", path, "-n", "1", "-o", "json").stdout)) == 1
    assert commits[0][:12] in run("log", path).stdout


def test_a_diff_is_what_git_prints(run: Run, path: str, commits: list[str]) -> None:
    patch = run("diff", path, *commits).stdout
    assert patch.startswith("diff --git a/a.txt b/a.txt\n")
    assert patch.endswith("-one\n+two\n")
    (change,) = json.loads(run("diff", path, *commits, "-o", "json").stdout)
    assert (change["status"], change["additions"], change["deletions"]) == ("modified", 1, 1)
    assert "modified" in run("diff", path, *commits, "--name-status").stdout


def test_diff_that_omits_a_large_file_says_so_and_exits_with_1(
    run: Run, client: quorepo.Client, path: str, commits: list[str]
) -> None:
    """It looked complete, and ended with 0."""
    large = FileAction("write", "large.txt", b"a line of a large file\n" * 50_000)
    made = client.operations.commit_files(path, "main", [large], message="large\n", author=ADA)
    shown = run("diff", path, commits[0], made.commit_oid)
    assert shown.stdout.startswith("diff --git a/a.txt b/a.txt\n")
    assert shown.exit_code == 1
    assert "api.diff_file_bytes_max: large.txt" in shown.stderr
    found = json.loads(run("diff", path, commits[0], made.commit_oid, "-o", "json").stdout)
    assert [(file["new_path"], file["left_out"]) for file in found] == [
        ("a.txt", False),
        ("large.txt", True),
    ]


def test_unreachable_server_gives_exit_code_3(run: Run) -> None:
    result = run("log", "a", "--timeout", "0.3", QUOREPO_ENDPOINT="127.0.0.1:1")
    assert result.exit_code == 3
    assert "127.0.0.1:1 (connection refused)\n" in result.stderr


def test_a_repository_is_renamed_forked_deleted_and_brought_back(
    run: Run, path: str, commits: list[str]
) -> None:
    renamed = run("repo", "rename", path, f"{path}-2")
    assert renamed.stdout == f"renamed {path} to {path}-2\n"
    assert run("repo", "info", path).exit_code == 1
    forked = json.loads(run("repo", "fork", f"{path}-2", f"{path}-fork", "-o", "json").stdout)
    assert forked["forked_from"] == f"{path}-2"
    heads = [run("ref", "get", p, "HEAD").stdout for p in (f"{path}-2", f"{path}-fork")]
    assert heads[0] == heads[1]

    deleted = run("repo", "delete", f"{path}-2", "--yes", "-o", "json")
    document = json.loads(deleted.stdout)
    assert f"quorepo repo undelete {document['repository_id']}" in deleted.stderr
    listed = json.loads(run("repo", "deleted", "-o", "json").stdout)
    (mine,) = [row for row in listed if row["path"] == f"{path}-2"]
    assert mine["repository_id"] == document["repository_id"]
    assert mine["purge_time"] == document["purge_time"]
    assert f"{path}-2" in run("repo", "deleted").stdout
    assert run("repo", "undelete", f"{path}-2", "--to", path).stdout == f"{path} is back\n"
    assert run("ref", "get", path, "HEAD").stdout == heads[0]
    missing = run("repo", "undelete", f"{path}-2")
    assert missing.exit_code == 1
    assert "nothing was changed" in missing.stderr
    assert "quorepo repo deleted" in missing.stderr


@pytest.mark.parametrize(("slash", "options"), [("/", ["--yes"]), ("", [])])
def test_deleting_a_folder_says_that_it_is_one(run, client, path, slash, options):
    client.repositories.create(f"{path}/run/one")

    refused = run("repo", "delete", f"{path}/run{slash}", *options)
    assert refused.exit_code == 1
    assert "that path is a folder; nothing was changed" in refused.stderr
    assert f"quorepo repo list --prefix {path}/run/" in refused.stderr
    assert client.repositories.exists(f"{path}/run/one")

    missing = run("repo", "delete", f"{path}/ru{slash}", *options)
    assert "does not exist" in missing.stderr
    assert "folder" not in missing.stderr


def test_undelete_of_an_ambiguous_path_fails_and_lists_the_repository_ids(
    run: Run, path: str
) -> None:
    ids = []
    for _ in range(2):
        assert run("repo", "create", path).exit_code == 0
        deleted = run("repo", "delete", path, "--yes", "-o", "json")
        ids.append(json.loads(deleted.stdout)["repository_id"])
    refused = run("repo", "undelete", path)
    assert refused.exit_code == 1
    assert all(repository_id in refused.stderr for repository_id in ids)
    assert run("repo", "undelete", ids[0]).stdout == f"{path} is back\n"


def test_missing_file_exits_with_1_even_if_its_name_reads_like_another_error(run, path, commits):
    missing = run("file", "get", path, "nothing was tried")
    assert "nothing was tried" in missing.stderr
    assert missing.exit_code == 1


def commit_noise(client, path, size):
    noise = [FileAction("write", "noise", random.Random(size).randbytes(size))]
    client.operations.commit_files(path, "main", noise, message="noise\n", author=ADA)


def test_repositories_are_listed_by_size_or_by_their_last_push(run, client, path):
    for name in ("large", "empty", "small", "medium"):
        client.repositories.create(f"{path}/{name}")
    for name, size in ("medium", 20_000), ("large", 50_000), ("small", 10):
        commit_noise(client, f"{path}/{name}", size)
    client.repositories.update(f"{path}/medium", description="no push", read_only=True)

    def listed(*options):
        printed = run("repo", "list", "--prefix", f"{path}/", "-o", "json", *options).stdout
        return {row["path"].removeprefix(f"{path}/"): row for row in json.loads(printed)}

    assert list(listed("--sort", "size")) == ["large", "medium", "small", "empty"]
    assert list(listed("--sort", "pushed", "--limit", "3")) == ["empty", "medium", "large"]
    assert list(listed("--limit", "2")) == ["empty", "large"]

    rows = listed()
    assert rows["large"]["pack_bytes"] == client.repositories.size(f"{path}/large").pack_bytes
    assert rows["empty"]["push_time"] is None
    assert (rows["medium"]["description"], rows["medium"]["read_only"]) == ("no push", True)
    assert "KiB" in run("repo", "list", "--prefix", f"{path}/large").stdout


def test_a_deleted_repository_and_its_purge_show_its_size(run, client, path, tmp_path):
    client.repositories.create(path)
    commit_noise(client, path, 50_000)
    (file := tmp_path / "file").write_bytes(b"x" * 3000)
    client.lfs.upload(path, file, oid_sha256=hashlib.sha256(file.read_bytes()).hexdigest())
    sizes = {"pack_bytes": client.repositories.size(path).pack_bytes, "lfs_bytes": 3000}
    shown = size_text(sum(sizes.values()))
    assert shown in run("repo", "list", "--prefix", path).stdout
    client.repositories.delete(path)

    listing, dry_run = ("repo", "deleted", "--below", path), ("repo", "purge", path, "--dry-run")
    assert sizes.items() <= json.loads(run(*listing, "-o", "json").stdout)[0].items()
    assert sizes.items() <= json.loads(run(*dry_run, "-o", "json").stdout).items()
    assert shown in run(*listing).stdout
    assert shown in run(*dry_run).stderr
