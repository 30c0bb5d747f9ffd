"""The commits of a push and their changed files, in the form of GitHub's push event.

The list has all changed files or is empty. Argo CD skips an application whose files a list lacks,
and refreshes every application for an empty list.
"""

from __future__ import annotations

import contextlib
from datetime import UTC, datetime
from typing import Any

from quorepo.storage.git.tables.walk import commits_between
from quorepo.storage.history.changed_paths import changed_paths
from quorepo.storage.history.commit_fields import fields_of
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.read_budget import TooMuchWork

_COMMITS_MAX = 100
_PATH_BYTES_MAX = 256 * 1024
_COMMIT_BYTES_MAX = 1024 * 1024
_MESSAGE_CHARACTERS_MAX = 4096
_NAME_CHARACTERS_MAX = 256
_YEAR_10000_S = 253_402_300_800
_LISTS = {"A": "added", "D": "removed"}


def commit_entry(history: History, oid: bytes) -> dict[str, Any]:
    """Describes a commit for a webhook, with empty lists of changed files. Raises NotFound."""
    found = fields_of(history.read(oid)[1][:_COMMIT_BYTES_MAX], b"")

    def text(key: bytes, most: int = _NAME_CHARACTERS_MAX) -> str:
        return found[key].decode(errors="replace")[:most]

    return {
        "id": oid.hex(),
        "tree_id": history.commit(oid).tree.hex(),
        "distinct": True,
        "message": text(b"B", _MESSAGE_CHARACTERS_MAX).rstrip("\n"),
        "timestamp": _timestamp(text(b"cI"), int(text(b"ct") or 0)),
        "author": {"name": text(b"an"), "email": text(b"ae")},
        "committer": {"name": text(b"cn"), "email": text(b"ce")},
        "added": [],
        "removed": [],
        "modified": [],
    }


def _timestamp(as_git: str, unix_s: int) -> str:
    """A commit's time in RFC 3339, which lacks some zones and years that git takes.

    Such a zone becomes UTC, and such a year the start of 1970.
    """
    with contextlib.suppress(ValueError):
        if (moment := datetime.fromisoformat(as_git)).timestamp() == unix_s:
            return moment.isoformat()
    return datetime.fromtimestamp(unix_s if unix_s < _YEAR_10000_S else 0, UTC).isoformat()


def listed_commits(history: History, old: bytes, new: bytes) -> list[dict[str, Any]]:
    """The commits of a fast-forward, oldest first; none if they cannot name every changed file.

    Raises: NotFound.
    """
    try:
        return _listed(history, old, new)
    except (TooMuchWork, UnicodeDecodeError):  # JSON cannot name a file that is not UTF-8
        return []


def _listed(history: History, old: bytes, new: bytes) -> list[dict[str, Any]]:
    def tick(count: int) -> None:
        if count > _COMMITS_MAX:
            raise TooMuchWork

    entries, named, remaining = [], set(), _PATH_BYTES_MAX
    for oid in reversed(commits_between(history.reader, [new], [old], tick=tick).new):
        commit, entry = history.commit(oid), commit_entry(history, oid)
        base = history.commit(commit.parents[0]).tree if commit.parents else None
        for change in changed_paths(history, base, commit.tree):
            if (remaining := remaining - len(change.path)) < 0:
                raise TooMuchWork
            named.add(change.path)
            entry[_LISTS.get(change.status, "modified")].append(change.path.decode())
        entries.append(entry)
    # A merge that has the old tip as its second parent can undo that tip's changes unnamed.
    whole = changed_paths(history, history.commit(old).tree, history.commit(new).tree)
    return entries if all(change.path in named for change in whole) else []
