"""Patterns of ref names, as rules and signed tokens write them. Pure; see docs/rules.md."""

import fnmatch
import functools
import re
from collections.abc import Sequence

from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.edge.access.foreign_patterns import translated
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.git.protocol.refnames import check_ref_name

# A rule's pattern for each repository's default branch. No ref name has a colon, so older nodes
# refuse it, and no older rule has it. A shell leaves it alone.
DEFAULT_BRANCH = ":default"
DEFAULT_BRANCH_LEVEL = 18  # of such a rule, `Transaction.judged_head` and `SetHead.judged_counter`
BRANCHES_AND_TAGS = ("refs/heads/*", "refs/tags/*")  # what a mirror copies by default

_PATTERN_BYTES_MAX = 255
_PATTERNS_MAX = 100
_WILDCARD = re.compile(rb"[*?]|\[!?[\w.-]+\]")


@functools.lru_cache(maxsize=4096)
def compile_patterns(*patterns: str, with_tags: bool) -> re.Pattern[bytes]:
    """Compiles ref patterns into one regex for full ref names. `with_tags`: a short name means tags
    too.
    """
    globs = [glob for pattern in patterns for glob in globs_of(pattern, with_tags)]
    either = "|".join(fnmatch.translate(glob.encode().decode("latin-1")) for glob in globs)
    return re.compile((either or "(?!)").encode("latin-1"))


def refs_of_rule(pattern: str, default_branch: bytes | None) -> re.Pattern[bytes]:
    """Returns the regex for the full ref names that a rule covers in one repository.

    `default_branch` is a full name, or empty if there is none. None means that it is unknown, and
    then any branch may be the default one.
    """
    if pattern != DEFAULT_BRANCH:
        return compile_patterns(pattern, with_tags=True)
    if default_branch is None:
        return compile_patterns("HEAD", "heads/*", with_tags=False)
    return re.compile(rb"(HEAD|%b)\Z" % re.escape(default_branch or b"HEAD"))


def checked_rule_pattern(pattern: str) -> str:
    """Validates a rule's pattern, and returns it unchanged. Raises as `checked_pattern`."""
    if pattern.startswith(":") and pattern != DEFAULT_BRANCH:
        raise InvalidArgument(
            f"{pattern[:80]!r} is not a valid ref pattern",
            next_step=f"write {DEFAULT_BRANCH} for each repository's default branch",
        )
    return pattern if pattern == DEFAULT_BRANCH else checked_pattern(pattern)


def checked_pattern(pattern: str) -> str:
    """Validates a ref pattern, and returns it unchanged.

    Raises InvalidArgument if no ref can match it.
    """
    if not _is_valid(pattern):
        raise InvalidArgument(
            f"{pattern[:80]!r} is not a valid ref pattern",
            next_step=advice_on(pattern)
            or f"write up to {_PATTERN_BYTES_MAX} bytes, such as main, 'release/*', "
            "'refs/tags/*' or '*'",
        )
    return pattern


def checked_patterns(patterns: Sequence[str]) -> tuple[str, ...]:
    """Validates a request's ref patterns, and returns them without duplicates.

    Raises InvalidArgument.
    """
    if len(patterns) > _PATTERNS_MAX:
        raise InvalidArgument(f"{len(patterns)} ref patterns, at most {_PATTERNS_MAX} are allowed")
    for pattern in map(checked_pattern, patterns):
        if not pattern.isprintable() or "(?!)" in fnmatch.translate(pattern):
            raise InvalidArgument(
                f"{pattern!a} has an unprintable character or an empty range such as [z-a]"
            )
    return tuple(dict.fromkeys(patterns))


def may_overlap(one: str, other: str) -> bool:
    """Returns whether some ref name might match both of these ref patterns from tokens. Only False
    is certain.
    """
    for literal, pattern in ((one, other), (other, one)):
        if is_literal(literal):
            name = prefixes_of(literal, with_tags=False)[0]
            return bool(compile_patterns(pattern, with_tags=False).match(name))
    shorter, longer = sorted(prefixes_of(each, with_tags=False)[0] for each in (one, other))
    return longer.startswith(shorter)


def meant_by(pattern: str) -> list[str]:
    """Translates a ref pattern from another tool's syntax, such as a regex, into quorepo's
    patterns; returns [] if it cannot.
    """
    meant = translated(pattern) if len(pattern) <= _PATTERN_BYTES_MAX else []
    return meant if all(map(_is_valid, meant)) else []


def is_all_hidden(pattern: str, hidden: tuple[bytes, ...]) -> bool:
    """Returns whether a token's ref pattern matches only refs below the `hidden` prefixes
    (`git.hidden_refs`).
    """
    start = prefixes_of(pattern, with_tags=False)[0]
    return is_hidden(start if is_literal(pattern) else start + b"*", hidden)


def advice_on(pattern: str) -> str:
    """Returns a hint for an error message, which translates a ref pattern from another tool's
    syntax into quorepo's; empty if there is no translation.
    """
    meant = " and ".join(map(repr, meant_by(pattern)))
    return meant and f"if that is another tool's syntax, use {meant}"


def is_literal(pattern: str) -> bool:
    """Returns whether the pattern has no wildcard."""
    return not _WILDCARD.search(pattern.encode())


def prefixes_of(pattern: str, *, with_tags: bool = True) -> list[bytes]:
    """Returns prefixes such that every full ref name that the pattern matches has one of them."""
    return [_WILDCARD.split(glob.encode())[0] for glob in globs_of(pattern, with_tags)]


def _is_valid(pattern: str) -> bool:
    example = b"refs/heads/" + _WILDCARD.sub(b"x", pattern.encode())
    return check_ref_name(example) is None and len(pattern.encode()) <= _PATTERN_BYTES_MAX


def globs_of(pattern: str, with_tags: bool) -> list[str]:
    """Expands a pattern into globs of full ref names."""
    if pattern in ("*", "**", "HEAD") or pattern.startswith("refs/"):
        return [pattern]
    if pattern.startswith(("heads/", "tags/")):
        return [f"refs/{pattern}"]
    branches = f"refs/heads/{pattern}"
    return [branches, f"refs/tags/{pattern}"] if with_tags else [branches]
