"""Reads mails as `git am --keep-cr` does: the author, the message and the diff of each.

`email` takes MIME apart. The rules for subjects, names and the end of a message are git's own
(git-mailinfo(1), git-am(1)), and decide the id of the commit. Unlike git, this reader refuses a
mail in which a diff may be only quoted.
"""

import binascii
import contextlib
import dataclasses
import datetime
import email
import email.utils
import itertools
import re
from collections.abc import Iterator
from email.errors import MissingHeaderBodySeparatorDefect
from email.message import Message

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.history.revisions import shown
from quorepo.storage.history.text.encodings import in_utf8
from quorepo.storage.operations.patch_text import RULE, FilePatch, file_patches

_DAMAGED = "its headers or its MIME parts are damaged"
_SPACE = b" \t\r\n"
_TRIMMED = bytes(range(33)) + b",:;<>\"\\'"  # from both ends of a name and of an address
_NAME_BYTES_MAX = 60  # git takes the address in place of a longer name
_HEADER_BYTES_MAX = 64 * 1024
_FROM_BYTES_MAX = 2000
_SEPARATOR = re.compile(rb"(?m)^(?:\xef\xbb\xbf)?From .{0,999}\d.\d\d:\d\d +\d{4}[^:\n]{0,99}\n")
_PATCH_START = re.compile(rb"^(?:diff -|Index: |--- [^ \t\r\n]|---[ \t\r]*\n)", re.MULTILINE)
_IN_BODY = re.compile(
    rb"(?i:(from|subject|date)):(.*\n(?:[ \t].*\n)*+)|(\[PATCH\]\s.*\n)"
    rb"|>From [0-9a-f]{40} Mon Sep 17 00:00:00 2001\n"
)
_WORD = re.compile(rb"=\?([^?]*+)\?([bBqQ])\?([^?]*+)\?=(?:[ \t]++(?==\?))?")
_SUBJECT_PREFIX = re.compile(rb"(?:[Rr][Ee]:(?=.)|[ \t:]|\[[^\]]*+\])*+")
_QUOTED = re.compile(rb'"((?:[^"\\]|\\.)*+)"|(\((?:[^()\\]|\\.)*+\))')
_ADDRESS = re.compile(rb"<?([^ <@]*@[^ >]*)[ >]?")
# Only git's year stands between the time of day and the zone: `email` would drop all else.
_DATE = re.compile(
    rb"(?:[^:+]*\d:\d\d(?::\d\d(?:[.,]\d+)?)?|\D*\d\d?\D+\d\d?:\d\d(?::\d\d)? +\d{4})"
    rb" ?(?:[+-](?:0\d|1[0-4]):?[0-5]\d|GMT|UTC?|Z|[ECMP][SD]T)(?: \(.*\))?"
)
_MAIL_START = re.compile(rb"(?:[\w-]+:.*\n|[ \t].*\n)*?(?:from|subject):", re.IGNORECASE)
_MERCURIAL = re.compile(rb"^# HG changeset patch\n", re.MULTILINE)
_MERCURIAL_HEAD = re.compile(rb"# User (.*)\n# Date (\d{1,11}) (-?\d{1,5})\n(?:# .*\n){0,99}")
_STGIT_HEAD = re.compile(rb"(?!From:)(?:Subject:)?(.+\n)\n(?:From|Author):(.*\n(?:Date:.*\n)?)")
_MESSAGE_END = re.compile(rb"^---[ \t\r]*\n", re.MULTILINE)
_DIFFSTAT = re.compile(rb"^ (\d{1,9}) files? changed", re.MULTILINE)
# What programs write between the files of a diff, and below the last file.
_TOOL_LINE = re.compile(
    rb"^(?:diff |[Ii]ndex:? |===|RCS file: |retrieving revision |Common subdirectories: "
    rb"|IDEA additional info:|Subsystem: com\.|<\+>|base-commit: |prerequisite-patch-id: ).*\n?",
    re.MULTILINE,
)


@dataclasses.dataclass(frozen=True, slots=True)
class Mail:
    """One parsed patch mail: the author, message and file changes of a commit."""

    author: bytes  # `Name <mail> seconds +hhmm`
    message: bytes
    files: Iterator[FilePatch]  # raises InvalidArgument, also after the last file


