"""A periodic job runs once per interval, whatever happens to the process or the clock."""

import pytest

from quorepo.storage.disk.schedules import Schedule, overdue_jobs

DAY_S = 86_400
START_S = 1_800_000_000


@pytest.fixture
def on_day(tmp_path):
    """Returns the weekly schedule of a process that starts on that day."""
    return lambda day, name="job": Schedule(
        tmp_path, name, 7 * DAY_S, clock=lambda: START_S + day * DAY_S
    )


def test_a_weekly_job_runs_weekly_with_daily_restarts(on_day):
    days = []
    for day in range(29):
        if (schedule := on_day(day)).is_due():
            days.append(day)
            schedule.finish()
    assert days == [days[0] + 7 * week for week in range(4)]


def test_new_schedules_are_spread_over_the_first_interval(on_day):
    due = [sum(on_day(day, f"job{n}").is_due() for n in range(60)) for day in (0, 3, 5.25, 7)]
    assert 0 == due[0] == due[1] < due[2] < due[3] == 60


def test_run_recorded_with_a_future_time_does_not_delay_the_job(on_day, tmp_path):
    on_day(400).finish()
    assert not on_day(399.999).is_due()
    assert on_day(1).is_due()
    on_day(400).start()
    on_day(1).start()
    assert overdue_jobs(tmp_path, START_S + 9 * DAY_S) == ["job"]


def test_an_unfinished_run_resumes_and_becomes_overdue_unless_it_is_disabled(on_day, tmp_path):
    on_day(0).start()
    on_day(0).advance("half")
    assert on_day(1).is_due()
    assert on_day(6).start().position == "half"
    assert [overdue_jobs(tmp_path, START_S + day * DAY_S) for day in (6, 8)] == [[], ["job"]]
    assert not Schedule(tmp_path, "job", 0).is_due()
    assert overdue_jobs(tmp_path, START_S + 8 * DAY_S) == []


@pytest.mark.parametrize("content", [b"", b"\0" * 9, b'{"since_s": "x"}', b'{"position": "\xff"}'])
def test_corrupt_schedule_file_makes_the_job_due(on_day, tmp_path, content):
    on_day(0).finish()
    (tmp_path / "schedules/job.json").write_bytes(content)
    assert overdue_jobs(tmp_path, START_S) == []
    assert on_day(0).is_due()


def test_a_schedule_that_cannot_be_saved_works_in_memory(on_day, tmp_path, caplog):
    (tmp_path / "schedules/job.new").mkdir(parents=True)
    (schedule := on_day(0)).start()
    assert schedule.is_due()
    schedule.finish()
    assert not schedule.is_due()
    assert caplog.messages == ["cannot save a schedule"]
