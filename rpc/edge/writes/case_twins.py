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
from quorepo.storage.history.letter_case import characters
from quorepo.storage.verify.fsck_names import HFS_IGNORED

_KIND: Final = re.compile(rb"refs/(heads|tags)/")
_SPELLINGS_MAX: Final = 64  # of one prefix; a million random names have far fewer
_STEPS_MAX: Final = 3_000_000  # some seconds; 10,000 new names of 60 letters take under half
_LOOKUP_STEPS: Final = 20


class _Rival(NamedTuple):
    """A ref that a new name would overwrite, block or appear as."""

    name: bytes
    is_same_name: bool  # else only a folder of either is a twin


class SearchTooLarge(Exception):
    """Raised when the names are so many, so long or so alike that the search gives up."""


class CaseTwins:
    """Searches one repository for the twins of new names."""

    def __init__(self, first_ref: Callable[[bytes], bytes | None], coming: Iterable[bytes]) -> None:
        """`first_ref` returns the first stored name with a prefix. The `coming` names count too."""
        self._first_ref = first_ref
        self._stored: dict[bytes, bytes | None] = {}  # its results
        self._coming = sorted(coming)
        self._steps = 0

    def escaped(
        self, name: bytes, rules: Sequence[RefRule], is_visible: Callable[[bytes], bool]
    ) -> tuple[bytes, RefRule] | None:
        """Returns a twin of `name`, and one of `rules` that protects only that twin.

        Raises SearchTooLarge.
        """
        if not (others := [rule for rule in rules if not rule.matches(name)]):
            return None

        for rival in self._rivals(name):
            for rule in others:
                # A token's limit matches all other refs. One `Agent/x` must not bar all `agent/*`.
                applies = rival.is_same_name or not rule.is_inverted
                if applies and rule.matches(rival.name) and is_visible(rival.name):
                    return rival.name, rule
        return None

    def _rivals(self, name: bytes) -> Iterator[_Rival]:
        if not (kind := _KIND.match(name)):  # a clone fetches no others
            return

        own, spellings = kind[0], [kind[0]]
        for part in name[kind.end() :].split(b"/"):
            own += part
            spellings = self._extended(spellings, part)
            for spelling in spellings:
                if spelling != own:
                    yield from self._at(spelling, name[len(own) :])

            own += b"/"
            spellings = self._extended(spellings, b"/")

    def _at(self, spelling: bytes, rest: bytes) -> Iterator[_Rival]:
        """Yields the rivals at a twin of a name, or of its folder that `rest` follows."""
        if self._first(spelling) == spelling:
            yield _Rival(spelling, is_same_name=not rest)
        if below := self._first(spelling, b"/"):
            name = spelling + rest if rest else below
            yield _Rival(name, is_same_name=bool(rest) and self._first(spelling, rest) == name)

    def _extended(self, spellings: list[bytes], text: bytes) -> list[bytes]:
        """Returns the spellings, each followed by some spelling of `text`, that refs begin with."""
        for letter in _letters(text):
            ends = _spellings_of(letter)
            spellings = [
                start + end for start in spellings for end in ends if self._first(start, end)
            ]
            if len(spellings) > _SPELLINGS_MAX or self._steps > _STEPS_MAX:
                raise SearchTooLarge
        return spellings

    def _first(self, start: bytes, end: bytes = b"") -> bytes | None:
        """Returns the first name that begins with a spelling that was found, and then `end`."""
        self._steps += 1
        prefix = start + end
        place = bisect.bisect_left(self._coming, prefix)
        found = [one for one in self._coming[place : place + 1] if one.startswith(prefix)]

        # If any stored name begins with `start`, the step before has found one.
        may_be_stored = self._stored.get(start) or _KIND.fullmatch(start)
        if may_be_stored and (stored := self._first_stored(prefix)):
            found.append(stored)
        return min(found, default=None)

    def _first_stored(self, prefix: bytes) -> bytes | None:
        if prefix not in self._stored:
            self._steps += _LOOKUP_STEPS
            self._stored[prefix] = self._first_ref(prefix)
        return self._stored[prefix]


def _letters(text: bytes) -> list[str]:
    """Splits a name into characters, each with its combining marks."""
    letters: list[str] = []
    for character in HFS_IGNORED.sub("", characters(text)):
        if letters and unicodedata.combining(character):
            letters[-1] += character
        else:
            letters.append(character)
    return letters


@functools.lru_cache(maxsize=4096)
def _spellings_of(letter: str) -> list[bytes]:
    folded = letter.casefold()
    cases = {letter, letter.lower(), letter.upper(), folded, folded.upper()}
    forms = {unicodedata.normalize(form, one) for one in cases for form in ("NFC", "NFD")}
    return sorted(one.encode("utf-8", "surrogateescape") for one in cases | forms)
