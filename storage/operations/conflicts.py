"""The types that describe a merge's conflicts to a caller, and the caller's resolutions of them."""

import enum
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from msgspec import Struct

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.history.revisions import shown

TEXT_BYTES_MAX = 2 * 1024 * 1024  # of all texts of one answer, and so of each
_NAMED_MAX = 5
_WARNINGS_MAX = 20


class Kind(enum.StrEnum):
    """The kind of a merge conflict, such as content or modify/delete."""

    CONTENT = "content"
    ADD_ADD = "add_add"
    MODIFY_DELETE = "modify_delete"
    RENAME = "rename"  # to two places, against a deletion, to an uncertain place, or of a folder
    FILE_FOLDER = "file_folder"
    SPECIAL = "special"  # a side has a link or a submodule


class NoText(enum.StrEnum):
    """The reason why a merge conflict comes without a text with conflict markers."""

    NO_LINES = "no_lines"
    BINARY = "binary"
    TOO_LARGE = "too_large"
    LEFT_OUT = "left_out"


@dataclass(frozen=True, slots=True)
class Conflict:
    """A conflicting path of a merge, with its blobs in the ancestor, ours and theirs. A side
    without the file has None."""

    path: bytes
    sides: tuple[bytes | None, ...]
    kind: Kind
    text: bytes = b""
    no_text: NoText | None = None
    other_path: bytes = b""  # for a new file in a moved folder: the other of its two places
    deleted_path: bytes = b""  # the old path of a file that one side renamed, and the other deleted


class Texts(Struct):
    """A request for the contents of conflicting files, with conflict markers.

    It covers `paths`. If `paths` is empty, it covers all conflicts that fit into the response.
    """

    paths: frozenset[bytes]
    labels: tuple[bytes, bytes]  # of ours and theirs, after the markers


class Resolution(Struct):
    """The caller's choice for one merge conflict: ours, theirs, a deletion or new content."""

    path: bytes
    choice: str  # content, ours, theirs, delete
    content: bytes = b""


class Resolved(Struct):
    """The caller's resolutions for a merge, one for each conflict."""

    resolutions: list[Resolution]
    allow_markers: bool = False

    def check_paths(self, conflicts: Collection[bytes], new_paths: Collection[bytes] = ()) -> None:
        """Raises InvalidArgument unless the client has given exactly one resolution for each
        conflicting path, and none for other paths. `new_paths`, where conflicting files may have
        moved, can get content too.
        """
        given = Counter(resolution.path for resolution in self.resolutions)
        extra = [one for one in self.resolutions if one.path not in conflicts]
        unknown = [one.path for one in extra if one.path not in new_paths]
        sided = [one.path for one in extra if one.choice != "content"]
        for problem, paths in (
            ("there is more than one resolution for", [p for p, n in given.items() if n > 1]),
            ("there is a resolution but no conflict for", unknown),
            ("only content can resolve a moved file at its new path", sided),
            ("a resolution is missing for", [p for p in conflicts if p not in given]),
        ):
            if paths:
                raise InvalidArgument(
                    f"{problem} {named(paths)}",
                    unchanged=True,
                    next_step="give one resolution for each conflict; if there are more than "
                    "MergeCheck lists, merge in a clone and push",
                )


def folder_note(other_path: bytes) -> str:
    """Formats a conflict's `other_path` for a message, to follow its path; empty if it has none."""
    return f" (or {shown(other_path)}: a new file in a moved folder)" if other_path else ""


def first_warnings(warnings: Sequence[str]) -> list[str]:
    """Truncates a list of warnings to the maximum for a response, and appends "and N more"."""
    more = len(warnings) - _WARNINGS_MAX
    return [*warnings[:_WARNINGS_MAX], *[f"and {more} more"] * (more > 0)]


def check_no_markers(resolution: Resolution, sides: Sequence[bytes], marker_size: int) -> None:
    """Raises InvalidArgument if a resolution still contains conflict markers. Marker lines that the
    `sides` already have are allowed, because a line of seven `=` also underlines headings.
    """
    left = _markers(resolution.content, marker_size)
    for side in sides:
        left -= _markers(side, marker_size)
    if left:
        raise InvalidArgument(
            f"the resolution for {shown(resolution.path)} still has the conflict marker "
            f"{shown(next(iter(left)))}",
            unchanged=True,
            next_step="remove the markers, or set allow_markers to keep them",
            needs_field="allow_markers",
        )


def _markers(content: bytes, size: int) -> Counter[bytes]:
    runs = tuple(sign * size for sign in (b"<", b"|", b"=", b">"))
    lines = (line for line in content.split(b"\n") if line.startswith(runs))
    return Counter(line.rstrip() for line in lines if not line[size : size + 1].strip())


def named(paths: Sequence[bytes]) -> str:
    """Formats the first few paths for a message, followed by "and N more"."""
    more = len(paths) - _NAMED_MAX
    return ", ".join(map(shown, sorted(paths)[:_NAMED_MAX])) + f" and {more} more" * (more > 0)
