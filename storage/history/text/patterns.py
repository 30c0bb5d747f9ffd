"""Compiles clients' regular expressions with the meaning of Python's `re`, on RE2 where possible.

`re` backtracks, so `(x+x+)+y` takes exponential time. RE2 needs time in proportion to the text, but
has a different syntax, no lookaround and no backreferences. So an expression is taken apart here,
and goes to RE2 only if all of its parts mean the same to both, or can be written so that they do.

An expression matches UTF-8 characters, and each other byte counts as one character. An expression
that names bytes beyond ASCII, such as `[\\x80-\\xff]`, matches bytes.

Whatever runs, the same texts match, from the same byte on. Ends serve only for display, and groups
are not asked for.
"""

import contextlib
import functools
import re
from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.history.text.letter_case import byte_count, characters, find_in_any_case

try:
    import re2
except ImportError:  # no wheel for this machine: then all is for `re`
    re2 = None


_MEMORY_BYTES_MAX = 32 * 1024 * 1024  # of one RE2 expression


class Match(Protocol):
    """A match of a regular expression, from either `re` or RE2."""

    def start(self) -> int:
        """Returns the offset of the match's first byte."""

    def end(self) -> int:
        """Returns the offset after the match's last byte."""


class Pattern(Protocol):
    """A compiled regular expression, from either `re` or RE2."""

    def search(self, text: bytes, /) -> Match | None:
        """Returns the first match."""


_ESCAPE = rb"\\(?:[dDsSwWafnrtv]|x[0-9a-fA-F]{2}|[^0-9A-Za-z\x80-\xff])"
# RE2 takes a count with a leading zero, or of ten digits, for plain text.
_COUNT = rb"(?:0|[1-9][0-9]{0,3})"
_PART = re.compile(
    rb"(?P<same>[^\\\[\](){}*+?]|\\A|\(\?:|\((?!\?)|\))"
    rb"|(?P<escape>\\b|" + _ESCAPE + rb")"  # not `\B`: of an empty text, Python's versions differ
    rb"|(?P<name>\(\?P<[A-Za-z_][A-Za-z0-9_]*>)"
    rb"|(?P<brace>\{(?![0-9,]+\})|\})"
    rb"|(?P<set>\[\^?+\]?+(?:[^\\\[\]]|\[(?!:)|" + _ESCAPE + rb")*\])"
    rb"|(?:[*+?]|\{" + _COUNT + rb"(?:," + _COUNT + rb"?)?\})\??(?![*+?{])"
)  # fmt: skip
_ESCAPED = re.compile(rb"\\(.)", re.DOTALL)
_BYTE_ESCAPE = re.compile(rb"\\(?:(x[89a-fA-F]|[23][0-7]{2})|.)", re.DOTALL)
_SEES_LINE_ENDS = re.compile(rb"\\[AZz]|\(\?(?:<?!|>|[a-z]*-)|[*+?}]\+")

# How RE2 writes the classes of `re` within brackets, where its own differ. None: it cannot.
_Classes = Mapping[bytes, bytes | None]
_OF_BYTES: _Classes = {b"s": rb"\t\n\x0b\x0c\r "}
_OF_ASCII: _Classes = {b"s": rb"\t\n\x0b\x0c\r\x1c\x1d\x1e\x1f "}
_OF_UNICODE: _Classes = {
    b"s": rb"\t-\r\x1c-\x1f\x85\pZ", b"w": rb"\pL\pN_", b"d": rb"\p{Nd}", b"b": None,
}  # fmt: skip
# The libraries differ on the cases of the Turkish İ and ı, and of the Greek iota below.
_ODD_CASES = tuple(character.encode() for character in "\u0130\u0131\u0345")

# Each ends with a range, so that a `-` after it stands for itself.
_POSIX_CLASSES = {
    b"alnum": b"0-9A-Za-z", b"alpha": b"A-Za-z", b"ascii": rb"\x00-\x7f", b"blank": rb" \t-\t",
    b"cntrl": rb"\x7f\x00-\x1f", b"digit": b"0-9", b"graph": rb"!-\~", b"lower": b"a-z",
    b"print": rb" -\~", b"punct": rb"!-/:-@\[-`{-\~", b"space": rb" \t-\r", b"upper": b"A-Z",
    b"word": b"_0-9A-Za-z", b"xdigit": b"0-9A-Fa-f",
}  # fmt: skip
_ESCAPE_OR_SET = re.compile(rb"\\.|\[(\^?+\]?+(?:\\.|\[:\^?\w+:\]|[^\]])*+)")
_ESCAPE_OR_CLASS = re.compile(rb"\\.|\[:(\^?\w+):\]")


def compile_pattern(pattern: bytes, *, regular_expression: bool, ignore_case: bool) -> Pattern:
    """Compiles a pattern for searching lines.

    It can take long: call it in a worker. Raises InvalidArgument.
    """
    if not pattern or b"\n" in pattern:
        raise InvalidArgument("pattern must not be empty, and must not have a line end")
    if not regular_expression:
        return _AnyCase(pattern) if ignore_case else re.compile(re.escape(pattern))
    pattern = _expand_posix_classes(pattern)
    flags = re.MULTILINE | (re.IGNORECASE if ignore_case else 0)
    try:
        if not any(_BYTE_ESCAPE.findall(pattern)):
            with contextlib.suppress(UnicodeDecodeError, re.error):  # `(?L)` is valid for bytes
                return _OfCharacters(re.compile(pattern.decode(), flags), ignore_case)
        known = re.compile(pattern, flags)
    except (re.error, OverflowError, RecursionError, ValueError) as error:
        raise InvalidArgument(f"pattern is not a valid regular expression: {error}") from None
    return for_re2(pattern, ignore_case=ignore_case) or known


