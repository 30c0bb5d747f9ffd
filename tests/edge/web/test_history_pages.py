"""History, commit, comparison, branches, tags, search and ref log show what git says."""

import html
import re
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from support.edge import TOKEN
from support.git import WorkTree
from support.pages import Browser, Shown
from support.repositories.packing import git_bytes
from support.waiting import eventually

from quorepo.rpc.edge.reads import history as history_reads
from quorepo.rpc.features.web import file_texts
from quorepo.rpc.features.web.ref_choices import version_key
from quorepo.v1 import common_pb2, repository_pb2

HOSTILE = b"<img src=x onerror=alert(1)>\xff"
LINES = b"".join(b"line %d\n" % number for number in range(1, 31))


def commit(
    ref: str, message: bytes, *changes: bytes, author: bytes = b"Ada", time: int = 0
) -> bytes:
    """For `git fast-import`."""
    head = b"commit refs/heads/%b\ncommitter %b <a@b> %d +0000\n" % (ref.encode(), author, time)
    return head + data(message) + b"".join(changes)


def data(content: bytes) -> bytes:
    return b"data %d\n%b\n" % (len(content), content)


def put(path: bytes, content: bytes, mode: bytes = b"644") -> bytes:
    return b"M %b inline %b\n%b" % (mode, path, data(content))


def history() -> bytes:
    first = [put(name, name + b"\n" + LINES) for name in (b"edited", b"moved", b"gone", b"tool")]
    kinds = [
        put(b"edited", b"edited\n" + LINES.replace(b"line 20\n", b"new\n-- a\n@@ -7 +7 @@\n")[:-1]),
        b"R moved dir/renamed\nD gone\nM 160000 %b module\n" % (b"1" * 40),
        put(b"tool", b"tool\n" + LINES, b"755"),
        put(b"picture", b"\0\1"),
    ]
    huge = [
        put(b"a-long", b"short\n" * 30_000),
        put(b"b-wide", b"w" * 500_000),
        put(b"c-large", b"l\n" * 600_000),
        *(put(b"many/%03d" % number, b"%d\n" % number) for number in range(150)),
    ]
    parts = [
        commit("main", b"root", *first),
        *(commit("main", b"step %d" % n, put(b"n", b"%d" % n), time=n) for n in range(1, 46)),
        commit("main", b"kinds\n\nThe body.", *kinds, time=50),
        commit("topic/one", b"topic", b"from refs/heads/main\n", put(b"t", b"t\n"), time=51),
        commit("main", b"ahead", put(b"m", b"m\n"), time=52),
        commit(
            "merged",
            b"merge",
            b"from refs/heads/main\nmerge refs/heads/topic/one\n",
            put(b"t", b"t\n"),
        ),
        commit("huge", b"m" * 200_000, *huge),
        commit("hostile", HOSTILE, put(HOSTILE, HOSTILE), author=b"\"'&\xff", time=10**17),
    ]
    return b"".join(parts)


@pytest.fixture(scope="module")
def site(api, tmp_path_factory):
    work = WorkTree(tmp_path_factory.mktemp("history") / "work")
    git_bytes("fast-import", "--quiet", cwd=work.path, stdin=history())
    for name in ("v1.9", "v1.10", "v1.10-rc1"):
        work.git("tag", "-m", f"Release {name}", name, "main~1")
    work.git("tag", "key", "main:m")
    work.git("tag", "topic", "main~2")
    work.git("tag", "merged", "main~3")
    tip = work.head()
    many = "".join(f"create refs/heads/many/{number:03} {tip}\n" for number in range(60))
    git_bytes("update-ref", "--stdin", cwd=work.path, stdin=many.encode())
    work.git("branch", "<b>\udcff", "hostile")
    work.git("push", api.under_test.url("app"), "main")
    work.git("push", "--mirror", api.under_test.url("app"))
    browser = Browser(api.under_test.address).sign_in(TOKEN)

    def get(target: str, status: int = 200) -> Shown:
        shown = browser.get(target if target.startswith("/") else f"/app.git/{target}")
        assert shown.status == status, words(shown)
        return shown

    def git(*arguments: str) -> list[str]:
        return work.git(*arguments).stdout.split()

    return SimpleNamespace(get=get, git=git, work=work)


def words(shown: Shown) -> str:
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", shown.text)).split())


def listed(shown: Shown) -> list[str]:
    """The ends of the links that head the rows of a list."""
    return re.findall(r'class="subject" href="/[^/]*/[^/]*/([^"]*)"', shown.text)


def link(shown: Shown, part: str) -> str:
    return next(url for url in shown.links() if part in url)


def test_history_is_paginated_and_can_follow_a_path_across_renames(site):
    first = site.get("commits")
    second = site.get(link(first, "page=2"))
    assert listed(first) + listed(second) == site.git("rev-list", "main")
    assert not any("page=3" in url for url in second.links())
    assert listed(site.get("commits/main/edited")) == site.git("rev-list", "main", "--", "edited")
    followed = site.git("log", "--format=%H", "--follow", "main", "--", "dir/renamed")
    assert listed(site.get("commits/main/dir/renamed")) == followed
    assert "No commit has changed this path" in words(site.get("commits/main/nothing"))
    assert "must be a number" in words(site.get("commits/main?page=x", 400))


