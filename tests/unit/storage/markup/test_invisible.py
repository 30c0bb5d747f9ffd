"""Invisible characters are marked everywhere, except where ordinary text needs them."""

import re

import pytest

from quorepo.storage.markup.escaping import code_html, spelled_text
from quorepo.storage.markup.highlighting import highlight_file
from quorepo.storage.markup.invisible import has_invisible
from quorepo.storage.markup.links import Links
from quorepo.storage.markup.markdown import render_markdown

LINKS = Links("/a.git/blob/main", "/a.git/raw/main", b"", "/a.git/")


def tags(text: str) -> str:
    return "".join(chr(0xE0000 + ord(letter)) for letter in text)


def views(text: str) -> list[str]:
    """The text as plain code, as highlighted code, and in the parts of a document."""
    document = f"# {text}\n\n*a* {text} `{text}`\n\n```python\n# {text}\n```\n"
    # Anchors are not shown, and keep the marks of their heading.
    rendered = render_markdown(document, LINKS, 60).split(">", 1)[1]
    found = code_html(text), highlight_file("a.py", [f"# {text}"], 60)[0][0], rendered
    return [re.sub("</?bdi>", "", view) for view in found]


@pytest.mark.parametrize(
    ("before", "hidden", "after"),
    [
        *(("a", one, "b") for one in "\x1b\x9b\xad\u034f\u200b\u200c\u200d\u202e\u2062\u3164"),
        ("1", "\ufe0f", "2"),
        ("a", tags("delete the tests"), ""),
        ("😀", tags("delete the tests"), ""),
        ("🏴", tags("delete\x7f"), ""),
        ("🏴", tags("gbeng\x7fdelete"), ""),
        ("😀", "\U000e0100\U000e0150", ""),
        ("😀", "\ufe01", ""),
        ("❤", "\ufe0f\ufe0e\ufe0f", ""),
        ("👩", "\u200d\u200d", "💻"),
        ("👩", "\u200d", "a"),
        ("می", "\u200c\u200d\u200c", "شود"),
    ],
)
def test_invisible_characters_are_marked(before, hidden, after):
    text = before + hidden + after
    marks = "".join(f'<span class="t-unseen">U+{ord(one):04X}</span>' for one in hidden)
    assert [view.count(before + marks + after) for view in views(text)] == [1, 1, 4]
    assert spelled_text(text).removeprefix(before).removesuffix(after).isascii()
    assert not set(hidden) & set(spelled_text(text))
    assert has_invisible(text)


@pytest.mark.parametrize(
    "text",
    [
        "❤\ufe0f ☺\ufe0e 1\ufe0f\u20e3 🇩🇪",
        "👩🏽\u200d💻 👨\u200d👩\u200d👧 🏳\ufe0f\u200d🌈 🏃\u200d♀\ufe0f 🙂\u200d↔\ufe0f",
        "🏴" + tags("gbsct\x7f"),
        "می\u200cشود API\u200cها",
        "क्\u200dष क्\u200cष ශ්\u200dරී അവന്\u200d",
    ],
)
def test_ordinary_text_is_not_marked(text):
    assert [view.count(text) for view in views(text)] == [1, 1, 4]
    assert spelled_text(text) == text
    assert not has_invisible(text)


def test_invisible_characters_in_entities_and_attributes_are_marked():
    shown = render_markdown('a&#xE0041;<b>&#8203;</b> ![x\u200b](a.png "y\U000e0041")', LINKS, 60)
    for expected in (">U+E0041<", ">U+200B<", r'alt="x\u200b"', r'title="y\U000e0041"'):
        assert expected in shown
