"""Tracks the newest revision that a client has seen of each repository, for monotonic reads.

A path at which this client made, deleted or moved a repository, or heard of a new repository, is
read linearizably from then on: revisions of two repositories that had the same path in turn can't
be compared.
"""

import threading
from typing import Any

from cachetools import LRUCache

from quorepo.rpc.client.choices import check_consistency
from quorepo.rpc.client.requests import repository_of
from quorepo.rpc.common.methods import Method
from quorepo.v1 import common_pb2, event_pb2

_PATHS_MAX = 10_000  # the least recently used is read linearizably again
# Events after which another repository, or none, is at the path.
_MOVES = (
    event_pb2.Event.KIND_REPOSITORY_CREATED,
    event_pb2.Event.KIND_REPOSITORY_FORKED,
    event_pb2.Event.KIND_REPOSITORY_DELETED,
    event_pb2.Event.KIND_REPOSITORY_UNDELETED,
    event_pb2.Event.KIND_REPOSITORY_RENAMED,
)

Consistency = common_pb2.Consistency


class Session:
    """Remembers the newest revision seen of each repository, so that reads never go backwards.

    Threads may share it.
    """

    def __init__(self, consistency: str) -> None:
        """Sets the default consistency of reads: "session", "linearizable" or "local"."""
        self._default = consistency
        self._lock = threading.Lock()
        self._seen: LRUCache[str, tuple[int, int] | None] = LRUCache(_PATHS_MAX)

    def wanted(self, path: str, asked: str | None) -> Consistency:
        """Returns the Consistency message for a read at the level `asked`, or the client's default;
        for "session", it demands at least the newest revision seen of the repository at `path`.

        `path` is empty unless the call reads one repository.
        """
        level = asked or self._default
        check_consistency(level)
        if level == "session" and path:
            with self._lock:
                seen = self._seen.get(path)
            if seen is None:
                return _linearizable()
            return Consistency(at_least=common_pb2.Revision(incarnation=seen[0], counter=seen[1]))
        return Consistency(local=Consistency.Local()) if level == "local" else _linearizable()

    def learn(self, method: Method, request: Any, answer: Any) -> None:
        """Records the repository revisions that an API response reports, and forgets those of the
        paths at which it created, deleted or renamed a repository.
        """
        if method.moves:
            stored = getattr(getattr(answer, "repository", answer), "path", "")  # as it is stored
            self.moved(*filter(None, (stored, *(getattr(request, name) for name in method.moves))))
        elif isinstance(answer, event_pb2.WatchResponse):
            event = answer.event
            self.record_event(event.path, event.revision, is_new=event.kind in _MOVES)
            self.record_event(event.old_path, event.revision, is_new=True)
        elif hasattr(request, "requests"):
            for one, item in zip(request.requests, answer.items, strict=True):
                self.learn(method, one, item.response)
        elif (revision := _revision_in(answer)) and (path := repository_of(method, request)):
            self.record_response(path, revision)

    def record_response(self, path: str, revision: common_pb2.Revision) -> None:
        """Records a revision from a response about the repository at `path`."""
        with self._lock:
            if path not in self._seen:
                self._seen[path] = (revision.incarnation, revision.counter)
            self._raise(path, revision)

    def record_event(self, path: str, revision: common_pb2.Revision, *, is_new: bool) -> None:
        """Records the revision that a change event reports for the repository at `path`.

        `is_new` means that the path now has another repository. A path that was not read yet stays
        unknown, so that its first read is linearizable.
        """
        with self._lock:
            if path not in self._seen:
                return
            if is_new:
                self._seen[path] = None
            self._raise(path, revision)

    def moved(self, *paths: str) -> None:
        """Forgets the revisions of these paths, which may now name another repository or none.

        A final slash includes the paths in that folder.
        """
        folders = tuple(path for path in paths if path.endswith("/"))
        with self._lock:
            inside = [path for path in self._seen if path.startswith(folders)] if folders else []
            for path in (*inside, *paths):
                self._seen[path] = None

    def _raise(self, path: str, revision: common_pb2.Revision) -> None:
        """Advances the recorded revision of a known path. The caller holds the lock."""
        known = self._seen[path]
        if known is not None:
            self._seen[path] = max(known, (revision.incarnation, revision.counter))


def _revision_in(answer: Any) -> common_pb2.Revision | None:
    """Finds an answer's revision, also in a stream's header, trailer or group; else None."""
    fields = answer.DESCRIPTOR.fields_by_name
    if "revision" in fields:
        return answer.revision if answer.HasField("revision") else None
    for part in ("header", "trailer", "group"):
        is_set = part in fields and fields[part].message_type and answer.HasField(part)
        if is_set and (revision := _revision_in(getattr(answer, part))):
            return revision
    return None


def _linearizable() -> Consistency:
    return Consistency(linearizable=Consistency.Linearizable())
