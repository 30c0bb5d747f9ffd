"""Renders code as HTML without highlighting, so that a reader sees every character, in order."""

from __future__ import annotations

import html
import re

from quorepo.storage.markup.invisible import replace_invisible

HTML_LENGTH_MAX = 4_000_000  # of one file; a short text can make a long page

# The blocks that Unicode reserves for right-to-left scripts, with their digits and punctuation.
_RIGHT_TO_LEFT = (
    r"\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\U00010800-\U00010fff\U0001e800-\U0001efff"
)
_WORD = rf"[{_RIGHT_TO_LEFT}][{_RIGHT_TO_LEFT}\u0300-\u036f\u200c\u200d]*"
_PHRASE = re.compile(rf"{_WORD}(?: {_WORD})*")


def code_html(text: str) -> str:
    """Escapes code, and shows the numbers of the characters that a browser would hide or obey."""
    return ordered_html(marked_html(html.escape(text, quote=False)))


def ordered_html(escaped: str) -> str:
    """Isolates each right-to-left phrase of escaped text, whose tags must be ASCII.

    A browser would also reverse the numbers and punctuation between two phrases, such as the items
    of a list (Unicode's annex 9).
    """
    return escaped if escaped.isascii() else _PHRASE.sub(r"<bdi>\g<0></bdi>", escaped)


def marked_html(escaped: str) -> str:
    """Marks the invisible characters of text that is already escaped and has no tags."""
    return replace_invisible(escaped, _numbered)


def spelled_text(text: str) -> str:
    """Replaces invisible characters with escape sequences, for places that allow no markup."""
    return replace_invisible(text, _spelled)


def _numbered(character: str) -> str:
    return f'<span class="t-unseen">U+{ord(character):04X}</span>'


def _spelled(character: str) -> str:
    code = ord(character)
    if 0xDC80 <= code <= 0xDCFF or code < 0x80:  # the former stand for bytes that are not UTF-8
        return f"\\x{code & 0xFF:02x}"
    return f"\\u{code:04x}" if code <= 0xFFFF else f"\\U{code:08x}"
