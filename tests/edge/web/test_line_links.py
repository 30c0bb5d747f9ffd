"""Marked lines, the parts of large files, and a search's pages and hits."""

import re
from urllib.parse import quote, urljoin

import pytest
from support.edge import TOKEN
from support.git import WorkTree
from support.lfs_http import Lfs
from support.lfs_pointers import pointer
from support.pages import Browser

from quorepo.rpc.features.web import file_texts, search_page

ROOT = "/team/lines.git/"
PICTURE, NOTES = b"\x89PNG\r\n\x1a\n\0", b"stored in LFS\n"
LARGE = {
    "many": "line\n" * 25_000 + "needle\nend\n",
    "wide": ("x" * 999 + "\n") * 900 + "needle\n",
    "huge": "x" * 9_000_000 + "\nneedle\n",
    "controls": ("\x01" * 1000 + "\n") * 300 + "needle\n",
}
LONG = "word " * 5000 + "late"
FILES = {
    "long/first": f"{LONG}\n",
    "long/later": f"{LONG}\n" * 30,
    "README.md": "# Title\n\ntext\n",
    "a.txt": "".join(f"row {number}\n" for number in range(1, 10)),
    "late.txt": "é" * 3000 + " Größe 1234 after\r\n",
    ".gitattributes": "logo.png filter=lfs\nnotes.txt filter=lfs\n",
    "signs.html": "<p>" + "&<> " * 20 + "amp <script></p>\n",
    "logo.png": pointer(PICTURE),
    "notes.txt": pointer(NOTES),
    "docs/[id].md": "",
    "docs/a.mdx": "",
    **{f"large/{name}": text for name, text in LARGE.items()},
}


@pytest.fixture(scope="module")
def get(api, tmp_path_factory):
    """Gets a URL, or a page of `team/lines`."""
    work = WorkTree(tmp_path_factory.mktemp("lines"))
    work.commit("one", FILES)
    for content in (PICTURE, NOTES):
        Lfs(api.under_test.address, "team/lines").upload(content)
    work.git("push", api.under_test.url("team/lines"), "main")
    browser = Browser(api.under_test.address).sign_in(TOKEN)
    return lambda url: browser.get(urljoin(ROOT, url).partition("#")[0])


def marked(page) -> dict[int, str]:
    rows = re.findall(r'id="L(\d+)" class="marked"><a .*?</a>(.*)\n', page.text)
    return {int(number): re.sub("<[^>]*>", "", text) for number, text in rows}


def numbers(page) -> list[int]:
    return [int(number) for number in re.findall(r'id="L(\d+)"', page.text)]


def hits(page) -> list[str]:
    return [url for url in page.links() if "#L" in url]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [("2", [2]), ("4-2", [2, 3, 4]), ("L8-L99", [8, 9]), ("0", []), ("2-x", []), ("10", [])],
)
def test_lines_parameter_highlights_a_line_or_range_in_blob_and_blame(get, lines, expected):
    for route in ("blob", "blame"):
        assert list(marked(get(f"{route}/main/a.txt?lines={lines}"))) == expected


def test_bar_names_only_lines_that_exist_and_its_range_can_be_typed(get):
    [shown] = re.findall(r"<b>Lines (.*?)</b>", get("blob/main/a.txt?lines=7-9999").text)
    assert shown == "7\u20139"
    page = get(f"blob/main/a.txt?lines={quote(shown)}")
    assert list(marked(page)) == [7, 8, 9]
    assert re.fullmatch(re.search('pattern="([^"]*)"', page.text)[1], shown)


def test_clicking_a_second_line_number_selects_a_range_and_a_third_resets_it(get):
    url, seen = "blob/main/a.txt", []
    for number in (5, 3, 8):
        url = urljoin(url, get(url).link(str(number)))
        seen.append(list(marked(get(url))))
    assert seen == [[5], [3, 4, 5], [8]]


