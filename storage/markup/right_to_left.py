"""Wraps right-to-left text in `<bdi>`, so that prose reads as written and the browser does not
reorder code.

A browser reverses all that lies between two right-to-left words (Unicode's annex 9). A sentence
needs that for its numbers and commas, but it would swap a command's arguments or a table's columns.
The text alone does not distinguish these, so only a file's name or a lexer decides what is prose.
There a sentence is isolated as a whole, and everywhere else each run of words.

The functions take escaped text. Its tags must be ASCII, except for `isolate_code`.
"""

import functools
import re

# The blocks that Unicode reserves for right-to-left scripts, with their digits and punctuation.
_LETTER = r"[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\U00010800-\U00010fff\U0001e800-\U0001efff]"
_WORD = rf"{_LETTER}(?:{_LETTER}|[\u0300-\u036f\u200c\u200d])*+"
_PHRASE = rf"{_WORD}(?: {_WORD})*+"

_PROSE_FILE = (
    r"(?i)(?!cmakelists\.txt|robots\.txt|(?:requirements|constraints).*\.txt)"
    r".*\.(?:md|markdown|mdown|mdx|mkd|txt|text|rst|rest|adoc|asciidoc)"
    r"|(?:readme|licen[cs]e|copying|notice|authors|changelog|changes|news|contributing)(?:-\w+)?"
)
_UNSEEN = r'<span class="t-unseen">[^<]*+</span>'  # the mark of an invisible character

# The parts of a sentence.
_UNIT = r"[%$¢-¥\u20a0-\u20cf]"
_NUMBER = rf"{_UNIT}?[0-9]++(?:[.,:/][0-9]++)*+{_UNIT}?"
_LONE_UNIT = rf"{_UNIT}(?![\w({{])"  # not a placeholder, such as %s or ${name}
_QUOTE = r'(?:"|&#34;)'
_APOSTROPHE = r"(?:'|&#39;)"
_OWN_WORD = rf"{_WORD}(?:(?:{_QUOTE}|{_APOSTROPHE}){_WORD})*+"  # abbreviations have quotes inside
_LATIN_WORD = r"[A-Za-z\xc0-\u024f]\w*+(?:[./]\w++)*+(?![(\[]| ?=)"
_EMPHASIS = r"(?:\*{1,2}+(?![*/]))?"
_MARKS = r"(?:[.,:!?…]++(?!\w))?"
_DASH = r"[-\u2013\u2014]"
# Inline code and Markdown's links, with and without colours.
_BACKTICKS = rf"`{{1,2}}+(?:[^`<\n]++|{_UNSEEN})++`{{1,2}}+"
_CODE = rf'{_BACKTICKS}|<span class="[\w-]+">{_BACKTICKS}</span>'
_LINK = (
    r"\[[^\]<\n]{1,200}+\]\([^)<\s]{1,400}+\)"
    r'|\[<span class="[\w-]+">[^<\n]++</span>\]\(<span class="[\w-]+">[^<\n]++</span>\)'
)
_AFTER_LATIN = r"[A-Za-z],? $"

# Compiling takes some milliseconds, which only a page with such letters should pay.
_compiled = functools.cache(re.compile)


def isolate_file(path: str, escaped: str) -> str:
    """Wraps right-to-left text of an unhighlighted file in `<bdi>`: whole sentences if the file's
    name suggests prose, and otherwise runs of words.
    """
    if _has_letters(escaped) and _compiled(_PROSE_FILE).fullmatch(path.rpartition("/")[2]):
        return isolate_sentences(escaped)
    return isolate_phrases(escaped)


def isolate_code(html: str, prose: tuple[str, ...] = ("t-comment", "t-string")) -> str:
    """Wraps right-to-left text of highlighted code in `<bdi>`: whole sentences in spans of the
    classes `prose`, and runs of words elsewhere.
    """
    if not _has_letters(html):
        return html

    def isolated(found: re.Match[str]) -> str:
        opening, content, other_tag = found.groups()
        if opening:
            return f"{opening}{isolate_sentences(content)}"
        return other_tag or f"<bdi>{found[0]}</bdi>"

    # A backtick that opens a string, as in JavaScript, does not begin inline code.
    spans = f'(<span class="(?:{"|".join(prose)})">`?)((?:[^<]++|{_UNSEEN})*+)'
    pattern: re.Pattern[str] = _compiled(f"{spans}|(<[^>]*+>)|{_PHRASE}")
    return pattern.sub(isolated, html)


def isolate_phrases(escaped: str) -> str:
    """Wraps each run of right-to-left words in `<bdi>`. Anything but one space ends it, even a
    number.
    """
    return escaped if escaped.isascii() else _compiled(_PHRASE).sub(r"<bdi>\g<0></bdi>", escaped)


def isolate_sentences(escaped: str) -> str:
    """Wraps each right-to-left sentence of prose in `<bdi>`. Inline code keeps its order.

    A sentence ends at an operator, an unpaired quote or bracket, or a tag.
    """
    if not _has_letters(escaped):
        return escaped
    return _sentence(with_latin=True).sub(_isolated, escaped)


def _has_letters(text: str) -> bool:
    return not text.isascii() and bool(_compiled(_LETTER).search(text))


@functools.cache
def _sentence(*, with_latin: bool) -> re.Pattern[str]:
    """Returns the pattern that matches inline code (group 1), or a sentence at any other word."""
    latin = f"|{_LATIN_WORD}|{_CODE}|{_LINK}" if with_latin else ""
    part = f"(?:{_OWN_WORD}|{_NUMBER}|{_LONE_UNIT}{latin})"
    rest = rf"(?:{_DASH}{part})*+{_EMPHASIS}{_MARKS}{_EMPHASIS}"
    word = f"{_EMPHASIS}{part}{rest}"
    words = f"{word}(?: {word})*+"

    # Between two strings, the text from one's end to the other's start would pass for a quotation.
    quotation = rf"{_QUOTE}(?={_LETTER}){words}{_QUOTE}"
    group = rf"(?:\({words}\)|{quotation}|[“«„]{words}[”»]){_MARKS}"

    start = rf"""(?:(?<![^\s>"'(])(?:{_NUMBER} (?:{_UNIT} )?|\*{{1,2}}))?{_OWN_WORD}{rest}"""
    return re.compile(rf"({_CODE})|{start}(?: (?:{_DASH} )?(?:{word}|{group}))*+")


def _isolated(found: re.Match[str]) -> str:
    text, before = found[0], found.string[max(0, found.start() - 3) : found.start()]
    if found[1] or not any(map(str.isalpha, text)):  # a list of Arabic digits is no sentence
        return isolate_phrases(text)
    if _compiled(_AFTER_LATIN).search(before):  # a left-to-right sentence only quotes these words
        return _isolate_clauses(text)

    def left_to_right(inline: re.Match[str]) -> str:
        return f'<bdi dir="ltr">{_isolate_clauses(inline[0])}</bdi>'

    return f"<bdi>{_compiled(f'{_CODE}|{_LINK}').sub(left_to_right, text)}</bdi>"


def _isolate_clauses(text: str) -> str:
    """Isolates the parts of a sentence that lie between its Latin words and its inline code."""

    def isolated(found: re.Match[str]) -> str:
        return isolate_phrases(found[0]) if found[1] else f"<bdi>{found[0]}</bdi>"

    return _sentence(with_latin=False).sub(isolated, text)
