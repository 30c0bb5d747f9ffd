"""Refuses a merge in which rename detection would apply the edit of an unprotected file to a
protected file.

Whoever writes an unprotected file can make it look like a protected file's old name. The caller of
the merge has not chosen to change that file, so this holds for a rule's editors too.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from quorepo.storage.errors import PermissionDenied
from quorepo.storage.history.revisions import shown
from quorepo.storage.operations.conflicts import named
from quorepo.storage.operations.file_patterns import FilePatterns, Kind


class FileRule(Struct, frozen=True):
    """A rule that protects files: its path patterns, and its name for error messages."""

    name: str
    patterns: tuple[str, ...]


class CarriedEdit(NamedTuple):
    """An edit of the file `old` that a merge has applied to the file `new`, because it detected a
    rename.
    """

    old: bytes
    new: bytes
    kind: Kind


def prohibited(rules: Sequence[FileRule], edits: Sequence[CarriedEdit]) -> dict[CarriedEdit, str]:
    """Returns the edits that a merge's rename detection moved from an unprotected file to one that
    a rule protects, each with that rule's name.
    """
    found: dict[CarriedEdit, str] = {}
    for rule in rules:
        protects = FilePatterns(rule.patterns).protects
        for edit in edits:
            if protects(edit.new, edit.kind) and not protects(edit.old, edit.kind):
                found.setdefault(edit, rule.name)
    return found


def refusal(edits: Mapping[CarriedEdit, str]) -> PermissionDenied:
    """Returns the error for edits that rename detection applied to protected files. It explains
    one, and lists all their paths.
    """
    edit, rule = min(edits.items())
    paths = named(list({one.new for one in edits}))
    return PermissionDenied(
        f"carrying an edit of {shown(edit.old)} into {shown(edit.new)}, which looks like its new "
        f"name, is prohibited by {rule}",
        unchanged=True,
        next_step="leave the edit out, or have a file editor review it and commit it to "
        f"{paths} first",
    )
