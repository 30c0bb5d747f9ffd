"""Which alert fires when something happens to a cluster, how long after, and that no other does.

What the nodes showed was recorded from real ones (`record.py`); the last values go on for a while.
"""

import pytest

from prometheus.series import (
    FOLDER,
    GROWING,
    NOT_IN_A_DEMO,
    NOT_RECORDED,
    RULES,
    Recorded,
    metrics_in,
)
from prometheus.tools import check_alerts

MINUTE = 60
# One more failure would stop pushes: whatever the first one was.
THEN = {"QuorepoNextFailureStopsPushes": (10 * MINUTE, None)}

# Seconds from what happened until an alert fires, and until it ends.
FIRES: dict[str, dict[str, tuple[int, int | None]]] = {
    "leader-killed": {"QuorepoNodeDown": (2 * MINUTE, None), **THEN},
    "node-paused": {"QuorepoNodeDown": (2 * MINUTE, None), **THEN},
    "majority-lost": {
        "QuorepoGroupWithoutLeader": (30, None),
        "QuorepoNodeDown": (2 * MINUTE, None),
    },
    "majority-recovered": {
        "QuorepoGroupWithoutLeader": (30, MINUTE),
        # All were down for a moment, which is another alert; then two targets are no members.
        "QuorepoScrapeFails": (3 * MINUTE + 30, None),
        "QuorepoNextFailureStopsPushes": (11 * MINUTE + 30, None),
    },
    "all-down": {"QuorepoAllScrapesFail": (MINUTE, None)},
    "disk-full": {"QuorepoDiskBelowReserve": (MINUTE, None), **THEN},
    "no-inodes": {"QuorepoDiskBelowReserve": (MINUTE, None), **THEN},
    "disk-hangs": {"QuorepoDiskStalled": (MINUTE, None), **THEN},
    "disk-emptied": {"QuorepoNodeWithoutGroup": (5 * MINUTE + 30, None), **THEN},
    "clock-off": {"QuorepoClockOff": (5 * MINUTE, None)},
    # Planned, or put right in time: nobody is called.
    "disk-replaced": {},
    "rolling-restart": {},
    "node-drained": {},
    # Ten minutes after it was switched off.
    "machine-off": {"QuorepoNextFailureStopsPushes": (11 * MINUTE + 15, None)},
}


@pytest.mark.parametrize("drill", FIRES)
def test_metrics_recorded_during_a_fault_fire_exactly_the_expected_alerts(drill, tmp_path):
    recorded = Recorded.read(drill)
    check_alerts(tmp_path, recorded.series, FIRES[drill], recorded.begins_s)


def test_every_recorded_drill_has_a_list_of_expected_alerts():
    assert {path.stem for path in FOLDER.glob("*.txt")} == FIRES.keys()


@pytest.mark.parametrize("drill", FIRES)
def test_recorded_drill_has_every_metric_that_the_rules_use(drill):
    """An alert that looks at something new could not fire in a drill that was recorded before."""
    written = {series.partition("{")[0] for series in Recorded.read(drill).series}
    asked = {name for name in metrics_in(RULES.read_text()) if not name.endswith(GROWING)}
    assert asked - written <= {"quorepo_health_problems", *NOT_IN_A_DEMO, *NOT_RECORDED}
