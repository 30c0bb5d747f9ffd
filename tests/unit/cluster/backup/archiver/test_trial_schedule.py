"""When a node starts a trial restore, and what becomes of a trial without a verdict."""

import pytest

from quorepo.cluster.backup.archiver.trial_schedule import NoVerdict, TrialSchedule

DAY_S = 86_400


class Node:
    def __init__(self, archive, now=0, interval_s=DAY_S):
        self.archive, self.now, self.trials, self.failure = archive, now, [], ""
        self.schedule = TrialSchedule(interval_s, self.trial, lambda: self.now)

    def trial(self):
        self.trials.append(self.now)
        if self.failure:
            raise NoVerdict(self.failure)
        self.archive.create(f"verifications/{self.now * 1000}-passed")

    def at(self, *times):
        for self.now in times:
            self.schedule.step(self.archive)
        return self.trials


def test_the_interval_counts_from_the_last_record_of_any_node(site, archive):
    assert not Node(archive).at(1000)  # there is no base yet
    site.base()
    archive.create(f"verifications/{10**13}-passed")
    assert not Node(archive, interval_s=0).at(1000)
    assert Node(archive).at(0, 599, 600, 700) == [600]
    assert Node(archive, now=5000).at(6000, DAY_S, DAY_S + 600) == [DAY_S + 600]


def test_a_trial_without_a_verdict_is_reported_and_repeated_after_an_hour(site, archive):
    site.base()
    node = Node(archive)
    node.failure = "no room"
    for now in (600, 601, 4000):
        with pytest.raises(NoVerdict, match="no room"):
            node.at(now)
    node.failure = ""
    assert node.at(4200) == [600, 4200]
