"""Without a clone, a read gives the file of a checkout, and a write stores what `git add` does.

git with git-lfs is the oracle.
"""

import base64
import copy
import io
import json
import os
import shutil
import tarfile

import pytest
from support.cli import runner
from support.edge import TOKEN
from support.git import git
from support.git_lfs import ATTRIBUTES, LfsTree, held
from support.lfs_http import Lfs
from support.lfs_pointers import WITHOUT_FILES, pointer
from support.load.operators import ADA

from quorepo import errors
from quorepo.rpc.cli.common.failures import EXIT_REFUSED
from quorepo.rpc.cli.common.work_tree import checked_out
from quorepo.rpc.edge.writes.lfs_checks import LfsChecker
from quorepo.types import FileAction, Resolution, Resolved

ART = bytes(range(256)) * 12
LINK, EXECUTABLE = 0o120000, 0o100755
ENCODINGS = (
    "*.ps1 text working-tree-encoding=UTF-16LE eol=crlf\n*.pas working-tree-encoding=ISO-8859-1\n"
)
FILES = {
    ".gitattributes": ATTRIBUTES + ENCODINGS + "*.txt text\n",
    "art.bin": ART,
    "rows.bin": "one\ntwo\n",
    "empty.bin": "",
    "notes.txt": "notes\n",
    "a.ps1": "é = 1\r\n".encode("utf-16-le"),
    "a.pas": "é := 1\n".encode("latin-1"),
    "plain/.gitattributes": "*.bin -filter\n",
    "deep/.gitattributes": "*.dat filter=lfs\n",
}


@pytest.fixture(scope="module")
def clean_original(tmp_path_factory):
    made = LfsTree(tmp_path_factory.mktemp("clean") / "tree")
    made.commit("files", FILES)
    return made


@pytest.fixture(scope="module")
def dirty_original(clean_original, tmp_path_factory):
    made = copied(clean_original, tmp_path_factory.mktemp("dirty"))
    blob = add_raw(made, "old.bin", b"raw\n")
    made.git("update-index", "--add", "--cacheinfo", f"100644,{blob},old/x.bin")
    made.git("commit", "--message=raw")
    return made


def copied(original, folder):
    made = copy.copy(original)
    made.path = shutil.copytree(original.path, folder / "tree")
    return made


def pushed_copy(original, server, path, folder):
    """Uploads the LFS files itself, which is cheaper than git-lfs's hook."""
    made = copied(original, folder)
    for content in held(made.path / ".git"):
        Lfs(server.address, path).upload(content)
    made.git("remote", "add", "origin", server.url(path))
    made.git("push", "--no-verify", "origin", "main")
    return made


@pytest.fixture
def tree(clean_original, api, path, tmp_path):
    """A work tree whose `main` is pushed."""
    return pushed_copy(clean_original, api.under_test, path, tmp_path)


@pytest.fixture
def dirty(dirty_original, api, path, tmp_path):
    """The same, with `old.bin` and `old/x.bin` in git itself, as without git-lfs."""
    return pushed_copy(dirty_original, api.under_test, path, tmp_path)


@pytest.fixture
def run(endpoint, tmp_path):
    run = runner(tmp_path, endpoint)
    return lambda *words: run(*words, QUOREPO_TOKEN=TOKEN, QUOREPO_AUTHOR="Ada <ada@example.org>")


@pytest.fixture
def put(run, path, tmp_path):
    def put(name, content, *options):
        (tmp_path / "source").write_bytes(content)
        return run("file", "put", path, name, str(tmp_path / "source"), *options)

    return put


@pytest.fixture
def commit(client, path):
    def commit(*actions, branch="main", **options):
        calls = client.operations
        return calls.commit_files(path, branch, actions, message="m", author=ADA, **options)

    return commit


@pytest.fixture
def agent(client, path):
    """Calls a tool of MCP on the repository."""
    server = pytest.importorskip("quorepo.rpc.cli.mcp.server", exc_type=ImportError)
    tools = server.make_server(client, ADA)

    async def call(tool, **arguments):
        result = await tools.call_tool(tool, {"repository": path, **arguments})
        return json.loads(result.content[0].text)

    return call


@pytest.fixture
def modified(api, path, tmp_path):
    """Returns the files that a new clone shows as modified."""

    def modified():
        clone = LfsTree(tmp_path / f"clone-{os.urandom(4).hex()}", url=api.under_test.url(path))
        for name in clone.git("ls-files").stdout.split():
            os.utime(clone.path / name, (1, 1), follow_symlinks=False)  # so that git compares it
        return clone.git("diff", "--name-only").stdout.split()

    return modified


