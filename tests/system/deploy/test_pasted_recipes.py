"""Recipes that overwrite or delete lose nothing when they are pasted twice, or a command fails."""

import re
import shutil
import sys
from pathlib import Path

import pytest
from support.edge import TOKEN
from support.git import ENVIRONMENT, GIT3, git, refs_of
from support.git_lfs import with_git_lfs
from support.grpc_api import serving_api
from support.pasting import ROOT, block_with, paste

import quorepo

LEAK = "docs/security.md"
MOVING_IN = "docs/moving-in.md"
REWRITE = block_with(LEAK, "filter-repo")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        yield api.under_test


@pytest.fixture
def client(server):
    with quorepo.Client(str(server.edge.config.listen.grpc), token=TOKEN) as made:
        yield made


@pytest.fixture(params=["bash", *(["zsh"] if shutil.which("zsh") else [])])
def run(request, server, path, tmp_path):
    environment = (
        ENVIRONMENT
        | GIT3
        | {
            "PATH": f"{Path(sys.executable).parent}:{ENVIRONMENT['PATH']}",
            "QUOREPO_ENDPOINT": str(server.edge.config.listen.grpc),
            "QUOREPO_TOKEN": TOKEN,
        }
    )

    def run(block, path=path, folder=tmp_path, **variables):
        block = block.replace("team/app", path)
        return paste(block, folder, environment | variables, request.param)

    return run


@pytest.fixture
def leak(server, work, path, tmp_path):
    """The variables of the page, for a repository with two secrets."""
    commit = work.commit("add hunter-a", {"config": "hunter-a \nhunter-a\npässwort-ß\n"})
    work.git("push", server.url(path), "main")
    (tmp_path / "secrets.txt").write_bytes("\ufeffhunter-a \r\n\r\n\tpässwort-ß".encode())
    return {"URL": server.url(path), "COMMIT": commit}


def test_secret_removal_script_removes_the_secret_from_a_fork_and_keeps_its_own_commits(
    run, leak, server, client, work, path
):
    fork = f"{path}-fork"
    client.repositories.fork(path, fork)
    work.commit("own work")
    work.git("push", server.url(fork), "main:own")
    for name in (path, fork):
        done = run(REWRITE, name, **leak | {"URL": server.url(name)})
        assert done.returncode == 0, done.stderr
    work.git("fetch", server.url(fork), "own")
    history = work.git("log", "-p", "FETCH_HEAD").stdout
    assert "own work" in history
    assert "hunter" not in history
    assert "sswort" not in history

    rewritten = refs_of(leak["URL"])
    assert "were not found" in run(REWRITE, **leak).stderr
    assert refs_of(leak["URL"]) == rewritten


def test_history_rewrite_script_pushes_only_when_every_leaked_secret_is_gone(
    run, leak, work, tmp_path
):
    work.commit("binary", {"cache.db": b"\0hunter-b\0"})
    work.git("push", leak["URL"], "main")
    before = refs_of(leak["URL"])
    assert "COMMIT" in run(REWRITE, URL=leak["URL"]).stderr
    assert "URL" in run(REWRITE, COMMIT=leak["COMMIT"]).stderr
    for content, message in {
        b" \n": "is empty",
        b"hunter-a\nmistyped\n": "were not found",
        "hunter-a\r\n".encode("utf-16"): "were not found",
        b"hunter-a\r\nhunter-b\r\n": "are still there",
    }.items():
        (tmp_path / "secrets.txt").write_bytes(content)
        assert message in run(REWRITE, **leak).stderr
    assert refs_of(leak["URL"]) == before

    advised = REWRITE.replace("filter-repo", "filter-repo --invert-paths --path cache.db")
    assert run(advised, **leak).returncode == 0
    assert list(tmp_path.glob("rewrite.*")) == []


def test_history_rewrite_script_aborts_and_keeps_a_concurrent_push(run, leak, work):
    late = f'git --git-dir {work.path}/.git push "$URL" main:late; git filter-repo'
    assert "have changed" in run(REWRITE.replace("git filter-repo", late), **leak).stderr
    assert "refs/heads/late" in refs_of(leak["URL"])


