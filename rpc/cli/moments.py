"""A moment as people write it on a command line: ISO 8601, a date, or a time ago."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

__all__ = ["parse_moment"]

_SECONDS = {
    name: seconds
    for unit, seconds in {
        "second": 1,
        "minute": 60,
        "hour": 3600,
        "day": 86_400,
        "week": 604_800,
    }.items()
    for name in (unit[0], unit, f"{unit}s")
} | {"sec": 1, "min": 60}
_PART = r"([0-9]+(?:\.[0-9]+)?) *([a-z]+) *"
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
        if re.fullmatch(f"({_PART})+", span := words.removesuffix(" ago")):
            parts = re.findall(_PART, span)
            return now - timedelta(seconds=sum(float(n) * _SECONDS[unit] for n, unit in parts))
        return datetime.fromisoformat(words).astimezone(UTC)
    except (ValueError, KeyError, OverflowError):
        raise ValueError(
            f"{text!r} is no time; write 2h, '10m ago', yesterday, 2030-01-31 or 2030-01-31T14:00Z"
        ) from None
