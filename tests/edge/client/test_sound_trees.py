"""The API makes no tree that a clone cannot check out, and MergeCheck agrees with Merge."""

import pytest
from support.cli import runner
from support.git import WorkTree, clone, git

from quorepo import errors
from quorepo.types import FileAction, Signature

ADA = Signature("Ada", "ada@example.org")
LINK = 0o120000


@pytest.fixture
def commit(client, path):
    def make(*actions, branch="main"):
        return client.operations.commit_files(path, branch, actions, message="m", author=ADA)

    client.repositories.create(path, default_branch="main")
    make(
        FileAction("write", "link", b"d/text", LINK),
        FileAction("write", "d/text", b"line\n" * 1000),
        FileAction("write", "empty", b""),
    )
    return make


@pytest.fixture
def work(api, path, commit, tmp_path):
    made = WorkTree(tmp_path / "work")
    made.git("pull", "-q", api.under_test.url(path), "main")
    return made


def refusal(client, path, target, source, **options):
    """What both calls say against a merge; empty if both agree on its tree and outcome."""
    check = client.operations.merge_check(path, target, source, **options)
    try:
        merged = client.operations.merge(path, target, source, author=ADA, **options)
    except errors.ApiError as error:
        said = str(error)
    else:
        outcome = merged.outcome == "up_to_date", merged.outcome == "fast_forward"
        assert (check.clean, check.up_to_date, check.fast_forward) == (True, *outcome)
        assert check.tree_oid == client.commits.get(path, merged.commit_oid).tree_oid
        return ""
    assert not check.clean
    assert check.refusal
    assert check.refusal.split(";")[0] in said
    return check.refusal


@pytest.mark.parametrize(
    ("action", "words"),
    [
        (FileAction("write", "link", b"text"), "is a symbolic link"),
        (FileAction("update", "link", b"text"), "is a symbolic link"),
        (FileAction("move", "other", b"text", previous_path="link"), "is a symbolic link"),
        (FileAction("write", "link/below", b"text"), "a part of it is a file"),
        (FileAction("write", "new", b"", LINK), "1 to 4095 bytes"),
        (FileAction("write", "new", b"a" * 4096, LINK), "1 to 4095 bytes"),
        (FileAction("write", "new", b"a\0b", LINK), "NUL"),
        (FileAction("chmod", "d/text", mode=LINK), "1 to 4095 bytes"),
        (FileAction("move", "new", mode=LINK, previous_path="empty"), "1 to 4095 bytes"),
        (FileAction("move", ".GitModules", previous_path="link"), "for a link"),
        (FileAction("write", "ü" * 128 + "/a", b""), "more than 255 bytes"),
        (FileAction("move", "a/" * 2045 + "a", previous_path="d"), "more than 4095 bytes"),
        (FileAction("write", ".gitattributes", b"empty working-tree-encoding"), "without a value"),
    ],
)
def test_file_action_that_would_break_a_clone_is_refused(commit, action, words):
    with pytest.raises(errors.ApiError, match=words) as refused:
        commit(action)
    assert refused.value.conclusion == "rejected"


def test_longest_allowed_file_name_and_link_target_can_be_checked_out(api, path, commit, tmp_path):
    commit(
        FileAction("write", "link", b"a" * 4095, LINK),
        FileAction("move", "moved", previous_path="link"),
        FileAction("write", "a" * 255, b""),
    )
    assert (
        git("status", "--porcelain", cwd=clone(api.under_test.url(path), tmp_path / "c")).stdout
        == ""
    )


def test_file_put_over_a_symlink_needs_an_explicit_mode(endpoint, client, path, commit, tmp_path):
    run, source = runner(tmp_path, endpoint), tmp_path / "source"
    source.write_bytes(b"empty\n")
    put = ("file", "put", path, "link", str(source), "--author", "A <a@b>")
    assert "--mode file" in run(*put).stderr
    assert run(*put, "--mode", "link", "--executable").exit_code == 2
    for mode, stored in (("link", (LINK, b"empty")), ("file", (0o100644, b"empty\n"))):
        assert run(*put, "--mode", mode).exit_code == 0
        (entry,) = (e for e in client.commits.tree(path, "main") if e.path == b"link")
        assert (entry.mode, client.blobs.file(path, "link").data) == stored


def test_merge_of_a_broken_symlink_is_refused_until_a_commit_removes_it(
    api, client, path, commit, work
):
    empty, calls = work.git("rev-parse", "HEAD:empty").stdout.strip(), client.operations
    work.git("update-index", "--add", "--cacheinfo", f"120000,{empty},bad")
    work.git("update-index", "--add", "--cacheinfo", f"160000,{work.head()},module")
    work.git("commit", "-qm", "bad")
    work.git("push", "-q", api.under_test.url(path), "main:refs/heads/topic")
    assert "'bad' would break every clone" in refusal(client, path, "main", "topic")
    commit(FileAction("write", "more", b""))
    assert "'bad' would break every clone" in refusal(client, path, "main", "topic")
    with pytest.raises(errors.ApiError, match="break every clone"):
        calls.cherry_pick(path, "main", "topic", committer=ADA)
    with pytest.raises(errors.ApiError, match="is a submodule"):
        commit(FileAction("write", "module", b"text"), branch="topic")
    commit(FileAction("delete", "bad"), branch="topic")
    with pytest.raises(errors.ApiError, match="break every clone"):
        calls.revert(path, "topic", "topic", author=ADA)
    assert refusal(client, path, "main", "topic") == ""


