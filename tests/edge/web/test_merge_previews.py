"""A comparison shows all that a clean merge would change, or says that it may not."""

import html
import re
from types import SimpleNamespace

import pytest
from support.access import fork
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api
from support.pages import Browser
from support.waiting import PATIENCE_S

from quorepo.rpc.features.web import history_pages, merge_previews, optional_answers

STEPS = "".join(f"step_{number} = {number}\n" for number in range(20))
LARGE = ("x" * 999 + "\n") * 9000
INCOMPLETE = "This diff may be incomplete"
MAILS_WARN = "A merge may change more"


def _build(work: WorkTree) -> None:
    """`main`, and branches whose merge differs from their diff against a merge base."""

    def branch(name: str, start: str, files: dict[str, str]) -> str:
        work.git("checkout", "-B", name, start)
        return work.commit(name, files)

    files = {"auth.py": "allowed = True\n", "README": "Helo\n", "notes.py": STEPS}
    root = work.commit("root", files)
    fix = branch("fix", root, {"auth.py": "allowed = is_admin\n"})
    news = branch("main", root, {"NEWS": "News\n"})
    work.git("merge", "fix")
    work.git("mv", "notes.py", "ci.py")
    work.commit("move", {"ci.py": "first = 1\n" + STEPS})

    # Whichever base a diff takes, the merge also undoes the change of the other.
    work.git("checkout", "-B", "crossed", news)
    work.git("merge", "-s", "ours", fix)
    work.git("rm", "NEWS")
    work.commit("typo", {"README": "Hello\n"})
    branch("conflicting", "crossed", {"ci.py": "other\n", "notes.py": "other\n"})
    branch("renamed", root, {"notes.py": STEPS + "smuggled = True\n"})
    branch("plain", root, {"README": "Hello\n"})
    branch("same", root, {"NEWS": "News\n"})

    folder = branch("folder", root, {"dir/a": STEPS, "dir/b": "b\n"})
    branch("adds", folder, {"dir/new.txt": "new\n"})
    work.git("checkout", "-B", "deletes", folder)
    work.git("rm", "dir/a")
    work.commit("delete")
    work.git("checkout", "folder")
    work.git("mv", "dir", "pkg")
    work.commit("move the folder", {"README": "Moved\n"})
    branch("two-cases", "main", {"readme": "Hello\n"})
    blob = work.git("rev-parse", "main:README").stdout.strip()
    work.git("update-index", "--add", "--cacheinfo", f"100644,{blob},{'n' * 256}")
    tree = work.git("write-tree").stdout.strip()
    commit = work.git("commit-tree", "-p", "main", "-m", "long name", tree).stdout.strip()
    work.git("branch", "no-clones", commit)
    work.git("read-tree", "--reset", "HEAD")

    large = branch("large", root, {"large": LARGE})
    branch("large-end", large, {"large": LARGE + "end\n"})
    branch("large", large, {"large": "start\n" + LARGE})


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("previews")
    with serving_api(folder / "data") as api:
        edge, work = api.under_test, WorkTree(folder / "work")
        _build(work)
        work.git("push", edge.url("whole"), "refs/heads/*:refs/heads/*")
        work.git("push", edge.url("app"), "fix:refs/heads/main")
        fork(api, "app", "fork")
        work.git("push", edge.url("app"), "main")
        work.git("push", edge.url("fork"), "crossed", "renamed")
        browser = Browser(edge.address).sign_in(TOKEN)

        def get(url: str):
            shown = browser.get(url if url[0] == "/" else f"/whole.git/compare/{url}")
            assert shown.status == 200, (url, shown.text)
            return shown

        yield SimpleNamespace(get=get, work=work, browser=browser, data=folder / "data")


@pytest.fixture(autouse=True)
def _patience(monkeypatch):
    monkeypatch.setattr(merge_previews, "_WAIT_S", PATIENCE_S)
    monkeypatch.setattr(optional_answers, "_WAIT_S", PATIENCE_S)


def words(shown) -> str:
    return " ".join(html.unescape(re.sub(r"<[^>]*>", "", shown.text)).split())


def files_of(shown) -> list[str]:
    return re.findall(r'<h3 class="mono">(.*?)</h3>', shown.text)


@pytest.mark.parametrize("is_in_worker", [False, True])
@pytest.mark.parametrize("start", ["/whole.git/compare/main...", "/app.git/compare/main...fork:"])
@pytest.mark.parametrize("branch", ["crossed", "renamed"])
def test_compare_page_shows_the_changes_that_git_merge_would_make(
    site, monkeypatch, branch, start, is_in_worker
):
    if is_in_worker:
        monkeypatch.setattr("quorepo.rpc.edge.reads.history._BUDGET", -1)
    merged = site.work.git("merge-tree", "--write-tree", "main", branch).stdout.strip()
    paths = site.work.git("diff", "--name-only", "main", merged).stdout.split()
    assert paths != site.work.git("diff", "--name-only", f"main...{branch}").stdout.split()

    shown = site.get(start + branch)
    assert files_of(shown) == paths
    assert INCOMPLETE not in shown.text
    by_git = site.work.git("diff", "--full-index", "main", merged).stdout
    assert site.get(f"{start}{branch}.diff").text == by_git
    assert MAILS_WARN in site.get(f"{start}{branch}.patch").text
    for url in {url.partition("#")[0] for url in shown.links() if "/blob/" in url}:
        site.get(url)


