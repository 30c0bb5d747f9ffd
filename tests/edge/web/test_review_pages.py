"""What a reviewer relies on: invisible characters, tags, search results, READMEs and blame."""

import html
import re

import pytest
from support.edge import TOKEN
from support.pages import Browser
from support.waiting import PATIENCE_S

from quorepo.rpc.features.web import history_pages, last_commits, optional_answers
from quorepo.storage.history.diff import diff_pages

HIDDEN = "\U000e0041"
IGNORE_FILE = ".git-blame-ignore-revs"


@pytest.fixture(autouse=True)
def _patience(monkeypatch):
    """A slow machine must not make a page lack a part."""
    monkeypatch.setattr(optional_answers, "_WAIT_S", PATIENCE_S)
    monkeypatch.setattr(last_commits, "_SEARCH_S", PATIENCE_S)


@pytest.fixture
def push(api, work, path):
    """Pushes all branches and tags."""
    return lambda: work.git("push", api.under_test.url(path), "refs/*:refs/*")


@pytest.fixture
def get(api, path):
    """Gets a URL, or a page of the test's repository."""
    browser = Browser(api.under_test.address).sign_in(TOKEN)
    return lambda url: browser.get(url if url[:1] == "/" else f"/{path}.git/{url}")


def test_every_page_marks_invisible_characters(get, push, work):
    text = f"Be helpful😀{HIDDEN}\n"
    work.commit("one", {"a": "a"})
    work.commit(f"two{HIDDEN}\n\n{text}", {"README.md": text, "a.py": text, f"b{HIDDEN}": text})
    work.git("branch", f"topic{HIDDEN}")
    work.git("tag", "-m", f"one{HIDDEN}\n\n{text}", f"v{HIDDEN}")
    push()

    for url in (
        *("", "blob/main/README.md", "blob/main/a.py", "blame/main/a.py", "search?q=helpful"),
        *("commit/main", "commits/main", "compare/main~...main", "branches", "tags", "ref-log"),
    ):
        shown = get(url).text
        assert HIDDEN not in shown, url
        assert "U+E0041" in shown or r"\U000e0041" in shown, url
    assert get("raw/main/a.py").text == text


def test_a_document_warns_of_invisible_characters_that_it_does_not_render(get, push, work):
    work.commit("one", {"README.md": f"Text <!-- {HIDDEN} -->", "a.md": "\ufeff❤\ufe0f\r\n"})
    push()
    warns = ["Invisible char" in get(url).text for url in ("", "blob/main/README.md")]
    assert warns == [True, True]
    assert "Invisible char" not in get("blob/main/a.md").text


def test_tag_list_shows_the_date_tagger_and_message_of_an_annotated_tag(get, push, work):
    commit = work.commit("Old work", {"a": "a"})
    signature = "-----BEGIN PGP SIGNATURE-----\nsigned\n-----END PGP SIGNATURE-----\n"
    tags = {
        "v2": f"tagger Ada <a@example.org> 86400 +0000\n\nTwo\n\nRead <this>.\n{signature}",
        "v1": "\nNo tagger\n\n" + "long " * 20_000,
    }
    for name, rest in tags.items():
        (work.path / "tag").write_text(f"object {commit}\ntype commit\ntag {name}\n{rest}")
        oid = work.git("hash-object", "-w", "--literally", "-t", "tag", "tag").stdout.strip()
        work.git("update-ref", f"refs/tags/{name}", oid)
    work.git("tag", "v0")
    push()

    two, one, light = get("tags").text.split("<li>")[1:]
    assert re.findall('<time datetime="(.{10}).*</time> by <bdi>Ada', two) == ["1970-01-02"]
    assert "<b>Two</b>\n\nRead &lt;this&gt;.</pre>" in two
    assert "<time" in one
    assert "…</pre>" in one
    assert "Old work" in light
    assert "<details" not in light


def test_a_search_result_opens_its_line(get, push, work):
    work.commit("one", dict.fromkeys(("a.MD", "a.svg", "a.txt"), "one\nneedle\n"))
    push()
    links = re.findall('href="([^"]*)#L2"', get("search?q=needle").text)
    assert ['id="L2"' in get(link).text for link in links] == [True] * 3


def test_preferred_readme_file_name_is_chosen_over_other_variants(get, push, work):
    best = {"a": "README.rst", "b": "README.txt", "c": "readme", "d": "readme.md"}
    files = {f"{folder}/{name}": "the best" for folder, name in best.items()}
    files |= {f"{folder}/README.Debian": "other" for folder in best}
    work.commit("one", files | {"b/README.pdf": b"\0", "d/README.txt": "other"})
    push()
    assert [folder for folder in best if "the best" not in get(f"tree/main/{folder}").text] == []


def blamed(page) -> list[str]:
    """The commit of each line."""
    hunks = page.text.split('<div class="numbered">')[1:]
    return [re.search(r"/commit/(\w+)", h)[1] for h in hunks for _ in range(h.count('id="L'))]


