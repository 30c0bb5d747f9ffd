"""Isolates the right-to-left text in code, so that prose reads as written and code keeps its order.

A browser reverses all that lies between two right-to-left words (Unicode's annex 9). A sentence
needs that for its numbers and commas, but it would swap the items of a list or a call's arguments.
So a sentence is isolated as a whole, and other text phrase by phrase. A sentence never contains an
operator, an unpaired quote or bracket, or a tag such as the end of a string's colour.

Both functions take escaped text, whose tags must be ASCII.
"""

from __future__ import annotations

import functools
import re

# The blocks that Unicode reserves for right-to-left scripts, with their digits and punctuation.
_LETTER = r"[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\U00010800-\U00010fff\U0001e800-\U0001efff]"
_WORD = rf"{_LETTER}(?:{_LETTER}|[\u0300-\u036f\u200c\u200d])*+"
_NUMBER = r"[$€£₪]?[0-9]++(?:[.,:/][0-9]++)*+[%$€£₪]?"
_PHRASE = rf"{_WORD}(?: (?:{_NUMBER} )*+{_WORD})*+"

# The parts of a sentence.
_QUOTE = r'(?:"|&#34;)'
_APOSTROPHE = r"(?:'|&#39;)"
_OWN_WORD = rf"{_WORD}(?:(?:{_QUOTE}|{_APOSTROPHE}){_WORD})*+"  # abbreviations have quotes inside
_LATIN_WORD = r"[A-Za-z\xc0-\u024f]\w*+(?:[./]\w++)*+(?![(\[]| =)"
_EMPHASIS = r"(?:\*{1,2}+(?![*/]))?"
_MARKS = r"(?:[.,:!?…]++(?!\w))?"
_DASH = r"[-\u2013\u2014]"
# Markdown's inline code and links, with and without colours.
_INLINE = (
    r'`[^`<\n]{1,200}+`|<span class="[\w-]+">`[^`<\n]{1,200}+`</span>'
    r"|\[[^\]<\n]{1,200}+\]\([^)<\s]{1,400}+\)"
    r'|\[<span class="[\w-]+">[^<\n]++</span>\]\(<span class="[\w-]+">[^<\n]++</span>\)'
)
# Code has no two words, or a word and a number, with only a space between them.
_SIGN_OF_PROSE = rf"{_LETTER} (?:{_LETTER}|[0-9])|[0-9] {_LETTER}|{_LETTER}[.!?]$"
_AFTER_LATIN = r"[A-Za-z],? $"

# Compiling takes some milliseconds, which only a page with such letters should pay.
_compiled = functools.cache(re.compile)


def isolate_phrases(escaped: str) -> str:
    """Isolates each run of right-to-left words, together with the numbers between them."""
    return escaped if escaped.isascii() else _compiled(_PHRASE).sub(r"<bdi>\g<0></bdi>", escaped)


def isolate_sentences(escaped: str) -> str:
    """Isolates each right-to-left sentence, and each phrase outside of one."""
    if escaped.isascii() or not _compiled(_LETTER).search(escaped):
        return escaped
    return _sentence(with_latin=True).sub(_isolated, escaped)


@functools.cache
def _sentence(*, with_latin: bool) -> re.Pattern[str]:
    """Returns the pattern of what may be a sentence. It matches at every right-to-left word."""
    part = f"(?:{_OWN_WORD}|{_NUMBER}" + (f"|{_LATIN_WORD}|{_INLINE})" if with_latin else ")")
    rest = rf"(?:{_DASH}{part})*+{_EMPHASIS}{_MARKS}{_EMPHASIS}"
    word = f"{_EMPHASIS}{part}{rest}"
    words = f"{word}(?: {word})*+"

    # Between two strings, the text from one's end to the other's start would pass for a quotation.
    quotation = rf"{_QUOTE}(?={_LETTER}){words}{_QUOTE}"
    group = rf"(?:\({words}\)|{quotation}|[“«„]{words}[”»]){_MARKS}"

    start = rf"""(?:(?<![^\s>"'(])(?:{_NUMBER} |\*{{1,2}}))?{_OWN_WORD}{rest}"""
    return re.compile(rf"{start}(?: (?:{_DASH} )?(?:{word}|{group}))*+")


def _isolated(found: re.Match[str]) -> str:
    text, before = found[0], found.string[max(0, found.start() - 3) : found.start()]
    if before.endswith(("[", "{")):  # a list in YAML needs no quotes
        return isolate_phrases(text)
    if _compiled(_AFTER_LATIN).search(before):  # a left-to-right sentence only quotes these words
        return _sentence(with_latin=False).sub(lambda clause: _if_prose(clause[0]), text)
    return _if_prose(text)


def _if_prose(text: str) -> str:
    if not _compiled(_SIGN_OF_PROSE).search(text):
        return isolate_phrases(text)

    def left_to_right(inline: re.Match[str]) -> str:
        return f'<bdi dir="ltr">{isolate_phrases(inline[0])}</bdi>'

    return f"<bdi>{_compiled(_INLINE).sub(left_to_right, text)}</bdi>"
