"""Decides what an operator must do about a damaged state, or replicas that differ, when automatic
repair cannot help.

Pure.

Each step either ends the trouble, or leads to another step. The steps that give something up come
last, and only when all voters answer, because an absent one may have the healthy state.
"""

import enum
from collections.abc import Collection
from typing import NamedTuple

from quorepo.cluster.repair.verdicts import States, is_healthy
from quorepo.internal.v1 import core_pb2


class Action(enum.Enum):
    """An action that the operator must take on some nodes, such as starting or restarting them."""

    START = "start them"
    RESTART = "restart them, so that they have sums"
    WAIT = "wait until one of them can be the source"
    CHOOSE = "trust one of them, and move aside the states that differ from it"
    ACCEPT = "accept the state of one; the first is the best"


class Step(NamedTuple):
    """Advice for the operator: an action, and the nodes to apply it to."""

    action: Action
    nodes: list[str]


def next_step(states: States, voters: Collection[str]) -> Step:
    """Returns the operator's next step for a group whose replicas differ, or whose damaged state
    has no healthy peer to copy from.

    `states` has the reports of all members that answer; an empty one from a node that is starting.
    """
    absent = sorted(set(voters).difference(states))
    if absent or not voters:  # a node whose state does not open knows no voters
        return Step(Action.START, absent)

    undamaged = {name: state for name, state in sorted(states.items()) if not state.damage}
    if silent := _without_sums(undamaged, voters):
        return Step(Action.RESTART, silent)

    if disputed := [name for name, state in undamaged.items() if state.differs_from]:
        return Step(Action.CHOOSE, disputed)

    if coming := [name for name, state in undamaged.items() if _will_be_source(state)]:
        return Step(Action.WAIT, coming)

    if candidates := [name for name in _best_first(states) if name in voters]:
        return Step(Action.ACCEPT, candidates)
    return Step(Action.WAIT, sorted(voters))


def _without_sums(states: States, voters: Collection[str]) -> list[str]:
    """Returns the voters that cannot show that their states are healthy."""
    return [name for name, state in states.items() if name in voters and not state.sums_version]


def _will_be_source(state: core_pb2.CoreState) -> bool:
    """Returns whether others can copy an undamaged state without the operator's help."""
    # A state that cannot catch up is too old to be a source, however healthy it is.
    return not state.snapshot_error and (is_healthy(state) or state.accepted)


def _best_first(states: States) -> list[str]:
    """Returns the nodes whose states may be accepted: the undamaged ones that can catch up, and
    then the damaged ones from the newest to the oldest."""
    by_name = sorted(states.items())
    usable = [name for name, state in by_name if not state.damage and not state.snapshot_error]
    damaged = [name for name, state in by_name if state.damage]
    return usable + sorted(damaged, key=lambda name: -states[name].applied_index)
