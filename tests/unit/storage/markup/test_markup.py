"""A repository's text stays text, and no text keeps a worker for long."""

import html
import re
import subprocess
import sys
from html.parser import HTMLParser
from urllib.parse import unquote

import pytest

from quorepo.storage.markup.cmark_process import unsafe_html
from quorepo.storage.markup.highlighting import highlight_file
from quorepo.storage.markup.links import Links
from quorepo.storage.markup.markdown import render_markdown

LINKS = Links("/a.git/blob/main", "/a.git/raw/main", b"docs", "/a.git/")


def rendered(text: str) -> str:
    return render_markdown(text, LINKS, 60)


def elements(text: str) -> list[tuple[str, dict[str, str]]]:
    found, parser = [], HTMLParser()
    parser.handle_starttag = lambda tag, attributes: found.append((tag, dict(attributes)))
    parser.feed(rendered(text))
    return found


@pytest.mark.parametrize(
    "text",
    [
        "<script>alert(1)</script><style>p {color: red}</style>",
        "<img src=x onerror=alert(1)><svg onload=alert(1)><math><mi>x",
        '<a href="javascript:alert(1)">x</a> <a href=" jAva\tscript:alert(1)">y</a>',
        '<a href="&#1;javascript:alert(1)">x</a> <a href="data:text/html,x">y</a>',
        '<img src="javascript:alert(1)"> <img src="data:image/svg+xml;base64,AAAA">',
        '<a href=" DATA:image/png,x">x</a><a href="da\tta:text/html,x"><a href="&#1;data:,x">',
        '<form action="/-/sign-out"><input name=token><button>go</button></form>',
        '<p style="position:fixed" class="button" id="content"><a name="L1">x</a>',
        '<iframe src="/"></iframe><object data="/"></object><base href="/"><meta http-equiv=x>',
        '<img src="//elsewhere.example/x"><img src="\\\\elsewhere.example/x"><img src="/\t/x">',
        '<img srcset="//elsewhere.example/x"><video poster="//elsewhere.example/x">',
        '<noscript><p title="</noscript><img src=//elsewhere.example onerror=alert(1)>">',
        '<image src="https://elsewhere.example/x">',
        '```"><script>\n</code></pre><script>alert(1)</script>\n```',
    ],
)
def test_rendered_document_has_no_scripts_or_external_resources(text):
    for tag, attributes in elements(text):
        assert tag in ("p", "a", "img", "pre", "code")
        assert set(attributes) <= {"href", "src", "alt", "rel", "id", "name", "tabindex", "class"}
        assert not attributes.get("class")
        assert attributes.get("href", "/a.git/").startswith(("/a.git/", "//elsewhere.example"))
        assert attributes.get("src", LINKS.raw).startswith(LINKS.raw)
        for name in ("id", "name"):
            assert attributes.get(name, "user-content-").startswith("user-content-")


@pytest.mark.parametrize(
    ("written", "target"),
    [
        ("other.md#set-up", "/a.git/blob/main/docs/other.md#user-content-set-up"),
        ("../src/a%20b.c#L3", "/a.git/blob/main/src/a%20b.c?lines=3#L3"),
        ("a.c#L2C3-L4C1", "/a.git/blob/main/docs/a.c?lines=2-4#L2"),
        ("a.md?plain=1#L3", "/a.git/blob/main/docs/a.md?plain=1&lines=3#L3"),
        ("a.md#Set-Up", "/a.git/blob/main/docs/a.md#user-content-set-up"),
        ("..#readme", "/a.git/blob/main#readme"),
        ("#top", "#top"),
        ("#", "#"),
        ("../../next/a.md", "/a.git/blob/next/a.md"),
        ("/../../tree/next", "/a.git/tree/next"),
        ("/../../tree/../../../b.git", "/a.git/blob/main/b.git"),
        ("/LICENSE", "/a.git/blob/main/LICENSE"),
        ("../../../%2e%2e/-/sign-in", "/a.git/blob/main/-/sign-in"),
        ("x.bin?raw=true", "/a.git/raw/main/docs/x.bin"),
        ("#größe", "#user-content-gr%C3%B6%C3%9Fe"),
        ("https://example.com/a?b#c", "https://example.com/a?b#c"),
    ],
)
def test_relative_links_stay_in_the_repository(written, target):
    assert elements(f"[x]({written})")[1][1]["href"] == target