@pytest.mark.parametrize(
    ("text", "revision"),
    [
        ("HEAD~2", "main~2"),
        ("v1.9", "main~1"),
        ("merged", "main~3"),  # the tag, as in git
        ("heads/merged^2", "heads/topic/one"),
        ("refs/heads/topic/one", "heads/topic/one"),
        ("refs/heads/topic/one~1/dir/renamed", "main~1"),
        ("topic/n", "main~2"),
    ],
)
def test_revision_in_a_url_resolves_as_in_git_rev_parse(site, text, revision):
    assert listed(site.get(f"commits/{text}"))[0] == site.git("rev-parse", revision)[0]


def test_history_page_that_times_out_names_the_timeout_setting(api, site, monkeypatch):
    monkeypatch.setattr(history_reads, "_BUDGET", 0)
    monkeypatch.setattr(history_reads, "_BUDGET_AT_ONCE", 0)
    limits = api.under_test.edge.config.api
    usual_s = limits.read_timeout_s
    object.__setattr__(limits, "read_timeout_s", 1e-9)
    try:
        told = words(site.get("commits/main/never-there", 413))
    finally:
        object.__setattr__(limits, "read_timeout_s", usual_s)
    assert "The request timed out" in told
    assert "api.read_timeout_s" in told


def test_ambiguous_ref_and_path_split_is_refused_and_links_use_full_ref_names(site):
    assert "write the full name" in words(site.get("commits/topic/one", 400)).lower()
    assert listed(site.get("branches?q=topic")) == ["refs/heads/topic/one"]
    assert listed(site.get("branches?q=merged")) == ["refs/heads/merged"]
    assert "is a blob, not a commit" in words(site.get("commit/key", 400))


def test_a_commit_shows_each_kind_of_change(site):
    shown = site.get("commit/main~1")
    for expected in (
        "kinds Browse files The body. Author Ada <a@b>",
        "6 files changed +5 −33",
        "moved → dir/renamed renamed",
        "gone deleted",
        "module added submodule",
        "Subproject commit 1111",
        "Binary file.",
        "tool mode 100644 → 100755",
        "20 20 line 19 21 - line 20 21 + new 22 + -- a 23 + @@ -7 +7 @@ 22 24 line 21",
        "No newline at end of file",
    ):
        assert expected in words(shown)
    assert {'id="f1-L21"', 'id="f1-R23"'} <= set(re.findall(r'id="[^"]*"', shown.text))
    assert "root commit" in words(site.get("commit/main~47"))


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_diff_is_highlighted_in_the_context_of_the_whole_file(api, site, work, path, end):
    start = '"""\n' + "if <b>\n" * 9 + '"""\n'
    for last in ("pass", f"raise\n# {'x' * 3000}"):
        work.commit("change", {"a.py": f"{start}{last}\n".replace("\n", end).encode()})
    work.git("push", api.under_test.url(path), "main")

    def coloured():  # a page does without colours while the workers are slow
        text = site.get(f"/{path}.git/commit/main").text
        return "t-keyword" in text and text

    rows = dict(
        re.findall(r'<tr id="f0-(\w+)".*<td>(.*)</td></tr>', eventually(coloured, what="colours"))
    )
    assert rows["R10"].startswith('<span class="t-string">if &lt;b&gt;</span>')
    assert rows["L12"].startswith('<span class="t-keyword">pass</span>')
    assert rows["R12"].startswith('<span class="t-keyword">raise</span>')
    assert rows["R13"].endswith("x…")


def test_reloaded_diff_page_does_not_retry_highlighting_after_workers_were_busy(site, monkeypatch):
    monkeypatch.setattr(file_texts, "optional_answer", busy := AsyncMock(return_value=None))
    for _ in range(2):
        assert "1 file changed" in words(site.get("commit/main~17"))
    assert busy.await_count == 1


def test_branches_keep_their_order_by_date_across_pages(site):
    first = site.get(link(site.get("branches?q=e"), "sort=date"))
    assert listed(first) == ["hostile", "refs/heads/topic/one", "huge", "refs/heads/merged"]
    second = site.get(link(site.get("branches?sort=date"), "page=2"))
    assert listed(second)[-3:] == listed(first)[-3:]


def test_a_merge_is_compared_with_either_parent(site):
    shown = site.get("commit/heads/merged")
    assert "1 file changed +1 t +1" in words(shown)
    assert "1 file changed +1 m +1" in words(site.get(link(shown, "parent=2")))


def test_huge_commit_is_truncated_and_links_to_the_rest(site):
    shown = site.get("commit/huge")
    assert len(shown.body) < 500_000
    for note in (
        "message is too long",
        "diff is truncated",
        "lines are truncated",
        "too large to compare",
    ):
        assert note in words(shown)
    assert site.get(link(shown, "format=raw")).body.endswith(b"m" * 200_000)
    assert 'id="f0-R19000"' in site.get(link(shown, "file=0")).text
    assert "Files 101 to 153 of 153" in words(
        site.get(link(shown, "/commit/" + site.git("rev-parse", "huge")[0] + "?start="))
    )


