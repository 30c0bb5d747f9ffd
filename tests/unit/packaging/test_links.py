"""Relative links in the Markdown pages lead to files and headings that exist."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FOLDERS = ("cluster", "deploy", "docs", "rpc", "storage", "tests")
FENCED = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
CODE = re.compile(r"`[^`\n]*`")
HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
RELATIVE_LINK = re.compile(r"\]\((?![a-z]+:)([^)\s]+)\)")


def prose(page):
    return FENCED.sub("", page.read_text(encoding="utf-8"))


def anchors(page):
    """The anchors that GitHub gives to headings: lowercase, no punctuation, hyphens for blanks."""
    headings = HEADING.findall(prose(page))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def broken_links(page):
    for link in dict.fromkeys(RELATIVE_LINK.findall(CODE.sub("", prose(page)))):
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        names_heading = anchor and target.suffix == ".md"
        if not target.exists() or (names_heading and anchor not in anchors(target)):
            yield link


def test_every_relative_link_resolves():
    pages = [*ROOT.glob("*.md"), *(p for name in FOLDERS for p in (ROOT / name).rglob("*.md"))]
    assert ROOT / "docs/operations.md" in pages
    assert [f"{p.relative_to(ROOT)}: {link}" for p in pages for link in broken_links(p)] == []


def test_a_missing_file_or_heading_is_found(tmp_path):
    (tmp_path / "other.md").write_text("## Is `it` well?\n```\n# comment\n```\n")
    page = tmp_path / "page.md"
    page.write_text(
        "# Top\n[a](#top) [b](other.md#is-it-well) [c](https://example.org/x) `d[0](x)`\n"
        "[`e`](gone.md) [f](#bottom) [g](other.md#comment)\n"
    )
    assert list(broken_links(page)) == ["gone.md", "#bottom", "other.md#comment"]
