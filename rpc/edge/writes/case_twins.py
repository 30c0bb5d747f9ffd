"""Finds the refs that collide with a new ref on a case-insensitive file system.

A clone stores refs as files. macOS and Windows ignore the case of their names, and macOS also their
Unicode normalization. So `Main` is a *twin* of `main`: a fetch writes both to one file. A twin is
refused only if it escapes a rule that protects the other ref. `portable_names.py` warns of others.

The search follows a name letter by letter, and keeps the spellings with which some ref begins. So
its cost grows with the name, and not with the number of refs.
"""

import bisect
import collections
import functools
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from quorepo.rpc.edge.access.ref_rules import RefRule
from quorepo.rpc.edge.writes.ambiguous_names import rivals
from quorepo.storage.operations.portability import folded
from quorepo.storage.verify.fsck_names import HFS_IGNORED

Starts = tuple[bytes, ...]  # a search finds only the refs with one of these prefixes

STEPS_MAX: Final = 3_000_000  # some seconds; 10,000 new names of 60 letters take about half
_KIND: Final = re.compile(rb"refs/(?:heads|tags)/")
_SPELLINGS_MAX: Final = 64  # of one prefix; a million random names have far fewer
_LOOKUP_STEPS: Final = 20
_FOLDED_LENGTH_MAX: Final = 4  # of one character
_CASED_END: Final = 0x1F000  # no later character has a case


class _Rival(NamedTuple):
    """A ref that a new name would overwrite, block or appear as."""

    name: bytes
    is_same_name: bool  # else only a folder of either is a twin


class SearchTooLarge(Exception):
    """Raised when the search for colliding ref names exceeds its limit of steps."""


class CaseCollisions:
    """Checks whether a new ref differs from a protected ref only in case or Unicode
    normalization.
    """

    def __init__(
        self,
        first_ref: Callable[[bytes], bytes | None],
        coming: Iterable[bytes],
        head: bytes,
        rules: Sequence[RefRule],
    ) -> None:
        """`first_ref` and `coming` are for `CaseVariantSearch`. All `rules` protect refs."""
        self._search = CaseVariantSearch(first_ref, coming)
        self._head = head
        self._rules = rules

    def protected_collision(
        self, name: bytes, is_visible: Callable[[bytes], bool]
    ) -> tuple[bytes, RefRule] | None:
        """Returns a ref that collides with `name` on a case-insensitive file system, and a rule
        that protects that ref but not `name`; None if there is none.

        Raises SearchTooLarge.
        """
        others = [rule for rule in self._rules if not rule.matches(name)]
        if not (others and (kind := _KIND.match(name))):  # a clone fetches no other refs
            return None
        starts = tuple(start for rule in others for start in rule.starts)

        for rival in (*self._twins(name, starts), *self._of_same_short_name(kind[0], name, starts)):
            for rule in others:
                # A token's limit matches all other refs. One `Agent/x` must not bar all `agent/*`.
                applies = rival.is_same_name or not rule.is_inverted
                if applies and rule.matches(rival.name) and is_visible(rival.name):
                    return rival.name, rule
        return None

    def _of_same_short_name(self, kind: bytes, name: bytes, starts: Starts) -> Iterator[_Rival]:
        """Yields the refs that `name` would hide, as the tag `Origin/Main` hides a branch."""
        lowered = name.lower()
        if lowered.removeprefix(kind) in (b"head", b"origin/head"):
            yield _Rival(self._head, is_same_name=True)

        exact = {other for other, _ in rivals(name)}  # `ambiguous_names.py` has decided on these
        for other, _ in rivals(lowered):
            twins = self._twins(other, starts) if _KIND.match(other) else ()
            yield from (one for one in twins if one.is_same_name and one.name not in exact)

    def _twins(self, name: bytes, starts: Starts) -> Iterator[_Rival]:
        """Yields the refs that share a file or folder with a branch or tag, and that ref itself."""
        for spelling, rest in self._search.spellings(name, starts):
            if spelling + rest != name:
                yield from self._at(spelling, rest)
            elif not rest and name in self._search.first_with_prefix(name):
                yield _Rival(name, is_same_name=True)

    def _at(self, spelling: bytes, rest: bytes) -> Iterator[_Rival]:
        """Yields the rivals at a twin of a name, or of its folder that `rest` follows."""
        first_with_prefix = self._search.first_with_prefix
        if spelling in first_with_prefix(spelling):
            yield _Rival(spelling, is_same_name=not rest)

        below = first_with_prefix(spelling, b"/")
        if below and rest:
            yield _Rival(spelling + rest, spelling + rest in first_with_prefix(spelling, rest))
        elif below:
            yield from (_Rival(name, is_same_name=False) for name in below)


