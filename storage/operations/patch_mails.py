"""Reads mails as `git am --keep-cr` does: the author, the message and the diff of each.

`email` takes MIME apart. The rules for subjects, names and the end of a message are git's own
(git-mailinfo(1), git-am(1)), and decide the id of the commit.
"""

from __future__ import annotations

import binascii
import dataclasses
import datetime
import email
import email.utils
import itertools
import re
from collections.abc import Iterator
from email.message import Message

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.history.encodings import in_utf8
from quorepo.storage.history.revisions import shown

_SPACE = b" \t\r\n"
_TRIMMED = bytes(range(33)) + b",:;<>\"\\'"  # from both ends of a name and of an address
_NAME_BYTES_MAX = 60  # git takes the address in place of a longer name
_HEADER_BYTES_MAX = 64 * 1024
_FROM_BYTES_MAX = 2000
_SEPARATOR = re.compile(rb"^From .{0,999}\d.\d\d:\d\d +\d{4}[^:\n]{0,99}\n", re.MULTILINE)
_PATCH_START = re.compile(rb"^(?:diff -|Index: |--- [^ \t\r\n]|---[ \t\r]*\n)", re.MULTILINE)
_IN_BODY = re.compile(
    rb"(?i:(from|subject|date)):(.*\n(?:[ \t].*\n)*+)|(\[PATCH\]\s.*\n)"
    rb"|>From [0-9a-f]{40} Mon Sep 17 00:00:00 2001\n"
)
_WORD = re.compile(rb"=\?([^?]*+)\?([bBqQ])\?([^?]*+)\?=(?:[ \t]++(?==\?))?")
_SUBJECT_PREFIX = re.compile(rb"(?:[Rr][Ee]:(?=.)|[ \t:]|\[[^\]]*+\])*+")
_QUOTED = re.compile(rb'"((?:[^"\\]|\\.)*+)"|(\((?:[^()\\]|\\.)*+\))')
_ADDRESS = re.compile(rb"<?([^ <@]*@[^ >]*)[ >]?")
_ZONE = re.compile(rb":\d\d ([+-](?:0\d|1[0-4])[0-5]\d|GMT|UTC?)(?: \(.*\))?$")


@dataclasses.dataclass(frozen=True, slots=True)
class Mail:
    """What one commit is made of."""

    author: bytes  # `Name <mail> seconds +hhmm`
    message: bytes
    diff: bytes


def split_mails(text: bytes) -> Iterator[bytes]:
    """Each mail, without the line `From ID DATE` that parts it from the mail before."""
    text, start = text.lstrip(_SPACE), 0
    for separator in _SEPARATOR.finditer(text):
        if separator.start():
            yield text[start : separator.start()]
        start = separator.end()
    yield text[start:]


def read_mail(text: bytes, now: bytes) -> Mail:
    """`now`, as `seconds +hhmm`, dates a mail without a date. Raises InvalidArgument."""
    try:
        mail = email.message_from_bytes(text)
        parts = [part for part in mail.walk() if not part.is_multipart()]
    except RecursionError:
        raise InvalidArgument("its MIME parts are nested too deeply") from None
    headers = {
        name.lower().encode(): value.encode("ascii", "surrogateescape")
        for name, value in mail.raw_items()
    }
    if b"from" not in headers:
        raise InvalidArgument(
            "it has no header `From:`",
            next_step="send the output of `git format-patch`, or give a diff an author",
        )
    body = b"\n".join(map(_content, parts)) + b"\n" * mail.is_multipart()
    if not parts or any(part.defects for part in mail.walk()):
        raise InvalidArgument("its headers or its MIME parts are damaged")
    in_body, body = _headers_in_body(body.lstrip(b"\n"))
    found = _PATCH_START.search(body)
    end = found.start() if found else len(body)
    headers |= in_body if found else {}
    subject = _decoded(headers.get(b"subject", b""))
    subject = _one_line(_SUBJECT_PREFIX.sub(b"", subject, count=1))
    rest = _converted(parts[0].get_content_charset("utf-8").encode(), body[:end])
    date = _date(_one_line(_decoded(headers[b"date"]))) if b"date" in headers else now
    author = b"%b %b" % (_person(_one_line(_decoded(headers[b"from"]))), date)
    message = _tidy(subject + b"\n\n" + rest)
    if b"\0" in _converted(b"utf-8", author + message):
        raise InvalidArgument("its author or its message has a NUL")
    return Mail(author, message, body[end:])


