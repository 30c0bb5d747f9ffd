"""Regular expressions of clients: what they mean is Python's `re`; RE2 runs those that it can.

`re` backtracks, so `(x+x+)+y` takes exponential time. RE2 needs
time in proportion to the text, but has a different syntax, no lookaround and no backreferences. So
an expression is taken apart here, and goes to RE2 only if all of its parts mean the same to both,
or can be written so that they do. Must not know what is searched.

Whatever runs, the same texts match, from the same byte on; ends and groups are not asked for.
"""

from __future__ import annotations

import re
from typing import Any, Protocol

from quorepo.storage.errors import InvalidArgument

try:
    import re2
except ImportError:  # no wheel for this machine: then all is for `re`
    re2 = None

__all__ = ["Pattern", "compile_pattern", "for_re2"]

_MEMORY_BYTES_MAX = 32 * 1024 * 1024  # of one RE2 expression


class Match(Protocol):
    """Where it is."""

    def start(self) -> int:
        """The place of its first byte."""


class Pattern(Protocol):
    """What both libraries give."""

    def search(self, text: bytes, /) -> Match | None:
        """The first match."""


# Escapes that are the same outside and inside of brackets. `\s` is not: RE2's lacks \v.
_ESCAPE = rb"\\(?:[dDwWafnrtv]|x[0-9a-fA-F]{2}|[^0-9A-Za-z\x80-\xff])"
_PART = re.compile(
    rb"(?P<same>[^\\\[\](){}*+?]|\\[bBA]|" + _ESCAPE + rb"|\(\?:|\((?!\?)|\))"
    rb"|(?P<name>\(\?P<[A-Za-z_][A-Za-z0-9_]*>)"
    rb"|(?P<brace>\{(?![0-9,]+\})|\})"
    rb"|(?P<space>\\[sS])"
    rb"|(?P<set>\[\^?(?:\]|(?=[^\]]))(?:[^\\\[\]]|\[(?!:)|\\s|" + _ESCAPE + rb")*\])"
    rb"|(?P<repeat>(?:[*+?]|\{[0-9]+(?:,[0-9]*)?\})\??(?![*+?{]))"
)  # fmt: skip
_SPACES = rb"\t\n\x0b\x0c\r "
_NOT_ASCII = re.compile(rb"[\x80-\xff]|\\x[89a-fA-F]")


def compile_pattern(pattern: bytes, *, regular_expression: bool, ignore_case: bool) -> Pattern:
    """The pattern, for lines. Raises InvalidArgument."""
    if not pattern or b"\n" in pattern:
        raise InvalidArgument("pattern must not be empty, and must not have a line end")
    source = pattern if regular_expression else re.escape(pattern)
    try:
        known = re.compile(source, re.MULTILINE | (re.IGNORECASE if ignore_case else 0))
    except (re.error, OverflowError, RecursionError) as error:
        raise InvalidArgument(f"pattern is no regular expression: {error}") from None
    return (for_re2(source, ignore_case=ignore_case) if regular_expression else None) or known


def for_re2(source: bytes, *, ignore_case: bool) -> Pattern | None:
    """An RE2 pattern that matches like the valid `re` expression with MULTILINE, or None."""
    if re2 is None:
        return None
    if source.startswith(b"(?i)"):
        source, ignore_case = source[4:], True
    if ignore_case and _NOT_ASCII.search(source):
        return None  # to `re` only ASCII has cases
    parts, position = [b"(?m)"], 0
    while position < len(source):
        part = _PART.match(source, position)
        if part is None or part["same"] == b"\\B":  # of an empty text, Python's versions differ
            return None
        parts.append(_written(part))
        position = part.end()
    options: Any = re2.Options()
    options.encoding = re2.Options.Encoding.LATIN1  # a byte is a character, as for `re`
    options.case_sensitive = not ignore_case
    options.never_capture = True
    options.log_errors = False
    options.max_mem = _MEMORY_BYTES_MAX
    re2.purge()  # it remembers 128 expressions, each with that much memory
    try:
        made: Pattern = re2.compile(b"".join(parts), options)
    except re2.error:
        return None  # too large for it, mostly
    return made


def _written(part: re.Match[bytes]) -> bytes:
    """As RE2 writes what `re` means."""
    if part["name"]:
        return b"("
    if part["brace"]:
        return b"\\" + part["brace"]
    if part["space"]:
        return b"[%b%b]" % (b"^" if part["space"] == b"\\S" else b"", _SPACES)
    if part["set"]:
        return re.sub(rb"\\(.)", lambda m: _SPACES if m[1] == b"s" else m[0], part[0], flags=re.S)
    return part[0]
