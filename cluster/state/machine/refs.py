"""Decides whether each ref update of a transaction succeeds. It reads refs and writes nothing.

Order of evaluation:

1. Every update is checked against the state before the transaction: first whether its proposer
   marked it as `refused`, then its name, then its expected old value, unless it has `any_old`.
2. Deletes that passed count as done, wherever they stand in the list: one push may replace `a` by
   `a/b`.
3. Updates that create a ref are taken in the order of the command. Each must not conflict with a
   ref that stays or with one created before it: `a` and `a/b` can't both exist.
4. When the transaction is atomic and any update was refused, the others are ATOMIC_ABORTED.

git evaluates the non-atomic case one command at a time, so there a delete only helps the creates
behind it; this order is more generous in that one case, and independent of how a client sorts its
refs.

A delete of a ref that does not exist succeeds when its expected old value is empty (git only
warns); an update to the value that the ref has already succeeds too.

Pure, see apply.py. Conflicts cost one index lookup per parent and one range scan per created ref.
"""

import dataclasses
import sqlite3
from collections.abc import Iterator, Sequence

from quorepo.cluster.state.machine.schema.row_checks import check_rows, check_span
from quorepo.internal.v1 import log_pb2
from quorepo.storage.git.protocol.refnames import check_ref_name

# Names that many refs have above them are short. All those above ten thousand long names take more
# memory than a node may have.
_REMEMBERED_BYTES_MAX = 128


@dataclasses.dataclass(frozen=True, slots=True)
class RefChange:
    """A ref update that succeeded. If both ids are None, it deleted a ref that did not exist."""

    name: bytes
    old_oid: bytes | None
    new_oid: bytes | None


def evaluate(
    connection: sqlite3.Connection,
    repository_id: str,
    updates: Sequence[log_pb2.RefUpdate],
    *,
    atomic: bool,
) -> tuple[list[log_pb2.RefResult], list[RefChange]]:
    """Checks ref updates against the state, and returns their results and the changes to make.

    No name may come twice.
    """
    refs = _Refs(connection, repository_id)
    results = []
    changes: list[RefChange | None] = []
    for update in updates:
        result, change = _compare(refs, update)
        results.append(result)
        changes.append(change)
    names = _Names(refs, changes)
    for position, change in enumerate(changes):
        if change is None or change.new_oid is None or change.old_oid is not None:
            continue
        conflict = names.conflict_of(change.name)
        if conflict is None:
            names.add(change.name)
            continue
        changes[position] = None
        results[position] = log_pb2.RefResult(
            name=change.name,
            status=log_pb2.REF_STATUS_NAME_CONFLICT,
            conflicting_name=conflict,
        )
    if atomic and None in changes:
        return [_aborted(result) for result in results], []
    return results, [change for change in changes if change is not None]


def _aborted(result: log_pb2.RefResult) -> log_pb2.RefResult:
    if result.status != log_pb2.REF_STATUS_OK:
        return result
    return log_pb2.RefResult(name=result.name, status=log_pb2.REF_STATUS_ATOMIC_ABORTED)


def _compare(refs: _Refs, update: log_pb2.RefUpdate) -> tuple[log_pb2.RefResult, RefChange | None]:
    """Checks one update's name and expected old value; returns its result and its change."""
    if update.refused:
        return log_pb2.RefResult(name=update.name, status=log_pb2.REF_STATUS_REFUSED), None
    if check_ref_name(update.name) is not None:
        status = log_pb2.REF_STATUS_INVALID_NAME
        return log_pb2.RefResult(name=update.name, status=status), None
    old_oid = refs.oid(update.name)
    if not update.any_old and update.expected_old_oid != (old_oid or b""):
        stale = log_pb2.RefResult(
            name=update.name, status=log_pb2.REF_STATUS_STALE, actual_old_oid=old_oid or b""
        )
        return stale, None
    change = RefChange(update.name, old_oid, update.new_oid or None)
    return log_pb2.RefResult(name=update.name, status=log_pb2.REF_STATUS_OK), change


class _Refs:
    """The refs of one repository before the transaction."""

    def __init__(self, connection: sqlite3.Connection, repository_id: str) -> None:
        self._connection = connection
        self._repository_id = repository_id
        self._known: dict[bytes, bytes | None] = {}

    def oid(self, name: bytes) -> bytes | None:
        if len(name) > _REMEMBERED_BYTES_MAX:
            return self._found(name)
        if name not in self._known:
            self._known[name] = self._found(name)
        return self._known[name]

    def _found(self, name: bytes) -> bytes | None:
        check_rows(self._connection, "refs", self._repository_id, name)
        row = self._connection.execute(
            "SELECT oid FROM refs WHERE repository_id = ? AND name = ?",
            (self._repository_id, name),
        ).fetchone()
        return None if row is None else row[0]

    def below(self, name: bytes) -> Iterator[bytes]:
        """Names of the refs under `name/`, sorted."""
        checked = (self._repository_id, name + b"/")
        rows = self._connection.execute(
            # '0' is the character after '/'.
            "SELECT name FROM refs WHERE repository_id = ? AND name > ? AND name < ? ORDER BY name",
            (self._repository_id, name + b"/", name + b"0"),
        )
        # The caller mostly stops at the first name, so the check goes only as far as it reads.
        for (child,) in rows:
            check_span(self._connection, "refs", checked, (self._repository_id, child))
            checked = (self._repository_id, child)
            yield child
        check_span(self._connection, "refs", checked, (self._repository_id, name + b"0"))


class _Names:
    """Detects conflicts between ref names, such as `a` and `a/b`, while a transaction creates refs.

    A new name is checked against the existing refs that the transaction does not delete, and
    against the refs that it has created so far.
    """

    def __init__(self, refs: _Refs, changes: Sequence[RefChange | None]) -> None:
        self._refs = refs
        self._deleted = dict.fromkeys(
            change.name for change in changes if change is not None and change.new_oid is None
        )
        self._created: dict[bytes, None] = {}
        self._created_below: dict[
            bytes, bytes
        ] = {}  # a parent of created refs -> the first of them

    def conflict_of(self, name: bytes) -> bytes | None:
        """Returns a ref that conflicts with `name`, as `a` does with `a/b`; None if there is none.

        It checks the parents first, beginning with the shortest.
        """
        for parent in _parents(name):
            if parent in self._created:
                return parent
            if parent not in self._deleted and self._refs.oid(parent) is not None:
                return parent
        if name in self._created_below:
            return self._created_below[name]
        for child in self._refs.below(name):
            if child not in self._deleted:
                return child
        return None

    def add(self, name: bytes) -> None:
        self._created[name] = None
        for parent in _parents(name):
            self._created_below.setdefault(parent, name)


def _parents(name: bytes) -> Iterator[bytes]:
    """Yields a ref's parent names: `refs/heads` and `refs/heads/a` for `refs/heads/a/b`."""
    slash = name.find(b"/", len(b"refs/"))
    while slash != -1:
        yield name[:slash]
        slash = name.find(b"/", slash + 1)