def write(name, content, **fields):
    return FileAction("write", name, content, **fields)


def add_raw(tree, name, content):
    """Stages a content without git's filters, and returns its id."""
    source = tree.path.parent / "raw"
    source.write_bytes(content)
    blob = tree.git("hash-object", "-w", "--no-filters", str(source)).stdout.strip()
    tree.git("update-index", "--add", "--cacheinfo", f"100644,{blob},{name}")
    return blob


def assert_same_tree(tree):
    tree.git("fetch", "origin")
    assert tree.git("diff", "--raw", "main", "origin/main").stdout == ""


def test_file_get_returns_lfs_content_by_default_and_the_pointer_with_no_lfs(tree, run, path):
    for name in ("art.bin", "empty.bin", "notes.txt"):
        get, content = ("file", "get", path, name), (tree.path / name).read_bytes()
        assert run(*get).stdout_bytes == run(*get, "--lfs").stdout_bytes == content
        assert base64.b64decode(json.loads(run(*get, "-o", "json").stdout)["content"]) == content
        assert run(*get, "--no-lfs").stdout == tree.git("show", f"main:{name}").stdout


async def test_reads_and_archives_fail_like_a_clone_if_lfs_files_are_missing(
    api, agent, run, path, tmp_path
):
    tree, url = LfsTree(tmp_path / "tree"), api.under_test.url(path)
    tree.commit("art", {"art.bin": ART})
    tree.git("push", "--no-verify", WITHOUT_FILES, url, "main")
    assert tree.git("clone", url, str(tmp_path / "clone"), check=False).returncode

    for options in ((), ("-o", "json")):
        failed = run("file", "get", path, "art.bin", *options)
        assert (failed.exit_code, "--no-lfs" in failed.stderr) == (1, True)
        assert "sha256:" not in failed.stdout
    with pytest.raises(Exception, match="has no LFS file"):
        await agent("read_file", path="art.bin")
    for options in ((), ("--ref", "refs/heads/main")):
        assert run("repo", "bundle", path, "-", *options).exit_code == EXIT_REFUSED

    lfs = Lfs(api.under_test.address, path)

    def page(rest):
        return lfs.ask("GET", f"/{path}.git/{rest}", headers=lfs.headers)

    assert [page(rest).status for rest in ("raw/main/art.bin", "archive/main.zip")] == [404, 404]
    with tarfile.open(fileobj=io.BytesIO(page("archive/main.tar?lfs=false").body)) as archive:
        assert archive.extractfile(archive.getmembers()[-1]).read() == pointer(ART)


def test_bundle_of_a_history_with_pointers_requires_the_no_lfs_option(tree, run, path, tmp_path):
    tree.git("rm", "art.bin", "rows.bin")
    tree.git("commit", "--message=gone")
    tree.git("push", "origin", "main")
    file = tmp_path / "app.bundle"

    refused = run("repo", "bundle", path, str(file))
    assert (refused.exit_code, "--no-lfs" in refused.stderr) == (EXIT_REFUSED, True)
    assert not file.exists()

    assert run("repo", "bundle", path, str(file), "--no-lfs").exit_code == 0
    git("clone", str(file), str(tmp_path / "copy"))
    assert git("show", "main~:art.bin", cwd=tmp_path / "copy").stdout.encode() == pointer(ART)


@pytest.mark.parametrize("options", [(), ("--apply-attributes",)])
def test_file_put_stores_what_git_add_does(tree, put, modified, options):
    files = {
        "art.bin": ART[1:],
        "rows.bin": b"",
        "again.bin": pointer(ART),
        "deep/new.dat": b"nested",
        "plain/new.bin": b"not in LFS",
        "notes.txt": b"one\r\n",
        "a.ps1": "é = 2\r\n".encode("utf-16-le"),
        "a.pas": "é := 2\n".encode("latin-1"),
    }
    for name, content in files.items():
        done = put(name, content, *options)
        assert (done.exit_code, done.stderr) == (0, "")
    assert put("link.bin", b"art.bin", "--mode", "link", *options).exit_code == 0

    (tree.path / "link.bin").symlink_to("art.bin")
    tree.commit("the same", files)
    assert_same_tree(tree)
    assert modified() == []


def test_file_put_without_attributes_stores_exact_bytes_but_refuses_lfs_paths(
    tree, client, put, path
):
    assert "as modified" in put("notes.txt", b"a\r\n", "--no-apply-attributes").stderr
    assert client.blobs.file(path, "notes.txt").data == b"a\r\n"
    assert put("art.bin", b"raw", "--no-apply-attributes").exit_code == 1


