"""Turns the replicated history of changes into audit entries, each with the path that its
repository had at the time. Blocks.
"""

import functools
import heapq
from collections.abc import Iterable, Iterator, Mapping
from sqlite3 import Connection, Row

from msgspec.structs import replace

from quorepo.cluster.state.lookups.by_key import repository_in
from quorepo.cluster.state.lookups.history import (
    Selection,
    former_paths,
    history_from,
    ref_changes,
    repositories_ever_at,
    select_access,
    select_purges,
    select_transactions,
)
from quorepo.cluster.state.lookups.key_ranges import Range, starting_with
from quorepo.cluster.state.lookups.purges import is_purged
from quorepo.cluster.state.machine.actor_labels import label_at, token_at
from quorepo.cluster.state.machine.history_details import former_path
from quorepo.cluster.state.machine.lookups.access import paths_of
from quorepo.cluster.state.machine.schema.recovery import HistoryTable
from quorepo.cluster.state.reader import StateReader
from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.edge.audit.audit_entries import Entry, Key, Query, Scan, Step, scan
from quorepo.storage.processes.logs import request_text

_REFS_MAX = 100
_ACTIONS = {"replace": "optimize"}


def scan_changes(
    directory: StateReader, groups: Mapping[int, StateReader], query: Query
) -> list[Scan]:
    """Reads a page of audit entries from each Raft group's history. Raises Unavailable."""

    def of_group(group: int, storage: Connection) -> Scan:
        def steps(paths: Connection) -> Iterable[Step]:
            ids = None if query.path == "/" else repositories_ever_at(storage, paths, _range(query))
            if ids is not None:
                ids.add(query.repository_id)
            return heapq.merge(
                _transactions(storage, paths, str(group), query, ids),
                _purges(storage, str(group), query, ids),
                _locks(storage, str(group), query),
            )

        return directory.read(lambda paths: scan(steps(paths), query.size))

    return [
        directory.read(lambda connection: scan(_access_changes(connection, query), query.size)),
        *(reader.read(functools.partial(of_group, group)) for group, reader in groups.items()),
    ]


def _range(query: Query) -> Range:
    path = query.path.encode()
    return starting_with(query.path) if path.endswith(b"/") else (path, path + b"\1")


def _access_of(state: Connection, query: Query) -> Selection | None:
    return None if query.path == "/" else select_access(state, _range(query), query.repository_id)


def _keyed(
    storage: Connection, table: HistoryTable, source: str, after: Key, selection: Selection | None
) -> Iterator[tuple[Key, Row]]:
    for rows in history_from(storage, table, lambda ms, at: Key(ms, source, at) > after, selection):
        for part, row in enumerate(rows, 1 - len(rows)):
            if (key := Key(row["time_ms"], source, row["log_index"], part)) > after:
                yield key, row


def _transactions(
    storage: Connection, directory: Connection, source: str, query: Query, ids: set[str] | None
) -> Iterator[Step]:
    @functools.cache
    def paths(repository_id: str) -> tuple[list[tuple[int, str]], str]:
        """Returns a repository's former paths, and its current or last path."""
        last = next(iter(paths_of(directory, repository_id)), "")
        if not last and (tombstone := repository_in(storage, repository_id)) is not None:
            last = tombstone.deleted_path or ""
        return former_paths(directory, repository_id), last

    selection = None if ids is None else select_transactions(storage, ids)
    for key, row in _keyed(storage, "transactions", source, query.after, selection):
        repository_id = row["repository_id"]
        former, last = paths(repository_id)
        path = next((path for until_ms, path in former if key.time_ms <= until_ms), last)
        if not (query.wants_user(row["actor"]) and query.wants_repository(path, repository_id)):
            yield key, None
            continue
        token_id = token_at(storage, row["log_index"], row["request_id"])
        if query.token_id not in ("", token_id):
            yield key, None
            continue

        changes = ref_changes(storage, repository_id, row["counter"])
        shown = [change for change in changes if not is_hidden(change[0], query.hidden)]
        entry = Entry(
            user=row["actor"],
            user_label=label_at(storage, row["log_index"], row["actor"]),
            token_id=token_id,
            action=_ACTIONS.get(row["kind"]) or row["kind"],
            path=path,
            repository_id=repository_id,
            request_id=request_text(row["request_id"]),
            refs=tuple(
                (name.decode("utf-8", "backslashreplace"), (old or b"").hex(), (new or b"").hex())
                for name, old, new in shown[:_REFS_MAX]
            ),
            refs_more=max(0, len(shown) - _REFS_MAX),
        )
        yield key, entry if shown or not changes else None


def _purges(storage: Connection, source: str, query: Query, ids: set[str] | None) -> Iterator[Step]:
    selection = None if ids is None else select_purges(storage, ids)
    for key, row in _keyed(storage, "purged", source, query.after, selection):
        tombstone = repository_in(storage, row["repository_id"])
        assert tombstone is not None, "a tombstone stays for ever"
        path, repository_id = tombstone.deleted_path or "", tombstone.repository_id
        entry = Entry(
            user=row["actor"],
            token_id=token_at(storage, row["log_index"]),
            action="purge",
            path=path,
            repository_id=repository_id,
        )
        yield key, entry if query.wants(entry, repository_id) else None


def _locks(storage: Connection, source: str, query: Query) -> Iterator[Step]:
    """Yields the entries of a storage group's access history: LFS locks and erasures."""
    for key, row in _keyed(
        storage, "access_history", source, query.after, _access_of(storage, query)
    ):
        entry = _access_entry(storage, row)
        is_wanted = query.wants(entry, row["scope"])
        is_gone = row["action"] != "erase" and is_purged(storage, row["scope"])
        yield key, entry if is_wanted and not is_gone else None


def _access_entry(state: Connection, row: Row) -> Entry:
    return Entry(
        user=row["actor"],
        user_label=label_at(state, row["log_index"], row["actor"]),
        token_id=token_at(state, row["log_index"]),
        action=row["action"],
        path=row["path"],
        repository_id="" if row["scope"].endswith("/") else row["scope"],
        subject=row["subject"],
        detail=row["detail"],
        request_id=request_text(row["request_id"]),
    )


def _access_changes(directory: Connection, query: Query) -> Iterator[Step]:
    def key_of(time_ms: int, index: int, part: int) -> Key:
        return Key(time_ms, "0", 2 * index + part)

    for (row,) in history_from(
        directory,
        "access_history",
        lambda ms, at: key_of(ms, at, 1) > query.after,
        _access_of(directory, query),
    ):
        whole = _access_entry(directory, row)
        parts = [whole]
        if whole.action == "rename":  # the two paths may have different admins
            old, new = former_path(whole.detail), whole.path
            parts = [
                replace(whole, path=old, detail=f"to {new}", other_path=new),
                replace(whole, other_path=old),
            ]
        # The storage group has the deletion that a release belongs to.
        is_wanted = whole.action != "release"
        for part, entry in enumerate(parts):
            if (key := key_of(row["time_ms"], row["log_index"], part)) > query.after:
                matches = is_wanted and query.wants(entry, entry.repository_id)
                yield key, entry if matches else None