def test_unrelated_histories_are_merged_only_when_allowed(api, client, path, work):
    work.git("switch", "-q", "--orphan", "topic")
    work.commit("other", {"other": "other\n", "empty": ""})
    work.git("push", "-q", api.under_test.url(path), "topic")
    assert "unrelated histories" in refusal(client, path, "main", "topic")
    assert refusal(client, path, "main", "topic", allow_unrelated_histories=True) == ""
    work.git("merge", "-q", "--no-edit", "--allow-unrelated-histories", "main")
    assert client.commits.get(path).tree_oid == work.git("rev-parse", "HEAD^{tree}").stdout.strip()


def test_merge_check_uses_the_branch_when_a_tag_has_the_same_name(client, path, commit):
    commit(FileAction("write", "a", b"a"), branch="topic")
    client.operations.create_tag(path, "main", "topic")
    assert refusal(client, path, "main", "topic") == ""  # a fast-forward
    assert refusal(client, path, "main", "topic") == ""  # up to date


def test_merge_check_reports_a_result_that_fsck_would_refuse(client, path, commit):
    """Each side is harmless, but the merge puts the command into the submodule's section."""
    base = '[submodule "s"]\npath = s\n[other]\n#1\n#2\n#3\n#4\n'
    commit(FileAction("write", ".gitmodules", base.encode()))
    commit(FileAction("write", ".gitmodules", f"{base}update = !x\n".encode()), branch="topic")
    commit(FileAction("write", ".gitmodules", base.replace("[other]\n", "").encode()))
    assert "gitmodulesUpdate" in refusal(client, path, "main", "topic")


def test_a_malformed_submodule_url_is_accepted_with_a_warning(api, client, path, commit, work):
    text = '[submodule "s"]\npath = s\nurl = https://example.com:team/%s.git\n'
    work.commit("typo", {".gitmodules": text % "a"})
    assert "gitmodulesUrl" in work.git("push", api.under_test.url(path), "main:topic").stderr
    commit(FileAction("write", "more", b""))
    for made in (
        commit(FileAction("write", ".gitmodules", (text % "b").encode()), branch="topic"),
        client.operations.merge_check(path, "main", "topic"),
        client.operations.merge(path, "main", "topic", author=ADA),
    ):
        assert "gitmodulesUrl" in made.warnings[0]


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("d/TEXT", "'d/text' are one path"),
        ("D/other", "'d' are one path"),
        ("e\u0301", "are one path"),
        ("new/a\\b", "Windows cannot"),
        ("a:b/c", "Windows cannot"),
        ("d/a.", "Windows cannot"),
        ("d/Aux .c", "Windows cannot"),
        (b"d/\xff", "macOS cannot"),
        ("a" * 200 + "/" + "b" * 59 + "/c", "core.longpaths"),
        ("d/auxiliary \u00e9.com1", None),
    ],
)
def test_a_new_path_that_macos_or_windows_cannot_check_out_gets_one_warning(commit, name, words):
    made = commit(FileAction("write", "\u00e9", b""), FileAction("write", name, b"1"))
    assert [words in warning for warning in made.warnings] == ([True] if words else [])
    assert not commit(FileAction("write", name, b"2")).warnings


def test_every_write_warns_of_paths_that_collide(client, path, commit):
    calls, by = client.operations, {"message": "m", "author": ADA}
    commit(FileAction("write", "README", b"1\n"))
    calls.commit_files(path, "topic", [FileAction("write", "readme", b"")], start="main~1", **by)
    patch = b"--- /dev/null\n+++ b/readme\n@@ -0,0 +1 @@\n+2\n"
    for made in (
        calls.merge_check(path, "main", "topic"),
        calls.merge(path, "main", "topic", to_ref="refs/x/merge", **by),
        calls.merge(path, "main", "topic", to_ref="refs/x/squash", mode="squash", **by),
        calls.cherry_pick(path, "main", "topic", to_ref="refs/x/pick", committer=ADA),
        calls.rebase(path, "topic", "main", to_ref="refs/x/rebase", committer=ADA),
        calls.apply_patch(path, "main", patch, to_ref="refs/x/patch", **by),
    ):
        assert ["are one path" in warning for warning in made.warnings] == [True]
    many = commit(*(FileAction("write", f"{number}?", b"") for number in range(50))).warnings
    assert (len(many), many[-1][:3]) == (6, "45 ")


def test_empty_commit_or_empty_message_gives_a_warning(client, path, commit):
    calls, files = client.operations, [FileAction("write", "a", b"")]
    made = calls.commit_files(path, "topic", files, start="main", message="", author=ADA)
    assert "message is empty" in made.warnings[0]
    first, again = (calls.merge(path, "main", "topic", mode="squash", author=ADA) for _ in "12")
    assert not first.warnings
    assert "changes nothing" in again.warnings[0]
