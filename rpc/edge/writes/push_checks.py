"""Checks ref updates before the pack is read, and explains each refusal of a ref.

Pure: commands and one view of the refs go in, reasons come out. Apply checks all of it again in
log order; a reason given here is certain because the view was linearizable as the push began.
"""

import bisect
import collections
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from itertools import takewhile

from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.edge.request.record import RefChange
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.git.protocol.ref_table import RefMap
from quorepo.storage.git.protocol.refnames import (
    check_clonable_name,
    check_new_name,
    check_ref_name,
)
from quorepo.storage.limits import StorageLimits, exceeded_by_name
from quorepo.storage.objectformat import ObjectFormat

ATOMIC_FAILURE = "atomic push failure"  # git's words, receive-pack.c execute_commands_atomic()
HIDDEN_REF = "deny updating a hidden ref"  # git's words, reject_updates_to_hidden()
DELETE_CURRENT = "deletion of the current branch prohibited"  # git's words, update()


def early_refusals(
    changes: Sequence[RefChange],
    refs: Mapping[bytes, bytes],
    head: bytes | None,
    object_format: ObjectFormat,
    limits: StorageLimits,
    *,
    hidden_prefixes: tuple[bytes, ...] = (),
    is_copy: bool = False,
) -> dict[int, str]:
    """Checks ref updates against the current `refs` before the pack is read, and returns the reason
    for each refused one by its position in `changes`.

    `is_copy`: the refs already exist elsewhere, so they keep names that break clones.

    Source: the order of checks in git's receive-pack.c, update(): name, current branch, old value;
    then directory/file conflicts as in refs.c, refs_verify_refname_available(), deletions first.
    """
    refused: dict[int, str] = {}
    names = [change.name for change in changes]
    repeated = {name for name, count in collections.Counter(names).items() if count > 1}
    for position, change in enumerate(changes):
        is_new = change.new is not None and change.name not in refs
        reason = _name_reason(change, repeated, limits, is_new=is_new)
        if reason is None and is_hidden(change.name, hidden_prefixes):
            reason = HIDDEN_REF
        if reason is None and is_new and not is_copy:
            reason = check_clonable_name(change.name)
        if reason is None and change.new is None and change.name == head:
            reason = DELETE_CURRENT if change.name in refs else None
        if reason is None:
            reason = _stale(change, refs, object_format)
        if reason is not None:
            refused[position] = reason
    _add_conflicts(changes, refs, refused)
    return refused


def stale_reason(change: RefChange, actual: bytes | None, object_format: ObjectFormat) -> str:
    """Returns git's error message for a ref update whose expected old value is out of date. The
    zero id means absent, as in git.

    Tools such as Kargo retry a push only if the reason begins with these words of git.
    """
    expected, found = ((oid or object_format.zero).hex() for oid in (change.expected, actual))
    return f"cannot lock ref '{_text(change.name)}': stale info: expected {expected}, is {found}"


def is_stale_reason(reason: str) -> bool:
    """Returns whether a ref's error message says that its old value was out of date, so that
    another attempt may succeed.
    """
    return reason.startswith("cannot lock ref")


def conflict_reason(name: bytes, existing: bytes) -> str:
    """Returns git's message (refs.c) for conflicting ref names such as `a` and `a/b`."""
    return f"'{_text(existing)}' exists; cannot create '{_text(name)}'"


def require_usable_name(name: bytes, refs: Container[bytes] = ()) -> None:
    """Checks the name of a ref that the API is to set.

    Raises InvalidArgument if git would make no such branch or tag, unless the repository's `refs`
    have it already.
    """
    if (problem := check_new_name(name)) is not None and name not in refs:
        raise InvalidArgument(
            f"ref {_text(name[:200])!r}: {problem}",
            unchanged=True,
            next_step="use another name",
        )


def _name_reason(
    change: RefChange, repeated: set[bytes], limits: StorageLimits, *, is_new: bool
) -> str | None:
    if change.name in repeated:
        return f"multiple updates for ref '{_text(change.name)}' not allowed"
    if exceeded := exceeded_by_name(change.name, limits, is_new=is_new):
        return exceeded.message
    problem = check_ref_name(change.name)
    return None if problem is None else f"funny refname: {problem}"


def _stale(
    change: RefChange, refs: Mapping[bytes, bytes], object_format: ObjectFormat
) -> str | None:
    actual = refs.get(change.name)
    if change.any_old or change.expected == actual:
        return None
    return stale_reason(change, actual, object_format)


def _add_conflicts(
    changes: Sequence[RefChange], refs: Mapping[bytes, bytes], refused: dict[int, str]
) -> None:
    accepted = [(i, change) for i, change in enumerate(changes) if i not in refused]
    deleted = {change.name for _i, change in accepted if change.new is None}
    created: dict[bytes, bytes] = {}  # every proper prefix of a created name -> that name
    created_names: set[bytes] = set()
    under = _names_under(refs)
    for position, change in accepted:
        if change.new is None or (change.name in refs and change.name not in deleted):
            continue
        prefixes = _prefixes(change.name)
        other = next(
            (p for p in prefixes if (p in refs and p not in deleted) or p in created_names), None
        )
        other = other or created.get(change.name) or _child(change.name, under, deleted)
        if other is not None:
            refused[position] = conflict_reason(change.name, other)
            continue
        created_names.add(change.name)
        created.update(dict.fromkeys(prefixes, change.name))


def _prefixes(name: bytes) -> list[bytes]:
    parts = name.split(b"/")
    return [b"/".join(parts[:count]) for count in range(1, len(parts))]


def _names_under(refs: Mapping[bytes, bytes]) -> Callable[[bytes], Iterable[bytes]]:
    """Returns a function that finds names by prefix without scanning all names each time."""
    if isinstance(refs, RefMap):
        return refs.starting_with
    ordered: list[bytes] = []

    def under(prefix: bytes) -> Iterable[bytes]:
        if not ordered:
            ordered.extend(sorted(refs))
        indexes = range(bisect.bisect_left(ordered, prefix), len(ordered))
        return takewhile(lambda name: name.startswith(prefix), map(ordered.__getitem__, indexes))

    return under


def _child(
    name: bytes, under: Callable[[bytes], Iterable[bytes]], deleted: set[bytes]
) -> bytes | None:
    return next((child for child in under(name + b"/") if child not in deleted), None)


def _text(name: bytes) -> str:
    return name.decode("utf-8", "replace")
