"""Parses and formats durations and sizes, for the command line and the configuration."""

import re

DAY_S = 86_400
_SECONDS = {
    word: length_s
    for words, length_s in {
        "ms msec millisecond milliseconds": 0.001,
        "s sec secs second seconds": 1,
        "m min mins minute minutes": 60,
        "h hr hrs hour hours": 3600,
        "d day days": DAY_S,
        "w wk wks week weeks": 7 * DAY_S,
        "mo mos month months": 30 * DAY_S,
        "y yr yrs year years": 365 * DAY_S,
    }.items()
    for word in words.split()
}
_BYTES = {"": 1, "b": 1, "byte": 1, "bytes": 1} | {
    letter + ending: base**power
    for power, letter in enumerate("kmgtp", start=1)
    for ending, base in {"b": 1000, "ib": 1024, "i": 1024, "": 1024}.items()  # "10m" as in git
}
_DIGITS = r"[0-9](?:_?[0-9]){0,19}"
_NUMBER = rf"(?:{_DIGITS}(?:\.[0-9]{{0,20}})?|\.[0-9]{{1,20}})(?:[eE][-+]?[0-9]{{1,2}})?"
_PART = re.compile(rf"({_NUMBER})\s*([A-Za-z]+)[\s,.]*(?:and\s+)?")
_ISO_DURATION = re.compile(
    "P{0}Y)?{0}M)?{0}W)?{0}D)?(?:T{0}H)?{0}M)?{0}S)?)?".format(f"(?:({_NUMBER})"), re.IGNORECASE
)
_ISO_UNITS = ("y", "mo", "w", "d", "h", "min", "s")


def parse_seconds(text: str) -> float:
    """Parses a duration such as 90, 15m, 1h30m, "1 year, 2 months", 2.weeks or P30D.

    A bare number is seconds.

    Raises:
        ValueError: the message says how to write it.
    """
    return sum(number * _SECONDS[unit or "s"] for number, unit in _parts(text))


def refuse_ambiguous_minutes(text: str) -> None:
    """Rejects a duration such as `6m`, which may mean minutes or months, for settings where a wrong
    guess would delete data.

    Raises:
        ValueError: an `m` comes to less than a day, and no hours or seconds stand beside it.
    """
    parts = _parts(text)
    if any(_SECONDS.get(unit) in (1, 3600) for _number, unit in parts):
        return
    for number, unit in parts:
        if unit in ("m", "ms") and 0 < number * _SECONDS[unit] < DAY_S:
            raise ValueError(
                f"{text!r} is ambiguous, and a wrong guess deletes data; write the unit as in "
                "30d (days), 6mo (months) or 6min (minutes)"
            )


def _parts(text: str) -> list[tuple[float, str]]:
    """Each number with its unit, which is empty for a bare number."""
    words = text.strip().removeprefix("+")
    if re.fullmatch(_NUMBER, words):
        return [(float(words), "")]
    if iso := _ISO_DURATION.fullmatch(words):
        found = [part for part in zip(iso.groups(), _ISO_UNITS, strict=True) if part[0]]
    else:
        words = re.sub(r"^an?\s", "1 ", words)
        found = [] if _PART.sub("", words) else _PART.findall(words)
    if any(unit == "M" for _number, unit in found):
        raise ValueError(
            f"{text!r} is not a valid time: M means months in some tools and minutes in others; "
            "write 6mo or 6min"
        )
    if not found or any(unit.lower() not in _SECONDS for _number, unit in found):
        raise ValueError(
            f"{text!r} is not a valid time; write it as in 90s, 15min, 1h30m, 30d, 6mo or 1y"
        )
    return [(float(number), unit.lower()) for number, unit in found]


def parse_bytes(text: str) -> int:
    """Parses a size such as 1000, "1,000 bytes", 10MB (10^6 each), 1.5GiB, 10Mi or 10m (2^20).

    Raises:
        ValueError: the message says how to write it.
    """
    from decimal import Decimal  # here, because every command imports this module

    grouped = r"[1-9][0-9]{0,2}(?:,[0-9]{3}){1,6}(?:\.[0-9]{1,20})?"
    found = re.fullmatch(rf"\+?({grouped}|{_NUMBER})\s*([A-Za-z]*)", text.strip())
    number, factor = (found[1], _BYTES.get(found[2].lower())) if found else ("", None)
    if factor is None or (factor == 1 and "." in number and "e" not in number.lower()):
        raise ValueError(
            f"{text!r} is not a valid size; write it as in 500000, 10MB, 1.5GB or 2GiB"
        )
    if factor > 1 and re.fullmatch("[0-9]+,[0-9]+", number):
        raise ValueError(f"the comma in {text!r} is ambiguous; leave it out, or write a point")
    return int(Decimal(number.replace(",", "")) * factor)


def size_text(size_bytes: float) -> str:
    """Formats a size for people, such as `812 B` or `1.2 MiB`."""
    if size_bytes < 1024:
        return f"{size_bytes:.0f} B"
    power = min(5, (int(size_bytes).bit_length() - 1) // 10)
    return f"{size_bytes / 1024**power:.1f} {'KMGTP'[power - 1]}iB"


def age_text(age_ms: int) -> str:
    """Formats an age such as `3 hours`, rounded up."""
    for unit, unit_ms in (("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000)):
        if age_ms >= 2 * unit_ms:
            return f"{-(-age_ms // unit_ms)} {unit}"
    return f"{max(1, -(-age_ms // 1000))} seconds"
