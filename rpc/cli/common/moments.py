"""Parses the options that take a point in time, and shows the user how it was understood.

Dates are read by `fromisoformat` and `strptime`. A text that has two meanings is refused.
dateutil would guess instead, and reads `UTC+1` as an hour west of UTC.
"""

import contextlib
import re
from collections.abc import Callable
from datetime import MAXYEAR, MINYEAR, UTC, date, datetime, time, timedelta, timezone
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common.output import moment
from quorepo.rpc.cli.common.unit_options import is_bare_number
from quorepo.rpc.common.units import parse_seconds, refuse_ambiguous_minutes

if TYPE_CHECKING:
    from quorepo.types import Revision

_RAW_TIME_OPTION = "quorepo.raw_time_option"
_WEEKDAYS = ("MON", "TUE", "WED", "THU", "FRI", "SAT", "SUN")
_DAYS_BACK = {"TODAY": 0, "YESTERDAY": 1}
# The formats besides ISO 8601, without the weekday, the zone and commas.
_FORMATS = [
    layout.format(clock)
    for layout in (
        "%b %d {} %Y",  # git log, and date(1)
        "%d %b {} %Y",  # date(1) in Britain
        "%d %b %Y {}",  # mail, and date(1) in the US
        "%Y/%m/%d {}",  # Go's logs
        "%Y-%m-%d {}",
    )
    for clock in ("%H:%M:%S", "%H:%M", "%H:%M:%S.%f", "%I:%M:%S %p")
]
# Hours east of UTC. CST, IST, BST and others are missing because several zones use them.
_ZONES = {
    name: timezone(timedelta(hours=hours))
    for names, hours in {
        "UT UTC GMT WET": 0,
        "WEST CET": 1,
        "CEST EET SAST": 2,
        "EEST MSK": 3,
        "HKT AWST": 8,
        "JST KST": 9,
        "AEST": 10,
        "AEDT": 11,
        "NZST": 12,
        "NZDT": 13,
        "EDT": -4,
        "EST": -5,
        "MDT": -6,
        "MST PDT": -7,
        "PST": -8,
        "HST": -10,
    }.items()
    for name in names.split()
}
# `@SECONDS`, and git's raw and unix dates. Without the @ only from 2001 to 2033, where a number is
# no date such as 20300131; three more digits are milliseconds.
_EPOCH = re.compile(
    r"(?:@(?P<any>[0-9]{1,12}(?:\.[0-9]+)?)|@?(?P<s>1[0-9]{9})(?P<rest>[0-9]{3}|\.[0-9]+)?)"
    r"(?: [-+][0-9]{4})?"
)
# The zone is the last word after the time of day, but date(1) prints the year after it.
_ZONE = re.compile(r"(.*:[0-9]{2}.*?)(?: |(?=Z$|[-+]))(?![AP]M\b)([A-Z]+|[-+][0-9:]+)( [0-9]{4})?")
# `fromisoformat` takes any character after the date for the T, and an hour for a whole time. So it
# reads 2030-01-31+02:00 as two o'clock, and 2030-01-31_14-05 as 14:00 at the offset -05.
_TIME_OR_OFFSET = re.compile(
    r"(?:[-0-9]{10}[-+]|[0-9]{8}\+)[0-9]{2}(?::?[0-9]{2})?|[-0-9]{8,10}.[0-9]{2}-[0-9]{2}"
)
_NO_SEPARATOR = re.compile(r"(?:[0-9]{4}-[0-9]{2}-[0-9]{2}|[0-9]{8})[0-9A-SU-Z]")
# Mail may have a comment after its offset.
_MAIL = re.compile(r"(.*:[0-9]{2}(?:[.,][0-9]+)? ?[-+][0-9]{2}:?[0-9]{2}) \((?![AP]M\))[^()]*\)")
# Go adds the zone's abbreviation or else the offset again, and a monotonic clock.
_GO = re.compile(
    r"(?P<time>.* (?P<offset>(?P<hours>[-+][0-9]{2})[0-9]{2})) "
    r"(?P<name>[A-Z]{2,4}T|UTC|MSK|WIB|WITA|(?P=offset)|(?<=00 )(?P=hours))(?: M=[-+][0-9.]+)?"
)


