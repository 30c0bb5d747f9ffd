"""A right-to-left sentence is isolated as a whole, and never together with code."""

import html
import re

import pytest

from quorepo.storage.markup.escaping import file_html
from quorepo.storage.markup.highlighting import highlight_file
from quorepo.storage.markup.links import Links
from quorepo.storage.markup.markdown import render_markdown
from quorepo.storage.markup.right_to_left import isolate_phrases

# In the cases, capital letters stand for Hebrew ones, and ⟦ ⟧ for the ends of an isolate.
HEBREW = str.maketrans("ABCDEFGH", "אבגדהוזח")


def isolates(line: str) -> str:
    marked = re.sub("<bdi[^>]*>", "⟦", line).replace("</bdi>", "⟧")
    return html.unescape(re.sub("<[^>]*>", "", marked))


def source(expected: str) -> str:
    return re.sub("[⟦⟧]", "", expected).translate(HEBREW)


@pytest.mark.parametrize(
    "expected",
    [
        "⟦AB CD 200 EF 5 GH.⟧",
        "⟦السعر 200 ريال، لمدة 5 أيام.⟧",
        "⟦200 AB, 1,000.50 CD: 12:30 - 50% EF!⟧",
        '- ⟦AB C-5 D"E (FG 7), "AB CD" GH?⟧',
        "# ⟦AB 5⟧",
        "⟦AB, CD!⟧",
        "x = ⟦١⟧, ⟦٢⟧",
        "⟦AB 50 ₪ CD 15$ EF⟧",
        "⟦50 € AB C-₪ 5 % DE⟧",
        "`mv ⟦AB⟧ 1 2` ⟦CD 5 EF ⟦[⟦A 1 B⟧](a.md)⟧⟧",
        "⟦AB CD⟧; rm ⟦EF⟧",
        "⟦AB CD⟧ x = f(1)",
        "⟦AB CD git 2.39 E-node.js.⟧",
        "⟦**AB** CD EF ⟦`f(⟦E⟧, 1)`⟧ FG ⟦[⟦AB⟧](a.md)⟧ GH.⟧",
        "the words ⟦AB 5 CD⟧ and ⟦EF GH⟧ differ.",
    ],
)
def test_rtl_sentence_is_one_bidi_isolate_with_or_without_highlighting(expected):
    line = source(expected)
    (coloured,), _ = highlight_file("a.md", [line], 60)
    plain = [file_html(name, line) for name in ("a.md", "a.TXT", "docs/README", "LICENSE-MIT")]
    assert set(map(isolates, [coloured, *plain])) == {expected.translate(HEBREW)}


@pytest.mark.parametrize(
    "expected",
    [
        "chown ⟦AB⟧ 10 ⟦CD⟧",
        "mv ⟦AB CD⟧ 1 2",
        "⟦AB CD⟧, 100, 200",
        "f(⟦AB⟧, ⟦CD EF⟧, 10, 20, ⟦GH⟧)",
        'x = ["⟦AB CD⟧", 77, 88, "⟦EF⟧", ⟦١⟧, ⟦٢⟧]',
        "⟦A⟧ = 5 - ⟦B⟧-1 * ⟦C⟧.⟦D⟧",
        'f("⟦AB CD⟧ ", x, " ⟦EF GH⟧")',
    ],
)
def test_rtl_words_in_code_and_data_files_are_bidi_isolated_with_or_without_highlighting(expected):
    line = source(expected)
    names = "deploy", "a.csv", "a.sh", "README.py", "CMakeLists.txt", "README/run"
    found = [file_html(name, line) for name in names]
    found += [highlight_file(name, [line], 60)[0][0] for name in ("a.py", "a.sh")]
    assert set(map(isolates, found)) == {expected.translate(HEBREW)}


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("a.py", 'f(⟦A⟧, 1, "⟦AB 5, CD⟧", 2)  # ⟦CD 5 EF, GH.⟧'),
        ("a.js", "f(`⟦AB 5 CD⟧`) // ⟦AB ⟦`⟦A⟧ 1 2`⟧ CD⟧"),
        ("a.c", "/* ⟦AB 5 CD⟧*/ ⟦A⟧ < 1 /* ⟦EF 6 GH⟧ */"),
        ("a.md", "⟦A 1⟧\n```\n⟦A⟧ 1 2\n```\n⟦A 1⟧\n```sh\n⟦A⟧ 1 # ⟦B 2⟧\n```\n~~~\n⟦A⟧ 1"),
        ("a.md", "````x\n```\n⟦A⟧ 1 2\n````\n⟦A 1⟧"),
        ("a.rst", "⟦A ⟦``x``⟧ 1⟧\n\nx::\n\n  ⟦A⟧ 1\n\n.. code:: sh\n\n  ⟦A⟧ 1\n\n⟦A 1⟧"),
    ],
)
def test_highlighting_isolates_rtl_prose_separately_from_code(name, expected):
    lines, _ = highlight_file(name, source(expected).split("\n"), 60)
    assert isolates("\n".join(lines)) == expected.translate(HEBREW)


def test_rtl_words_in_markdown_code_spans_and_fences_are_bidi_isolated():
    text = source("`mv AB 1 2`\n\n```sh\nmv AB 1 2 # CD 5 EF\n```\n")
    rendered = render_markdown(text, Links("/blob", "/raw", b"", "/a.git", "/"), 60)
    expected = "mv ⟦AB⟧ 1 2\nmv ⟦AB⟧ 1 2 # ⟦CD 5 EF⟧"
    assert isolates(rendered).strip() == expected.translate(HEBREW)


def test_each_rtl_part_of_a_path_is_bidi_isolated_separately():
    expected = "⟦AB⟧ 5 ⟦CD⟧/⟦EF⟧, ⟦GH⟧.txt"
    assert isolates(isolate_phrases(source(expected))) == expected.translate(HEBREW)
