"""The filters of the templates: names, ids, sizes and times as people read them."""

import datetime
import time

from markupsafe import Markup, escape

from quorepo.rpc.common.units import size_text
from quorepo.rpc.features.web.changed_words import with_mark
from quorepo.storage.markup.escaping import spelled_text
from quorepo.storage.markup.right_to_left import isolate_file, isolate_phrases, isolate_sentences

_SHORT_ID = 8
_AGES = (
    ("year", 31_557_600),
    ("month", 2_629_800),
    ("day", 86_400),
    ("hour", 3600),
    ("minute", 60),
)


def text(value: bytes | str) -> str:
    """Formats a name on one line, with escape sequences for invisible characters."""
    return spelled_text(_decoded(value)).replace("\t", r"\x09").replace("\n", r"\x0a")


def lines(value: bytes | str) -> str:
    """Formats multi-line text with escape sequences for invisible characters, but keeps its line
    breaks and tabs.
    """
    return spelled_text(_decoded(value).replace("\r\n", "\n"))


def field(value: bytes) -> str:
    """Decodes the value of a hidden form field, which the browser must send back unchanged.
    Browsers send UTF-8.
    """
    return value.decode("utf-8", "replace")


def name(value: bytes | str) -> Markup:
    """Renders a path or a ref name as HTML with invisible characters escaped, and keeps
    right-to-left text from reordering its components. It is not for attributes.
    """
    return Markup(isolate_phrases(str(escape(text(value)))))  # noqa: S704  it is escaped


def prose(spelled: str) -> Markup:
    """Renders the result of `text` or `lines` as HTML in which right-to-left sentences read as
    written. It is not for attributes or titles.
    """
    return Markup(isolate_sentences(str(escape(spelled))))  # noqa: S704  it is escaped


def found_line(before: str, match: str, after: str, path: bytes) -> Markup:
    """Renders a search result's line as HTML, with invisible characters escaped, the match
    highlighted and right-to-left text isolated.
    """
    parts = [str(escape(lines(part))) for part in (before, match, after)]
    start = len(parts[0])
    html = with_mark(isolate_file(_decoded(path), "".join(parts)), start, start + len(parts[1]))
    return Markup(html)  # noqa: S704  it is escaped


def _decoded(value: bytes | str) -> str:
    return value if isinstance(value, str) else value.decode("utf-8", "surrogateescape")


def short(oid: bytes | str) -> str:
    """Abbreviates an object id, which may be raw or in hex."""
    return (oid if isinstance(oid, str) else oid.hex())[:_SHORT_ID]


def count(number: int) -> str:
    """Formats a number, such as `1,234`."""
    return f"{number:,}"


def plural(number: int, one: str, many: str = "") -> str:
    """Formats a number with its noun, such as `1 file` or `3 files`."""
    return f"{number:,} {one if number == 1 else many or one + 's'}"


def date(unix_s: float) -> str:
    """Returns the day in UTC, such as `26 Dec 2026`."""
    moment = _moment(unix_s)
    return "unknown date" if moment is None else f"{moment.day} {moment:%b %Y}"


def exact(unix_s: float) -> str:
    """Formats a Unix time, such as `26 Dec 2026, 09:30:00 UTC`."""
    moment = _moment(unix_s)
    return "unknown date" if moment is None else f"{date(unix_s)}, {moment:%H:%M:%S} UTC"


def age(unix_s: float) -> Markup:
    """Renders a Unix time as an HTML `<time>` element with relative text, such as "3 days ago". A
    time in the future is shown as its day.
    """
    moment, passed_s = _moment(unix_s), time.time() - unix_s
    if moment is None:
        return Markup("unknown date")
    ages = (f"{plural(int(passed_s // s), unit)} ago" for unit, s in _AGES if passed_s >= s)
    label = date(unix_s) if passed_s < -60 else next(ages, "just now")
    stamp = moment.isoformat(timespec="seconds")
    return Markup('<time datetime="{}" title="{}">{}</time>').format(stamp, exact(unix_s), label)


def _moment(unix_s: float) -> datetime.datetime | None:
    """Converts a Unix time; None if it is out of range, as a commit's time may be."""
    try:
        return datetime.datetime.fromtimestamp(unix_s, datetime.UTC)
    except OverflowError, OSError, ValueError:
        return None


FILTERS = {
    "text": text,
    "lines": lines,
    "field": field,
    "name": name,
    "prose": prose,
    "found_line": found_line,
    "short": short,
    "hex": bytes.hex,
    "size": size_text,
    "count": count,
    "plural": plural,
    "date": date,
    "exact": exact,
    "time": age,
}
