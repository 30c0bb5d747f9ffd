"""Expands the placeholders of git's pretty formats for a commit's author, committer and message."""

import re
import time
from collections.abc import Mapping, Sequence

from quorepo.storage.history.text.encodings import in_utf8

_PERSON = re.compile(rb"([^<]*)<([^>]*)>(?:.*>)? *(?:(\d{1,19}) +([+-]\d{1,8}))?")
_MAPPING = re.compile(rb"(?!#)([^<]*)<([^>]+)>(?:([^<]*)<([^>]*)>)?")
_DATES = {
    b"d": "%a %b {day} %H:%M:%S %Y {zone}",
    b"D": "%a, {day} %b %Y %H:%M:%S {zone}",
    b"i": "%Y-%m-%d %H:%M:%S {zone}",
    b"I": "%Y-%m-%dT%H:%M:%S{zone:.3}:{minutes:02}",
    b"s": "%Y-%m-%d",
}
_TRAILER = re.compile(rb"([A-Za-z0-9-]+)[ \t]*:(.*)", re.DOTALL)
_BY_GIT = (b"Signed-off-by: ", b"(cherry picked from commit ")


def fields_of(commit: bytes, mailmap: bytes) -> dict[bytes, bytes]:
    """Parses a commit into the UTF-8 values of git's pretty-format placeholders, keyed without `%`,
    such as `an`.
    """
    header = dict(line.partition(b" ")[::2] for line in commit.partition(b"\n\n")[0].split(b"\n"))
    encoding = header.get(b"encoding", b"")
    texts = [
        header.get(b"author", b""),
        header.get(b"committer", b""),
        commit.partition(b"\n\n")[2],
    ]
    author, committer, message = in_utf8(encoding, *texts) or texts
    lines = re.findall(rb"[^\n]*\n|[^\n]+", message)
    blank = [not line.strip() for line in lines]
    start = _next(blank, 0, False)
    end = _next(blank, start, True)
    subject = [line.rstrip() for line in lines[start:end]]
    words = re.findall(rb"[\w.]+", re.sub(rb"\.+", b".", b"".join(subject[:1])))
    is_signed = any(key.startswith(b"gpgsig") for key in header)
    return {
        b"e": encoding,
        b"B": message,
        b"s": b" ".join(subject),
        b"f": b"-".join(words).rstrip(b".-"),
        b"b": b"".join(lines[_next(blank, end, False) :]),
        b"G?": b"E" if is_signed else b"N",  # E: it cannot be checked, for want of keys
        **{b"a" + key: value for key, value in _person(author, mailmap).items()},
        **{b"c" + key: value for key, value in _person(committer, mailmap).items()},
    }


def _next(flags: list[bool], start: int, wanted: bool) -> int:
    return next((n for n in range(start, len(flags)) if flags[n] == wanted), len(flags))


def _person(line: bytes, mailmap: bytes) -> dict[bytes, bytes]:
    found = _PERSON.match(line)
    name, email, seconds, zone = found.groups() if found else (b"", b"", None, None)
    name = name.rstrip()
    mapped_name, mapped_email = _mapped(name, email, mailmap)
    return {
        b"n": name,
        b"e": email,
        b"l": email.partition(b"@")[0],
        b"N": mapped_name,
        b"E": mapped_email,
        b"L": mapped_email.partition(b"@")[0],
        b"t": seconds or b"",
        **(_dates(int(seconds), int(zone)) if seconds and zone else dict.fromkeys(_DATES, b"")),
    }


def _mapped(name: bytes, email: bytes, mailmap: bytes) -> tuple[bytes, bytes]:
    """Applies a gitmailmap(5). A match of name and address beats a match of the address alone."""
    by_email, by_name = (name, email), None
    for line in mailmap.split(b"\n"):
        found = _MAPPING.match(line)
        if found is None or (found[2] if found[4] is None else found[4]).lower() != email.lower():
            continue
        new_name, old_name = found[1].strip(), (found[3] or b"").strip()
        if not old_name:
            by_email = new_name or by_email[0], by_email[1] if found[4] is None else found[2]
        elif old_name.lower() == name.lower():
            by_name = new_name or name, found[2]
    return by_name or by_email


