"""Builds the results of the MCP tools that write: the changed files, or a merge's conflicts.

Changes nothing.
"""

import io
import re
from collections.abc import Iterator, Sequence

from quorepo import Client
from quorepo.errors import ApiError, Conflict
from quorepo.storage.lfs_pointer import POINTER_BYTES, parse_pointer
from quorepo.types import CommitResult, MergeResult

ToolOutput = dict[str, object]

_FILES_MAX = 50
_LOST_BYTES_MIN = 1000
_CONFLICT_CHARACTERS_MAX = 32 * 1024
_UNCOUNTED = "the write succeeded, but its changes could not be counted"


def committed(client: Client, repository: str, made: CommitResult) -> ToolOutput:
    """Builds an MCP tool's result for a new commit: its id and its changed files."""
    files = changed_files(client, repository, "", made.commit_oid, *made.warnings)
    return {"commit": made.commit_oid, "branch_created": made.branch_created, **files}


def merged(client: Client, repository: str, branch: str, made: MergeResult) -> ToolOutput:
    """Builds an MCP tool's result for a merge: the commit, the outcome and the changed files."""
    answer: ToolOutput = {"commit": made.commit_oid, "outcome": made.outcome}
    base = made.commit_oid if made.outcome == "up_to_date" else ""
    if made.outcome == "fast_forward":
        log = client.refs.log(repository, "refs/heads/" + branch.removeprefix("refs/heads/"))
        try:
            base = next((one.old_oid for one in log if one.new_oid == made.commit_oid), "")
        except ApiError as error:
            return answer | {"warnings": [*made.warnings, f"{_UNCOUNTED}: {error}"]}
        if not base:
            return answer | {"warnings": [*made.warnings, _UNCOUNTED]}
    return answer | changed_files(client, repository, base, made.commit_oid, *made.warnings)


def changed_files(client: Client, repository: str, base: str, head: str, *known: str) -> ToolOutput:
    """Builds the part of an MCP tool's result that lists the files changed between the commits
    `base` and `head`, with the warnings in `known` followed by its own.

    An empty base is the first parent. An ApiError becomes a warning, because the write is done.
    """
    try:
        changes = list(client.diffs.counted_changes(repository, base, head))
        changes.sort(key=lambda one: (not (one.binary or one.left_out), -one.deletions))
        shown = changes[:_FILES_MAX]
        oids = [oid for one in shown for oid in (one.old_oid, one.new_oid) if oid]
        batch = client.blobs.batch(repository, oids, head, blob_bytes_max=POINTER_BYTES[-1])
        blobs = list(batch) if oids else []
    except ApiError as error:
        return {"warnings": [*known, f"{_UNCOUNTED}: {error}"]}

    pointers = {blob.oid: found for blob in blobs if (found := parse_pointer(blob.data or b""))}
    sizes = {blob.oid: pointers.get(blob.oid, blob).size for blob in blobs}
    files, warnings = [], list(known)
    for one in shown:
        path = (one.new_path or one.old_path).decode(errors="backslashreplace")
        old, new = sizes.get(one.old_oid, 0), sizes.get(one.new_oid, 0)
        row: ToolOutput = {"path": path, "status": one.status, "old_bytes": old, "new_bytes": new}
        is_lfs = one.old_oid in pointers or one.new_oid in pointers
        if not (one.binary or one.left_out or is_lfs):
            row |= {"lines_added": one.additions, "lines_removed": one.deletions}
        if one.status == "renamed":
            row["old_path"] = one.old_path
        files.append(row)
        if one.status == "modified" and old - new > max(new, _LOST_BYTES_MIN):
            warnings.append(f"{path!r} shrank from {old} to {new} bytes")
        if one.status == "modified" and one.binary:
            warnings.append(f"{path!r} is or was binary, and its content was replaced")
    return {"file_count": len(changes), "files": files, "warnings": warnings}


def conflict_lines(conflicts: Sequence[Conflict]) -> str:
    """Returns the conflicts' lines with conflict markers, truncated to fit into a tool's result."""
    text = "".join(part for conflict in conflicts for part in _marked(conflict))
    if len(text) > _CONFLICT_CHARACTERS_MAX:
        return text[:_CONFLICT_CHARACTERS_MAX] + "[cut; diff shows the changes of each side]"
    return text


def _marked(conflict: Conflict) -> Iterator[str]:
    path, closing = conflict.path.decode(errors="backslashreplace"), b""
    if other := conflict.other_path.decode(errors="backslashreplace"):
        side = "theirs" if conflict.their_oid else "ours"
        yield f"{path} is new in a moved folder, and may belong at {other}; side {side} keeps it\n"
    elif not conflict.text:
        yield f"{path} ({conflict.kind}) has no lines to show: {conflict.no_text}\n"
    for number, line in enumerate(io.BytesIO(conflict.text), 1):
        if not closing and (opening := re.match(rb"<{7,} ", line)):
            closing = opening[0].replace(b"<", b">")
            yield f"{path}, line {number}:\n"
        if closing:
            yield line.decode(errors="replace")
            if line.startswith(closing):
                closing = b""
