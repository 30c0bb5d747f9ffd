"""Finds a text without regard to case, as git does in a UTF-8 locale.

Each character equals its other cases one for one (Unicode's simple case folding): `ς` finds `Σ`,
but `ß` does not find `ss`. A byte that is no part of a UTF-8 character equals only itself.
"""

import functools


def characters(text: bytes) -> str:
    """Decodes any bytes as UTF-8; each invalid byte becomes a lone surrogate."""
    return text.decode("utf-8", "surrogateescape")


def byte_count(text: str) -> int:
    """Returns the length of the bytes from which `characters` decoded this text."""
    return len(text.encode("utf-8", "surrogateescape"))


def find_in_any_case(wanted: bytes, text: bytes) -> int:
    """Returns the byte offset of `wanted` in `text`, ignoring case; -1 if it is not found."""
    if wanted.isascii():
        return text.lower().find(wanted.lower())
    decoded = characters(text)
    place = _folded(decoded).find(_folded(characters(wanted)))
    if place < 0:
        return text.lower().find(wanted.lower())  # `wanted` may be a part of a character
    return byte_count(decoded[:place])


def _folded(text: str) -> str:
    folded = text.casefold()
    if len(folded) == len(text):
        return folded
    return text.translate({ord(one): _folded_alone(one) for one in set(text)})


@functools.lru_cache(maxsize=4096)
def _folded_alone(character: str) -> str:
    cases = character.casefold(), character.lower(), character
    return next(case for case in cases if len(case) == 1)