@pytest.mark.parametrize("padding", [0, 3000], ids=["small", "large"])
def test_blame_ignore_revs_applies_to_the_web_page_but_not_the_api(
    client, get, push, work, path, padding
):
    old = "import zlib\nimport abc\n\ncall(first,second)\nname='%s'\n"
    new = 'import abc\nimport zlib\n\ncall(\n  first,\n  second\n)\nname = "two"\n####\n'
    first = work.commit("one", {"a": old % "one" + "x=1\n" * padding})
    second = work.commit("two", {"a": old % "two" + "x=1\n" * padding})
    tidy = work.commit("tidy", {"a": new + "x = 1\n" * padding})
    listed = (
        f"\ufeff{tidy.upper()} # tidy\r\n# Formatting\r\n{first}\nnonsense\n{'1' * 40}\n#{second}"
    )
    work.commit("list", {IGNORE_FILE: listed})
    push()

    page = get("blame/main/a")
    assert blamed(page) == [first] * 7 + [second, tidy] + [first] * padding

    by_git = re.findall(r"(?m)^(\w{40}) ", work.git("blame", "--porcelain", "a").stdout)
    assert blamed(get(re.search('href="([^"]*)">Include them', page.text)[1])) == by_git
    hunks = client.commits.blame(path, "a", "main")
    assert [hunk.commit.oid for hunk in hunks for _ in range(hunk.line_count)] == by_git


def test_blame_works_if_the_ignore_revs_path_is_not_a_file(get, push, work):
    first = work.commit("one", {"a": "a\n", f"{IGNORE_FILE}/file": "x"})
    push()
    page = get("blame/main/a")
    assert blamed(page) == [first]
    assert "Include them" not in page.text


def test_blame_links_to_the_version_before_a_change_across_a_rename(get, push, work, path):
    same = "".join(f"line {number}\n" for number in range(9))
    first = work.commit("one", {"old name": same + "before\n"})
    work.git("mv", "old name", "new")
    work.commit("two", {"new": same + "after\n"})
    push()

    [link] = re.findall('class="before"[^>]* href="([^"]*)"', get("blame/main/new").text)
    link = get(html.unescape(link)).headers["Location"]
    assert link == f"/{path}.git/blame/{first}/old%20name?lines=10#L10"
    assert blamed(get(link.partition("#")[0])) == [first] * 10


def blame_before(get, place):
    """Follows the only "Blame before this change" of a page."""
    [link] = re.findall('class="before"[^>]* href="([^"]*)"', get(place).text)
    shown = get(html.unescape(link))
    while shown.status == 303:
        shown = get(shown.headers["Location"].partition("#")[0])
    return shown


def test_blame_before_a_change_uses_the_ignored_commits_of_its_parent(get, push, work):
    first = work.commit("one", {"a": "same\nvalue=compute(1)\n"})
    tidy = work.commit("tidy", {"a": "same\nvalue = compute(1)\n"})
    parent = work.commit("list", {IGNORE_FILE: f"{tidy}\n"})
    work.commit("two", {"a": "same\nother\n"})
    push()

    shown = blame_before(get, "blame/main/a")
    assert f"/blame/{parent}/a" in shown.link("Permalink")
    assert blamed(shown) == [first] * 2


@pytest.mark.parametrize("old", [b"", b"\0\1\2" * 9, "old\n".encode("utf-16")])
def test_blame_says_why_there_is_no_blame_before_a_change(get, push, work, old):
    work.commit("one", {"a": old, "new": "new\n"})
    work.commit("two", {"a": "text\n"})
    push()

    assert "This version has no blame" in blame_before(get, "blame/main/a").words()
    assert "has no blame" not in get("blob/main~/a").words()
    assert "this commit added the file" in get("blame/main/new").text
    assert "this commit added the file" not in get("blame/main/a").text


def listed_files(page) -> dict[str, str]:
    """The link of each file in a diff's list."""
    files = page.text.partition("changed-files")[2].partition("</details>")[0]
    found = re.findall(r'<li><a [^>]*href="([^"]*)">(.*?)</a>', files)
    return {re.sub("<[^>]*>", "", name): html.unescape(url) for url, name in found}


@pytest.mark.parametrize("target", ["commit/main", "compare/main~...main"])
def test_the_first_page_of_a_diff_lists_all_files(get, push, work, target):
    files = {f"f{number:03}": "line\n" * 200 for number in range(160)}
    work.commit("one", {"y": "moved\n"})
    work.git("mv", "y", "z")
    work.commit("two", files)
    push()

    page = get(f"{target}?w=1")
    links = listed_files(page)
    assert list(links) == [*files, "y → z"]
    assert "161 files changed" in page.text
    assert "This list ends" not in page.text
    url, _, anchor = links["f100"].partition("#")
    later = get(target + url).text
    assert re.search(rf'id="{anchor}">\s*<div[^>]*>\s*<h3[^>]*>f100<', later)
    assert "Show white space" in later


@pytest.mark.parametrize(("limit", "value"), [("_LISTED_MAX", 3), ("_LISTED_BYTES_MAX", 2)])
def test_truncated_file_list_says_so_and_links_to_the_rest(
    get, push, work, monkeypatch, limit, value
):
    monkeypatch.setattr(history_pages, "_FILES_MAX", 1)
    monkeypatch.setattr(diff_pages, limit, value)
    work.commit("one", dict.fromkeys("abcde", "text\n"))
    push()

    page = get("commit/main")
    assert list(listed_files(page)) == ["a", "b", "c"]
    rest = re.search('ends after 3 files. <a [^>]*href="([^"#]*)[^>]*>Continue', page.text)[1]
    assert list(listed_files(get(rest))) == ["d"]
