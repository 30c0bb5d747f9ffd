"""Lengths of time as people write them: 90, 15m, 1h30m, "2 weeks"."""

from __future__ import annotations

import math
import re

import click

__all__ = ["Duration", "parse_seconds"]

_DAY_S = 86_400
_UNITS = {
    word: length_s
    for words, length_s in {
        "s sec secs second seconds": 1,
        "m min mins minute minutes": 60,
        "h hr hrs hour hours": 3600,
        "d day days": _DAY_S,
        "w week weeks": 7 * _DAY_S,
        "mo month months": 30 * _DAY_S,
        "y year years": 365 * _DAY_S,
    }.items()
    for word in words.split()
}
_NUMBER = r"[0-9]{1,12}(?:\.[0-9]+)?"
_PART = rf"({_NUMBER}) *([A-Za-z]+) *"


class Duration(click.ParamType):  # type: ignore[type-arg] # not generic in older clicks
    """An option whose value is a number of seconds above 0."""

    name = "time"

    def __init__(self, *, or_never: bool = False) -> None:
        """With `or_never`, the word "never" gives `math.inf`."""
        self._or_never = or_never

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        text = str(value).strip()
        if self._or_never and text.lower() == "never":
            return math.inf
        if length_s := parse_seconds(text):
            return length_s
        examples = "90s, 15m, 1h30m, 7d or 1y" + (", or never" if self._or_never else "")
        raise click.BadParameter(f"{text!r} is no time above 0; write it as in {examples}")


def parse_seconds(text: str) -> float | None:
    """None: the text is no length of time."""
    if re.fullmatch(_NUMBER, text):
        return float(text)
    if not re.fullmatch(f"(?:{_PART})+", text):
        return None
    parts = re.findall(_PART, text)
    # "M" means months in some tools and minutes in others.
    if any(unit == "M" or unit.lower() not in _UNITS for _number, unit in parts):
        return None
    return sum(float(number) * _UNITS[unit.lower()] for number, unit in parts)