class PointInTime(click.ParamType):  # type: ignore[type-arg] # not generic in older clicks
    """The click type of an option that takes a point in time, such as `--at "2h ago"`."""

    name = "time"

    def __init__(
        self, *, or_revision: bool = False, or_all: bool = False, deletes: bool = False
    ) -> None:
        """With `or_revision`, `before:REVISION` gives a Revision; with `or_all`, "all" gives None.
        `deletes` is as in `parse_moment`."""
        self._or_revision, self._or_all, self._deletes = or_revision, or_all, deletes

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> datetime | Revision | None:
        """Parses the value into a time in UTC, or, if the option allows them, `before:1.42` into a
        revision and `all` into None.
        """
        text = str(value)
        if ctx is not None:
            ctx.meta[_RAW_TIME_OPTION] = text
        if self._or_all and text == "all":
            return None
        if self._or_revision and (at := re.fullmatch(r"before:([0-9]{1,18})\.([0-9]{1,18})", text)):
            from quorepo.rpc.client.types import Revision

            return Revision(int(at[1]), int(at[2]))
        try:
            return parse_moment(text, deletes=self._deletes)
        except ValueError as error:
            other = ", or a revision as before:1.42" if self._or_revision else ""
            raise click.BadParameter(f"{error}{other}") from None


def parse_moment(text: str, now: datetime | None = None, *, deletes: bool = False) -> datetime:
    """Parses a date, or an age such as "2h ago", into a time in UTC.

    Args:
        deletes: what is older gets deleted, so "6m ago" is refused: it may mean months.

    Raises:
        ValueError: the text is no time, or has several meanings; the message says what to write.
    """
    now, words = now or datetime.now(UTC), text.strip()
    if words.lower() == "now":
        return now
    length = re.sub(r"(?i)[\s.]*ago$", "", words)
    try:
        age_s = None if is_bare_number(length) else parse_seconds(length)
    except ValueError:
        age_s = None
    if deletes and age_s is not None:
        refuse_ambiguous_minutes(length)
    try:
        if age_s is not None:
            return now - timedelta(seconds=age_s)
        return parse_date(words, now)
    except AmbiguousTime as error:
        raise ValueError(f"{text!r} {error}") from None
    except ValueError, OverflowError:
        raise ValueError(
            f"{text!r} is not a valid time; write 2h, '10min ago', '6mo ago', yesterday, "
            "2030-01-31, 2030-01-31T14:00Z, or a date as git log prints it"
        ) from None


def moment_line(value: datetime) -> str:
    """Formats a line that shows the user how a time option was parsed, in UTC and local time."""
    here = value.astimezone() if MINYEAR < value.year < MAXYEAR else value
    local = f" ({here:%Y-%m-%d %H:%M:%S %z} in local time)" if here.utcoffset() else ""
    return f"the moment is {moment(value)}{local}"


def raw_time_option() -> str | None:
    """Returns the unparsed text of the running command's time option, such as `--at`, or None."""
    return click.get_current_context().meta.get(_RAW_TIME_OPTION)


class AmbiguousTime(ValueError):
    """Raised for a date or time that is ambiguous or contradicts itself.

    The message continues a sentence that begins with the quoted text.
    """


def parse_date(text: str, now: datetime) -> datetime:
    """Parses a date with an optional time of day, or a Unix time, into a datetime in UTC.

    A text without a zone is in local time.

    Raises:
        AmbiguousTime: the text has several meanings, or contradicts itself.
        ValueError, OverflowError: it is no time.
    """
    text = _with_one_zone(" ".join(text.upper().split()))
    if epoch := _EPOCH.fullmatch(text):
        seconds = epoch["any"] or f"{epoch['s']}.{(epoch['rest'] or '').lstrip('.')}"
        return datetime.fromtimestamp(float(seconds), UTC)

    if _TIME_OR_OFFSET.fullmatch(text):
        raise AmbiguousTime(
            "may end with a time of day or an offset; write it as 2030-01-31T14:05, "
            "or 2030-01-31T14:05+02:00"
        )

    if _NO_SEPARATOR.match(text):
        raise ValueError("a digit or a letter other than T follows the date")

    zone = ""
    if found := _ZONE.fullmatch(text):
        text, zone = found[1] + (found[3] or ""), found[2]

    try:
        written = datetime.fromisoformat(text)
    except ValueError:
        written = _parse_words(text.replace(",", " ").split(), lambda: _today(now, zone))

    if written.tzinfo is None:
        written = _in_zone(written, zone)
    elif zone:
        raise ValueError("the text has two zones")
    return written.astimezone(UTC)


