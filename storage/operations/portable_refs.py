"""Warns of branch and tag names that break fetches on macOS or Windows. It does no I/O.

A clone stores refs as files, so the rules for paths apply (`portability.py`). It has one folder for
branches and one for tags, and fetches no other refs.
"""

import functools
from collections.abc import Iterable, Iterator

from quorepo.storage.history.text.letter_case import characters
from quorepo.storage.operations.portability import NOT_UTF8, fault_on_windows, folded

FETCHED = (b"refs/heads/", b"refs/tags/")

_DEPTH_MAX = 10  # of the folders that are compared; a name can have hundreds
_NAMED_MAX = 3
_NAME_CHARACTERS_MAX = 100  # the warning must fit into the trailers of a call


def unportable_warning(names: Iterable[bytes], others: Iterable[bytes] = ()) -> str:
    """Returns one warning in ASCII about the refs `names`; empty if all are portable.

    It also compares them with the repository's `others`, but reports no fault of only those.
    """
    new = {name for name in names if name.startswith(FETCHED)}
    old = [name for name in others if name.startswith(FETCHED) and name not in new]
    faults = list(_faults(sorted(new), old))
    if not faults:
        return ""

    named = ", ".join(f"{_shown(name)} ({why})" for name, why in faults[:_NAMED_MAX])
    more = f", and {len(faults) - _NAMED_MAX} more" if faults[_NAMED_MAX:] else ""
    return f"fetches on macOS or Windows can fail or mix up refs: {named}{more}; rename such refs"


def _faults(new: list[bytes], old: list[bytes]) -> Iterator[tuple[bytes, str]]:
    """Yields each new ref that has a fault, with the reason. Of two twins it yields the later."""
    taken = _Paths()
    for name in old:
        taken.add(name)

    for name in new:
        if twin := taken.twin_of(name):
            yield name, f"it differs from {_shown(twin)} in case or Unicode normalization"
        elif why := next(filter(None, map(_fault_of_part, name.split(b"/"))), ""):
            yield name, why
        taken.add(name)


class _Paths:
    """The files and folders of refs, as a file system that ignores case would hold them."""

    def __init__(self) -> None:
        self._refs: dict[bytes, bytes] = {}  # by path, the first ref at or below it
        self._spellings: dict[str, list[bytes]] = {}  # by folded path

    def add(self, name: bytes) -> None:
        """Adds a ref and its folders."""
        path = name
        while path and path not in self._refs:
            self._refs[path] = name
            self._spellings.setdefault(folded(path), []).append(path)
            path = _folder_of(path)

    def twin_of(self, name: bytes) -> bytes:
        """Returns a ref that has another spelling of this name or of one of its folders, or b""."""
        path = name
        while path.startswith(FETCHED):
            for spelling in self._spellings.get(folded(path), ()):
                if spelling != path:
                    return self._refs[spelling]
            path = _folder_of(path)
        return b""


def _folder_of(path: bytes) -> bytes:
    """Returns the deepest compared folder above a path."""
    return b"/".join(path.split(b"/", _DEPTH_MAX)[:-1])


@functools.lru_cache(maxsize=256)
def _fault_of_part(part: bytes) -> str:
    """Returns why a part between two slashes cannot be a file or folder; empty if it can."""
    if why := fault_on_windows(part):
        return f"Windows refuses {_shown(part)}: {why}"
    if NOT_UTF8.search(characters(part)):
        return "macOS refuses a name that is not valid UTF-8"
    return ""


def _shown(name: bytes) -> str:
    """Quotes a name in ASCII, which also shows how its accents are encoded."""
    text = ascii(characters(name))
    half = _NAME_CHARACTERS_MAX // 2  # long names often differ only at the end
    return text if len(text) <= 2 * half else f"{text[:half]}...{text[-half:]}"