def _dates(seconds: int, zone: int) -> dict[bytes, bytes]:
    hours, minutes = divmod(abs(zone), 100)
    try:
        moment = time.gmtime(seconds + (hours * 3600 + minutes * 60) * (-1 if zone < 0 else 1))
    except OverflowError, OSError:
        return _dates(0, 0)  # as git does
    parts = {"day": moment.tm_mday, "zone": f"{zone:+05}", "minutes": minutes}
    now = int(time.time())
    ago = _ago(now - seconds)
    forms = {**_DATES, b"r": ago, b"h": _human(moment, time.gmtime(now), zone) or ago}
    return {
        key: time.strftime(form.format(**parts), moment).encode() for key, form in forms.items()
    }


def _ago(seconds: int) -> str:
    """Formats an age as `--date=relative` does, with git's rounding."""
    if seconds < 0:
        return "in the future"
    minutes = (seconds + 30) // 60
    hours = (minutes + 30) // 60
    days = (hours + 12) // 24
    years, months = divmod((days * 24 + 365) // 730, 12)
    choices = [
        (seconds < 90, {"second": seconds}),
        (minutes < 90, {"minute": minutes}),
        (hours < 36, {"hour": hours}),
        (days < 14, {"day": days}),
        (days < 70, {"week": (days + 3) // 7}),
        (days < 365, {"month": (days + 15) // 30}),
        (days < 1825, {"year": years, "month": months} if months else {"year": years}),
        (True, {"year": (days + 183) // 365}),
    ]
    counts = next(counts for fits, counts in choices if fits)
    return (
        ", ".join(f"{count} {unit}{'s' * (count != 1)}" for unit, count in counts.items()) + " ago"
    )


def _human(moment: time.struct_time, now: time.struct_time, zone: int) -> str:
    """The form of `--date=human` for a reader in UTC; empty for today."""
    if moment.tm_year != now.tm_year:
        return "%b {day} %Y"
    if moment.tm_mon != now.tm_mon or not 0 <= now.tm_mday - moment.tm_mday < 5:
        return "%a %b {day} %H:%M"
    return "" if moment.tm_mday == now.tm_mday else "%a %H:%M" + " {zone}" * bool(zone)


def trailers(body: bytes, keys: Sequence[bytes], options: Mapping[bytes, bytes | bool]) -> bytes:
    """Expands `%(trailers)`. `body` is the commit message after its subject."""
    # Trailers are in the last paragraph. An indented line continues the line before it.
    block = re.split(rb"\n[ \t\r]*\n", body.rstrip())[-1].lstrip(b"\n")
    items = [item for item in re.split(rb"\n(?![ \t])", block) if not item.startswith(b"#")]
    if not _are_trailers(items):
        return b""
    if not keys and all(value is False for value in options.values()):
        return block + b"\n"

    wanted = {key.lower().removesuffix(b":") for key in keys}
    keeps_other_lines = not options.get(b"only", bool(keys))
    lines = []
    for item in items:
        found = _TRAILER.match(item)
        if found is None:
            if keeps_other_lines:
                lines.append(item)
        elif not wanted or found[1].lower() in wanted:
            lines.append(_format_trailer(found[1], found[2].strip(), options))

    separator = options.get(b"separator")
    if isinstance(separator, bytes):
        return separator.join(lines)
    return b"".join(line + b"\n" for line in lines)


def _are_trailers(items: Sequence[bytes]) -> bool:
    """Returns whether a paragraph's lines count as trailers (git-interpret-trailers(1)).

    All must be trailers. If git generates one of them, a quarter is enough.
    """
    count = sum(bool(_TRAILER.match(item)) or item.startswith(_BY_GIT) for item in items)
    if any(item.startswith(_BY_GIT) for item in items):
        return 4 * count >= len(items)
    return 0 < count == len(items)


def _format_trailer(key: bytes, value: bytes, options: Mapping[bytes, bytes | bool]) -> bytes:
    if options.get(b"unfold"):
        value = re.sub(rb"\n\s*", b" ", value)

    parts = []
    if not options.get(b"valueonly"):
        parts.append(key)
    if not options.get(b"keyonly"):
        parts.append(value)
    return bytes(options.get(b"key_value_separator", b": ")).join(parts)