@pytest.mark.parametrize("state", ["! -e", "-e"], ids=["before the rewrite", "after it"])
def test_failed_secret_search_aborts_the_rewrite_and_pushes_nothing(run, leak, state):
    before = refs_of(leak["URL"])
    git = f'git() {{ [[ $1 = cat-file && {state} filter-repo ]] && return 1; command git "$@"; }}\n'
    assert "nothing was pushed: the search failed" in run(git + REWRITE, **leak).stderr
    assert refs_of(leak["URL"]) == before


def test_original_repository_is_kept_if_making_the_clean_copy_fails(run, leak, client, path):
    block, original = block_with(LEAK, "backup purge"), client.repositories.get(path)
    assert run(block).returncode != 0  # there is no backup
    client.repositories.create(f"{path}-clean")
    assert "exists" in run(block.replace("quorepo backup list", "true")).stderr
    assert client.repositories.get(path).repository_id == original.repository_id
    assert refs_of(leak["URL"])["refs/heads/main"] == leak["COMMIT"]


def test_a_user_replaces_the_token_that_she_logs_in_with(run, path, tmp_path):
    user = path.replace("/", "-")
    add, replace = (
        re.sub(r"alice(?=[ )])|tools", user, block_with("docs/access.md", words))
        for words in ("--save-token alice.token &&", "token create")
    )
    as_alice = 'unset QUOREPO_TOKEN; alias quorepo="quorepo --token-file alice.token"\n'
    file = tmp_path / "alice.token"
    assert run(add).returncode == 0
    assert run(replace.replace("alice.token", "missing.token")).returncode != 0
    assert not list(tmp_path.glob("missing*"))
    first = file.read_text()
    assert run(add).returncode != 0
    assert run(replace, QUOREPO_TOKEN="wrong").returncode != 0
    assert file.read_text() == first
    file.write_text(first, encoding="utf-8-sig", newline="\r\n")
    for _ in range(2):
        done = run(as_alice + replace)
        assert done.returncode == 0, done.stderr
    assert file.stat().st_mode & 0o077 == 0
    assert run(as_alice + "quorepo repo list").returncode == 0
    assert run("quorepo repo list", QUOREPO_TOKEN=first.strip()).returncode != 0


def test_rerunning_the_migration_keeps_what_users_have_pushed(run, server, work, path, tmp_path):
    loop = block_with(MOVING_IN, "find -L")
    loop = loop.replace("https://git1.example.com:7420/", server.url(""))
    old = work.commit("old")
    git("clone", "--bare", str(work.path), str(tmp_path / "old" / f"{path}.git"))
    (tmp_path / "old" / "no-repository.git").mkdir()
    assert "FAILED: no-repository" in run(loop, folder=tmp_path / "old").stdout
    assert refs_of(server.url(path))["refs/heads/main"] == old
    work.commit("new")
    work.git("push", server.url(path), "main", "main:topic")
    before = refs_of(server.url(path))
    assert f"FAILED: {path}" in run(loop, folder=tmp_path / "old").stdout
    assert refs_of(server.url(path)) == before


def test_import_script_accepts_a_project_list_with_bom_crlf_and_no_final_newline(run, tmp_path):
    loop = 'quorepo() { echo "<$3>"; }\n' + block_with(MOVING_IN, "projects.txt")
    assert run(loop).returncode != 0
    (tmp_path / "projects.txt").write_bytes("\ufeffa/one\r\n\r\n a/voilà \r\na/last".encode())
    assert run(loop).stdout.splitlines() == ["<a/one>", "<a/voilà>", "<a/last>"]


def test_github_organization_import_aborts_if_the_repository_listing_fails_or_is_empty(run):
    def import_with(gh):
        stubs = f'gh() {{ {gh}; }}; quorepo() {{ echo "<$3>"; }}\n'
        done = run(stubs + block_with(MOVING_IN, "gh api"), ORG="a", SOURCE_TOKEN="token")
        return done.returncode == 0, done.stdout.split()

    assert import_with("echo a/one; echo a/.github") == (True, ["<a/one>", "<a/.github>"])
    assert import_with("echo a/one; false") == (False, [])
    assert import_with("true") == (False, [])


