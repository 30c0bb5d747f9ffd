"""When time-based deletion pauses, and for how long."""

import asyncio
import os

import pytest

from quorepo.cluster.deletion_pause import PAUSE_VARIABLE, DeletionPause
from quorepo.storage.errors import FatalError

YEAR_S = 365 * 86_400


class Host:
    def __init__(self, folder):
        self.folder, self.wall_s, self.up_s, self.log_ms = folder, 1_800_000_000, 0, 0
        self.is_in_doubt = False

    def start(self):
        self.up_s = 0
        return DeletionPause(
            self.folder,
            lambda: self.log_ms,
            lambda: self.wall_s,
            lambda: self.up_s,
            is_state_in_doubt=lambda: self.is_in_doubt,
        )

    def wait(self, seconds):
        self.wall_s += seconds
        self.up_s += seconds


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.delenv(PAUSE_VARIABLE, raising=False)
    return Host(tmp_path)


def test_idle_year_and_short_restart_do_not_pause_deletion(host):
    pause = host.start()
    host.wait(YEAR_S)
    asyncio.run(pause.save())
    host.wait(600)
    assert (pause.left_s(), host.start().left_s()) == (0, 0)


@pytest.mark.parametrize("restarts", [False, True])
def test_clock_jump_pauses_deletion_for_an_hour_of_running_time(host, restarts):
    pause = host.start()
    asyncio.run(pause.save())
    host.wall_s += YEAR_S
    for left_s in (3600, 2400, 1200, 0):
        if restarts:
            host.wait(1000)
            pause = host.start()
        assert (pause.left_s(), pause.lasted_s()) == (left_s, 3600 - left_s)
        host.wait(1200)
        asyncio.run(pause.save())


def test_the_pause_lasts_while_log_time_is_ahead_of_the_clock(host):
    pause = host.start()
    host.log_ms = (host.wall_s + YEAR_S) * 1000
    for _ in range(2):
        assert pause.left_s() == 3600
        host.wait(86_400)


def test_deletion_pauses_only_while_the_state_may_be_damaged(host):
    pause = host.start()
    host.is_in_doubt = True
    host.wait(86_400)
    assert pause.left_s() == 3600

    host.is_in_doubt = False
    assert pause.left_s() == 0


@pytest.mark.parametrize(("length_s", "warnings"), [(3600, 1), (0, 0)])
def test_a_pause_is_logged_once_when_it_begins(host, monkeypatch, caplog, length_s, warnings):
    monkeypatch.setenv(PAUSE_VARIABLE, str(length_s))
    pause = host.start()
    host.log_ms = (host.wall_s + YEAR_S) * 1000
    for _ in range(3):
        assert pause.left_s() == length_s
        host.wait(60)
    assert len(caplog.records) == warnings


def test_first_start_after_an_upgrade_detects_a_clock_jump(host):
    (probe := host.folder / "disk-probe").touch()
    os.utime(probe, (host.wall_s, host.wall_s))
    assert host.start().left_s() == 0
    host.wall_s += YEAR_S
    assert host.start().left_s() == 3600


@pytest.mark.parametrize("text", ["1h", "-1", "nan"])
def test_invalid_pause_length_is_refused_with_the_variables_name(host, monkeypatch, text):
    monkeypatch.setenv(PAUSE_VARIABLE, text)
    with pytest.raises(FatalError, match=PAUSE_VARIABLE):
        host.start()