def test_line_link_shows_markdown_source_which_stays_after_clearing_the_selection(get):
    page = get("blob/main/README.md?lines=3")
    assert marked(page) == {3: "text"}
    cleared = get(page.link("Clear"))
    assert (numbers(cleared), marked(cleared)) == ([1, 2, 3], {})


def test_long_query_parameter_is_not_copied_into_the_line_links(get):
    value = "z" * 50
    page = get(f"blob/main/a.txt?plain={value}&text={value}&lfs={value}")
    assert (numbers(page)[-1], value in page.text) == (9, False)


@pytest.mark.parametrize("name", LARGE)
def test_search_hit_late_in_a_large_file_opens_its_line(get, name):
    [hit] = hits(get(f"search?q=needle&path=large/{name}"))
    page = get(hit)
    assert marked(page) == {LARGE[name].split("\n").index("needle") + 1: "needle"}
    assert len(page.body) < 4_200_000


@pytest.mark.parametrize(("name", "line"), [("many", 25_001), ("huge", 1)])
def test_clearing_the_selection_stays_on_the_same_part_of_a_large_file(get, name, line):
    page = get(get(f"blob/main/large/{name}?lines={line}").link("Clear"))
    assert (line in numbers(get(page.link("Permalink"))), marked(page)) == (True, {})


def test_search_hit_late_in_a_long_line_shows_the_whole_line(get):
    first, *_, last = hits(get("search?q=late&path=long"))
    assert (marked(get(first)), marked(get(last))) == ({1: LONG}, {30: LONG})
    assert "truncated" not in get(first).text
    assert marked(get("blame/main/long/later?lines=2-3")) == {2: LONG, 3: LONG}


@pytest.mark.parametrize(
    ("query", "match"),
    [
        ("LATE&path=long/first", "late"),
        ("amp&path=signs.html", "amp"),
        ("<script>", "&lt;script&gt;"),
    ],
)
def test_search_hit_late_in_a_line_leads_to_its_highlighted_match(get, query, match):
    [hit] = hits(get(f"search?q={query}"))
    page = get(hit)
    assert "".join(re.findall("<mark[^>]*>(.*?)</mark>", page.text)) == match
    assert page.text.count(f'<mark id="{hit.partition("#")[2]}">') == 1
    assert marked(page) == marked(get(re.sub("&match=.*", "", hit)))


def test_huge_selected_line_is_still_truncated(get):
    page = get("blob/main/large/huge?lines=1")
    assert len(marked(page)[1]) == file_texts._SHOWN_BYTES_MAX
    assert "lines 1 to 1. The longest lines are truncated. See the whole file." in page.words()


def test_line_range_across_a_page_boundary_of_a_large_file_is_shown_on_one_page(get):
    assert list(marked(get("blob/main/large/many?lines=19998-20003"))) == [*range(19_998, 20_004)]
    assert min(marked(get("blob/main/large/many?lines=2-25000"))) == 2


def test_page_of_a_huge_file_offers_a_link_that_shows_its_first_part(get):
    assert numbers(get(get("blob/main/large/huge").link("Show the first part"))) == [1]


def test_blame_shows_a_selected_line_late_in_a_large_file(get):
    page = get(get("blob/main/large/many?lines=25001").link("Blame"))
    assert marked(page) == {25_001: "needle"}


def test_the_parts_of_a_large_file_have_each_line_once(get, monkeypatch):
    monkeypatch.setattr(file_texts, "_SHOWN_BYTES_MAX", 200_000)
    pages = [get("blob/main/large/wide?lines=2")]
    while "Later lines" in pages[-1].text:
        pages.append(get(pages[-1].link("Later lines")))
    assert [number for page in pages for number in numbers(page)] == list(range(1, 902))


def test_a_line_beyond_the_end_shows_the_start_and_says_so(get):
    page = get("blob/main/large/wide?lines=5000")
    assert (numbers(page)[0], "Not in this part of the file" in page.text) == (1, True)


