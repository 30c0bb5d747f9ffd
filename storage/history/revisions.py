"""Resolves a git revision: a ref or an object id, and suffixes such as `~2`.

    NAME        HEAD, a full ref name, or one found as refs/NAME, refs/tags/NAME, refs/heads/NAME
    HEX         an object id, abbreviated to no less than four digits
    ~N  ^N      the Nth generation of first parents; the Nth parent, ^0 the commit itself
    ^{TYPE}     what it leads to of that type: commit, tree, blob, tag, object; ^{}: no tag

Owns that grammar. Source: gitrevisions(7). As with git, a whole id is that object, whatever refs
are called, and a ref goes before an abbreviated id.
"""

import re
from binascii import unhexlify
from collections.abc import Callable

from quorepo.storage.errors import InvalidArgument, NotFound
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.packfile import BLOB, COMMIT, TAG, TREE, TYPE_NAMES

REVISION_BYTES_MAX = 4096
_ABBREVIATION_MIN = 4
_CANDIDATES_SHOWN_MAX = 16
_CHECKED_MAX = 256  # of one pack; four digits leave so many of 16 million objects
# All objects that begin with so many digits are checked. With more digits, the time of the check
# would reveal the id of an unreached object, digit by digit.
_CHECKED_DIGITS_MAX = 8
_TAG_CHAIN_MAX = 64
_GENERATIONS_MAX = 10_000
_STEPS = re.compile(rb"[~^]")
_STEP = re.compile(rb"~(\d{0,9})|\^\{([a-z]*)\}|\^(\d{0,9})")
_HEX = re.compile(rb"[0-9a-fA-F]+")
_TYPES = {b"commit": COMMIT, b"tree": TREE, b"blob": BLOB, b"tag": TAG}

Lookup = Callable[[bytes], bytes | None]


class AmbiguousObject(InvalidArgument):
    """Raised when an abbreviated id matches several objects."""

    reason = "AMBIGUOUS_OBJECT_ID"

    def __init__(self, prefix: str, candidates: list[str]) -> None:
        super().__init__(
            f"object id {prefix!r} is ambiguous, {len(candidates)} objects or more begin with it",
            next_step="give more of its digits",
        )
        self.prefix = prefix
        self.candidates = candidates


def resolve(history: History, text: bytes, lookup: Lookup, *, may_abbreviate: bool = True) -> bytes:
    """Resolves a git revision such as `main~2` to a raw object id. `lookup` gives the value of
    `HEAD` or of a full ref name, None when there is no such ref. `may_abbreviate`: the first digits
    of an id name its object.

    Raises:
        InvalidArgument: empty, too long, not of this grammar, or a step that leads nowhere.
        AmbiguousObject
        NotFound: nothing has that name.
    """
    if not text or len(text) > REVISION_BYTES_MAX:
        raise InvalidArgument(f"a revision must have 1 to {REVISION_BYTES_MAX} bytes")
    steps = _STEPS.search(text)
    end = len(text) if steps is None else steps.start()
    return apply_suffixes(history, _named(history, text[:end], lookup, may_abbreviate), text, end)


def apply_suffixes(history: History, oid: bytes, text: bytes, end: int) -> bytes:
    """Applies the revision suffixes in `text[end:]`, such as `~2` or `^{tree}`, to an object.
    Raises InvalidArgument, NotFound.
    """
    while end < len(text):
        step = _STEP.match(text, end)
        if step is None:
            raise InvalidArgument(
                f"revision {shown(text)} ends in {shown(text[end:])}, which is not a valid suffix",
                next_step="use ~N, ^N, ^{commit}, ^{tree}, ^{blob}, ^{tag} or ^{}",
            )
        oid = _after_step(history, oid, step, text)
        end = step.end()
    return oid