def test_file_put_refuses_an_absolute_path_and_quotes_it(tree, put):
    assert "path '/a/b' is absolute" in put("/a/b", b"b").stderr


def test_file_get_then_put_preserves_the_working_tree_encoding(tree, run, put, path):
    for name in ("a.ps1", "a.pas"):
        assert put(name, run("file", "get", path, name).stdout_bytes + b"b\n").exit_code == 0
    assert "can't be written" in put("a.pas", "€".encode()).stderr

    files = {
        "a.ps1": "é = 1\r\nb\r\n".encode("utf-16-le"),
        "a.pas": "é := 1\nb\n".encode("latin-1"),
    }
    tree.commit("the same", files)
    assert_same_tree(tree)


async def test_agent_tools_apply_lfs_and_encoding_attributes_on_read_and_edit(
    tree, agent, modified
):
    assert (await agent("read_file", path="rows.bin"))["text"] == "one\ntwo\n"
    with pytest.raises(Exception, match="is binary"):
        await agent("read_file", path="art.bin")

    rules = "*.c working-tree-encoding=UTF-16BE\n"
    changes = [
        {"path": "rows.bin", "old_text": "two", "new_text": "three"},
        {"path": "a.ps1", "old_text": "1", "new_text": "22"},
        {"path": "art.bin", "text": "gone"},
        {"path": "new/.gitattributes", "text": rules},
        {"path": "new/a.c", "text": "éé"},
    ]
    made = await agent("commit", branch="main", message="m", files=changes)
    assert made["warnings"] == [f"'art.bin' shrank from {len(ART)} to 4 bytes"]

    files = {"rows.bin": "one\nthree\n", "a.ps1": "é = 22\r\n".encode("utf-16-le")}
    files |= {"art.bin": "gone", "new/.gitattributes": rules, "new/a.c": "éé".encode("utf-16-be")}
    tree.commit("the same", files)
    assert_same_tree(tree)
    assert modified() == []


REFUSED = {
    "a new file": [write("new.bin", b"raw")],
    "over a pointer": [write("art.bin", b"raw")],
    "over an empty file": [write("empty.bin", b"raw")],
    "a large file": [write("new.bin", ART * 100)],
    "nested attributes": [write("deep/er/new.dat", b"raw")],
    "attributes of the same commit": [
        write("new/.gitattributes", b"*.psd filter=lfs\n"),
        write("new/a.psd", b"raw"),
    ],
    "an edited move into LFS": [FileAction("move", "notes.bin", b"raw", previous_path="notes.txt")],
    "a copy of a raw file": [write("copy.bin", b"raw\n")],
    "written twice": [write("new.bin", b"one"), write("new.bin", b"two")],
}


@pytest.mark.parametrize("actions", REFUSED.values(), ids=REFUSED)
def test_new_non_pointer_content_at_an_lfs_path_requires_apply_attributes(
    dirty, commit, modified, actions
):
    with pytest.raises(errors.ApiError, match="set apply_attributes") as refusal:
        commit(*actions)
    assert (refusal.value.reason, refusal.value.metadata["needs_field"]) == (
        "REJECTED",
        "apply_attributes",
    )

    commit(*actions, apply_attributes=True)
    assert modified() == ["old.bin", "old/x.bin"]


def test_ordinary_api_commits_store_exact_bytes_and_leave_checkouts_unmodified(
    tree, client, commit, modified, path
):
    for actions in (
        [write("none.bin", b""), write("again.bin", pointer(ART))],
        [write("link.bin", b"art.bin", mode=LINK), write("module.bin", b"1" * 40, mode=0o160000)],
        [FileAction("move", "moved.bin", previous_path="art.bin")],
        [FileAction("chmod", "moved.bin", mode=EXECUTABLE)],
        [write("plain/a.bin", b"raw"), write("a.dat", b"raw")],
        [write("deep/.gitattributes", b""), write("deep/a.dat", b"raw")],
        [write("gone.bin", b"raw"), FileAction("delete", "gone.bin"), write("b", b"raw")],
    ):
        assert commit(*actions).warnings == ()
    assert client.blobs.file(path, "again.bin").data == pointer(ART)
    assert modified() == []


