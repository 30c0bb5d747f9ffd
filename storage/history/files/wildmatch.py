"""Translates git's path patterns (gitignore(5)) to regular expressions without exponential cost.

dulwich reads the brackets. Its own translation of stars backtracks, so `*a*a*a*a*a*a*b` would take
years on a long name. Here the text after a star matches at the first possible place and keeps that
place. The first place is never worse than a later one, because the next star skips the rest.
"""

import re

from dulwich.wildmatch import MalformedPattern, translate_bracket_expression

_STARS = re.compile(rb"\*+")
_NOTHING = re.compile(rb"(?!)")


def compile_wildcards(pattern: bytes) -> re.Pattern[bytes]:
    """Compiles a pattern so that `match` tests a whole path. A malformed one matches nothing."""
    # `**/` divides the pattern into blocks, and `*` divides a block into pieces.
    blocks = [[b""]]
    end = rb"\Z"

    position = 0
    while position < len(pattern):
        start = position
        char = pattern[position : position + 1]
        position += 1

        if stars := _STARS.match(pattern, start):
            position = stars.end()
            # Two stars cross folders only if they are a whole component of the path.
            is_double = position - start > 1 and pattern[start - 1 : start] in (b"", b"/")
            if is_double and position == len(pattern):
                end = b""  # anything may follow
            elif is_double and pattern.startswith(b"/", position):
                blocks.append([b""])
                position += 1
            else:
                blocks[-1].append(b"")
            continue

        if char == b"[":
            try:
                position, piece = translate_bracket_expression(pattern, position)
            except MalformedPattern:
                return _NOTHING
        elif char == b"\\":
            if position == len(pattern):
                return _NOTHING
            piece = re.escape(pattern[position : position + 1])
            position += 1
        else:
            piece = b"[^/]" if char == b"?" else re.escape(char)
        blocks[-1][-1] += piece

    blocks[-1][-1] += end
    expressions = [_joined(pieces, b"[^/]*?") for pieces in blocks]
    return re.compile(_joined(expressions, b"(?:[^/]*/)*?"))


def is_malformed(pattern: bytes) -> bool:
    """Returns whether a pattern has an open bracket or ends with a backslash."""
    return compile_wildcards(pattern) is _NOTHING


def _joined(parts: list[bytes], gap: bytes) -> bytes:
    """Joins expressions with `gap` between them, in atomic groups, which never backtrack."""
    return parts[0] + b"".join(b"(?>%b%b)" % (gap, part) for part in parts[1:])