def split_mails(text: bytes) -> Iterator[bytes]:
    """Splits an mbox into mails, without the `From ID DATE` lines that separate them."""
    text, start = text.lstrip(_SPACE), 0
    for separator in (_MERCURIAL if _MERCURIAL.match(text) else _SEPARATOR).finditer(text):
        if separator.start():
            yield _as_mail(text[start : separator.start()])
        start = separator.end()
    yield _as_mail(text[start:])


def is_mail(text: bytes) -> bool:
    """Returns whether a patch begins as a mail does."""
    return bool(_MAIL_START.match(next(split_mails(text)), 0, _HEADER_BYTES_MAX))


def file_patches_of_mail(text: bytes) -> Iterator[FilePatch]:
    """Returns the file patches of a mail, without parsing its author and message. Raises
    InvalidArgument.
    """
    body = _body(*_parsed(text))
    found = _PATCH_START.search(body)
    return _own_files(body[found.start() :] if found else b"")


def read_mail(text: bytes, now: bytes) -> Mail:
    """Parses a mailed patch.

    `now`, as `seconds +hhmm`, dates a mail without a date. Raises InvalidArgument.
    """
    mail, parts = _parsed(text)
    headers = {
        name.lower().encode(): value.encode("ascii", "surrogateescape")
        for name, value in mail.raw_items()
    }
    if b"from" not in headers:
        raise InvalidArgument(
            "it has no header `From:`",
            next_step="send the output of `git format-patch`, or give a diff an author",
        )
    in_body, body = _headers_in_body(_body(mail, parts).lstrip(b"\n"))
    found = _PATCH_START.search(body)
    end = found.start() if found else len(body)
    headers |= in_body if found else {}
    subject = _decoded(headers.get(b"subject", b""))
    subject = _one_line(_SUBJECT_PREFIX.sub(b"", subject, count=1))
    with _parsing():
        charset = parts[0].get_content_charset("utf-8").encode()
    rest = _converted(charset, body[:end])
    date = _date(_one_line(_decoded(headers[b"date"]))) if b"date" in headers else now
    author = b"%b %b" % (_person(_one_line(_decoded(headers[b"from"]))), date)
    message = _tidy(subject + b"\n\n" + rest)
    if b"\0" in _converted(b"utf-8", author + message):
        raise InvalidArgument("its author or its message has a NUL")
    return Mail(author, message, _own_files(body[end:]))


def _own_files(text: bytes) -> Iterator[FilePatch]:
    """Yields the file patches of a mail. Refuses a mail with two diffs: either may be a quote."""
    files = file_patches(text)
    if (last := next(files, None)) is None:
        return
    yield last
    above = text[: last.span[0]]
    count, before_blank = 1, None
    for file in files:
        between = _TOOL_LINE.sub(b"", text[last.span[1] : file.span[0]])
        if between.strip():
            raise _ambiguous(last, "text and another diff follow it")
        # The empty line below a message can pass for the last line of a quoted hunk.
        if between or (last.hunks and text.endswith(b"\n\n", 0, last.span[1])):
            before_blank = last
        count, last = count + 1, file
        yield file
    is_counted = _DIFFSTAT.findall(above)[-1:] == [b"%d" % count]
    if before_blank and not is_counted:
        raise _ambiguous(before_blank, "an empty line and another diff follow it")
    if not _MESSAGE_END.search(above) and not _is_footer(text[last.span[1] :].lstrip()):
        raise _ambiguous(last, "text follows it, and no line `---` ends the message above it")


def _is_footer(text: bytes) -> bool:
    """Returns whether the text below a diff is a mail's footer, and not more of its message."""
    if dashes := _MESSAGE_END.match(text):
        return text.startswith((b"base-commit: ", b"change-id: "), dashes.end())  # from b4
    rest = _TOOL_LINE.sub(b"", text).strip()
    return not rest or bool(RULE.match(rest))


def _ambiguous(file: FilePatch, why: str) -> InvalidArgument:
    return InvalidArgument(
        f"the mail is ambiguous: it may only quote the diff of {shown(file.path)}, because {why}",
        next_step="indent a quoted diff, and put the real diff in one piece below a line `---`",
    )


