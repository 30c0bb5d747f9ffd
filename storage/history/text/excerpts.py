"""Reads the fields of commits and tags of any size, shortened to what a response can show.

A worker parses an object that is too large for the edge (`storage/workers/excerpts.py`). It returns
each field one byte longer than the caller's limit, so that the caller can detect truncation.
"""

import re
from typing import NamedTuple

from quorepo.storage.git.signatures.commit_signatures import split_tag
from quorepo.storage.history.text.commit_text import CommitText, commit_text, person_and_date
from quorepo.storage.workers.excerpts import Excerpt

PARENT_BYTES = 64  # of a limit on headers, for each parent that is shown

_TAG_NAME = re.compile(rb"\ntag (.*)")
_TAGGER = re.compile(rb"\ntagger ([^>\n]*>?) *([0-9]{0,20}) *([+-][0-9]{4})?")
_DATE_BYTES_MAX = 1024


class TagText(NamedTuple):
    """The parts of an annotated tag. `tagger` is `Name <mail>`, or None if the tag has none."""

    name: bytes
    tagger: bytes | None
    unix_s: int
    zone: bytes
    message: bytes
    signature: bytes


def tag_text(content: bytes) -> TagText:
    """Parses a stored tag. Like git, it accepts a tag whose tagger or date is missing."""
    payload, signature = split_tag(content)
    headers, _, message = payload.partition(b"\n\n")
    name = _TAG_NAME.search(headers)
    tagger = _TAGGER.search(headers)
    person, unix_s, zone = tagger.groups() if tagger else (None, None, None)
    return TagText(
        name[1] if name else b"", person, int(unix_s or 0), zone or b"0", message, signature
    )


class ShortCommit(Excerpt[tuple[CommitText, int]]):
    """The job that returns a commit's shortened fields, and the size of its whole message."""

    message_bytes_max: int
    header_bytes_max: int

    def of(self, kind: int, content: bytes) -> tuple[CommitText, int]:
        """Parses a commit, and returns its truncated fields and the size of its whole message."""
        text, kept = commit_text(content, len(self.oid)), self.header_bytes_max + 1
        short = CommitText(
            text.tree,
            text.parents[: kept // PARENT_BYTES + 1],
            text.author and _short_line(text.author, kept),
            text.committer and _short_line(text.committer, kept),
            text.encoding[:kept],
            text.signature[:kept],
            text.message[: self.message_bytes_max + 1],
        )
        return short, len(text.message)


class ShortTag(Excerpt[tuple[TagText, int]]):
    """The job that returns a tag's shortened fields, and the size of its whole message."""

    message_bytes_max: int
    header_bytes_max: int

    def of(self, kind: int, content: bytes) -> tuple[TagText, int]:
        """Parses a tag, and returns its truncated fields and the size of its whole message."""
        text, kept = tag_text(content), self.header_bytes_max + 1
        short = text._replace(
            name=text.name[:kept],
            tagger=text.tagger and _short_person(text.tagger, kept),
            message=text.message[: self.message_bytes_max + 1],
            signature=text.signature[:kept],
        )
        return short, len(text.message)


def name_and_email(person: bytes) -> tuple[bytes, bytes]:
    """Splits `Name <mail>`."""
    name, _, rest = person.partition(b"<")
    return name.rstrip(b" "), rest.rpartition(b">")[0]


def _short_line(line: bytes, kept: int) -> bytes:
    """Shortens an author or a committer, and keeps the date."""
    person = person_and_date(line)[0]
    return _short_person(person, kept) + line[len(person) : len(person) + _DATE_BYTES_MAX]


def _short_person(person: bytes, kept: int) -> bytes:
    name, email = name_and_email(person)
    return b"%b <%b>" % (name[:kept], email[:kept])
