"""Times as people write them."""

import time
from datetime import UTC, datetime

import pytest

from quorepo.rpc.cli.moments import parse_moment

NOW = datetime(2030, 1, 31, 12, tzinfo=UTC)


@pytest.fixture
def two_hours_east():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "EET-2")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("two_hours_east")
def test_every_form_is_understood():
    expected = {
        "now": "31 12:00",
        "10m ago": "31 11:50",
        "1h30m": "31 10:30",
        "1.5 days ago": "30 00:00",
        "yesterday": "29 22:00",
        "2030-01-10": "09 22:00",
        "2030-01-10 08:00": "10 06:00",
        "2030-01-10T08:00:00Z": "10 08:00",
        "2030-01-10T08:00-01:00": "10 09:00",
    }
    assert {text: f"{parse_moment(text, NOW):%d %H:%M}" for text in expected} == expected


@pytest.mark.parametrize("text", ["", "5", "-2h", "5ms", "1M", "2030-02-30", "9" * 12 + "w"])
def test_anything_else_is_refused(text):
    with pytest.raises(ValueError, match="is no time"):
        parse_moment(text)