def _with_one_zone(text: str) -> str:
    """Removes the zone's name after an offset, or else the parentheses around a zone.

    Raises AmbiguousTime if a name without parentheses contradicts the offset.
    """
    if mail := _MAIL.fullmatch(text):
        return mail[1]

    if go := _GO.fullmatch(text):
        named = _ZONES.get(go["name"])
        if named and named != datetime.strptime(go["offset"], "%z").tzinfo:
            raise AmbiguousTime(f"has two zones; write {go['offset']} or {go['name']}")
        return go["time"]

    return re.sub(r" \(([A-Z]+|[-+][0-9:]+)\)$", r" \1", text)


def _today(now: datetime, zone: str) -> date:
    """Returns the local date. Raises AmbiguousTime if `zone` has another one."""
    here = now.astimezone()
    if zone:
        there = now.astimezone(_in_zone(here.replace(tzinfo=None), zone).tzinfo)
        if there.date() != here.date():
            raise AmbiguousTime(
                f"needs a date: it is {here.date()} here, but {there.date()} in its zone"
            )
    return here.date()


def _parse_words(words: list[str], today: Callable[[], date]) -> datetime:
    """Parses a date that is not ISO 8601 and has no zone. Raises ValueError or AmbiguousTime."""
    first, *rest = words
    if first in _DAYS_BACK or ":" in first:
        # The clock is parsed first, so that a malformed text is not asked for a date.
        clock = words if ":" in first else rest or ["0:00"]
        time_of_day = _parse_format(" ".join([str(date.min), *clock])).time()
        return datetime.combine(today() - timedelta(days=_DAYS_BACK.get(first, 0)), time_of_day)

    written = _parse_format(" ".join(rest if first in _WEEKDAYS else words))
    if first in _WEEKDAYS and first != _WEEKDAYS[written.weekday()]:
        raise AmbiguousTime(
            f"names a different weekday than {written.date()}, which is a {written:%A}"
        )
    return written


def _parse_format(text: str) -> datetime:
    for known in _FORMATS:
        with contextlib.suppress(ValueError):
            return datetime.strptime(text, known)  # noqa: DTZ007 (the caller adds the zone)
    raise ValueError("the text has no known format")


def _in_zone(written: datetime, zone: str) -> datetime:
    """Gives a time its zone: an offset, an abbreviation, or if that is empty, the local zone."""
    if zone == "Z" or zone.startswith(("+", "-")):
        return datetime.fromisoformat(written.isoformat() + zone)

    # The two folds differ where a change of the clocks repeats or skips the time.
    stamps = sorted({written.replace(fold=fold).timestamp() for fold in (0, 1)})
    meanings = [datetime.fromtimestamp(stamp, UTC).astimezone() for stamp in stamps]
    real = [one for one in meanings if one.replace(tzinfo=None) == written]
    if zone:
        # date(1) prints the abbreviation of this machine's zone, whatever it means elsewhere.
        if own := [one for one in real if one.tzname() == zone]:
            return own[0]
        if zone in _ZONES:
            return written.replace(tzinfo=_ZONES[zone])
        raise AmbiguousTime(
            f"has the zone {zone!r}, which is ambiguous or unknown; "
            "write UTC, or an offset such as +0530"
        )

    if len(meanings) == 1 or written.time() == time():  # a day begins once, whatever the clocks do
        return (real or meanings[::-1])[0]
    offsets = " or ".join(f"{one:%z}" for one in meanings)
    what = "is ambiguous: the clocks showed it twice" if real else "was skipped by the clocks"
    raise AmbiguousTime(f"{what} when they were changed; add the offset, {offsets}")
