"""Validates and normalizes the paths of repositories.

Owns the rules; a path is a name in the directory, never a path on disk. Knows nothing of owners.
"""

import functools
import shlex
import unicodedata

from quorepo.storage.errors import InvalidArgument

PATH_BYTES_MAX = 1024
COMPONENT_BYTES_MAX = 255
AT = ".git/at/"  # between a path and a moment; see moments.py

# Controls, and the separators that break a line in logs and terminals.
_REFUSED_CATEGORIES = frozenset({"Cc", "Zl", "Zp"})
_BLANKS = "\u00a0\u2007\u202f\u115f\u1160\u2800\u3164\uffa0"  # no-break spaces and fillers
# Joiners and variation selectors are part of the spelling in Persian, Indic scripts and emoji.
_JOINERS = "\u034f\u200c\u200d" + "".join(map(chr, range(0xFE00, 0xFE10)))


@functools.lru_cache(maxsize=4096)  # every request names one; nearly always the same few
def normalize_path(path: str) -> str:
    """Returns the normal form of a repository path, such as "team/app" of "/team/app.git".

    Leading and trailing slashes and one trailing ".git" are dropped. Applying it twice changes
    nothing. Raises InvalidArgument when a name is empty, "." or "..", ends in ".git"
    or ".lock", holds a control character, a backslash or something that is not UTF-8, or is too
    long.
    """
    if AT in path:
        raise InvalidArgument(
            f"{path[:200]!a} names a past moment, which is read-only and has only refs and their "
            "contents",
            next_step="to work on that state, clone it with git; the path without the moment "
            "means the live repository",
        )
    name = path.strip("/").removesuffix(".git")
    try:
        encoded = name.encode("utf-8")
    except UnicodeEncodeError:
        raise InvalidArgument("repository path is not UTF-8") from None
    if not encoded:
        raise InvalidArgument(f"repository path {path[:80]!r} is empty")
    if len(encoded) > PATH_BYTES_MAX:
        raise InvalidArgument(
            f"repository path has {len(encoded)} bytes; at most {PATH_BYTES_MAX} are allowed"
        )
    for component in name.split("/"):
        reason = _refusal(component)
        if reason:
            raise InvalidArgument(f"repository path {path!r} {reason}")
    return name


def names_a_folder(path: str) -> bool:
    """Returns whether permissions and rules treat a path as a folder of repositories: true for
    `team/`, false for `team/app.git/`.
    """
    return path.endswith("/") and not path.rstrip("/").endswith(".git")


def slash_warnings(new_path: str) -> list[str]:
    """Returns a warning if a new repository's path ends in a slash, and so looks like a folder.
    Raises InvalidArgument.
    """
    if not names_a_folder(new_path):
        return []
    path = normalize_path(new_path)
    return [f"the trailing slash is ignored, so {path!a} is the repository, and not its folder"]


def _refusal(component: str) -> str:
    """Why this part of a path is refused; empty when it is fine."""
    if not component:
        return "has an empty component"
    if component in (".", ".."):
        return f"has the component {component!r}"
    if component.endswith((".git", ".lock")):
        return f"has the component {component!r}, which ends in '.git' or '.lock'"
    if "\\" in component:
        return "holds a backslash"
    if any(unicodedata.category(character) in _REFUSED_CATEGORIES for character in component):
        return "holds a control character"
    if len(component.encode()) > COMPONENT_BYTES_MAX:
        return f"has a component of more than {COMPONENT_BYTES_MAX} bytes"
    return ""


def describe_invisible(component: str) -> str:
    """Describes an invisible character or a leading or trailing space in a path component; returns
    "" if there is none.
    """
    if component != component.strip():
        return "a space at the start or end of a component"
    for before, character in zip(f"/{component}", component, strict=False):
        if character in _JOINERS and not before.isascii():
            continue
        if character in _BLANKS + _JOINERS or unicodedata.category(character) == "Cf":
            return f"the invisible character U+{ord(character):04X}"
    return ""


def last_argument(path: str) -> str:
    """Shell-quotes a path for use as the last argument of a suggested command, after `--` if it
    starts with a dash. It never reads as an option.
    """
    return ("-- " if path.startswith("-") else "") + shlex.quote(path)