def test_merge_preview_file_is_highlighted_also_on_its_own_diff_page(site):
    for query in ("", "?file=0", "?w=1&context=20"):
        shown = site.get(f"main...renamed{query}")
        added = re.search('id="f0-R22".*', shown.text)[0]
        assert re.search('smuggled.*<span class="[^"]+">True', added)


def test_viewing_a_merge_preview_stores_no_objects(site):
    def stored() -> set:
        return {*site.data.rglob("*.pack"), *site.data.glob("tmp/merge-*")}

    before = stored()
    blob = re.search(r"index \w+\.\.(\w+)", site.get("main...renamed.diff").text)[1]
    assert "smuggled" in site.get("main...renamed").text
    assert stored() == before
    assert not any(bytes.fromhex(blob) in path.read_bytes() for path in site.data.rglob("*.idx"))


def test_preview_of_a_cleanly_merging_branch_shows_no_warning(site):
    shown = site.get("main...plain")
    assert files_of(shown) == ["README"]
    assert "View file" in shown.text
    assert INCOMPLETE not in shown.text
    assert MAILS_WARN not in site.get("main...plain.patch").text
    assert "A merge would change no file" in site.get("main...same").text


def test_file_version_that_exists_only_in_the_merge_links_to_the_base_version(site):
    assert "View old file" in site.get("main...renamed").text


def test_preview_warns_of_conflicts_and_multiple_merge_bases(site):
    shown = site.get("main...conflicting")
    assert re.search(rf"{INCOMPLETE}: the merge has \d conflicts?, .* 2 merge bases", words(shown))
    assert "README" in files_of(shown)
    assert "ci.py added on both sides" in words(shown) or "ci.py renamed" in words(shown)
    assert '<span class="badge bad">conflict' in shown.text
    assert site.get("main...conflicting.diff").text.startswith(f"# {INCOMPLETE}")
    assert INCOMPLETE not in site.get("main..conflicting").text


def test_preview_warns_of_files_in_moved_folders_case_collisions_and_breaking_clones(site):
    moved = words(site.get("folder...adds"))
    assert re.search(r"1 conflict.*/new.txt or dir/new.txt ?: new in a moved folder", moved)
    assert re.search("before you merge: .*'readme'", words(site.get("main...two-cases")))
    assert "would break every clone" in words(site.get("main...no-clones"))
    assert "before you merge" not in words(site.get("main...plain"))


def test_conflict_of_a_rename_and_a_deletion_names_both_paths(site):
    for compared in ("folder...deletes", "deletes...folder"):
        shown = site.get(compared)
        assert "pkg/a renamed from dir/a on one side, and deleted on the other" in words(shown)
        assert '<span class="badge bad">conflict' in shown.text


def test_next_page_of_a_preview_warns_that_files_may_be_missing_if_the_merge_times_out(
    site, monkeypatch
):
    monkeypatch.setattr(history_pages, "_FILES_MAX", 1)
    following = site.get("main...crossed").link("Next files")
    assert "you may miss files" not in site.get(following).text
    monkeypatch.setattr(merge_previews, "_WAIT_S", 1e-9)
    assert "you may miss files" in site.get(following).text


def test_merge_preview_that_exceeds_its_limits_says_so(site, monkeypatch):
    shown = site.get("large...large-end")
    assert files_of(shown) == ["large"]
    assert "exceeded its limits" in shown.text

    monkeypatch.setattr(merge_previews, "_WAIT_S", 1e-9)
    shown = site.get("main...renamed")
    assert files_of(shown) == ["notes.py"]
    assert "exceeded its limits" in shown.text
    assert MAILS_WARN in site.get("main...plain.patch").text
    assert "its warnings are missing" in site.get("main...two-cases").text


def test_git_apply_and_am_ignore_the_warnings_in_downloaded_patches(site, tmp_path):
    work, file = site.work, tmp_path / "download"
    work.git("checkout", "--detach", work.git("merge-base", "main", "conflicting").stdout.strip())
    file.write_bytes(site.get("main...conflicting.diff").body)
    assert "README" in work.git("apply", "--numstat", str(file)).stdout

    work.git("checkout", "--detach", "renamed~")
    file.write_bytes(site.get("main...renamed.patch").body)
    work.git("am", str(file))
    assert not work.git("diff", "renamed").stdout
    assert work.git("log", "-1", "--format=%B").stdout.strip() == "renamed"