@pytest.mark.parametrize(
    ("written", "target"),
    [
        ("../../../lib", "t/lib.git/"),
        ("../../../../t/lib.git", "t/lib.git/"),
        ("../../../lib/blob/main/README.md#lib", "t/lib.git/blob/main/README.md#user-content-lib"),
        ("../../../tree/blob/main/a?raw=true", "t/tree.git/raw/main/a"),
        ("../../../../../outside", "t/r.git/blob/main/outside"),
        ("../../../../-/sign-out", "t/r.git/blob/main/-/sign-out"),
        ("../../../../\\host", "%5Chost.git/"),
        ("../../LICENSE", "t/r.git/blob/main/LICENSE"),
        ("../../releases", "t/r.git/tags"),
        ("../../releases/tag/v1", "t/r.git/tree/v1"),
        ("../../archive/main.zip", "t/r.git/archive/main.zip"),
        ("../../raw/next/a.png", "t/r.git/raw/next/a.png"),
    ],
)
def test_links_may_leave_the_repository_but_images_may_not(written, target):
    own = "/git/t/r.git/"
    links = Links(f"{own}blob/main", f"{own}raw/main", b"", own, "/git/")
    assert links.link(written, ()) == f"/git/{target}"
    assert links.picture(written).startswith(f"{own}raw/")


@pytest.mark.parametrize(
    ("heading", "kept", "dropped"),
    [("می\u200cشود", "می\u200cشود", "میشود"), ("👩\u200d💻 Work", "%E2%80%8D-work", "-work")],
)
def test_link_finds_its_heading_with_or_without_zero_width_joiners(heading, kept, dropped):
    found = elements(f"# {heading}\n[x](#{kept}) [x](#{dropped}) [x](same.md#{kept})")
    fragments = {unquote(each["href"].partition("#")[2]) for _, each in found if "href" in each}
    assert fragments == {found[0][1]["id"]}


def test_videos_and_sounds_become_links():
    found = elements(
        '<video src="https://example.com/a.mp4"></video><video><source src="/b.webm"></video>'
        '<audio src="/c.ogg"></audio><video src="javascript:alert(1)">'
    )
    urls = ["https://example.com/a.mp4", f"{LINKS.pages}/b.webm", f"{LINKS.pages}/c.ogg", None]
    assert [(tag, each.get("href")) for tag, each in found[1:]] == [("a", url) for url in urls]


def test_html_layout_attributes_such_as_align_and_width_survive_sanitizing():
    starts = [
        '<table align="center" width="80%"',
        '<th width="9" valign="top"',
        '<td width="9" valign="top"',
        '<ol type="a"',
        '<img hspace="4" vspace="2"',
    ]
    shown = rendered(">".join(starts) + ">")
    assert [start for start in starts if start not in shown] == []


def test_external_image_becomes_a_link():
    text = (
        "![one](https://example.com/1.png) [![two](https://example.com/2.png)](two.md) ![](3.png)"
    )
    assert [(tag, each.get("href") or each["src"]) for tag, each in elements(text)[1:]] == [
        ("a", "https://example.com/1.png"),
        ("a", "/a.git/blob/main/docs/two.md"),
        ("img", "/a.git/raw/main/docs/3.png"),
    ]
    assert ">two</a>" in rendered(text)


def test_gfm_tables_tasks_anchors_fences_and_bare_urls_are_rendered():
    found = rendered(
        "# Set `up`!\n# Set up\n\n|a|\n|-:|\n|1|\n\n- [x] done\n- [ ] open\n\n"
        "```python\ndef f(): 'https://example.com/code'\n```\nSee https://example.com/x.\n"
    )
    assert re.findall(r'<h1 id="user-content-(.*?)"', found) == ["set-up", "set-up-1"]
    assert '<td align="right">1</td>' in found
    assert '<li class="task">☑ done' in found
    assert '<span class="t-keyword">def</span>' in found
    assert re.findall(r'href="(http.*?)"', found) == ["https://example.com/x"]


@pytest.mark.parametrize("name", ["a.py", "a.c", "a.html", "Makefile", "a.md", "script"])
def test_highlighting_keeps_every_line_and_character(name):
    lines = ["#!/usr/bin/env python3", "", '"""<b>&amp;', 'é"""  /* x', "\ty */ 1", "", ""]
    marked, language = highlight_file(name, lines, 60)
    assert language
    assert [html.unescape(re.sub(r"</?span[^>]*>", "", line)) for line in marked] == lines
    assert all(line.count("<span") == line.count("</span>") for line in marked)


def test_bidi_control_characters_are_shown_as_code_points():
    [line], _ = highlight_file("a.py", ["x = 1  # \u202e"], 60)
    assert "U+202E" in line
    assert "\u202e" not in line


def test_slow_highlighting_and_rendering_time_out():
    assert highlight_file("a.c", ["int f(int a) { return a; }"] * 200_000, 0.02) == ([], "")
    assert render_markdown("*a* [b](c)\n\n" * 200_000, LINKS, 0.02) is None


