"""Decides whether a watcher may see an event, and which paths the event may name.

Goes by the caller's rights now, not by those at the time of the change. No event names the
temporary path of an import or a restore.
"""

import dataclasses
import json
import math
from dataclasses import replace
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.state.lookups import callers
from quorepo.cluster.state.lookups.by_key import repository_in
from quorepo.cluster.state.lookups.paths import PathChange, first_change, release_after
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.rows import RepositoryRow, TransactionRow
from quorepo.rpc.edge.access.grants import subjects_of
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import ANYONE, Identity, Resource

# A topic is a repository's id, a path, a folder, or a slash and the subject of a grant.
ALL_REPOSITORIES, PUBLIC = "/", f"/{ANYONE}"


class CurrentLocation(NamedTuple):
    """The current path and deletion state of the repository that an event is about."""

    resource: Resource  # of a deleted repository: with its last path
    tombstone: RepositoryRow | None  # None: it is not deleted
    # Transactions below this counter filled it at a temporary path. Watchers get their sum instead,
    # when the repository gets its path. Infinite until then.
    shown_from: float
    is_filled_here: bool  # the change is the rename that gave the repository that path
    release: PathChange | None  # of a deletion: it has the path of that time


class Paths(NamedTuple):
    """The repository paths in an event; each is empty if absent or hidden from the caller."""

    path: str = ""
    old_path: str = ""
    new_path: str = ""


def current_location(
    change: TransactionRow | PathChange, storage: Connection, directory: Connection
) -> CurrentLocation:
    """Looks up the current path and deletion state of a change's repository, and the revision from
    which watchers see its events.

    Reads the directory first, which a repository enters first and leaves last.
    """
    key = change.repository_id
    path = min(access.paths_of(directory, key), default="")
    first = first_change(directory, key)
    row = repository_in(storage, key)
    tombstone = row if row is not None and row.deleted else None
    resource = Resource(path or (tombstone and tombstone.deleted_path) or "", key)
    shown_from, is_filled_here = 0.0, False
    if is_temporary(first.old_path if first else resource.path):
        if first and first.new_path:
            shown_from, is_filled_here = first.tombstone, change == first
        elif tombstone or is_temporary(path):
            shown_from = math.inf
    release = None
    if isinstance(change, TransactionRow) and change.kind == "delete":
        release = release_after(directory, key, change.counter)
    return CurrentLocation(resource, tombstone, shown_from, is_filled_here, release)


def topics_of(
    keys: set[str], storage: Connection, directory: Connection, *, with_readers: bool
) -> set[str]:
    """Returns the keys (*topics*) under which changes of the repositories with the ids `keys` are
    published to watchers: ids, present and former paths, parent folders and, if `with_readers`, the
    users and groups with grants.
    """
    paths = set[str]()
    for key in keys:
        paths.update(access.paths_of(directory, key))
        query = "SELECT old_path, new_path FROM path_changes WHERE repository_id = ?"
        paths.update(*directory.execute(query, (key,)))
        if (row := repository_in(storage, key)) and row.deleted_path:
            paths.add(row.deleted_path)
    topics = keys.union(["/"], paths, *(Resource(path).scopes for path in paths if path))
    if with_readers:
        readers = directory.execute(
            "SELECT subject FROM json_each(?1) CROSS JOIN grants ON scope = value UNION"
            " SELECT subject FROM json_each(?1) CROSS JOIN ended_grants ON scope = value",
            (json.dumps(list(topics)),),
        )
        topics.update(f"/{subject}" for (subject,) in readers)
    return topics


@dataclasses.dataclass(eq=False, repr=False)
class EventPaths:
    """Filters events, and the repository paths in them, by the watcher's permissions."""

    directory: Directory
    guard: Guard
    visible_repositories: VisibleRepositories

    def topics(self, identity: Identity) -> set[str]:
        """Returns the keys (*topics*) that a user's event stream subscribes to, such as repository
        ids, paths or group names; every event that the user may see has one of them.
        """
        for limit in reversed(identity.limits):
            parts = limit.parts or (limit,)
            reach = {PUBLIC}.union(*(part.paths | part.repository_ids for part in parts))
            if ALL_REPOSITORIES not in reach:
                return reach
        if identity.role != "none":
            return {ALL_REPOSITORIES}
        return {f"/{subject}" for subject in subjects_of(self.directory, identity.account)}

    def shown(
        self, identity: Identity, change: TransactionRow | PathChange, now: CurrentLocation
    ) -> Paths | None:
        """Returns those repository paths of an event that the user may see; None if the user may
        not see the event at all.
        """

        def named(path: str, log_index: int = 0) -> str:
            """Returns `path` if the caller may know that the repository had it at the directory's
            `log_index`; else ""."""
            if not path or is_temporary(path) or not self._may_read(identity, path, change, now):
                return ""
            if path == now.resource.path:
                return path
            return path if self._was_reader(identity, path, change.repository_id, log_index) else ""

        current = "" if now.tombstone else named(now.resource.path)
        if isinstance(change, PathChange) and not now.is_filled_here:
            old = named(change.old_path, change.log_index)
            new = named(change.new_path, change.log_index)
            paths = Paths(current, old, new)
        elif _is_deletion(change) and not current:
            # The event names the path at which the repository was deleted.
            if now.release:
                paths = Paths(named(now.release.old_path, now.release.log_index))
            else:
                paths = Paths(named(now.resource.path))
        else:
            paths = Paths(current)

        # A reader of the repository gets the event even if it names no path.
        if any(paths) or self._may_read(identity, now.resource.path, change, now):
            return paths
        return None

    def _may_read(
        self,
        identity: Identity,
        path: str,
        change: TransactionRow | PathChange,
        now: CurrentLocation,
    ) -> bool:
        """Returns whether the caller's rights cover this change, with the repository at `path`."""
        if identity.reads_all:
            return True

        if now.tombstone is not None:
            deleted = replace(now.tombstone, deleted_path=path)
            if not self.visible_repositories.could_read(identity, deleted):
                return False
            # Nobody can revoke a grant that ended with the repository. So such a grant shows
            # the deletion, but all other events need a right that still exists.
            if _is_deletion(change):
                return True

        return self.guard.may(identity, "read", Resource(path or "/", change.repository_id))

    def _was_reader(self, identity: Identity, path: str, key: str, log_index: int) -> bool:
        """Returns whether the caller may learn that a repository had `path` at `log_index`.

        A right follows a repository through renames, but must not uncover its earlier paths.
        """
        bare = Resource(path)
        if self.guard.may(identity, "read", bare):
            return True
        if not all(limit.allows("read", bare) for limit in identity.limits):
            return False
        subjects = subjects_of(self.directory, identity.account)
        return not self.directory.rows(callers.granted_since, subjects, key, log_index)


def _is_deletion(change: TransactionRow | PathChange) -> bool:
    return isinstance(change, TransactionRow) and change.kind == "delete"