def test_existing_non_pointer_file_at_an_lfs_path_can_be_edited_with_a_warning(dirty, commit):
    commit(write("plain/a.bin", b"raw"), branch="side")
    for actions in (
        [write("old.bin", b"edited")],
        [FileAction("chmod", "old.bin", mode=EXECUTABLE)],
        [FileAction("move", "older.bin", b"moved", previous_path="old.bin")],
        [FileAction("move", "new", previous_path="old"), write("new/x.bin", b"edited")],
        [FileAction("move", "notes.bin", previous_path="notes.txt")],
        [write(".gitattributes", b"*.bin filter=lfs\n*.pas filter=lfs\n")],
    ):
        assert "no pointer" in commit(*actions).warnings[0]

    # A merge by hand takes the file from its second parent.
    merged = commit(write("older.bin", b"merged"), branch="side", parents=["side", "main"])
    assert "no pointer" in merged.warnings[0]


def test_non_pointer_content_is_accepted_only_if_lfsconfig_names_another_server(
    api, tree, commit, path
):
    def config(url):
        return write(".lfsconfig", f"[lfs]\nurl = {url}\n".encode())

    own = config(f"http://{api.under_test.address}/{path}.git/info/lfs")
    with pytest.raises(errors.ApiError, match="set apply_attributes"):
        commit(own, write("new.bin", b"raw"))
    assert commit(own, write("new.bin", b"raw"), apply_attributes=True).warnings == ()
    other = config("https://lfs.example.org/app")
    assert "no pointer" in commit(other, write("new.bin", b"raw")).warnings[0]


def test_commit_without_lfs_pointers_skips_the_lookup_of_the_clusters_own_urls(
    tree, commit, monkeypatch
):
    commit(write("a", b"opens the packs"))
    monkeypatch.setattr(LfsChecker, "own_urls", None)
    commit(write("a", b"a"))
    commit(write("a", b"b"), apply_attributes=True)


def test_patch_with_raw_content_at_an_lfs_path_is_refused_but_file_put_works(
    dirty, client, put, modified, path
):
    def apply():
        patch = dirty.git("diff", "--cached", "--find-renames").stdout
        return client.operations.apply_patch(path, "main", patch, message="m", author=ADA)

    add_raw(dirty, "new.bin", b"new\n")
    add_raw(dirty, "notes.txt", b"more\n")
    with pytest.raises(errors.ApiError, match=r"'new\.bin'.*leave it out.*file put"):
        apply()

    dirty.git("rm", "--cached", "--force", "new.bin")
    apply()
    assert put("new.bin", b"new\n").exit_code == 0
    assert modified() == ["old.bin", "old/x.bin"]


def test_mailed_patches_may_change_pointers_and_files_already_stored_raw(
    dirty, client, modified, path
):
    lines = b"raw\n" + b"line\n" * 20
    add_raw(dirty, "old.bin", lines)
    dirty.git("commit", "--message=edit")
    dirty.git("update-index", "--force-remove", "old.bin")
    add_raw(dirty, "older.bin", lines + b"more\n")
    dirty.git("commit", "--message=rename")
    add_raw(dirty, "rows.bin", pointer(ART))
    add_raw(dirty, "none.bin", b"")
    dirty.git("update-index", "--cacheinfo", f"100755,{add_raw(dirty, 'a.bin', b'')},a.bin")
    dirty.git("commit", "--message=pointers")

    mails = dirty.git("format-patch", "--stdout", "--find-renames", "origin/main").stdout
    client.operations.apply_patch(path, "main", mails, committer=ADA)
    assert_same_tree(dirty)
    assert modified() == ["old/x.bin", "older.bin"]


@pytest.mark.parametrize("call", ["merge", "cherry_pick"])
def test_conflict_resolution_with_raw_lfs_content_is_refused_but_file_put_works(
    dirty, client, commit, put, modified, path, call
):
    def change(branch):
        actions = write("old.bin", branch.encode()), write("rows.bin", pointer(branch.encode()))
        return commit(*actions, branch=branch, allow_missing_lfs=True).commit_oid

    theirs, ours = change("side"), change("main")

    def resolve(*choice):
        chosen = [Resolution("old.bin", "content", b"both"), Resolution("rows.bin", *choice)]
        person = {"author" if call == "merge" else "committer": ADA}
        resolved = Resolved(ours, theirs, chosen)
        getattr(client.operations, call)(path, "main", "side", resolved=resolved, **person)

    with pytest.raises(errors.ApiError, match=r"show 'rows\.bin' as.*take a side.*file put"):
        resolve("content", b"both")

    resolve("ours")
    assert put("rows.bin", b"both").exit_code == 0
    assert modified() == ["old.bin", "old/x.bin"]


