"""Decides which paths a rule's file patterns protect. They have the syntax of gitignore(5).

A path is matched one name at a time, as git does: at each level the last matching pattern decides,
and everything in a protected folder is protected. Unlike in git, a pattern also matches the names
that macOS or Windows could resolve to it. An exception does not, so that it opens no further path.
"""

import functools
import re
from collections.abc import Iterable, Sequence
from typing import Final, Literal, NamedTuple

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.history.files.wildmatch import compile_wildcards, is_malformed
from quorepo.storage.history.text.letter_case import characters
from quorepo.storage.operations.portability import folded
from quorepo.storage.verify.fsck_names import HFS_IGNORED

Kind = Literal["file", "folder", "link"]  # a submodule counts as a link

_PATTERNS_MAX: Final = 100
_PATTERN_CHARACTERS_MAX: Final = 256
_SEPARATORS: Final = re.compile(rb"[/\\]")
# Windows numbers its 8.3 aliases, and may replace most of the name by a hash.
_SHORT_NAME: Final = re.compile(rb"(?=[^.]{3,8}(?:\.[^.]{1,3})?\Z)[^.]+~[1-9]\d*(?:\.|\Z)")
_FILLER: Final = "\x01"  # for a wildcard; no pattern names it
# Other tools give these a meaning that git does not, so they would protect too little.
_MISTAKES: Final = {
    r"\A#": "git takes it for a comment; write \\# for a name",
    r"\\\w": "separate folders with /",
    r"(?<!\\)[,;]": "give each pattern separately, without braces, or write \\, and \\; for a name",
    r"(?<!\\) [.*/!]|/ ": "give each pattern separately, or write a backslash before the space",
    r"\A[\"']": "leave out the quotes, or write a backslash before the first",
    r"(?:\A|/)\.\.?(?:/|\Z)": "paths have no . or ..; a leading / stands for the top folder",
    r"//|\A/?\Z": "it has an empty name; * stands for all files",
    r"\A\^|\$\Z": "it is not a regular expression; write \\^ and \\$ for a name",
}


class MatchState(NamedTuple):
    """The state of pattern matching at a path: whether it is protected, and which patterns can
    still match below it.
    """

    is_protected: bool
    pending: frozenset[tuple[int, int]] = frozenset()  # (pattern, its next name), below the path


_PROTECTED: Final = MatchState(True)


class _Name(NamedTuple):
    """One name of a pattern, other than `**`."""

    exact: re.Pattern[bytes]
    folded: re.Pattern[bytes]


class _Pattern(NamedTuple):
    is_exception: bool
    is_for_folders: bool
    names: Sequence[_Name | None]  # None is `**`; it is never the last


class _Spelling(NamedTuple):
    """One name of a path, and how other file systems read it."""

    exact: bytes
    stripped: bytes
    folded: bytes
    is_short: bool  # so it may stand for any name

    @classmethod
    def of(cls, name: bytes) -> _Spelling:
        text = HFS_IGNORED.sub("", characters(name))
        without_stream = text.partition(":")[0] or text
        stripped = _encoded(without_stream.rstrip(". "))
        is_short = b"~" in stripped and bool(_SHORT_NAME.match(stripped))
        return cls(name, stripped, _encoded(folded(stripped)), is_short)

    def may_be(self, name: _Name) -> bool:
        return bool(self.is_short or name.exact.match(self.exact) or name.folded.match(self.folded))

    def surely_is(self, name: _Name) -> bool:
        is_match = name.exact.match(self.exact) and name.exact.match(self.stripped)
        return bool(is_match) and not self.is_short


class FilePatterns:
    """Matches paths against a rule's protected-file patterns, which `checked_file_patterns` has
    validated. `top` is the matching state at the root folder.
    """

    def __init__(self, patterns: Iterable[str]) -> None:
        self._patterns = [_compiled(pattern) for pattern in patterns]
        self.top = self._place((number, 0) for number in range(len(self._patterns)))

    def step(self, folder: MatchState, name: bytes, kind: Kind) -> MatchState:
        """Matches a rule's file patterns against one more path component: returns the state for the
        entry `name`, given that of its `folder`. Windows takes a backslash for a separator.
        """
        if folder.is_protected:
            return folder

        whole = self._step(folder, name, kind)
        *above, last = _SEPARATORS.split(name)
        if not above:
            return whole

        for part in above:
            folder = self._step(folder, part, "folder")
        split = self._step(folder, last, kind)
        return MatchState(whole.is_protected or split.is_protected, whole.pending | split.pending)

    def may_protect_below(self, folder: MatchState) -> bool:
        """Returns whether a pattern protects a folder, or can still match something in it."""
        patterns = (self._patterns[number] for number, _ in folder.pending)
        return folder.is_protected or not all(pattern.is_exception for pattern in patterns)

    def protects(self, path: bytes, kind: Kind = "file") -> bool:
        """Returns whether a rule's file patterns protect a path."""
        *folders, last = path.split(b"/")
        place = self.top
        for name in folders:
            place = self.step(place, name, "folder")
        return self.step(place, last, kind).is_protected

    def _step(self, folder: MatchState, name: bytes, kind: Kind) -> MatchState:
        if folder.is_protected or name in (b"", b"."):
            return folder
        spelling = _Spelling.of(name)
        if not spelling.stripped:  # such as `..`, which leads anywhere
            return _PROTECTED

        pending = []
        deciding = -1
        for number, position in folder.pending:
            pattern = self._patterns[number]
            wanted = pattern.names[position]
            if wanted is None:
                pending.append((number, position))
            elif not (spelling.surely_is if pattern.is_exception else spelling.may_be)(wanted):
                continue
            elif position + 1 < len(pattern.names):
                if kind == "link" and not pattern.is_exception:  # it could supply the rest
                    return _PROTECTED
                pending.append((number, position + 1))
            elif _fits(pattern, kind):
                deciding = max(deciding, number)

        if deciding >= 0 and not self._patterns[deciding].is_exception:
            return _PROTECTED
        return self._place(pending)

    def _place(self, pending: Iterable[tuple[int, int]]) -> MatchState:
        """Returns the state of an unprotected path with these pending patterns. A `**` may also
        match zero folders.
        """
        reached = set(pending)
        reached |= {(n, at + 1) for n, at in reached if self._patterns[n].names[at] is None}
        return MatchState(False, frozenset(reached))


