"""Decides what an operator must do about damage or a dispute that does not end by itself. Pure.

Each step either ends the trouble, or leads to another step. The steps that give something up come
last, and only when all voters answer, because an absent one may have the sound state.
"""

from __future__ import annotations

import enum
from collections.abc import Collection
from typing import NamedTuple

from quorepo.cluster.repair.verdicts import States, is_sound


class Action(enum.Enum):
    """What the operator does with the nodes of a step."""

    START = "start them"
    UPGRADE = "upgrade or restart them, so that they have sums"
    WAIT = "wait until one of them can be the source"
    CHOOSE = "trust one of them, and move aside the states that differ from it"
    ACCEPT = "accept the state of one; the first is the best"


class Step(NamedTuple):
    """An action, and the nodes that it is about."""

    action: Action
    nodes: list[str]


def next_step(states: States, voters: Collection[str]) -> Step:
    """Returns the step for a group in which a state is disputed, or damaged without a source.

    `states` has the reports of all members that answer; an empty one from an older release.
    """
    absent = sorted(set(voters).difference(states))
    if absent or not voters:  # a node whose state does not open knows no voters
        return Step(Action.START, absent)

    undamaged = {name: state for name, state in sorted(states.items()) if not state.damage}
    silent = [name for name, one in undamaged.items() if name in voters and not one.sums_version]
    if silent:
        return Step(Action.UPGRADE, silent)

    if disputed := [name for name, state in undamaged.items() if state.differs_from]:
        return Step(Action.CHOOSE, disputed)

    # A state that cannot catch up is too old to be a source, however sound it is.
    usable = {name: state for name, state in undamaged.items() if not state.snapshot_error}
    if coming := [name for name, state in usable.items() if is_sound(state) or state.accepted]:
        return Step(Action.WAIT, coming)

    damaged = (name for name in sorted(states) if name not in undamaged)
    newest_first = sorted(damaged, key=lambda name: -states[name].applied_index)
    candidates = [name for name in (*usable, *newest_first) if name in voters]
    return Step(Action.ACCEPT, candidates) if candidates else Step(Action.WAIT, sorted(voters))
