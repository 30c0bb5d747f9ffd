"""What the first bytes of a file say about its encoding. No encoding is guessed."""

from __future__ import annotations

import codecs

from quorepo.storage.history.patches import is_binary

# A mark of UTF-32 begins like one of UTF-16.
_MARKS = {
    "utf-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "utf-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
}


def charset_of(start: bytes, *, is_whole: bool) -> str | None:
    """Detects `utf-8`, `utf-16` or `utf-32`; returns empty for other text, and None for binary."""
    name = next((name for name, marks in _MARKS.items() if start.startswith(marks)), "utf-8")
    try:
        text = codecs.getincrementaldecoder(name)().decode(start, is_whole)
    except UnicodeDecodeError:
        return None if is_binary(start) else ""
    return None if is_binary(start) and "\0" in text else name
