"""A moment as people write it on a command line: ISO 8601, a date, or a time ago."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.durations import parse_seconds

if TYPE_CHECKING:
    from quorepo.types import Revision

__all__ = ["parse_at", "parse_moment", "typed_at"]

_TYPED_AT = "quorepo.typed_at"
_DAYS_BACK = {"today": 0, "yesterday": 1}


def parse_moment(text: str, now: datetime | None = None) -> datetime:
    """The moment in UTC. A text without a zone is in local time.

    Raises:
        ValueError: the text is no time; the message says how to write a time.
    """
    now, words = now or datetime.now(UTC), text.strip()
    try:
        if words == "now":
            return now
        if words in _DAYS_BACK:
            words = str(now.astimezone().date() - timedelta(days=_DAYS_BACK[words]))
        # A number without a unit may be a date, such as 20300131.
        if words[-1:].isalpha() and (seconds := parse_seconds(words.removesuffix(" ago"))):
            return now - timedelta(seconds=seconds)
        return datetime.fromisoformat(words).astimezone(UTC)
    except (ValueError, OverflowError):
        raise ValueError(
            f"{text!r} is no time; write 2h, '10m ago', yesterday, 2030-01-31 or 2030-01-31T14:00Z"
        ) from None


def parse_at(
    context: click.Context, _option: click.Parameter, value: str | None
) -> datetime | Revision | None:
    """The option `--at` of a restore: a moment, or the revision in `before:REVISION`."""
    from quorepo.types import Revision

    context.meta[_TYPED_AT] = value
    if value is None:
        return None
    if found := re.fullmatch(r"before:([0-9]{1,18})\.([0-9]{1,18})", value):
        return Revision(int(found[1]), int(found[2]))
    try:
        return parse_moment(value)
    except ValueError as error:
        raise click.BadParameter(f"{error}, or a revision as before:1.42") from None


def typed_at() -> str | None:
    """The text that `parse_at` got in this command."""
    return click.get_current_context().meta.get(_TYPED_AT)