def _expand_posix_classes(pattern: bytes) -> bytes:
    """Rewrites `[[:digit:]]` as `[0-9]`, because `re` would take it for a set of letters."""

    def members(found: re.Match[bytes]) -> bytes:
        if found[1] and found[1] not in _POSIX_CLASSES:
            raise InvalidArgument(f"pattern has the unknown character class {found[0].decode()}")
        return _POSIX_CLASSES.get(found[1], found[0])

    return _ESCAPE_OR_SET.sub(
        lambda part: b"[" + _ESCAPE_OR_CLASS.sub(members, part[1]) if part[1] else part[0], pattern
    )


def depends_on_line_boundaries(source: bytes) -> bool:
    """Returns whether a regular expression depends on line boundaries, so that it may match a line
    alone but not the same line within its file.
    """
    return _SEES_LINE_ENDS.search(source) is not None


class _At(NamedTuple):
    place: int
    size: int

    def start(self) -> int:
        return self.place

    def end(self) -> int:
        return self.place + self.size


class _AnyCase(NamedTuple):
    wanted: bytes

    def search(self, text: bytes, /) -> Match | None:
        place = find_in_any_case(self.wanted, text)
        return None if place < 0 else _At(place, len(self.wanted))


class _OfCharacters:
    """A regular expression that matches Unicode characters instead of bytes.

    RE2's Unicode classes are large and it lacks a Unicode `\\b`, so the pattern is compiled
    separately for ASCII texts.
    """

    def __init__(self, known: re.Pattern[str], ignore_case: bool) -> None:
        self._known = known
        self._ignore_case = ignore_case

    @functools.cached_property
    def _for_ascii(self) -> Pattern | None:
        return self._for_re2(_OF_ASCII)

    @functools.cached_property
    def _for_unicode(self) -> Pattern | None:
        return self._for_re2(_OF_UNICODE)

    def _for_re2(self, classes: _Classes) -> Pattern | None:
        source = self._known.pattern.encode()
        if self._has_odd_cases(source):
            return None
        return for_re2(source, ignore_case=self._ignore_case, classes=classes)

    def _has_odd_cases(self, text: bytes) -> bool:
        return bool(self._known.flags & re.IGNORECASE) and any(odd in text for odd in _ODD_CASES)

    def search(self, text: bytes, /) -> Match | None:
        if text.isascii() and self._for_ascii:
            return self._for_ascii.search(text)
        decoded, match = characters(text), None
        if text.isascii() or self._has_odd_cases(text) or not self._for_unicode:
            match = self._known.search(decoded)
            return match and _At(byte_count(decoded[: match.start()]), byte_count(match[0]))
        encoded = decoded.encode("utf-8", "surrogatepass")  # RE2 would skip invalid bytes
        if (found := self._for_unicode.search(encoded)) is None:
            return None
        parts = encoded[: found.start()], encoded[found.start() : found.end()]
        return _At(*(byte_count(part.decode("utf-8", "surrogatepass")) for part in parts))


def for_re2(source: bytes, *, ignore_case: bool, classes: _Classes = _OF_BYTES) -> Pattern | None:
    """Compiles a valid `re` expression with RE2; returns None if RE2 cannot match in the same way.

    The pattern is MULTILINE. With the default `classes` a byte is a character; with others, source
    and texts are UTF-8.
    """
    if re2 is None:
        return None

    if source.startswith(b"(?i)"):
        source = source.removeprefix(b"(?i)")
        ignore_case = True
    of_bytes = classes is _OF_BYTES
    if ignore_case and of_bytes and (not source.isascii() or any(_BYTE_ESCAPE.findall(source))):
        return None  # to `re` only the bytes of ASCII have cases

    parts = [b"(?m)"]
    position = 0
    while position < len(source):
        part = _PART.match(source, position)
        if part is None:
            return None
        written = _written(part, classes)
        if written is None:
            return None
        parts.append(written)
        position = part.end()

    options: Any = re2.Options()
    options.encoding = re2.Options.Encoding.LATIN1 if of_bytes else re2.Options.Encoding.UTF8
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


def _written(part: re.Match[bytes], classes: _Classes) -> bytes | None:
    """Translates one token of a `re` pattern to RE2; None if RE2 cannot express it."""
    if part["name"]:
        return b"("
    if part["brace"]:
        return b"\\" + part["brace"]
    if part["escape"] and (letter := part[0][1:]).lower() in classes:
        members = classes[letter.lower()]
        return members and b"[%b%b]" % (b"^" if letter.isupper() else b"", members)
    if part["set"]:
        if any(one.isupper() and one.lower() in classes for one in _ESCAPED.findall(part[0])):
            return None  # brackets cannot hold the opposite of several members
        return _ESCAPED.sub(lambda escape: classes.get(escape[1]) or escape[0], part[0])
    return part[0]