def peel(history: History, oid: bytes, kind: int | None = None) -> tuple[bytes, int]:
    """Peels tags until it reaches an object that is not a tag, or one of the type `kind`; a commit
    peels to its tree.

    Returns the object and its type.

    Raises:
        InvalidArgument: it leads to something else.
        NotFound
    """
    for _ in range(_TAG_CHAIN_MAX):
        found = history.objects.object_type(oid)
        if found == kind or (kind is None and found != TAG):
            return oid, found
        if found == COMMIT and kind == TREE:
            return history.root_of(oid, found)[1], TREE
        if found != TAG:
            assert kind is not None
            raise history.wrong_kind(oid, found, kind)
        oid = history.reader.tag_target(oid)
    raise InvalidArgument(f"more than {_TAG_CHAIN_MAX} tags lead to each other at {oid.hex()}")


def _named(history: History, name: bytes, lookup: Lookup, may_abbreviate: bool) -> bytes:
    width = 2 * history.hash_bytes
    if len(name) == width and _HEX.fullmatch(name):
        oid = unhexlify(name)
        history.need(oid)
        return oid
    for candidate in (name, b"refs/" + name, b"refs/tags/" + name, b"refs/heads/" + name):
        if candidate == b"HEAD" or candidate.startswith(b"refs/"):
            found = lookup(candidate)
            if found is not None:
                return found
    if name == b"HEAD":
        raise NotFound("'HEAD' points to a branch that does not exist yet")
    if may_abbreviate and _ABBREVIATION_MIN <= len(name) < width and _HEX.fullmatch(name):
        digits = name.decode("ascii").lower()
        oids = _beginning_with(history, digits)
        if len(oids) > 1:
            raise AmbiguousObject(digits, [oid.hex() for oid in oids])
        if oids:
            return oids[0]
    raise NotFound(f"{shown(name)} is no ref and no object", missing="revision")


def candidates(history: History, digits: str) -> set[bytes]:
    """Returns the stored objects that may match the abbreviated id `digits`, so that the caller can
    first check which of them the client may see. Compare the digits only after the check.
    """
    if len(digits) == 2 * history.hash_bytes:
        return _stored(history, digits, 1)
    return _stored(history, digits[:_CHECKED_DIGITS_MAX], _CHECKED_MAX)


def _stored(history: History, digits: str, at_most: int) -> set[bytes]:
    packs = history.objects.packs
    return {oid for pack in packs for oid in pack.oids_beginning_with(digits, at_most)}


def _beginning_with(history: History, digits: str) -> list[bytes]:
    """Returns the first few ids that begin with these digits, sorted. In a fork, it returns only
    objects that its refs reach or once reached.
    """
    if history.reached is None:
        found = _stored(history, digits, _CANDIDATES_SHOWN_MAX)
    else:
        found = history.reached(candidates(history, digits))
    return sorted(oid for oid in found if oid.hex().startswith(digits))[:_CANDIDATES_SHOWN_MAX]


def _after_step(history: History, oid: bytes, step: re.Match[bytes], text: bytes) -> bytes:
    generations, type_name, number = step.groups()
    if type_name is not None:
        if type_name == b"object":
            return oid
        kind = _TYPES.get(type_name) if type_name else None
        if type_name and kind is None:
            raise InvalidArgument(
                f"revision {shown(text)}: {shown(type_name)} is not an object type"
            )
        return peel(history, oid, kind)[0]
    oid, _ = peel(history, oid, COMMIT)
    if generations is not None:
        count = int(generations or b"1")
        if count > _GENERATIONS_MAX:
            raise InvalidArgument(f"revision {shown(text)}: at most ~{_GENERATIONS_MAX} is allowed")
        for _ in range(count):
            history.spend()
            oid = _parent(history, oid, 1, text)
        return oid
    nth = int(number or b"1")
    return _parent(history, oid, nth, text) if nth else oid


def _parent(history: History, oid: bytes, nth: int, text: bytes) -> bytes:
    parents = history.parents_of(oid)
    if nth > len(parents):
        raise NotFound(
            f"revision {shown(text)}: {TYPE_NAMES[COMMIT].decode()} {oid.hex()} has "
            f"{len(parents)} parents"
        )
    return parents[nth - 1]


def shown(name: bytes) -> str:
    """Quotes a name for an error message."""
    return repr(name[:200].decode("utf-8", "backslashreplace"))