def _content(part: Message) -> bytes:
    if str(part.get_param("format")).lower() == "flowed":
        raise InvalidArgument("a mail program has wrapped its lines (format=flowed)")
    content = part.get_payload(decode=True)
    assert isinstance(content, bytes)
    return content


def _headers_in_body(body: bytes) -> tuple[dict[bytes, bytes], bytes]:
    """A sender names another author in the first lines. Returns these headers and the rest."""
    headers: dict[bytes, bytes] = {}
    at = 0
    while found := _IN_BODY.match(body, at):
        if found[3]:
            headers[b"subject"] = found[3]
        elif found[1] and found[1].lower() in headers:
            break
        elif found[1]:
            headers[found[1].lower()] = found[2]
        at = found.end()
        while not found[1] and body.startswith(b"\n", at):
            at += 1
    return headers, body[at:]


def _decoded(header: bytes) -> bytes:
    """Unfolds a header and decodes its words (RFC 2047). `email.header` would change its spaces."""
    if len(header) > _HEADER_BYTES_MAX:
        raise InvalidArgument(f"a header has more than {_HEADER_BYTES_MAX} bytes")

    def word(found: re.Match[bytes]) -> bytes:
        if found[2] in b"qQ":
            return _converted(found[1], binascii.a2b_qp(found[3], header=True))
        try:
            return _converted(found[1], binascii.a2b_base64(found[3] + b"=="))
        except binascii.Error:
            raise InvalidArgument(f"header {shown(header)} is damaged") from None

    return _WORD.sub(word, b" ".join(line.strip(_SPACE) for line in header.split(b"\n")))


def _converted(charset: bytes, text: bytes) -> bytes:
    if (converted := in_utf8(charset, text)) is None:
        raise InvalidArgument(f"its author or its message is not in the encoding {shown(charset)}")
    return converted[0]


def _one_line(text: bytes) -> bytes:
    return re.sub(rb"[ \t\r\n]+", b" ", text).strip(b" ")


def _tidy(message: bytes) -> bytes:
    """As `git stripspace`."""
    lines = (line.rstrip(_SPACE) for line in message.split(b"\n"))
    paragraphs = (
        b"\n".join(group) for has_text, group in itertools.groupby(lines, bool) if has_text
    )
    return b"\n".join(paragraph + b"\n" for paragraph in paragraphs)


def _person(sender: bytes) -> bytes:
    """`Name <mail>` of `Name <mail>`, `"Name" <mail>`, `mail (Name)` or `mail`."""
    text = _QUOTED.sub(
        lambda found: re.sub(rb"\\(.)", rb"\1", found[1] or found[2] or b""),
        sender[:_FROM_BYTES_MAX],
    )
    found = _ADDRESS.search(text) or re.search(rb"<([^>]+)>.*", text)
    if not found or len(sender) > _FROM_BYTES_MAX:
        raise InvalidArgument(f"`From:` is {shown(sender)}, which is no name with an address")
    name = _one_line(text[: found.start()] + b" " + text[found.end() :])
    if name.startswith(b"(") and name.endswith(b")"):
        name = name[1:-1]
    if not 0 < len(name) <= _NAME_BYTES_MAX or re.search(rb"[@<>]", name):
        name = found[1]
    name, address = (part.strip(_TRIMMED).translate(None, b"<>") for part in (name, found[1]))
    if not name:
        raise InvalidArgument(f"`From:` is {shown(sender)}, which has no name")
    return b"%b <%b>" % (name, address)


def _date(text: bytes) -> bytes:
    """`seconds +hhmm`. A date without a zone would depend on the node."""
    try:
        time = email.utils.parsedate_to_datetime(text.decode("ascii"))
    except (ValueError, OverflowError):
        time = None
    if time and _ZONE.search(text):
        time = time if time.tzinfo else time.replace(tzinfo=datetime.UTC)  # of -0000
        if time.year >= 1970 and time.timestamp() >= 0:
            return b"%d %b" % (time.timestamp(), time.strftime("%z").encode())
    raise InvalidArgument(f"`Date:` is {shown(text)}, not like 'Thu, 31 Jan 2030 14:00:00 +0100'")
