"""Renders code as HTML without highlighting, so that a reader sees every character, in order."""

import html

from quorepo.storage.markup.invisible import replace_invisible
from quorepo.storage.markup.right_to_left import isolate_file, isolate_phrases

HTML_LENGTH_MAX = 4_000_000  # of one file; a short text can make a long page


def code_html(text: str) -> str:
    """Escapes code as HTML, and shows invisible and bidirectional control characters as their code
    points.
    """
    return isolate_phrases(token_html(text))


def file_html(path: str, text: str) -> str:
    """Escapes lines of a file as HTML with invisible characters shown, and keeps right-to-left
    sentences in reading order if the file is prose.
    """
    return isolate_file(path, token_html(text))


def token_html(text: str) -> str:
    """Escapes a part of a line as HTML with invisible characters shown, but does not wrap
    right-to-left text in `<bdi>`.
    """
    return marked_html(html.escape(text, quote=False))


def marked_html(escaped: str) -> str:
    """Shows invisible characters as their code points, in text that is already escaped and has no
    tags.
    """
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
