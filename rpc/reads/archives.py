"""What an archive of a repository's files is to hold, for the API and for `git archive --remote`.

Must not know who asks, nor how the bytes travel.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from quorepo.rpc.reads import objects
from quorepo.rpc.reads.history import tree_of
from quorepo.rpc.reads.repository_view import RepositoryView
from quorepo.storage.history import streams
from quorepo.storage.history.history_source import History

__all__ = ["Archive"]


@dataclasses.dataclass(frozen=True, slots=True)
class Archive:
    """The files of `revision` below `folder`, those at or below `paths` if there are any.

    `kind` is one of `storage/history/archive.py`'s.
    """

    revision: bytes
    folder: bytes
    kind: str
    prefix: bytes
    paths: Sequence[bytes] = ()

    def stream(self, history: History, view: RepositoryView, bytes_max: int) -> streams.Archive:
        """Resolves the revision. Raises NotFound, InvalidArgument."""
        commit, tree = tree_of(history, view, self.revision, self.folder)
        for path in self.paths:
            objects.entry_at(history, tree, path)
        moment = objects.commit_of(view, commit).commit_time if commit else 0
        comment = commit.hex() if commit else ""
        return streams.Archive(
            tree, self.kind, self.prefix, int(moment), comment, bytes_max, self.paths
        )
