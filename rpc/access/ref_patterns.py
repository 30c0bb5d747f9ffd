"""Patterns of ref names, as rules and signed tokens write them. Pure; see docs/rules.md."""

from __future__ import annotations

import fnmatch
import functools
import re

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.git.refnames import check_ref_name

__all__ = ["checked_pattern", "compile_patterns"]

_PATTERN_BYTES_MAX = 255
_WILDCARD = re.compile(rb"[*?]|\[!?[\w.-]+\]")


@functools.lru_cache(maxsize=4096)
def compile_patterns(*patterns: str, with_tags: bool) -> re.Pattern[bytes]:
    """Matches the full names that any pattern names. `with_tags`: a short name means tags too."""
    globs = [glob for pattern in patterns for glob in _in_full(pattern, with_tags)]
    either = "|".join(fnmatch.translate(glob.encode().decode("latin-1")) for glob in globs)
    return re.compile((either or "(?!)").encode("latin-1"))


def checked_pattern(pattern: str) -> str:
    """Raises InvalidArgument for a pattern that no ref can match."""
    example = b"refs/heads/" + _WILDCARD.sub(b"x", pattern.encode())
    if check_ref_name(example) is not None or len(pattern.encode()) > _PATTERN_BYTES_MAX:
        raise InvalidArgument(
            f"{pattern[:80]!r} is no ref pattern",
            next_step=f"write up to {_PATTERN_BYTES_MAX} bytes, such as main, 'release/*', "
            "'refs/tags/*' or '*'",
        )
    return pattern


def _in_full(pattern: str, with_tags: bool) -> list[str]:
    if pattern in ("*", "**", "HEAD") or pattern.startswith("refs/"):
        return [pattern]
    if pattern.startswith(("heads/", "tags/")):
        return [f"refs/{pattern}"]
    branches = f"refs/heads/{pattern}"
    return [branches, f"refs/tags/{pattern}"] if with_tags else [branches]
