"""Tells a lagging replica which repositories its unapplied entries change, so that it can serve
reads of the others.

A scope is what `PackGate.scope` returns, such as a repository's id. Every other scope is already as
it will be after those entries, so its readers need not wait for them. Committed entries never
change, so a list stays true whoever leads later.
"""

from collections.abc import Mapping
from typing import NamedTuple

from quorepo.cluster.raft.engine import Engine
from quorepo.cluster.raft.entries import is_command, payload_of
from quorepo.cluster.raft.interface import EVERY_SCOPE
from quorepo.cluster.raft.journal import index_of

# The Raft thread reads this much for one answer; the replica asks again for the rest.
_ENTRIES_MAX = 2048
_BYTES_MAX = 8 * 1024 * 1024


class Lag(NamedTuple):
    """A lagging replica's applied index, and the scopes (repositories) that may change before it
    reaches a read index.
    """

    applied_index: int
    scopes: frozenset[str]  # that may lack a change


def list_changes(engine: Engine, after: int, up_to: int) -> tuple[dict[str, int], int]:
    """Returns the index of the last change to each scope (repository) in a log range, and the last
    index read.

    That index is 0 if the log does not have the range.
    """
    if not engine.log.first_index <= after < up_to:
        return {}, 0
    entries = engine.log.read(after + 1, min(up_to, after + _ENTRIES_MAX) + 1, _BYTES_MAX)
    changes = {
        engine.gate.scope(payload_of(data)): index for data, index, _ in entries if is_command(data)
    }
    changes.pop("", None)
    return changes, index_of(entries[-1])


class UnappliedChanges:
    """Tracks which scopes (repositories) are changed by committed entries that this replica has not
    applied yet.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._last_change: dict[str, int] = {}
        self._listed_up_to = 0

    @property
    def known_up_to(self) -> int:
        """The log index up to which this replica knows which repositories each entry changes,
        because it has applied the entry or a leader has told it.
        """
        return max(self._listed_up_to, self._engine.applied_index)

    def add(self, changes: Mapping[str, int], up_to: int) -> None:
        """Records a leader's report of the last log index, up to `up_to`, at which each repository
        changed.

        The list must begin after an earlier value of `known_up_to`.
        """
        if up_to > self._listed_up_to:
            merged = {**self._last_change, **changes}
            applied_index = self._engine.applied_index
            self._last_change = {scope: at for scope, at in merged.items() if at > applied_index}
            self._listed_up_to = up_to

    def lag(self, index: int) -> Lag:
        """Returns the repositories that may be stale on this replica, because it has not yet
        applied the entries up to `index`.
        """
        applied_index = self._engine.applied_index
        scopes = [scope for scope, at in self._last_change.items() if at > applied_index]
        return Lag(applied_index, frozenset(scopes if index <= self.known_up_to else [EVERY_SCOPE]))
