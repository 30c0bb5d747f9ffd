"""Decides which commands may be proposed while some members run an older release.

Compares a command's level with the levels that the members registered, and decides when the
cluster's level may rise (cluster/state/levels.py). Must not know how a command is proposed.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping

from quorepo.cluster.state.levels import (
    LEVEL,
    LEVEL_MIN,
    Registration,
    Wait,
    cluster_level,
    level_of,
)
from quorepo.cluster.state.lookups.members import DesiredMembers
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import FatalError


@dataclasses.dataclass(frozen=True, slots=True)
class LevelWait:
    """The reason why a command is held back: not all members are known to support it yet."""

    reason: str
    passes: bool  # waiting may help: no member is known to be too old, or to hold the level


class Levels:
    """Tracks which log commands each member supports (its level), and holds newer commands back.

    Runs in the core's event loop.
    """

    def __init__(self, own: int = LEVEL) -> None:
        self.own = own
        self.cluster = LEVEL_MIN  # never more than what was reached
        self._levels: dict[str, int] = {}  # of the members that registered
        self._registered: dict[str, Registration] = {}
        self._silent: list[str] = []  # members that did not
        self._busy = True  # nothing was read yet, or a node is joining

    def update(
        self, wanted: DesiredMembers, configurations: Iterable[log_pb2.Configuration]
    ) -> None:
        """Reads the members' levels from the directory's state and the configurations."""
        self.cluster = max(self.cluster, wanted.level)
        members = {r.replica_id: r.node for c in configurations for r in c.replicas}
        rows = {name: version for name, replica, version in wanted.registered if replica in members}
        self._registered = {name: Registration.decode(stored) for name, stored in rows.items()}
        self._levels = {name: one.level for name, one in self._registered.items()}
        self._silent = sorted(set(members.values()) - set(rows))
        self._busy = wanted.running is not None and wanted.running.comes

    def may_rise_to(self) -> int:
        """The level that all members know; 0 if the cluster cannot rise by itself now."""
        waiting = self._waiting(Wait.HELD, Wait.STARTING)
        if self._silent or self._busy or not self._levels or waiting:
            return 0
        common = min(self.own, *self._levels.values())
        return common if common > self.cluster else 0

    def held_back(self, command: log_pb2.Command) -> LevelWait | None:
        """Why the members' levels hold a command back; None when it may be proposed now."""
        needed = level_of(command)
        if needed <= self.cluster:
            return None
        older = sorted(n for n, level in self._levels.items() if level < needed)
        if older:
            names = ", ".join(f"{name} ({self._registered[name].version})" for name in older)
            return LevelWait(
                f"this needs level {needed} of every member, and {names} run an older quorepo",
                passes=False,
            )
        if held := self._waiting(Wait.HELD):
            reason = f"this needs level {needed}, and level {self.cluster} is held by {held}"
            return LevelWait(reason, passes=False)
        if starting := self._waiting(Wait.STARTING):
            reason = f"this needs level {needed}, and {starting} did not serve with it yet"
            return LevelWait(reason, passes=True)
        if not self._levels or self._silent:
            who = ", ".join(self._silent) or "the members"
            return LevelWait(
                f"this needs level {needed} of every member, and {who} did not report yet which "
                "quorepo they run",
                passes=True,
            )
        return LevelWait("the cluster's level is about to rise", passes=True)

    def _waiting(self, *waits: Wait) -> str:
        """Names the members that registered one of these waits."""
        if self.cluster == LEVEL_MIN:  # a new cluster has no release to go back to
            return ""
        return ", ".join(sorted(n for n, one in self._registered.items() if one.wait in waits))


def refuse_older_program(stores: Mapping[int, StateStore], own: int) -> None:
    """Raises FatalError (EXIT_CONFIG) if the cluster's level is above this program's level `own`.

    A node must not go back to a program that does not know what the logs hold.
    """
    for store in stores.values():
        reached = store.read("reading the level of", cluster_level)
        if reached > own:
            raise FatalError(
                f"this cluster is at level {reached}, and this program knows level {own}",
                unchanged=True,
                next_step="start the newer quorepo again on this node",
                exit_code=FatalError.EXIT_CONFIG,
            )
