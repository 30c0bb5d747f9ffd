"""Moments, lengths of time and sizes as people and other programs write them."""

import re
import time
from datetime import UTC, datetime

import click
import pytest
from click.testing import CliRunner

from quorepo.rpc.cli.common.moments import PointInTime, moment_line, parse_moment
from quorepo.rpc.cli.common.unit_options import Duration, Size
from quorepo.rpc.cli.main import root

NOW = datetime(2030, 1, 31, 12, tzinfo=UTC)
BERLIN = "CET-1CEST,M3.5.0,M10.5.0/3"


@pytest.fixture
def local_zone():
    with pytest.MonkeyPatch.context() as patch:
        yield lambda zone: (patch.setenv("TZ", zone), time.tzset())
    time.tzset()


def test_relative_and_absolute_time_formats_are_parsed(local_zone):
    local_zone("EET-2")
    expected = {
        "now": "31 12:00",
        "10m ago": "31 11:50",
        "1h30m": "31 10:30",
        "1.5 days ago": "30 00:00",
        "2.days.ago": "29 12:00",
        "1 week, 2 days ago": "22 12:00",
        "an hour ago": "31 11:00",
        "yesterday": "29 22:00",
        "Yesterday 14:00": "30 12:00",
        "9:30 UTC": "31 09:30",
        "9:30Z": "31 09:30",
        "yesterday 14:00+01:00": "30 13:00",
        "2030-01-10_08:00": "10 06:00",
        "2030-01-10": "09 22:00",
        "20300110": "09 22:00",
        "20300110-0800": "10 06:00",
        "2030-01-10 08:00": "10 06:00",
        "2030-01-10T08:00:00Z": "10 08:00",
        "2030-01-10T08:00-01:00": "10 09:00",
    }
    assert {text: f"{parse_moment(text, NOW):%d %H:%M}" for text in expected} == expected


@pytest.mark.parametrize(
    "text",
    [
        "Tue Jan 15 09:04:05 2030 -0500",  # git log
        "Tue Jan 15 22:04:05 2030",
        "2030-01-15 19:34:05 +0530",
        "1894716245 +0100",
        "Tue Jan 15 14:04:05 UTC 2030",  # date
        "Tue Jan 15 22:04:05 CST 2030",
        "Tue Jan 15 17:04:05 +03 2030",
        "Tue Jan 15 19:49:05 +0545 2030",
        "Tue Jan 15 09:04:05 AM EST 2030",
        "Tue 15 Jan 14:04:05 GMT 2030",
        "Tue 15 Jan 2030 03:04:05\N{NARROW NO-BREAK SPACE}PM CET",
        "Tue, 15 Jan 2030 06:04:05 -0800 (PST)",  # mail
        "Tue, 15 Jan 2030 14:04:05 GMT",
        "2030-01-15T15:04:05+01:00 (Europe/Berlin)",
        "2030-01-15 14:04:05 (UTC)",
        "2030-01-15 15:04:05 (CET)",
        "2030-01-15 15:04:05 (+01:00)",
        "2030-01-15 15:04:05.000000001 +0100 CET m=+0.012",  # Go
        "2030-01-15 17:04:05 +0300 +03",
        "2030-01-15 19:49:05 +0545 +0545",
        "2030-01-15 19:34:05 +0530 IST",
        "2030-01-15 14:04:05 +0000 UTC",
        "2030/01/15 22:04:05",
        "2030/01/15 22:04:05.000000",
        "15 Jan 2030 14:04:05 +0000",
        "2030-01-15T15:04:05,000000000+01:00",  # date -Ins
        "2030-01-15 14:04:05 UTC",
        "2030-01-15t14:04:05z",
        "20300115T140405Z",
        "@1894716245",
        "1894716245000",
    ],
)
def test_dates_printed_by_git_and_other_tools_are_parsed(text, local_zone):
    local_zone("CST-8")
    assert parse_moment(text, NOW) == datetime(2030, 1, 15, 14, 4, 5, tzinfo=UTC)


@pytest.mark.parametrize(
    "text",
    [
        *("", "5", "2030", "-2h", "1M", "2030-02-30", "9" * 12 + "w", "@" + "9" * 12, "13:00 PM"),
        *("UTC", "Tue", ",", "01/02/2030", "10/11/12", "Jan 15 14:04:05", "yesterday 2pm"),
        *("2030-01-15 14:00 Europe/Berlin", "2030-01-15 14:00 UTC+1", "2030-01-15T14:00Z CET"),
        *("14:05 (UTC+01:00)", "14:05 (Europe/Berlin)", "14:05 GMT (CET)", "1894716245 (ms)"),
        *("yesterday (14:05)", "yesterday (UTC)", "2030-01-15 (14:05)", "2030-01-15 (UTC)"),
        *("2030-01-15 02:05:00 +0100 PM", "2030-01-15 14:05:00 +0100 +03", "02:05 +0100 (PM)"),
        *("2030-01-15Z14", "20300115914"),
    ],
)
def test_malformed_time_is_refused_at_every_hour(text):
    for hour in range(24):
        with pytest.raises(ValueError, match="is not a valid time"):
            parse_moment(text, NOW.replace(hour=hour))


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("2030-01-15 14:00 IST", "zone 'IST', which is ambiguous"),
        ("2030-01-15 14:00 CST", "zone 'CST', which is ambiguous"),
        ("2030-01-15 14:00 (IST)", "zone 'IST', which is ambiguous"),
        ("2030-01-15 14:00:00 +0100 EST", "has two zones"),
        ("Mon Jan 15 14:04:05 2030", "which is a Tuesday"),
        ("2030-10-27 02:30", r"showed it twice .* \+0200 or \+0100"),
        ("2030-03-31T02:30", "skipped by the clocks"),
        ("2030-01-15_14-05", "a time of day or an offset"),
        ("2030-01-15-14-05", "a time of day or an offset"),
        ("2030-01-15T14-05", "a time of day or an offset"),
        ("20300115 14-05", "a time of day or an offset"),
        ("2030-01-15+02:00", "a time of day or an offset"),
        ("2030-01-15-05:00", "a time of day or an offset"),
    ],
)
def test_ambiguous_time_is_refused_with_its_cause(text, cause, local_zone):
    local_zone(BERLIN)
    with pytest.raises(ValueError, match=cause):
        parse_moment(text)