def test_a_comparison_begins_at_the_merge_base_unless_it_has_two_dots(site):
    target = site.get("compare?base=main&head=heads/topic/one", 303).headers["Location"]
    shown = site.get(target)
    assert listed(shown) == site.git("rev-list", "main..heads/topic/one")
    assert "1 commit ahead of main and 1 commit behind" in words(shown)
    assert "1 file changed" in words(shown)
    assert "2 files changed" in words(site.get(link(shown, "main..heads")))
    assert "no commit in common" in words(site.get("compare/hostile"))
    assert "Nothing new" in words(site.get("compare/main...v1.9"))
    assert "Nothing to compare" in words(site.get("compare/main...HEAD"))


def test_branch_and_tag_lists_are_sorted_paginated_and_filterable(site):
    first = site.get("branches")
    names = listed(first) + listed(site.get(link(first, "page=2")))
    assert names[0] == "main"
    assert len(set(names)) == len(names) == len(site.git("branch", "--format=x"))
    assert listed(site.get("branches?q=ANY/05")) == [f"many/05{digit}" for digit in range(10)]
    assert "No branch matches" in words(site.get("branches?q=heads"))
    tags = site.get("tags")
    assert listed(tags)[:3] == ["v1.10", "v1.10-rc1", "v1.9"]
    assert "Release v1.9" in words(tags)
    assert "key Points to a file" in words(tags)


def test_search_finds_lines_and_file_names_and_explains_a_bad_regex(site):
    def found(query: str) -> list[str]:
        urls = site.get(f"search?{query}").links()
        return [url.partition("/blob/")[2] for url in urls if "/blob/" in url]

    assert found("q=LINE+20&path=dir") == ["main/dir/renamed", "main/dir/renamed?lines=21#L21"]
    assert found("q=LINE+20&case=on") == []
    assert found("q=^go.e$&in=regex&rev=main~2") == ["main~2/gone", "main~2/gone?lines=1#L1"]
    assert found("q=NAME+dir&in=names") == ["main/dir/renamed"]
    assert "Next results" in words(site.get("search?q=short&rev=huge"))
    assert "unterminated subpattern" in words(site.get("search?q=(a&in=regex", 400))


def test_the_ref_log_marks_forced_updates_and_deletions(api, site):
    url = api.under_test.url("app")
    old, new = site.git("rev-parse", "main~1", "main")
    for value in (old, new, f"+{old}", ""):
        site.work.git("push", url, f"{value}:refs/heads/moving")
    shown = site.get("ref-log?ref=moving")
    rows = re.findall(r"moving (deleted|forced|created|)\s?admin", words(shown))
    assert rows == ["deleted", "forced", "", "created"]
    site.get(link(shown, f"compare/{new}..{old}"))
    site.work.git("push", url, f"{old}:refs/heads/last")
    first = site.get("ref-log")
    pages = first.text + site.get(link(first, "position=")).text
    assert sorted(re.findall(r">many/(\d+)<", pages)) == [f"{number:03}" for number in range(60)]


@pytest.mark.parametrize(
    "target",
    [
        "commits/%3Cb%3E%FF/%3Cimg%20src=x%20onerror=alert(1)%3E%FF",
        "commit/hostile",
        "compare/%3Cb%3E%FF",
        "branches?q=%3Cb%3E%FF",
        "search?rev=%3Cb%3E%FF&q=%3Cimg",
        "search?rev=hostile&in=names&q=%3Cimg",
        "ref-log?ref=%3Cb%3E%FF",
    ],
)
def test_ref_names_and_commit_messages_are_html_escaped(site, target):
    text = site.get(target).body.decode()
    assert re.search(r"&gt;\\xff", text)
    assert not re.search("<img src=x|<b>|\"'&", text)


def test_an_empty_sha256_repository_has_pages_before_and_after_its_first_push(api, site, tmp_path):
    request = repository_pb2.CreateRepositoryRequest(
        path="new", object_format=common_pb2.OBJECT_FORMAT_SHA256
    )
    api.call(api.repositories.CreateRepository, request)
    for page in ("commits", "branches", "tags", "search?q=a", "ref-log"):
        assert " yet" in words(site.get(f"/new.git/{page}"))
    site.get("/new.git/compare")
    work = WorkTree(tmp_path / "work", object_format="sha256")
    oid = work.commit("first")
    work.git("push", api.under_test.url("new"), "main")
    for name in (oid, oid[:40], oid[:7].upper()):
        assert listed(site.get(f"/new.git/commits/{name}/file.txt")) == [oid]


def test_version_tags_sort_numerically_with_any_v_prefix_and_prereleases_first():
    names = b"1.1.1 1.1.1a v7.4.3 9.1.dev0 9.1a1 v9.1-beta.2 9.1.RC1 9.1rc2 9.1 9.1.1 V10.0"
    tags = [b"refs/tags/" + name for name in names.split()]
    assert sorted(tags, key=version_key, reverse=True) == tags[::-1]
