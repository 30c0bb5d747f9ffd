"""Parses the options that take a point in time, and formats that time for a plan.

Owns the spellings of dates and zones, and the refusal of a text that has two meanings.
"""

from __future__ import annotations

import contextlib
import re
import zoneinfo
from datetime import MAXYEAR, MINYEAR, UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common.output import moment
from quorepo.rpc.cli.common.unit_options import is_bare_number
from quorepo.rpc.common.units import parse_seconds, refuse_unclear_minutes

if TYPE_CHECKING:
    from quorepo.types import Revision

_TYPED_AT = "quorepo.typed_at"
_MONTHS = (
    *("january", "february", "march", "april", "may", "june", "july"),
    *("august", "september", "october", "november", "december"),
)
_WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_DAYS_BACK = {"": 0, "today": 0, "yesterday": 1}
# Hours east of UTC. CST, IST, BST and others are missing because several zones use them.
_ZONES = {
    name: timezone(timedelta(hours=hours))
    for names, hours in {
        "Z UT UTC GMT WET": 0,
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
_CLOCK = re.compile(
    r"(?:(?<=[0-9])[T_]|(?<=[0-9]{4}):|\b)(?P<hour>[0-9]{1,2}):(?P<minute>[0-9]{2})"
    r"(?::(?P<second>[0-9]{2})(?:[.,](?P<fraction>[0-9]+))?)?(?![0-9:])"
    r"(?: ?(?P<half>[AP])\.?M\b\.?)?",
    re.IGNORECASE,
)
_FULL_HOUR = re.compile(r"(?<!\S)([0-9]{1,2})(?= ?[AP]\.?M\b)", re.IGNORECASE)  # 2pm
_OFFSET = re.compile(r"(?:UTC|GMT)?([-+])([0-9]{1,2})(?::?([0-5][0-9]))?", re.IGNORECASE)
_COMMENT = re.compile(r" \([^()]*\)$| m=[-+][0-9.]+$")  # of RFC 2822 and JavaScript; of Go


class PointInTime(click.ParamType):  # type: ignore[type-arg] # not generic in older clicks
    """An option whose value is a datetime in UTC."""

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
        text = str(value)
        if ctx is not None:
            ctx.meta[_TYPED_AT] = text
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
        refuse_unclear_minutes(length)
    try:
        if age_s is not None:
            return now - timedelta(seconds=age_s)
        return parse_date(words, now.astimezone().date())
    except Unclear as error:
        raise ValueError(f"{text!r} {error}") from None
    except ValueError, OverflowError:
        raise ValueError(
            f"{text!r} is not a valid time; write 2h, '10min ago', '6mo ago', yesterday, "
            "2030-01-31, 2030-01-31T14:00Z, or a date as git log prints it"
        ) from None


def moment_line(value: datetime) -> str:
    """The line of a plan that shows how a time was understood."""
    here = value.astimezone() if MINYEAR < value.year < MAXYEAR else value
    local = f" ({here:%Y-%m-%d %H:%M:%S %z} in local time)" if here.utcoffset() else ""
    return f"the moment is {moment(value)}{local}"


def typed_at() -> str | None:
    """Returns the time that this command was given, as the user typed it."""
    return click.get_current_context().meta.get(_TYPED_AT)


class Unclear(ValueError):
    """Raised for a text that looks like a time but does not name exactly one.

    The message continues a sentence that begins with the quoted text.
    """


def parse_date(text: str, today: date) -> datetime:
    """The moment in UTC. A text without a zone is in local time.

    Raises:
        Unclear: the text has several meanings, or contradicts itself.
        ValueError, OverflowError: it is no time.
    """
    text = _COMMENT.sub("", " ".join(text.split()))
    if epoch := _EPOCH.fullmatch(text):
        seconds = epoch["any"] or f"{epoch['s']}.{(epoch['rest'] or '').lstrip('.')}"
        return datetime.fromtimestamp(float(seconds), UTC)
    try:
        written, zone = datetime.fromisoformat(text), ""
    except ValueError:
        written, zone = _read(text, today)
    return (written if written.tzinfo else _in_zone(written, zone)).astimezone(UTC)


def _read(text: str, today: date) -> tuple[datetime, str]:
    """The date and time, and the name of the zone if there is one. Words may have any order."""
    text = _FULL_HOUR.sub(r"\1:00", text)
    clock = _CLOCK.search(text)
    rest = f"{text[: clock.start()]} {text[clock.end() :]}" if clock else text
    offsets, weekdays, names, day = [], [], [], []
    for word in rest.replace(",", " ").split():
        if offset := _OFFSET.fullmatch(word):
            minutes = int(f"{offset[1]}1") * (int(offset[2]) * 60 + int(offset[3] or 0))
            offsets.append(timezone(timedelta(minutes=minutes)))
        elif weekday := _name_number(word, _WEEKDAYS):
            weekdays.append(weekday)
        elif re.search("[0-9]", word) or _name_number(word, _MONTHS) or word.lower() in _DAYS_BACK:
            day.append(word)
        elif word != "at":
            names.append(word)
    if not (clock or day) or len(names) > 1 or len(set(offsets)) > 1:
        raise ValueError(text)
    found = _day(" ".join(day).lower(), today)
    if any(weekday != found.isoweekday() for weekday in weekdays):
        raise Unclear(f"names a different weekday than {found}, which is a {found:%A}")
    written = datetime.combine(found, _time(clock) if clock else time(), *offsets[:1])
    return written, "".join(names)


def _name_number(word: str, names: tuple[str, ...]) -> int:
    """Returns the position, from 1, of the name that the word is or abbreviates; 0 if none."""
    start = word.lower().removesuffix(".")
    return next((n for n, name in enumerate(names, 1) if start[2:] and name.startswith(start)), 0)


def _day(text: str, today: date) -> date:
    if text in _DAYS_BACK:
        return today - timedelta(days=_DAYS_BACK[text])
    words = re.split(r"[-/. ]+", re.sub(r"(?<=[0-9])(st|nd|rd|th)\b", "", text))
    months = [month for word in words if (month := _name_number(word, _MONTHS))]
    numbers = [word for word in words if word.isdecimal()]
    years = [word for word in numbers if len(word) == len("2030")]
    if len(months) + len(numbers) != len(words) or len(months) > 1 or len(words) not in (2, 3):
        raise ValueError(text)
    if len(years) != 1:
        raise Unclear("has no four-digit year; write the date as in 2030-01-31")
    first, second = (*months, *(int(word) for word in numbers if word not in years))
    if not months and words[0] not in years:
        if first != second and max(first, second) <= len(_MONTHS):
            raise Unclear(
                f"is ambiguous; write {years[0]}-{first:02}-{second:02} or "
                f"{years[0]}-{second:02}-{first:02} (year, month, day)"
            )
        first, second = sorted((first, second))
    return date(int(years[0]), first, second)


def _time(clock: re.Match[str]) -> time:
    hour = int(clock["hour"])
    if clock["half"]:
        if hour not in range(1, 13):
            raise ValueError(clock[0])
        hour = hour % 12 + (12 if clock["half"] in "Pp" else 0)
    microsecond = int((clock["fraction"] or "")[:6].ljust(6, "0"))
    return time(hour, int(clock["minute"]), int(clock["second"] or 0), microsecond)


def _in_zone(written: datetime, name: str) -> datetime:
    """Gives a time without an offset the zone of this name, or the local zone."""
    zone: tzinfo | None = None
    if "/" in name:
        with contextlib.suppress(zoneinfo.ZoneInfoNotFoundError, OSError):
            zone = zoneinfo.ZoneInfo(name)
    # The two folds differ where a change of the clocks repeats or skips the time.
    stamps = sorted({written.replace(tzinfo=zone, fold=fold).timestamp() for fold in (0, 1)})
    meanings = [datetime.fromtimestamp(stamp, UTC).astimezone(zone) for stamp in stamps]
    real = [one for one in meanings if one.replace(tzinfo=None) == written]
    if name and zone is None:
        # date(1) prints the abbreviation of this machine's zone, whatever it means elsewhere.
        if own := [one for one in real if one.tzname() == name.upper()]:
            return own[0]
        if name.upper() in _ZONES:
            return written.replace(tzinfo=_ZONES[name.upper()])
        raise Unclear(
            f"has the zone {name!r}, which is ambiguous or unknown; "
            "write UTC, an offset such as +0530, or a name such as Europe/Berlin"
        )
    if len(meanings) == 1 or written.time() == time():  # a day begins once, whatever the clocks do
        return (real or meanings[::-1])[0]
    offsets = " or ".join(f"{one:%z}" for one in meanings)
    what = "is ambiguous: the clocks showed it twice" if real else "was skipped by the clocks"
    raise Unclear(f"{what} when they were changed; add the offset, {offsets}")