@pytest.mark.parametrize("text", ["11:15 (UTC)", "11:15Z", "yesterday 14:00+01:00"])
def test_time_without_a_date_is_refused_if_its_zone_is_on_another_day(text, local_zone):
    local_zone("NZDT-13")
    with pytest.raises(ValueError, match="2030-02-01 here, but 2030-01-31 in its zone"):
        parse_moment(text, NOW)
    assert parse_moment("0:30 +1300", NOW) == parse_moment("0:30", NOW)


def test_plan_prints_a_given_time_in_utc_and_in_the_local_time_zone(local_zone):
    local_zone(BERLIN)
    assert moment_line(parse_moment("2030-10-27 02:30 CET")) == (
        "the moment is 2030-10-27T01:30:00Z (2030-10-27 02:30:00 +0100 in local time)"
    )
    assert moment_line(parse_moment("9999-12-31T23:59Z")) == "the moment is 9999-12-31T23:59:00Z"


@pytest.mark.parametrize("text", ["inf", "1e30"])
def test_infinite_or_huge_timeout_option_is_a_usage_error(text):
    result = CliRunner().invoke(root, ["repo", "list", "--timeout", text])
    assert (result.exit_code, f"'--timeout': '{text}' is" in result.output) == (2, True)


def test_lengths_of_time_and_sizes_are_understood():
    lengths = {"500ms": 0.5, "720h0m0s": 2_592_000, "P1DT1M": 86_460, "1e3": 1000, ".5": 0.5}
    assert {text: Duration()(text) for text in lengths} == lengths
    sizes = {"1_000": 1000, "1,000 bytes": 1000, "10MB": 10**7, "1.1 gb": 1_100_000_000}
    sizes |= {"1MiB": 2**20, "2Gi": 2**31, "1k": 1024, "1,024.0 MiB": 2**30}
    assert {text: Size()(text) for text in sizes} == sizes


@pytest.mark.parametrize("text", ["", "0", "-1", "1.000", "1,5GB", "1,500MB", "1Mbit", "9999PiB"])
def test_ambiguous_or_invalid_size_is_refused(text):
    with pytest.raises(click.BadParameter, match=re.escape(repr(text))):
        Size()(text)


def options(command=root, words=()):
    for option in command.params:
        yield " ".join([*words, option.opts[-1]]), option
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from options(command.get_command(context, name), (*words, name))


def test_size_time_and_duration_options_use_the_shared_parameter_types():
    kinds = {
        r"bytes|size": Size,
        r"--(at|since|until|before|after)$": PointInTime,
        r"_m?s$|timeout|ttl|wait|grace|interval|--(for|keep|days|hours)$": Duration,
    }
    found = set()
    for line, option in options():
        names = [*option.opts, option.name]
        kind = next((k for p, k in kinds.items() if any(re.search(p, n) for n in names)), None)
        if kind and not getattr(option, "is_flag", False):
            assert isinstance(option.type, kind), line
            found.add(kind)
        assert not isinstance(option.type, click.types.FloatParamType | click.DateTime), line
        assert option.metavar not in ("TIME", "SECONDS", "SIZE"), f"{line}: the type names it"
    assert found == set(kinds.values())


@pytest.mark.parametrize(
    "line",
    [
        *(f"backup expire --keep {keep}" for keep in ("30", "6m", "6ms", "1y6m")),
        "cluster cut-history --before 6m",
        *(f"repo prune app --grace {grace}" for grace in ("14", "6m")),
    ],
)
def test_ambiguous_duration_is_refused_by_commands_that_delete_data(line):
    result = CliRunner().invoke(root, line.split())
    assert result.exit_code == 2
    assert re.search("30d.*6mo.*6min", result.output)


def test_unambiguous_duration_is_accepted_by_commands_that_delete_data():
    types = {line: option.type for line, option in options()}
    kept = {"6min": 360, "30s": 30, "1h30m": 5400, "86400": 86_400, "1440m": 86_400}
    assert {text: types["backup expire --keep"](text) for text in kept} == kept
    assert [types["repo prune --grace"](text) for text in ("0", "14s")] == [0, 14]
    assert types["certificate issue --days"]("90") == types["certificate issue --days"]("90d")