def test_a_short_document_cannot_make_a_huge_page():
    assert len(rendered(f"[a]: {'x' * 50_000}\n\n" + "[a] " * 100)) < 200_000
    assert rendered("|a" * 500 + "\n" + "|:-:" * 500 + "\n" + "b\n" * 400) is None
    assert rendered(">" * 5000) is None
    assert rendered("<section>" * 5000) is None


def test_parser_returns_nothing_when_time_or_memory_runs_out():
    assert unsafe_html("*a* " * 100_000, 0.001, 10**9) is None
    assert unsafe_html("*a* " * 2_000_000, 60, 10**9) is None
    assert unsafe_html("*a*", 60, 100) == "<p><em>a</em></p>\n"


def test_markup_libraries_are_not_imported_at_startup():
    code = "import sys, quorepo.rpc.node.edge_wiring, quorepo.storage.worker; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"pygments", "cmarkgfm", "nh3"}.intersection(modules)


def test_unclosed_html_tag_in_markdown_does_not_hide_the_rest_of_the_document():
    tags = ["script", "style", "title", "textarea", "plaintext", "template", "svg", "select"]
    blocks = [f"Add <{tag}> first." for tag in tags] + ["<div><script/x>", "<div><![x]>"]
    shown = rendered("".join(f"{block}\n\n## Later\n\n" for block in blocks))
    assert len(re.findall("<h2[^>]*>Later", shown)) == len(blocks)
    assert "Add &lt;script&gt; first." in shown


def test_a_fence_keeps_its_last_empty_line():
    assert "<code>a\n\n</code>" in rendered("```\na\n\n```")


def test_bare_urls_are_linked_in_full():
    urls = ["https://example.org/Tree_(graph)", "https://example.org/__init__.py"]
    shown = rendered(f"({urls[0]}), {urls[1]}. www.example.org")
    assert re.findall('href="(.*?)"', shown) == [*urls, "http://www.example.org"]


@pytest.mark.parametrize("start", ["# Edit\n", "nav-order: {{ x\n", '\n"a b": |\n  ````\n'])
def test_front_matter_shows_as_code(start):
    found = elements(f"---\n{start}title: <b>\n--- \nText")
    assert [tag for tag, _ in found if tag != "span"] == ["pre", "code", "p"]


@pytest.mark.parametrize("text", ["Some words", r'"\U00110000"', r'"\UFFFFFFFF"'])
def test_prose_between_two_horizontal_rules_is_not_treated_as_front_matter(text):
    assert [tag for tag, _ in elements(f"---\n{text}\n\n---\n")] == ["hr", "p", "hr"]


def test_every_link_within_a_rendered_document_points_to_a_unique_existing_anchor():
    names = ["हिन्दी", "About", "own", "logo-", "logo", "Mixed", "mixed", "top", "a-1-1", "cell"]
    found = elements(
        '# हिन्दी\n<h2 id="own">About</h2>\n\n# Logo ![b](https://example.org/b)\n# Top\n'
        '# a\n# a\n# a 1\n<a name="Mixed"></a> <b id="cell">foot</b>[^É]\n\n[^É]: note\n\n'
        + " ".join(f"[x](#{name})" for name in names)
    )
    anchors = [each[key] for _, each in found for key in ("id", "name") if key in each]
    links = {unquote(each["href"][1:]) for _, each in found if each.get("href", "")[:1] == "#"}
    assert "user-content-fn-É" in links
    assert links <= set(anchors)
    assert len(anchors) == len(set(anchors))


def test_github_style_note_and_tip_blockquotes_are_rendered_with_a_title():
    shown = rendered("> [!NOTE]\n> one\n\n> [!tip]\n>\n> - two\n\n> [!NOTE] three")
    assert '<blockquote class="alert-note"><p>Note</p><p>one</p>' in shown
    assert '<blockquote class="alert-tip"><p>Tip</p>\n<ul>' in shown
    assert "[!NOTE] three" in shown


def test_images_keep_their_dark_mode_variants_and_data_urls():
    dark, embedded = "(prefers-color-scheme: dark)", "data:image/png;base64,AAAA"
    found = elements(
        f'![](/a.png#gh-dark-mode-only) <picture><source media="{dark}" '
        f'srcset="/b.png, //elsewhere.example/c 3x,/d.png 2x"><img src="{embedded}"></picture>'
    )
    assert found[1:] == [
        ("img", {"src": f"{LINKS.raw}/a.png", "alt": "", "class": "gh-dark-mode-only"}),
        ("picture", {}),
        ("source", {"media": dark, "srcset": f"{LINKS.raw}/b.png, {LINKS.raw}/d.png 2x"}),
        ("img", {"src": embedded, "alt": ""}),
    ]