class CaseVariantSearch:
    """Searches a repository for refs that differ from a name only in case or Unicode normalization.

    Its methods raise SearchTooLarge.
    """

    def __init__(
        self,
        first_ref: Callable[[bytes], bytes | None],
        coming: Iterable[bytes] = (),
        steps_max: int = STEPS_MAX,
    ) -> None:
        """`first_ref` returns the first stored name with a prefix. The `coming` names count too."""
        self._first_ref = first_ref
        self._stored: dict[bytes, bytes | None] = {}  # by prefix, the first name
        self._coming = sorted(coming)
        self._steps_left = steps_max

    def case_variants(self, name: bytes) -> Iterator[bytes]:
        """Yields refs that collide with the branch or tag `name` on a case-insensitive file system,
        one for each other spelling of the name or of one of its folders.
        """
        for spelling, rest in self.spellings(name, (b"",)):
            if spelling + rest != name:
                yield from (one for one in self.first_with_prefix(spelling) if one == spelling)
                yield from self.first_with_prefix(spelling, b"/")

    def spellings(self, name: bytes, starts: Starts) -> Iterator[tuple[bytes, bytes]]:
        """Yields the case variants that refs use for each leading part of a ref name, such as
        `refs/heads/Fix` for `refs/heads/fix/a`, and for the whole name.

        Each comes with the rest of `name`.
        """
        _, kind, *parts = name.split(b"/")
        spellings = [b"refs/%s/" % kind]
        for count, part in enumerate(parts, 1):
            if not (spellings := self._extended(spellings, part, starts)):
                return
            rest = b"".join(b"/" + one for one in parts[count:])
            yield from ((spelling, rest) for spelling in spellings)
            spellings = self._extended(spellings, b"/", starts) if rest else []

    def first_with_prefix(self, start: bytes, end: bytes = b"") -> list[bytes]:
        """Returns up to two ref names that begin with `start + end`: the first among the refs being
        created, and the first among the stored refs.
        """
        self._steps_left -= 1
        prefix = start + end
        place = bisect.bisect_left(self._coming, prefix)
        found = [one for one in self._coming[place : place + 1] if one.startswith(prefix)]
        if stored := self._first_stored(start, prefix):
            found.append(stored)
        return found

    def _extended(self, spellings: list[bytes], text: bytes, starts: Starts) -> list[bytes]:
        """Returns the spellings, each followed by some spelling of `text`, that refs begin with."""
        letters = folded(text)
        # By the number of letters that they cover. One character can cover several, as ß does.
        found = {0: set(spellings)}
        for place in range(len(letters)):
            here = found.pop(place, set())
            if len(here) > _SPELLINGS_MAX or self._steps_left < 0:
                raise SearchTooLarge
            if not (here or found):
                return []

            for length, end in _next_characters(letters[place : place + _FOLDED_LENGTH_MAX]):
                for start in here:
                    if _may_lead_to(start + end, starts) and self.first_with_prefix(start, end):
                        found.setdefault(place + length, set()).add(start + end)
        return sorted(found.get(len(letters), ()))

    def _first_stored(self, start: bytes, prefix: bytes) -> bytes | None:
        """Returns the first stored name with `prefix`, which begins with `start`."""
        if prefix in self._stored:
            return self._stored[prefix]

        # The first name with `start` usually decides, because capitals sort before small letters.
        first = self._stored[start] if start in self._stored else self._look_up(start)
        if first is not None and first < prefix:
            return self._look_up(prefix)
        if first is None or not first.startswith(prefix):
            first = None
        self._stored[prefix] = first
        return first

    def _look_up(self, prefix: bytes) -> bytes | None:
        self._steps_left -= _LOOKUP_STEPS
        self._stored[prefix] = self._first_ref(prefix)
        return self._stored[prefix]


def _may_lead_to(prefix: bytes, starts: Starts) -> bool:
    return prefix.startswith(starts) or any(start.startswith(prefix) for start in starts)


@functools.lru_cache(maxsize=4096)
def _next_characters(letters: str) -> list[tuple[int, bytes]]:
    """Returns the characters that fold to a start of `letters`, each with that start's length."""
    found = {(1, "")} if HFS_IGNORED.match(letters) else set()
    for length in range(1, len(letters) + 1):
        start = letters[:length]
        found.update((length, one) for one in _unfolded().get(start, ()))
        if len(composed := unicodedata.normalize("NFC", start)) == 1:
            found.add((length, composed))
    found.add((1, letters[0]))
    return [(length, one.encode("utf-8", "surrogateescape")) for length, one in found]


@functools.cache
def _unfolded() -> dict[str, list[str]]:
    """Returns the inverse of `folded`, for the characters that composing does not bring back."""
    table = collections.defaultdict(list)
    for one in map(chr, range(_CASED_END)):
        if one.casefold() != one or not unicodedata.is_normalized("NFC", one):
            table[folded(one.encode())].append(one)
    return table
