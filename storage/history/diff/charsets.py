"""Detects a file's text encoding from its first bytes."""

import codecs
import re

from quorepo.storage.history.diff.patches import is_binary

# A mark of UTF-32 begins like one of UTF-16.
_MARKS = {
    "utf-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "utf-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
}
_SAMPLE_BYTES = 8000
_ODD = re.compile(r"[\x00-\x08\x0e-\x1a\x1c-\x1f\ufffd]")  # controls that text lacks, and errors
_CHARACTERS_PER_ODD = 20


def charset_of(start: bytes, *, is_whole: bool) -> str | None:
    """Detects from a file's first bytes whether it is `utf-8`, `utf-16` or `utf-32`; returns "" for
    other text, and None for binary data.
    """
    name = _marked_charset(start) or "utf-8"
    try:
        text = codecs.getincrementaldecoder(name)().decode(start, is_whole)
    except UnicodeDecodeError:
        return None if is_binary(start) else ""
    return None if is_binary(start) and "\0" in text else name


def readable_charset(content: bytes) -> str | None:
    """Returns the encoding in which a person can read a file; None if it looks binary in all.

    This is more lenient than git, for which one NUL is enough. Text may have a few, or be UTF-16.
    """
    if not is_binary(content):  # a line of Chinese in UTF-16 may have no NUL
        return (_marked_charset(content) and charset_of(content, is_whole=True)) or "utf-8"

    start = content[:_SAMPLE_BYTES]
    marked = _marked_charset(start)
    for name in [marked] if marked else ["utf-8", "utf-16-le", "utf-16-be"]:
        text = start.decode(name, "replace")
        odd = len(_ODD.findall(text))
        is_clean = odd <= max(1, len(text) // _CHARACTERS_PER_ODD) and 2 * odd < len(text)
        # Almost any bytes are valid UTF-16, so without a mark most of the text must be ASCII.
        is_likely = name in (marked, "utf-8") or 2 * len(text.encode("ascii", "ignore")) > len(text)
        if is_clean and is_likely:
            return name
    return None


def as_utf8(content: bytes, charset: str) -> bytes:
    """Converts a text to UTF-8. What is invalid in another encoding becomes an escape sequence."""
    return content if charset == "utf-8" else content.decode(charset, "backslashreplace").encode()


def _marked_charset(start: bytes) -> str | None:
    return next((name for name, marks in _MARKS.items() if start.startswith(marks)), None)
