"""A repository's text stays text, and no text keeps a worker for long."""

import html
import re
import subprocess
import sys
from html.parser import HTMLParser

import pytest

from quorepo.storage.markup.highlighting import highlight_file
from quorepo.storage.markup.links import Links
from quorepo.storage.markup.markdown import render_markdown

LINKS = Links("/a.git/blob/main", "/a.git/raw/main", b"docs")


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
        '<img src="javascript:alert(1)"> <img src="data:image/png;base64,AAAA">',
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
def test_a_document_can_run_nothing_and_load_nothing_from_elsewhere(text):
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
        ("../src/a%20b.c#L3", "/a.git/blob/main/src/a%20b.c#L3"),
        ("/LICENSE", "/a.git/blob/main/LICENSE"),
        ("../../../%2e%2e/-/sign-in", "/a.git/blob/main/-/sign-in"),
        ("x.bin?raw=true", "/a.git/raw/main/docs/x.bin"),
        ("#größe", "#user-content-gr%C3%B6%C3%9Fe"),
        ("https://example.com/a?b#c", "https://example.com/a?b#c"),
    ],
)
def test_relative_links_stay_in_the_repository(written, target):
    assert elements(f"[x]({written})")[1][1]["href"] == target


def test_a_picture_from_elsewhere_becomes_a_link():
    text = (
        "![one](https://example.com/1.png) [![two](https://example.com/2.png)](two.md) ![](3.png)"
    )
    assert [(tag, each.get("href") or each["src"]) for tag, each in elements(text)[1:]] == [
        ("a", "https://example.com/1.png"),
        ("a", "/a.git/blob/main/docs/two.md"),
        ("img", "/a.git/raw/main/docs/3.png"),
    ]
    assert ">two</a>" in rendered(text)


def test_tables_tasks_anchors_fences_and_bare_urls():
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


def test_characters_that_reorder_a_line_are_shown():
    [line], _ = highlight_file("a.py", ["x = 1  # \u202e"], 60)
    assert "U+202E" in line
    assert "\u202e" not in line


def test_a_text_that_takes_too_long_is_given_up():
    assert highlight_file("a.c", ["int f(int a) { return a; }"] * 200_000, 0.02) == ([], "")
    assert render_markdown("*a* [b](c)\n\n" * 200_000, LINKS, 0.02) is None


def test_a_short_document_cannot_make_a_huge_page():
    assert rendered(f"[a]: {'x' * 50_000}\n\n" + "[a] " * 100) is None


def test_only_a_job_imports_the_libraries():
    code = "import sys, quorepo.rpc.edge.wiring, quorepo.storage.worker; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"pygments", "markdown_it", "nh3"}.intersection(modules)


def test_a_footnote_stays_text():
    shown = rendered("foot[^1] [a]\n\n[^1]: note\n\n[a]: b\n")
    assert ("[^1]: note" in shown, shown.count("<a ")) == (True, 1)