def _as_mail(text: bytes) -> bytes:
    """Gives the output of `hg export` and `stg export` the headers of a mail."""
    if found := _MERCURIAL_HEAD.match(text):
        west_s = int(found[3])
        clock = email.utils.formatdate(int(found[2]) - west_s).removesuffix("-0000").encode()
        zone = b"%b%02d%02d" % (b"-" if west_s > 0 else b"+", *divmod(abs(west_s) // 60, 60))
        return b"From: %b\nDate: %b%b\n\n%b" % (found[1], clock, zone, text[found.end() :])
    if found := _STGIT_HEAD.match(text):
        return b"Subject: %bFrom:%b\n%b" % (found[1], found[2], text[found.end() :])
    return text


def _parsed(text: bytes) -> tuple[Message, list[Message]]:
    """The mail, and those of its parts that have content."""
    with _parsing():
        mail = email.message_from_bytes(text)
        return mail, [part for part in mail.walk() if not part.is_multipart()]


@contextlib.contextmanager
def _parsing() -> Iterator[None]:
    """Turns the undocumented errors of `email` into InvalidArgument. It parses a header's
    parameters on each access."""
    try:
        yield
    except ValueError, TypeError, LookupError:
        raise InvalidArgument(_DAMAGED) from None
    except RecursionError:
        raise InvalidArgument("its MIME parts are nested too deeply") from None


def _body(mail: Message, parts: list[Message]) -> bytes:
    with _parsing():
        contents = [_content(part) for part in parts]  # decoding finds further defects
    defects = {type(defect) for part in mail.walk() for defect in part.defects}
    if not parts or defects - {MissingHeaderBodySeparatorDefect}:
        raise InvalidArgument(_DAMAGED)
    if not mail.is_multipart():
        return contents[0]
    # An empty line keeps a diff in the text apart from an attached diff.
    return b"".join(
        one.removesuffix(b"\n") + b"\n\n" if _PATCH_START.search(one) else one + b"\n"
        for one in contents
    )


def _content(part: Message) -> bytes:
    content = part.get_payload(decode=True)
    assert isinstance(content, bytes)
    if str(part.get_param("format")).lower() != "flowed":
        return content
    # RFC 3676: a space at the start of a line is padding, and at its end it continues the line.
    separator = b"" if str(part.get_param("delsp")).lower() == "yes" else b" "
    return re.sub(rb"(?m)(?<!^--) \n", separator, re.sub(rb"(?m)^ ", b"", content))


def _headers_in_body(body: bytes) -> tuple[dict[bytes, bytes], bytes]:
    """Splits off the headers at the start of a mail's body, such as another author's `From:`."""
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
    """Removes trailing whitespace and extra blank lines, as `git stripspace` does."""
    lines = (line.rstrip(_SPACE) for line in message.split(b"\n"))
    paragraphs = (
        b"\n".join(group) for has_text, group in itertools.groupby(lines, bool) if has_text
    )
    return b"\n".join(paragraph + b"\n" for paragraph in paragraphs)


def _person(sender: bytes) -> bytes:
    """Normalizes a sender such as `"Name" <mail>`, `mail (Name)` or `mail` to `Name <mail>`."""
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
    """Converts a mail's date to `seconds +hhmm`.

    Refuses one without a zone, which would depend on the node.
    """
    try:
        if re.match(rb"\d{4}-\d\d-\d\d[T ]", text):
            time = datetime.datetime.fromisoformat(re.sub(" (?=[+-])", "", text.decode("ascii")))
        else:  # `email` would silently drop a zone that has a colon
            plain = re.sub(r"(?<=[+-]\d\d):", "", text.decode("ascii"))
            time = email.utils.parsedate_to_datetime(plain)
    except ValueError, OverflowError:
        time = None
    if time and _DATE.fullmatch(text):
        time = time if time.tzinfo else time.replace(tzinfo=datetime.UTC)  # of -0000
        if time.year >= 1970 and time.timestamp() >= 0:
            return b"%d %b" % (time.timestamp(), time.strftime("%z").encode())
    raise InvalidArgument(f"`Date:` is {shown(text)}, not like 'Thu, 31 Jan 2030 14:00:00 +0100'")
