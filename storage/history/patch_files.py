"""Whole patches for `git apply`, and mails for `git am`. They leave out no file."""

import base64
import re
import string
import zlib
from collections.abc import Iterator

from quorepo.storage.errors import LimitExceeded
from quorepo.storage.history.diff.changed_paths import Change, Side, changed_paths
from quorepo.storage.history.diff.patches import file_patch, quoted
from quorepo.storage.history.history_source import History, UnstoredTree
from quorepo.storage.history.log.log_walk import LogQuery, commits_of
from quorepo.storage.history.log.merge_base import merge_bases
from quorepo.storage.history.queries import Comparison, Log
from quorepo.storage.history.text.commit_fields import fields_of

MAILS_WARNING = b"# A merge may change more than these patches show. Review the .diff instead.\n\n"
_MAILS_MAX = 250
_CONTEXT_LINES = 3
# A line of a binary patch begins with a letter for its number of bytes.
_LENGTHS = (string.ascii_uppercase + string.ascii_lowercase).encode()
# The lines of a message that git or patch(1) would take for a diff, or for the next mail.
_MISLEADING = re.compile(
    rb"(?m)^(?=[ \tX]*(?:---\s|\+\+\+ |\*\*\* |@@ -|diff -|Index: )|From .*\d:\d\d)"
)


def too_large(cause: str, limit: str) -> LimitExceeded:
    """Returns the error for a patch that exceeds a limit, and would otherwise be incomplete."""
    return LimitExceeded(
        f"{cause} exceeds {limit}",
        limit=limit,
        next_step="clone the repository, and use `git diff` or `git format-patch`",
    )


def series(history: History, base: bytes, head: bytes) -> list[bytes]:
    """Returns the commits that `head` has and `base` lacks, parents first and without merges.
    Raises LimitExceeded.
    """
    query = LogQuery((head,), (base,), topological=True, parents_max=1)
    found = Log(query, 0, _MAILS_MAX).answer(history)
    if found.more:
        raise too_large("the comparison", f"{_MAILS_MAX} commits")
    return found.items[::-1]


def mails_omit_changes(
    history: History, base: bytes, head: bytes, merged: UnstoredTree | None
) -> bool:
    """Returns whether a merge of `head` into `base` may make changes that the patch mails of its
    commits (`git format-patch`) lack.

    The mails omit merge commits. Without those there is one merge base, and only a rename in `base`
    can take a change to another path of the result `merged`.
    """
    commits = commits_of(history, LogQuery((head,), (base,)))
    if any(len(history.parents_of(commit)) > 1 for commit in commits):
        return True
    if merged is None:
        return False

    start = merge_bases(history, base, [head])[0]
    start_tree, base_tree, head_tree = (history.root_of(oid)[1] for oid in (start, base, head))
    in_mails = {change.path for change in changed_paths(history, start_tree, head_tree)}
    in_merge = changed_paths(history.including(merged), base_tree, merged.oid)
    return any(change.path not in in_mails for change in in_merge)


def mail_head(history: History, commit: bytes, number: int, count: int) -> bytes:
    """Returns the part of a commit's mail that comes before the diff."""
    fields = fields_of(history.objects.get(commit)[1], b"")
    name, body = fields[b"an"], fields[b"b"].rstrip()
    if re.search(rb'[][()@,;:\\".]', name):
        name = b'"%s"' % re.sub(rb'["\\]', rb"\\\g<0>", name)
    place = b" %d/%d" % (number, count) if count > 1 else b""
    lines = [
        b"From %s Mon Sep 17 00:00:00 2001" % commit.hex().encode(),  # this date marks git's mails
        b"From: %s <%s>" % (name, fields[b"ae"]),
        b"Date: " + fields[b"aD"],
        b"Subject: [PATCH%s] %s" % (place, fields[b"s"]),
        b"MIME-Version: 1.0",
        b"Content-Type: text/plain; charset=UTF-8",
        b"Content-Transfer-Encoding: 8bit",
        b"",
        _MISLEADING.sub(b">", body + b"\n") + b"---\n\n",
    ]
    return b"\n" * (number > 1) + b"\n".join(lines)


def whole_diff(history: History, comparison: Comparison, *, with_binary: bool) -> Iterator[bytes]:
    """Yields the untruncated patch of each file that differs between two trees, for `git apply`.
    Raises LimitExceeded.
    """
    changes, truncated_by = comparison.changes(history)
    if truncated_by:
        raise too_large("the number of changed files", truncated_by)
    bytes_max = comparison.diff_file_bytes_max
    for whole in changes:
        halves = [Change(whole.old, None), Change(None, whole.new)]
        for change in halves if whole.status == "T" else [whole]:
            patch = file_patch(history, change, _CONTEXT_LINES, bytes_max, with_text=True)
            if patch.text is None:
                raise too_large(quoted(change.path).decode(), "api.diff_file_bytes_max")
            if patch.is_binary and with_binary:
                yield patch.text.rpartition(b"\nBinary files ")[0] + b"\nGIT binary patch\n"
                yield _literal(history, change.new) + _literal(history, change.old)
            else:
                yield patch.text


def _literal(history: History, side: Side | None) -> bytes:
    content = history.blob(side.oid) if side else b""
    packed, lines = zlib.compress(content), [b"literal %d" % len(content)]
    for start in range(0, len(packed), len(_LENGTHS)):
        piece = packed[start : start + len(_LENGTHS)]
        lines.append(b"%c%s" % (_LENGTHS[len(piece) - 1], base64.b85encode(piece, pad=True)))
    return b"\n".join(lines) + b"\n\n"