def test_search_hit_in_an_lfs_pointer_opens_the_pointer(get):
    assert marked(get("blob/main/notes.txt?lines=1")) == {1: "stored in LFS"}
    pages = [get(hit) for hit in hits(get("search?q=^size&in=regex"))]
    assert [marked(page) for page in pages] == [{3: f"size {len(one)}"} for one in (PICTURE, NOTES)]


@pytest.mark.parametrize(
    ("query", "match"),
    [
        ("q=gr%C3%96%C3%9Fe", "Größe"),
        ("q=1234&case=on", "1234"),
        ("q=G%5Cw%2B+%5Cd%2B&in=regex", "Größe 1234"),
        ("q=(?<=e+)%5Cd%2B&in=regex", "1234"),
        ("q=af.*&in=regex", "after"),
    ],
)
def test_a_match_is_highlighted_also_late_in_its_line(get, query, match):
    page = get(f"search?{query}&path=late.txt")
    assert re.findall("<mark>(.*?)</mark>", page.text) == [match]
    assert "\\x" not in page.text


def test_search_in_a_missing_folder_gets_404_with_an_explanation(get):
    for folder, words in (("nowhere", "has no folder"), ("*.md", "without wildcards")):
        for kind in ("text", "names"):
            page = get(f"search?q=a&in={kind}&path={folder}")
            assert (page.status, words in page.text) == (404, True)


def test_file_name_search_supports_wildcards(get):
    def found(words):
        urls = get(f"search?in=names&q={words}").links()
        return [url.partition("/blob/main/")[2] for url in urls if "/blob/" in url]

    assert found("*.MD") == ["README.md", "docs/%5Bid%5D.md"]
    assert found("[id]*") == found("docs/*.md") == ["docs/%5Bid%5D.md"]


@pytest.mark.parametrize("query", ["/docs/a.mdx", "./docs/a.mdx", "mdx&path=./docs", "mdx&path=."])
def test_search_takes_paths_that_begin_with_a_slash_or_a_dot(get, query):
    assert f"{ROOT}blob/main/docs/a.mdx" in get(f"search?in=names&q={query}").links()


def test_tab_links_drop_an_invalid_revision(get):
    for url in ("search?q=a&rev=typo", "branches?rev=../../other"):
        assert get(url).link("Code") == ROOT


@pytest.mark.parametrize("kind", ["text", "names"])
def test_a_push_between_the_pages_of_a_search_skips_nothing(
    api, get, work, path, monkeypatch, kind
):
    monkeypatch.setattr(search_page, "_FOUND_MAX", 2)
    names = ["x.c", "x/a", "x/b", "x0", "xx"]  # git's order, in which `x.c` precedes the folder
    first = work.commit("one", dict.fromkeys(names, "x\nx\nx\n"))
    work.git("push", api.under_test.url(path), "main")
    pages = [get(f"/{path}.git/search?q=x&in={kind}")]

    work.git("rm", "x/b")
    work.commit("two", {"x.c": "x\n"})
    work.git("push", api.under_test.url(path), "main")
    while "Next results" in pages[-1].text:
        pages.append(get(pages[-1].link("Next results")))

    urls = [url for page in pages for url in (hits(page) or page.links()) if "/blob/" in url]
    found = [url.partition("/blob/")[2].partition("#")[0].split("/", 1) for url in urls]
    ends = [f"?lines={number}" for number in (1, 2, 3)] if kind == "text" else [""]
    assert [place for _, place in found] == [name + end for name in names for end in ends]
    assert {revision for revision, _ in found[2:]} == {first}
    assert ["has moved" in page.text for page in pages[:2]] == [False, True]
    lost = get(pages[0].link("Next results").replace(first, "1" * 40))
    assert (lost.status, "start again" in lost.words()) == (404, True)
