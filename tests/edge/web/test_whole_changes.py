"""A review shows all of one change, or says what it leaves out."""

import html
import re

import pytest
from support.access import add_user, fork, grant, rename
from support.edge import TOKEN
from support.lfs_http import Lfs
from support.lfs_pointers import pointer
from support.pages import Browser

from quorepo.rpc.features.web import history_pages
from quorepo.storage.history.diff import diff_pages


@pytest.fixture
def admin(api):
    return Browser(api.under_test.address).sign_in(TOKEN)


@pytest.fixture
def push(api, work, path):
    def push(*refs, to=path):
        url = api.under_test.url(to)
        work.git("push", "--force", "-o", "allow-missing-lfs", url, *refs or ["main"])

    return push


def files_of(shown) -> list[str]:
    return re.findall(r'<h3 class="mono">(.*?)</h3>', shown.text)


@pytest.mark.parametrize("is_in_fork", [False, True])
def test_next_page_of_a_comparison_stays_on_the_same_commits_and_says_the_branch_moved(
    api, admin, push, work, path, monkeypatch, is_in_fork
):
    monkeypatch.setattr(history_pages, "_FILES_MAX", 2)
    work.commit("root")
    push()
    other, head = (f"{path}-fork", f"{path}-fork:fix") if is_in_fork else (path, "fix")
    if is_in_fork:
        fork(api, path, other)
    reviewed = work.commit("four files", dict.fromkeys("abcd", "text\n"))
    push("HEAD:refs/heads/fix", to=other)
    user = add_user(api, "read", path)
    grant(api, user.user, "read", other)
    reader = Browser(admin.address).sign_in(user.token)

    first = reader.get(f"/{path}.git/compare/main...{head}")
    following = first.link("Next files")
    assert "now points" not in reader.get(following).words()

    work.git("rm", "a", "b")
    latest = work.commit("two files fewer", {"e": "new\n"})
    push("HEAD:refs/heads/fix", to=other)
    second = reader.get(following)
    assert files_of(first) + files_of(second) == list("abcd")
    assert f"{head} now points to {latest[:8]}" in second.words()
    assert files_of(reader.get(second.link("Compare the latest commits"))) == ["c", "d"]
    assert reader.get(second.link("Patches")).text.startswith(f"From {reviewed}")
    assert "b/a\n" in reader.get(second.link("Raw diff")).text
    assert "b/a\n" in reader.get(following.replace("?", ".diff?")).text

    # A later reader must not get what a force push took back, nor tell it from a missing commit.
    push("HEAD~2:refs/heads/fix", to=other)
    assert files_of(reader.get(following)) == ["c", "d"]
    reader = Browser(admin.address).sign_in(add_user(api, "read").token)
    gone, missing = (reader.get(following.replace(reviewed, oid)) for oid in (reviewed, "1" * 40))
    assert (gone.status, gone.text) == (404, missing.text)
    assert "no longer available" in gone.words()
    assert f'value="{head}"' in gone.text


def test_a_writer_can_finish_the_review_of_a_deleted_branch(admin, push, work, path):
    work.commit("root")
    work.commit("change", {"a": "a\n"})
    push("HEAD~:refs/heads/main", "HEAD:refs/heads/fix")
    permalink = admin.get(f"/{path}.git/compare/main...fix").link("Permalink")
    push(":fix")
    shown = admin.get(permalink)
    assert (files_of(shown), "fix does not exist now" in shown.words()) == (["a"], True)
    assert admin.get(f"/{path}.git/compare/main...fix?at=main").status == 400


def test_compare_url_with_a_renamed_forks_old_path_works_only_for_readers_of_the_fork(
    api, admin, push, work, path
):
    work.commit("root")
    push()
    fork(api, path, f"{path}-old")
    outsider = Browser(admin.address).sign_in(add_user(api, "read", path).token)
    targets = [f"/{path}.git/compare/main...{path}-old:main{end}" for end in ("?w=1", ".patch")]
    hidden = [outsider.get(target).text for target in targets]

    rename(api, f"{path}-old", f"{path}-new")
    assert [admin.get(target).status for target in targets] == [200, 200]
    assert [outsider.get(target).text for target in targets] == hidden


@pytest.mark.parametrize("page", ["commit/fix", "compare/main...fix"])
def test_search_tab_link_keeps_the_branch_being_reviewed(admin, push, work, path, page):
    work.commit("root")
    work.commit("change", {"a": "a\n"})
    push("HEAD~:refs/heads/main", "HEAD:refs/heads/fix")
    assert admin.get(f"/{path}.git/{page}").link("Search").endswith("search?rev=fix")


def test_compare_form_keeps_the_two_dot_mode_and_a_mistyped_name(admin, push, work, path):
    work.commit("root")
    push()
    asked = admin.get(f"/{path}.git/compare?base=main&head=mian&direct=1").headers["Location"]
    assert asked == f"/{path}.git/compare/main..mian"
    shown = admin.get(asked)
    assert (shown.status, "no branch, tag or commit 'mian'" in shown.words()) == (404, True)
    assert 'value="mian"' in shown.text
    assert '<option value="1" selected>' in shown.text


