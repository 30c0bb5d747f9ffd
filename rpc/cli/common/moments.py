"""The type of every option that takes a moment, and how a plan shows the moment."""

from __future__ import annotations

import re
from datetime import MAXYEAR, MINYEAR, UTC, datetime, timedelta
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common.api import moment
from quorepo.rpc.cli.common.dates import Unclear, parse_date
from quorepo.rpc.cli.common.durations import is_bare_number
from quorepo.rpc.common.units import parse_seconds, refuse_unclear_minutes

if TYPE_CHECKING:
    from quorepo.types import Revision


_TYPED_AT = "quorepo.typed_at"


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
            from quorepo.types import Revision

            return Revision(int(at[1]), int(at[2]))
        try:
            return parse_moment(text, deletes=self._deletes)
        except ValueError as error:
            other = ", or a revision as before:1.42" if self._or_revision else ""
            raise click.BadParameter(f"{error}{other}") from None


def parse_moment(text: str, now: datetime | None = None, *, deletes: bool = False) -> datetime:
    """The moment in UTC, of a date (`dates.py`) or a time ago.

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
    except (ValueError, OverflowError):
        raise ValueError(
            f"{text!r} is no time; write 2h, '10min ago', '6mo ago', yesterday, 2030-01-31, "
            "2030-01-31T14:00Z, or a date as git log prints it"
        ) from None


def moment_line(value: datetime) -> str:
    """The line of a plan that shows how a time was understood."""
    here = value.astimezone() if MINYEAR < value.year < MAXYEAR else value
    local = f" ({here:%Y-%m-%d %H:%M:%S %z} in local time)" if here.utcoffset() else ""
    return f"the moment is {moment(value)}{local}"


def typed_at() -> str | None:
    """The text that this command got as its moment."""
    return click.get_current_context().meta.get(_TYPED_AT)
