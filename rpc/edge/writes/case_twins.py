"""Finds the new branches and tags that would take a protected ref's place in a clone.

A clone stores refs as files. macOS and Windows ignore the case of their names, and macOS also their
Unicode normalization. So `Main` is a *twin* of `main`: a fetch writes both to one file. A twin is
refused only if it escapes a rule that protects the other ref.

The search follows a name letter by letter, and keeps the spellings with which some ref begins. So
its cost grows with the name, and not with the number of refs.
"""

from __future__ import annotations

import bisect
import functools
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from quorepo.rpc.edge.access.ref_rules import RefRule
from quorepo.rpc.edge.writes.ambiguous_names import rivals
from quorepo.storage.history.letter_case import characters
from quorepo.storage.verify.fsck_names import HFS_IGNORED

_KIND: Final = re.compile(rb"refs/(?:heads|tags)/")
_SPELLINGS_MAX: Final = 64  # of one prefix; a million random names have far fewer
_STEPS_MAX: Final = 3_000_000  # some seconds; 10,000 new names of 60 letters take about half
_LOOKUP_STEPS: Final = 20


class _Rival(NamedTuple):
    """A ref that a new name would overwrite, block or appear as."""

    name: bytes
    is_same_name: bool  # else only a folder of either is a twin


class SearchTooLarge(Exception):
    """Raised when the names are so many, so long or so alike that the search gives up."""


class CaseTwins:
    """Searches one repository for the twins of new names."""

    def __init__(
        self,
        first_ref: Callable[[bytes], bytes | None],
        coming: Iterable[bytes],
        head: bytes,
        rules: Sequence[RefRule],
    ) -> None:
        """`first_ref` returns the first stored name with a prefix. The `coming` names count too.
        All `rules` protect refs."""
        self._first_ref = first_ref
        self._stored: dict[bytes, bytes | None] = {}  # its results
        self._coming = sorted(coming)
        self._head = head
        self._rules = rules
        self._starts: tuple[bytes, ...] = ()  # of the refs whose rules the current name escapes
        self._steps = 0

    def escaped(
        self, name: bytes, is_visible: Callable[[bytes], bool]
    ) -> tuple[bytes, RefRule] | None:
        """Returns a twin of `name`, and a rule that protects only that twin.

        Raises SearchTooLarge.
        """
        others = [rule for rule in self._rules if not rule.matches(name)]
        if not (others and (kind := _KIND.match(name))):  # a clone fetches no other refs
            return None
        self._starts = tuple(start for rule in others for start in rule.starts)

        for rival in (*self._twins(name), *self._of_same_short_name(kind[0], name)):
            for rule in others:
                # A token's limit matches all other refs. One `Agent/x` must not bar all `agent/*`.
                applies = rival.is_same_name or not rule.is_inverted
                if applies and rule.matches(rival.name) and is_visible(rival.name):
                    return rival.name, rule
        return None

    def _of_same_short_name(self, kind: bytes, name: bytes) -> Iterator[_Rival]:
        """Yields the refs that `name` would hide, as the tag `Origin/Main` hides a branch."""
        lowered = name.lower()
        if lowered.removeprefix(kind) in (b"head", b"origin/head"):
            yield _Rival(self._head, is_same_name=True)

        exact = {other for other, _ in rivals(name)}  # `ambiguous_names.py` has decided on these
        for other, _ in rivals(lowered):
            twins = self._twins(other) if _KIND.match(other) else ()
            yield from (one for one in twins if one.is_same_name and one.name not in exact)

    def _twins(self, name: bytes) -> Iterator[_Rival]:
        """Yields the refs that share a file or folder with a branch or tag, and that ref itself."""
        _, kind, *parts = name.split(b"/")
        spellings = [b"refs/%s/" % kind]
        for count, part in enumerate(parts, 1):
            spellings = self._extended(spellings, part)
            rest = b"".join(b"/" + one for one in parts[count:]) if spellings else b""
            for spelling in spellings:
                if spelling + rest != name:
                    yield from self._at(spelling, rest)
                elif not rest and name in self._firsts(name):
                    yield _Rival(name, is_same_name=True)
            spellings = self._extended(spellings, b"/")

    def _at(self, spelling: bytes, rest: bytes) -> Iterator[_Rival]:
        """Yields the rivals at a twin of a name, or of its folder that `rest` follows."""
        if spelling in self._firsts(spelling):
            yield _Rival(spelling, is_same_name=not rest)

        below = self._firsts(spelling, b"/")
        if below and rest:
            yield _Rival(spelling + rest, spelling + rest in self._firsts(spelling, rest))
        elif below:
            yield from (_Rival(name, is_same_name=False) for name in below)

    def _extended(self, spellings: list[bytes], text: bytes) -> list[bytes]:
        """Returns the spellings, each followed by some spelling of `text`, that refs begin with.
        It leaves out those that no protected ref can begin with."""
        for letter in _letters(text) if spellings else ():
            spellings = [
                start + end
                for start in spellings
                for end in _spellings_of(letter)
                if self._may_be_protected(start + end) and self._firsts(start, end)
            ]
            if len(spellings) > _SPELLINGS_MAX or self._steps > _STEPS_MAX:
                raise SearchTooLarge
        return spellings

    def _may_be_protected(self, prefix: bytes) -> bool:
        return prefix.startswith(self._starts) or any(s.startswith(prefix) for s in self._starts)

    def _firsts(self, start: bytes, end: bytes = b"") -> list[bytes]:
        """Returns the first coming and the first stored name that begin with a spelling that was
        found, and then `end`."""
        self._steps += 1
        prefix = start + end
        place = bisect.bisect_left(self._coming, prefix)
        found = [one for one in self._coming[place : place + 1] if one.startswith(prefix)]

        # If any stored name begins with `start`, the step before has found one.
        may_be_stored = self._stored.get(start) or _KIND.fullmatch(start)
        if may_be_stored and (stored := self._first_stored(prefix)):
            found.append(stored)
        return found

    def _first_stored(self, prefix: bytes) -> bytes | None:
        if prefix not in self._stored:
            self._steps += _LOOKUP_STEPS
            self._stored[prefix] = self._first_ref(prefix)
        return self._stored[prefix]


def _letters(text: bytes) -> list[str]:
    """Splits a name into characters, each with its combining marks."""
    letters: list[str] = []
    for character in unicodedata.normalize("NFC", HFS_IGNORED.sub("", characters(text))):
        if letters and unicodedata.combining(character):
            letters[-1] += character
        else:
            letters.append(character)
    return letters


@functools.lru_cache(maxsize=4096)
def _spellings_of(letter: str) -> list[bytes]:
    folded = letter.casefold()
    cases = {letter, letter.lower(), letter.upper(), folded, folded.upper()}
    cases.add(folded.replace("\N{GREEK SMALL LETTER SIGMA}", "\N{GREEK SMALL LETTER FINAL SIGMA}"))
    forms = {unicodedata.normalize(form, one) for one in cases for form in ("NFC", "NFD")}
    return sorted(one.encode("utf-8", "surrogateescape") for one in cases | forms)