def test_a_changed_picture_is_shown_before_and_after(api, admin, push, work, path):
    old, new, lost = b"\x89PNG\0old", b"\x89PNG\0newer", b"\x89PNG\0lost"
    work.commit("old", {"a.png": old, "b.png": pointer(old), "c.bin": old, "d.png": "text\n"})
    push()
    lfs = Lfs(admin.address, path)
    lfs.upload(old)
    fork(api, path, f"{path}-fork")
    Lfs(admin.address, f"{path}-fork").upload(new)
    work.commit("new", {"a.png": new, "b.png": pointer(new), "c.bin": new, "d.png": "other\n"})
    push(to=f"{path}-fork")

    shown = admin.get(f"/{path}.git/compare/main...{path}-fork:main")
    pictures = re.findall(r'<img src="([^"]*)" loading', shown.text)
    assert [admin.get(html.unescape(url)).body for url in pictures] == [old, new, old, new]
    assert "oid sha256" not in shown.words()
    assert "oid sha256" in admin.get(shown.link("Show the LFS pointer")).words()
    assert "Binary file. 8 B → 10 B." in shown.words()

    work.commit("lost", {"b.png": pointer(lost)})
    push(to=f"{path}-fork")
    shown = admin.get(f"/{path}-fork.git/commit/main")
    assert "The LFS file is missing" in shown.words()
    assert "oid sha256" in shown.words()


def test_diff_page_says_when_it_skipped_rename_detection_or_a_large_files_line_count(
    api, admin, push, work, path, monkeypatch
):
    lines = "".join(f"line {number}\n" for number in range(20))
    work.commit("old", {"a": lines, "b": lines * 2})
    work.git("rm", "a", "b")
    large = "x\n" * api.under_test.edge.config.api.diff_file_bytes_max
    work.commit("new", {"c": f"{lines}c\n", "d": f"{lines * 2}d\n", "large": large})
    push()

    shown = admin.get(f"/{path}.git/commit/main").words()
    assert "3 files changed +2 not counting 1 file that is too large" in shown
    assert "find all renames" not in shown
    monkeypatch.setattr(diff_pages, "_RENAME_PAIRS_MAX", 3)
    assert "find all renames" in admin.get(f"/{path}.git/commit/main?context=4").words()


def test_a_change_late_in_a_long_line_is_shown(admin, push, work, path):
    filler = "é " * 1500
    line = f"{filler}%s {filler}%s {filler}%s {filler}\n"
    work.commit("old", {"a": line % ("one", "two", "three"), "b": line % ("1", "2", "safe")})
    changed = f"{'new ' * 900}\n{line % ('1', '2', 'evil')}"
    work.commit("new", {"a": line % ("ONE", "TWO", "THREE"), "b": changed})
    push()

    shown = admin.get(f"/{path}.git/commit/main")
    found = re.findall("<mark>(.*?)</mark>", shown.text)
    assert {"one", "ONE", "three", "THREE", "safe", "evil"} <= set(found)
    assert "\\x" not in shown.text
    assert "TWO" in admin.get(shown.link("Show more")).words()


def test_change_cut_from_a_very_long_line_is_in_the_linked_raw_diff(api, admin, push, work, path):
    line = " ".join(f"w{number}" for number in range(40_000))
    work.commit("old", {"a": line})
    work.commit("new", {"a": re.sub(r"\bw(10|20000|39990)\b", r"new\1", line)})
    old, new = "main~1", "main"
    for branch, first, second in (("one", old, new), ("two", new, old)):
        merge = work.git("commit-tree", "-m", "merge", "-p", first, "-p", second, "main^{tree}")
        work.git("push", api.under_test.url(path), f"{merge.stdout.strip()}:refs/heads/{branch}")
    push()

    for place in ("commit/main", "compare/main~1...main", "commit/one", "commit/two?parent=2"):
        alone = admin.get(admin.get(f"/{path}.git/{place}").link("Show more"))
        assert "new20000" not in alone.text
        assert "new20000" in admin.get(alone.link("See the raw diff")).text


def test_right_to_left_text_is_isolated_the_same_way_on_all_pages(admin, push, work, path):
    expected = {"deploy": "<bdi>אב</bdi> 10 <bdi>גד</bdi>", "README": "<bdi>אב 10 גד</bdi>"}
    work.commit("add", dict.fromkeys(expected, "אב 10 גד x=1\n"))
    push()

    for number, name in enumerate(sorted(expected)):
        for place in (f"blob/main/{name}", f"blame/main/{name}", f"commit/main?file={number}"):
            assert expected[name] in admin.get(f"/{path}.git/{place}").text, place
    found = admin.get(f"/{path}.git/search?q=x%3D1").text
    assert re.findall("<bdi>.*</bdi>", found) == [expected["README"], expected["deploy"]]


def test_utf16_without_a_nul_is_decoded_in_a_diff(admin, push, work, path):
    for text in ("你好世界", "再见世界"):
        work.commit("change", {"a": text.encode("utf-16"), "b": f"café {text[0]}".encode()[4:]})
    push()
    shown = admin.get(f"/{path}.git/commit/main")
    assert "再见世界" in shown.words()
    assert shown.words().count("reads this file differently") == 1
    assert r"\xff\xfe" in admin.get(shown.link("Show its bytes")).words()