def has_short_name(path: bytes) -> bool:
    """Returns whether a path component looks like a Windows 8.3 short name, which could stand for
    any name and so matches every pattern.
    """
    return any(_Spelling.of(name).is_short for name in _SEPARATORS.split(path))


def _fits(pattern: _Pattern, kind: Kind) -> bool:
    """Whether a pattern applies to this kind of entry. A link may lead to a folder."""
    if not pattern.is_for_folders or kind == "folder":
        return True
    return kind == "link" and not pattern.is_exception


@functools.lru_cache(maxsize=1024)
def _compiled(pattern: str) -> _Pattern:
    text = pattern.removeprefix("!")
    body = text.removesuffix("/")
    parts = body.removeprefix("/").split("/") if "/" in body else ["**", body]

    names: list[_Name | None] = []
    for part in parts:
        if len(part) < 2 or part.strip("*"):
            names.append(_name(part))
        elif not names or names[-1] is not None:
            names.append(None)
    if names[-1] is None:
        names.append(_name("*"))
    return _Pattern(text != pattern, body != text, names)


def _name(part: str) -> _Name:
    exact = part.encode()
    loose = compile_wildcards(_encoded(folded(exact)))
    return _Name(compile_wildcards(exact), re.compile(loose.pattern, re.IGNORECASE))


def _encoded(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def checked_file_patterns(given: Sequence[str]) -> list[str]:
    """Validates a rule's patterns for protected files, and returns them without surrounding white
    space. Raises InvalidArgument for a useless one.
    """
    if len(given) > _PATTERNS_MAX:
        raise InvalidArgument(
            f"a rule has {_PATTERNS_MAX} file patterns at most", next_step="protect whole folders"
        )

    patterns = [pattern.strip() for pattern in given]
    for pattern in patterns:
        if why := _mistake(pattern.removeprefix("!")):
            raise InvalidArgument(f"{pattern[:80]!r} is not a valid file pattern: {why}")

    if patterns and patterns[0].startswith("!"):
        raise InvalidArgument(
            f"the exception {patterns[0]!r} must follow a pattern that protects files",
            next_step="to allow only docs/, give '/*' and then '!/docs/'",
        )
    for count, pattern in enumerate(patterns, 1):
        if pattern.startswith("!") and _opens_nothing(patterns, count):
            raise InvalidArgument(
                f"the exception {pattern!r} has no effect: as in .gitignore, an exception opens "
                "nothing in a protected folder, and a folder's exception does not undo '*'",
                next_step="protect the folder's entries instead, as in '/*' or '/.github/*'",
            )
    return patterns


def _mistake(text: str) -> str:
    """Returns why a pattern without its `!` is refused, or "" if it is not."""
    if len(text) > _PATTERN_CHARACTERS_MAX:
        return f"it has more than {_PATTERN_CHARACTERS_MAX} characters"
    if not text.isprintable():
        return "it has a line break or an invisible character; give each pattern separately"
    for mistake, why in _MISTAKES.items():
        if re.search(mistake, text):
            return why
    if any(is_malformed(part.encode()) for part in text.split("/")):
        return "a bracket is not closed, or a backslash ends a name"
    return ""


def _opens_nothing(patterns: Sequence[str], count: int) -> bool:
    """Returns whether the negated pattern number `count` (from 1) seems to have no effect: an
    example path that it matches stays protected.
    """
    text = patterns[count - 1].removeprefix("!")
    if "[" in text or "\\" in text:  # an example would take a parser
        return False

    is_for_folders = text.endswith("/")
    if is_for_folders and any(later.startswith("!") for later in patterns[count:]):
        return False  # it may make way for those

    example = re.sub(r"\*+|\?", _FILLER, text.removeprefix("/")) + _FILLER * is_for_folders
    lists = patterns[:count], patterns
    return all(FilePatterns(some).protects(example.encode()) for some in lists)
