"""A right-to-left sentence is isolated as a whole, and never together with code."""

import html
import re

import pytest

from quorepo.storage.markup.escaping import code_html
from quorepo.storage.markup.highlighting import highlight_file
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
        "⟦AB CD git 2.39 E-node.js.⟧",
        "⟦**AB** CD EF ⟦`f(⟦E⟧, 1)`⟧ FG ⟦[⟦AB⟧](a.md)⟧ GH.⟧",
        "the words ⟦AB 5 CD⟧ and ⟦EF GH⟧ differ.",
    ],
)
def test_a_sentence_is_one_isolate_with_and_without_colours(expected):
    line = source(expected)
    (coloured,), _ = highlight_file("a.md", [line], 60)
    assert isolates(code_html(line)) == isolates(coloured) == expected.translate(HEBREW)


@pytest.mark.parametrize(
    "expected",
    [
        'x = ["⟦AB CD⟧", 77, 88, "⟦EF⟧", ⟦١⟧, ⟦٢⟧]',
        "f(⟦A⟧, 1, 2, ⟦B⟧)",
        "⟦A⟧ = 5 - ⟦B⟧-1 * ⟦C⟧.⟦D⟧",
        "⟦A⟧ - 5% ⟦B⟧ *⟦C⟧",
        "⟦A⟧ if ⟦B⟧ else ⟦C⟧",
        "⟦AB CD⟧,5,7,⟦EF GH⟧",
        "x: [⟦AB CD⟧, 1, 2, ⟦EF⟧]",
        'f("⟦AB CD⟧ ", x, " ⟦EF GH⟧")',
        'mv "⟦AB CD⟧ "x" ⟦EF⟧" "⟦GH⟧"',
        "/* ⟦AB 5 CD⟧*/ x < 1 /* ⟦EF GH⟧ */",
        "f(⟦A⟧, ⟦B⟧)  # ⟦CD 5 EF, GH.⟧",
        "⟦AB CD⟧; rm ⟦EF⟧",
        "⟦AB CD⟧ x = f(1)",
    ],
)
def test_code_stays_outside_of_the_isolates(expected):
    assert isolates(code_html(source(expected))) == expected.translate(HEBREW)


def test_a_path_keeps_the_order_of_its_parts():
    expected = "⟦AB 5 CD⟧/⟦EF⟧, ⟦GH⟧.txt"
    assert isolates(isolate_phrases(source(expected))) == expected.translate(HEBREW)
