"""When a node starts a trial restore, and what becomes of a trial without a verdict."""

import pytest

from quorepo.cluster.backup.archiver.trial_schedule import NoVerdict, TrialSchedule

DAY_S = 86_400


class Node:
    def __init__(self, archive, data_dir, now=0, interval_s=DAY_S):
        data_dir.mkdir(exist_ok=True)
        self.archive, self.now, self.trials, self.failure = archive, now, [], ""
        self.schedule = TrialSchedule(data_dir, interval_s, self.trial, lambda: self.now)

    def trial(self):
        self.trials.append(self.now)
        if self.failure:
            raise NoVerdict(self.failure)
        self.archive.create(f"verifications/{self.now * 1000}-passed")

    def at(self, *times):
        for self.now in times:
            self.schedule.step(self.archive)
        return self.trials


def test_trial_interval_counts_from_the_last_verification_by_any_node(site, archive, tmp_path):
    assert not Node(archive, tmp_path / "n1").at(0, 1000)  # there is no base yet
    site.base()
    archive.create(f"verifications/{10**13}-passed")
    assert not Node(archive, tmp_path / "n1", interval_s=0).at(1000)
    assert Node(archive, tmp_path / "n2").at(0, 599, 600, 700) == [600]
    assert Node(archive, tmp_path / "n3", now=5000).at(6000, DAY_S, DAY_S + 600) == [DAY_S + 600]


def test_neither_restarts_nor_a_clock_jump_postpone_trial_restores(site, archive, tmp_path):
    site.base()
    assert not Node(archive, tmp_path).at(0, 400)
    times = [700, 400 * DAY_S, 2 * DAY_S]
    assert Node(archive, tmp_path, now=400).at(*times) == times


def test_inconclusive_trial_restore_is_reported_and_retried_after_an_hour(site, archive, tmp_path):
    site.base()
    node = Node(archive, tmp_path)
    node.at(0)
    node.failure = "no room"
    for now in (600, 601, 4000):
        with pytest.raises(NoVerdict, match="no room"):
            node.at(now)
    node.failure = ""
    assert node.at(4200) == [600, 4200]