def test_migration_copies_a_whole_folder_and_its_check_lists_the_failures(
    run, client, server, work, path, tmp_path
):
    loop = block_with(MOVING_IN, "find -L")
    loop = loop.replace("https://git1.example.com:7420/", server.url(""))
    check = loop.removesuffix("each_repository copy\n") + block_with(MOVING_IN, "compare()")
    old, tip = tmp_path / "old", work.commit("first")
    top = old / path
    work.git("tag", "-am", "release", "v1")
    awkward = "ü #1?%41"
    for place in (top / "plain", top / f"{awkward}.git", tmp_path / "disk" / "large.git"):
        git("clone", "--mirror", str(work.path), str(place))
    (top / "archive").symlink_to(tmp_path / "disk")
    (top / "linked.git").symlink_to(top / "plain")
    dashed = "-" + path.replace("/", "-")
    (old / dashed).symlink_to(work.path)  # not bare, and it looks like an option
    git("init", "--bare", str(top / "empty.git"))

    programs = f"{Path(sys.executable).parent}:{with_git_lfs()['PATH']}"

    def failures(block):
        done = run(block, folder=old, PATH=programs)
        found = re.findall("FAILED: ([^,\n]*)", done.stdout)
        assert (done.returncode == 0) == (not found), done.stderr
        assert ("all match" in done.stdout) == (block == check and not found)
        return {name.removeprefix(f"{path}/") for name in found}

    names = {"plain", awkward, "archive/large", "linked"}
    assert failures(check) == {*names, "empty", dashed}
    assert not failures(loop)
    for name in (*(f"{path}/{name}" for name in names), dashed):
        assert client.commits.get(name).oid == tip
    assert not failures(check)

    git("update-ref", "refs/notes/late", tip, cwd=tmp_path / "disk" / "large.git")
    git("clone", "--mirror", str(work.path), str(top / awkward))  # a second one for that path
    (top / "unmounted").symlink_to(tmp_path / "nothing")
    (top / "circle").symlink_to(top)
    unsearched = "a folder could not be searched"
    assert failures(check) == {"archive/large", awkward, "unmounted", unsearched}

    (tmp_path / "wrong").mkdir()
    assert run(check, folder=tmp_path / "wrong").returncode != 0


def test_migration_check_script_passes_only_if_old_and_new_server_have_the_same_refs(
    run, server, work, path, tmp_path
):
    def match(*names):
        block = block_with(MOVING_IN, "OLD_SERVER")
        block = block.replace("https://git1.example.com:7420/", server.url(""))
        done = run(block, OLD_SERVER=str(tmp_path / "old"), names="\n".join(names))
        assert (done.returncode == 0) == ("all match" in done.stdout)
        return done.returncode == 0

    work.commit("first")
    git("clone", "--bare", str(work.path), str(tmp_path / "app.git"))
    git("clone", "--bare", str(work.path), str(tmp_path / "old" / f"{path}.git"))
    assert not match(path)
    run(block_with(MOVING_IN, "unbundle"))
    assert match(path)
    assert not match("no/such", path)
    assert not match()
    work.commit("second")
    work.git("push", str(tmp_path / "old" / f"{path}.git"), "main")
    assert not match(path)


@pytest.mark.parametrize("default", ["sha1", "sha256"])
@pytest.mark.parametrize(
    "page",
    [
        "docs/deployment.md",
        "docs/kubernetes.md",
        "deploy/README.md",
        "deploy/helm/quorepo/templates/NOTES.txt",
    ],
)
def test_first_push_works_with_sha1_or_sha256_as_git_default(run, server, path, page, default):
    commands = r"repo create team/hello.*|git init .*|git -C hello (?:commit|push) .*"
    block = "quorepo " + " &&\n".join(re.findall(commands, (ROOT / page).read_text("utf-8")))
    if "git init" not in block:  # the reader brings a project
        project = "git init -q -b main hello && git -C hello commit -q --allow-empty -m first"
        block = f"{project} &&\n{block}"
    block = re.sub(r"push .*/team/hello", f"push {server.url(path)}", block)
    done = run(block.replace("team/hello", path), GIT_DEFAULT_HASH=default)
    assert "refs/heads/main" in refs_of(server.url(path)), done.stderr
