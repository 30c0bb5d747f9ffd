"""Click types for options that take a duration or a size."""

import math

import click

from quorepo.rpc.common.units import DAY_S, parse_bytes, parse_seconds, refuse_ambiguous_minutes


class Duration(click.ParamType):  # type: ignore[type-arg] # not generic in older clicks
    """An option whose value is a number of seconds."""

    name = "time"

    def __init__(
        self,
        *,
        min_s: float = 0.001,
        max_s: float = math.inf,
        bare_s: float = 1,
        or_never: bool = False,
    ) -> None:
        """`bare_s` is the unit of a bare number. With `or_never`, "never" gives `math.inf`."""
        self._min_s, self._max_s, self._bare_s, self._or_never = min_s, max_s, bare_s, or_never

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parses the value into seconds, and checks its bounds."""
        text = str(value).strip()
        if self._or_never and text.lower() in ("never", "inf", "infinity"):
            return math.inf
        try:
            length_s = self._seconds(text)
        except ValueError as error:
            raise click.BadParameter(str(error)) from None
        if length_s < self._min_s:
            raise click.BadParameter(f"{text!r} is less than {duration_text(self._min_s)}")
        if length_s > self._max_s:
            raise click.BadParameter(f"{text!r} is more than {duration_text(self._max_s)}")
        return length_s

    def _seconds(self, text: str) -> float:
        return parse_seconds(text) * (self._bare_s if is_bare_number(text) else 1)


class Retention(Duration):
    """An option for how long data is kept before deletion. Its unit must be unambiguous."""

    def __init__(self, *, min_s: float = 0.001, or_never: bool = False) -> None:
        """A bare number below a day is refused, except 0."""
        super().__init__(min_s=min_s, or_never=or_never)

    def _seconds(self, text: str) -> float:
        refuse_ambiguous_minutes(text)
        length_s = parse_seconds(text)
        if is_bare_number(text) and 0 < length_s < DAY_S:
            raise ValueError(
                f"{text!r} has no unit, and a wrong guess deletes data; write it as in "
                "30d (days), 6mo (months), 6min (minutes) or 30s (seconds)"
            )
        return length_s


class Lifetime(Duration):
    """The click type of an option for the time until a repository expires: a duration with a unit,
    or "never", which gives `math.inf`.
    """

    def __init__(self) -> None:
        super().__init__(max_s=100 * 366 * DAY_S, or_never=True)

    def _seconds(self, text: str) -> float:
        refuse_ambiguous_minutes(text)
        if is_bare_number(text):
            raise ValueError(
                f"{text!r} has no unit, and a wrong guess deletes data; write it as in "
                "30min, 2h, 7d or never"
            )
        return parse_seconds(text)


# gRPC takes a deadline after the year 2262 for one that has passed.
TIMEOUT = Duration(min_s=0.1, max_s=100 * 365 * DAY_S)


def is_bare_number(length: str) -> bool:
    """Returns whether a valid duration is written without a unit, as `90` is and `90s` is not."""
    return not length.rstrip(" ,.")[-1:].isalpha()


def duration_text(length_s: float) -> str:
    """Formats a duration in the largest unit that divides it, such as `2h`."""
    for unit, unit_s in (("d", DAY_S), ("h", 3600), ("min", 60)):
        if length_s and not length_s % unit_s:
            return f"{length_s / unit_s:.0f}{unit}"
    return f"{length_s:.15g}s"


class Size(click.ParamType):  # type: ignore[type-arg] # not generic in older clicks
    """An option whose value is a number of bytes above 0."""

    name = "size"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> int:
        """Parses the value into bytes, and checks its bounds."""
        try:
            size_bytes = parse_bytes(str(value))
        except ValueError as error:
            raise click.BadParameter(str(error)) from None
        if not 0 < size_bytes < 2**63:
            raise click.BadParameter(f"{value!r} is not between 1 byte and 2^63 bytes")
        return size_bytes
