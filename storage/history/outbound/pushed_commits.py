"""Describes a push's commits and their changed files, in the form of GitHub's push event.

The list has all changed files or is empty. Argo CD skips an application whose files a list lacks,
and refreshes every application for an empty list.
"""

import contextlib
from datetime import UTC, datetime
from typing import Any

from msgspec import Struct

from quorepo.storage.errors import NotFound
from quorepo.storage.git.tables.walk import commits_between
from quorepo.storage.history.diff.changed_paths import changed_paths
from quorepo.storage.history.history_jobs import Query, cached_history
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.merge_base import is_ancestor
from quorepo.storage.history.revisions import peel
from quorepo.storage.history.text.commit_fields import fields_of
from quorepo.storage.packs.packfile import COMMIT
from quorepo.storage.packs.read_budget import TooMuchWork
from quorepo.storage.workers.excerpts import start_of
from quorepo.storage.workers.jobs import JobContext

_STEPS_MAX = 10_000  # for the lists of files: about 5,000 commits and trees, and their changes
_COMMITS_MAX = 100
_PATH_BYTES_MAX = 256 * 1024
_COMMIT_BYTES_MAX = 1024 * 1024
_MESSAGE_CHARACTERS_MAX = 4096
_NAME_CHARACTERS_MAX = 256
_YEAR_10000_S = 253_402_300_800
_LISTS = {"A": "added", "D": "removed"}


class Pushed(Struct):
    """The commit fields of a push event. `commits` is empty unless it can list all changes."""

    forced: bool = False
    head_commit: dict[str, Any] | None = None
    commits: list[dict[str, Any]] = []


class _ListTooLong(Exception):
    """Raised when an event cannot hold all commits or paths of a push."""


class DescribePush(Query[Pushed]):
    """The query for the commits of a ref's move from `old` to `new`. A new ref has no `old`."""

    label = "pushed_commits"
    old: bytes
    new: bytes
    lists_commits: bool = True

    def answer(self, history: History) -> Pushed:
        """Describes the commits of a ref update, for a webhook's push event."""
        pushed, ends = self._without_list(history)
        return _with_list(pushed, history, *ends) if ends else pushed

    def run(self, context: JobContext) -> Pushed:
        """Describes a push's commits for a webhook, but omits the list of commits if computing it
        takes too long. Whether the push was forced is always determined.
        """
        pushed, ends = self._without_list(cached_history(context.repository))
        if ends:
            with contextlib.suppress(TooMuchWork):
                return _with_list(pushed, cached_history(context.repository, _STEPS_MAX), *ends)
        return pushed

    def _without_list(self, history: History) -> tuple[Pushed, tuple[bytes, bytes] | None]:
        """Describes the push without its list of commits. Also returns the old and the new commit,
        if those between them are to be listed.
        """
        pushed = Pushed()
        try:
            tip, kind = peel(history, self.new)
            if kind != COMMIT:
                return pushed, None
            pushed.head_commit = _commit_entry(history, tip)
            if not self.old:
                return pushed, None
            base, kind = peel(history, self.old)
            pushed.forced = kind != COMMIT or not is_ancestor(history, base, tip)
        except NotFound:
            # A prune took a tip while the receiver was down. If the new tip is here, it would
            # have kept an ancestor.
            pushed.forced = pushed.head_commit is not None
            return pushed, None
        return pushed, (base, tip) if self.lists_commits and not pushed.forced else None


def _commit_entry(history: History, oid: bytes) -> dict[str, Any]:
    """Describes a commit for a webhook, with empty lists of changed files. Raises NotFound."""
    found = fields_of(start_of(history.objects, oid, _COMMIT_BYTES_MAX)[1], b"")

    def text(key: bytes, most: int = _NAME_CHARACTERS_MAX) -> str:
        return found[key].decode(errors="replace")[:most]

    return {
        "id": oid.hex(),
        "tree_id": history.root_of(oid, COMMIT)[1].hex(),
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


def _with_list(pushed: Pushed, history: History, old: bytes, new: bytes) -> Pushed:
    """Adds a fast-forward's commits, oldest first, if they can name every changed file."""
    try:
        commits = _listed(history, old, new)
    except _ListTooLong, UnicodeDecodeError:  # JSON cannot name a file that is not UTF-8
        return pushed
    return Pushed(head_commit=commits[-1], commits=commits) if commits else pushed


def _listed(history: History, old: bytes, new: bytes) -> list[dict[str, Any]]:
    def tick(count: int) -> None:
        if count > _COMMITS_MAX:
            raise _ListTooLong

    entries, named, remaining = [], set(), _PATH_BYTES_MAX
    between = commits_between(history.reader, [new], [old], tick=tick, step=history.spend)
    for oid in reversed(between.new):
        commit, entry = history.commit(oid), _commit_entry(history, oid)
        base = history.commit(commit.parents[0]).tree if commit.parents else None
        for change in changed_paths(history, base, commit.tree):
            if (remaining := remaining - len(change.path)) < 0:
                raise _ListTooLong
            named.add(change.path)
            entry[_LISTS.get(change.status, "modified")].append(change.path.decode())
        entries.append(entry)
    # A merge that has the old tip as its second parent can undo that tip's changes unnamed.
    whole = changed_paths(history, history.commit(old).tree, history.commit(new).tree)
    return entries if all(change.path in named for change in whole) else []
