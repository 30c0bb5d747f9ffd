"""Summarizes a commit or a tag for web pages.

Its text may be huge, malformed or in any encoding.
"""

import re
from typing import NamedTuple

from quorepo.storage.history.history_source import History
from quorepo.storage.history.text.commit_fields import fields_of
from quorepo.storage.workers.excerpts import start_of

_READ_BYTES_MAX = 64 * 1024
_NAME_BYTES_MAX = 200
_SUBJECT_BYTES_MAX = 300
_TAG_BODY_BYTES_MAX = 16 * 1024  # a page lists many tags
_SIGNATURE = re.compile(rb"\n-----BEGIN (?:(?:PGP|SSH) SIGNATURE|(?:PGP|SIGNED) MESSAGE)-----")


class Person(NamedTuple):
    """An author or a committer. `time` is in seconds."""

    name: bytes
    email: bytes
    time: int


class CommitSummary(NamedTuple):
    """A commit as web pages show it.

    If the commit has an `encoding` header, its text fields are converted to UTF-8.
    """

    oid: bytes
    subject: bytes
    body: bytes
    author: Person
    committer: Person
    parents: tuple[bytes, ...]
    is_cut: bool  # the message is longer than `subject` and `body`


class TagSummary(NamedTuple):
    """An annotated tag as web pages show it. Some old tags have no tagger."""

    subject: bytes
    body: bytes
    tagger: Person | None


def summary_of(history: History, oid: bytes) -> CommitSummary:
    """Returns a commit's message, author, committer and parents, truncated for display. Reads
    packs.
    """
    content = start_of(history.objects, oid, _READ_BYTES_MAX + 1)[1]
    fields = fields_of(content[:_READ_BYTES_MAX], b"")

    def person(role: bytes) -> Person:
        name, email = (_cut(fields[role + key], _NAME_BYTES_MAX) for key in (b"n", b"e"))
        return Person(name, email, int(fields[role + b"t"] or 0))

    subject = _cut(fields[b"s"], _SUBJECT_BYTES_MAX)
    body = fields[b"b" if subject == fields[b"s"] else b"B"].rstrip()
    is_cut = len(content) > _READ_BYTES_MAX
    return CommitSummary(
        oid, subject, body, person(b"a"), person(b"c"), history.parents_of(oid), is_cut
    )


def listed_summary_of(history: History, oid: bytes) -> CommitSummary:
    """Returns a commit's summary for a list of commits, with at most two parents, which suffice to
    show that it is a merge.
    """
    summary = summary_of(history, oid)
    return summary._replace(parents=summary.parents[:2]) if len(summary.parents) > 2 else summary


def tag_summary_of(history: History, oid: bytes) -> TagSummary:
    """Returns an annotated tag's message and tagger, truncated for display. Reads packs."""
    content = start_of(history.objects, oid, _READ_BYTES_MAX)[1]
    header, gap, message = content.partition(b"\n\n")
    # `fields_of` reads commits, whose author has the format of a tagger.
    header = header.replace(b"\ntagger ", b"\nauthor ")
    fields = fields_of(header + _SIGNATURE.split(gap + message)[0], b"")

    subject = _cut(fields[b"s"], _SUBJECT_BYTES_MAX)
    body = fields[b"b" if subject == fields[b"s"] else b"B"].rstrip()
    name, email = (_cut(fields[key], _NAME_BYTES_MAX) for key in (b"an", b"ae"))
    tagger = Person(name, email, int(fields[b"at"])) if fields[b"at"] else None
    return TagSummary(subject, _cut(body, _TAG_BODY_BYTES_MAX), tagger)


def _cut(text: bytes, bytes_max: int) -> bytes:
    if len(text) <= bytes_max:
        return text
    return text[:bytes_max].decode(errors="ignore").encode() + "…".encode()
