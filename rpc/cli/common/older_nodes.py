"""Reads facts that older nodes state only in text.

Each function prefers the field that current nodes send. The texts are those of past releases, so
they do not follow a change of wording.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from quorepo.errors import ApiError
    from quorepo.types import MirrorStatus


def needed_field(error: ApiError) -> str:
    """Returns the field that would make a refused request succeed, or an empty string."""
    if "needs_field" in error.metadata:
        return error.metadata["needs_field"]
    if "author is required" in str(error):  # up to 0.8.0, as is the advice below
        return "author"
    advised = re.search(r"\bset (allow_\w+)", error.next_step)
    return advised[1] if advised else ""


def asks_for_force(error: ApiError) -> bool:
    """Whether --force overrides a refusal. Up to 0.6.0, only the advice says so."""
    return error.metadata.get("override") == "force" or error.next_step.endswith("--force")


def missing_kind(metadata: Mapping[str, str], message: str) -> str:
    """Returns what a NOT_FOUND error did not find, such as `ref` or `repository`."""
    return metadata.get("missing") or message.partition(" ")[0]


def lacks_revision(error: ApiError, revision: str) -> bool:
    """Whether a NOT_FOUND error is about the request's revision. Up to 0.8.0, it only quotes it."""
    if "missing" in error.metadata:
        return error.metadata["missing"] == "revision"
    return repr(revision) in str(error)


def holds_level(node: Mapping[str, Any]) -> bool:
    """Whether a node of the status holds the level. Up to 0.7.0, its version says so."""
    return bool(node["level_wait"] == "held" or node["version"].endswith("+held"))


def has_diverged(status: MirrorStatus) -> bool:
    """Whether a mirror skipped a diverged ref. Up to 0.8.0, only the ref's reason says so."""
    starts = ("diverged", "has diverged")
    return status.has_diverged or any(ref.reason.startswith(starts) for ref in status.left_alone)


def lacks_lfs_files(status: MirrorStatus) -> bool:
    """Whether a mirror could not fetch LFS files. Up to 0.8.0, only its warning says so."""
    return status.lacks_lfs_files or "LFS files did not come" in status.warning
