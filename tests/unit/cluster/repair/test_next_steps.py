"""Health advises a step that gives something up only when no milder one is left."""

import pytest

from quorepo.cluster.repair.next_steps import Action, next_step
from quorepo.cluster.state.sums.tables import SUMS_VERSION
from quorepo.internal.v1.core_pb2 import CoreState


def state(**report):
    return CoreState(sums_version=SUMS_VERSION, **report)


DAMAGED = state(damage="rows", applied_index=5)
WITHOUT_SUMS = CoreState()
UNCONFIRMED = state()
SOUND = state(confirmed=True)
STUCK = state(confirmed=True, snapshot_error="refused")  # it cannot catch up
DISPUTED = state(confirmed=True, differs_from=["other"])


@pytest.mark.parametrize(
    ("states", "voters", "action", "nodes"),
    [
        ([DAMAGED, DAMAGED], "abc", Action.START, "c"),
        ([DAMAGED], "", Action.START, ""),
        ([DAMAGED, WITHOUT_SUMS, DISPUTED], "abc", Action.RESTART, "b"),
        ([DAMAGED, CoreState(damage="it does not open")], "ab", Action.ACCEPT, "ab"),
        ([DAMAGED, DAMAGED, WITHOUT_SUMS], "ab", Action.ACCEPT, "ab"),  # c is a learner
        ([DAMAGED, DISPUTED, DISPUTED, SOUND], "abcd", Action.CHOOSE, "bc"),
        ([DAMAGED, SOUND, UNCONFIRMED], "abc", Action.WAIT, "b"),
        ([DAMAGED, state(accepted=True), DAMAGED], "abc", Action.WAIT, "b"),
        ([DAMAGED, STUCK, UNCONFIRMED], "abc", Action.ACCEPT, "ca"),
        ([DAMAGED, state(damage="rows", applied_index=6)], "ab", Action.ACCEPT, "ba"),
        ([STUCK, DAMAGED], "a", Action.WAIT, "a"),
    ],
)
def test_health_advises_the_least_destructive_step_that_can_help(states, voters, action, nodes):
    step = next_step(dict(zip("abcd", states, strict=False)), voters)
    assert step == (action, list(nodes))