@pytest.mark.parametrize("moves_to_lfs", ["main", "side"])
def test_conflict_resolution_cannot_choose_the_side_that_predates_lfs_tracking(
    tree, client, commit, modified, path, moves_to_lfs
):
    commit(write("d/a.psd", b"base"))
    tips = {}
    for branch in ("side", "main"):
        rules = [write("d/.gitattributes", b"*.psd filter=lfs\n")] * (branch == moves_to_lfs)
        made = commit(
            write("d/a.psd", branch.encode()), *rules, branch=branch, apply_attributes=True
        )
        tips[branch] = made.commit_oid

    def resolve(side):
        resolved = Resolved(tips["main"], tips["side"], [Resolution("d/a.psd", side)])
        client.operations.merge(path, "main", "side", resolved=resolved, author=ADA)

    in_lfs, raw = ("ours", "theirs") if moves_to_lfs == "main" else ("theirs", "ours")
    with pytest.raises(errors.ApiError, match="take a side that has a pointer"):
        resolve(raw)
    resolve(in_lfs)
    assert modified() == []


@pytest.mark.parametrize("name", ["plain/a.bin", "pointer.md"])
async def test_a_pointer_outside_lfs_is_read_and_edited_as_text(
    api, tree, agent, run, commit, client, path, name
):
    commit(write(name, pointer(ART)))
    get, lfs = ("file", "get", path, name), Lfs(api.under_test.address, path)

    def raw(query):
        return lfs.ask("GET", f"/{path}.git/raw/main/{name}{query}", headers=lfs.headers).body

    assert run(*get).stdout_bytes == raw("") == pointer(ART)
    assert json.loads(run(*get, "-o", "json").stdout)["size"] == len(pointer(ART))
    assert run(*get, "--lfs").stdout_bytes == raw("?lfs=true") == ART

    assert (await agent("read_file", path=name))["text"] == pointer(ART).decode()
    edit = {"path": name, "old_text": "size", "new_text": "bytes"}
    await agent("commit", branch="main", message="m", files=[edit])
    assert client.blobs.file(path, name).data == pointer(ART).replace(b"size", b"bytes")


@pytest.mark.parametrize("mover", ["main", "side"])
@pytest.mark.parametrize(
    ("in_lfs", "warning"), [("new", "it is no pointer"), ("old", "the pointer's text")]
)
def test_merge_that_moves_a_file_into_or_out_of_lfs_warns_like_a_move(
    tree, client, commit, path, mover, in_lfs, warning
):
    commit(write(".gitattributes", f"{in_lfs}/*.dat filter=lfs\n".encode()), write("old/a", b"a"))
    move, tips = FileAction("move", "new", previous_path="old"), {}
    for branch in ("side", "main"):
        action = move if branch == mover else write("old/n.dat", b"n")
        tips[branch] = commit(action, branch=branch, apply_attributes=True).commit_oid
    adder, side = ("side", "theirs") if mover == "main" else ("main", "ours")

    moved = commit(move, branch="moved", start=adder)
    resolved = Resolved(tips["main"], tips["side"], [Resolution("new/n.dat", side)])
    merged = client.operations.merge(path, "main", "side", resolved=resolved, author=ADA)
    assert merged.warnings == moved.warnings
    assert [warning in one and "'new/n.dat'" in one for one in moved.warnings] == [True]


def test_a_patch_that_moves_a_pointer_out_of_lfs_warns(tree, client, path):
    tree.git("mv", "art.bin", "art.md")
    patch = tree.git("diff", "--cached", "--find-renames").stdout
    made = client.operations.apply_patch(path, "main", patch, message="m", author=ADA)
    assert "the pointer's text for 'art.md'" in made.warnings[0]


@pytest.mark.parametrize("changes", [1, 50])
def test_read_of_a_pointer_that_changes_meanwhile_is_retried_a_few_times(
    tree, commit, client, path, monkeypatch, changes
):
    commit(write("pointer.md", pointer(ART)))
    get_entry, entries = client.commits.entry, []

    def get_entry_and_change_the_file(*arguments):
        entries.append(get_entry(*arguments))
        if len(entries) <= changes:
            commit(write("pointer.md", pointer(b"one\ntwo\n" if len(entries) % 2 else ART)))
        return entries[-1]

    monkeypatch.setattr(client.commits, "entry", get_entry_and_change_the_file)
    if changes == 1:
        assert checked_out(client, path, "pointer.md", "main") == (entries[1], False)
    else:
        with pytest.raises(errors.Unavailable, match="keeps changing"):
            checked_out(client, path, "pointer.md", "main")
