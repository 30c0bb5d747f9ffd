"""Completes or rolls back the operations that span two Raft groups and were half done at the
restore point.

rpc/edge/writes/reservations.py and rpc/edge/writes/staged_repositories.py define the steps. The
storage group decides whether a repository exists. Afterwards every path names a live repository,
and every live repository has a path.
"""

import functools
import itertools
import re
from collections.abc import Iterator
from sqlite3 import Connection
from typing import NamedTuple

from quorepo.cluster.backup.restore.archived_access import place_in
from quorepo.cluster.backup.restore.cut_restrictions import late_arrivals, missing_restrictions
from quorepo.cluster.backup.restore.draft import Draft
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.lookups.by_key import applied_index_in
from quorepo.cluster.state.lookups.lost_and_found import spare_paths, subjects_to_deny
from quorepo.cluster.state.machine.history_details import former_path
from quorepo.cluster.state.machine.lookups.access import paths_of
from quorepo.cluster.state.machine.repositories import load
from quorepo.cluster.state.path_answer import STAGED_MARK, PathAnswer
from quorepo.cluster.state.role_changes import Place, gains
from quorepo.internal.v1 import access_pb2, log_pb2

_IMPORTING = re.compile(r"\.importing/[0-9a-f-]{32,36}-[0-9a-f]{8}(-left)*")


class RepairedOperation(NamedTuple):
    """A half-finished repository operation that a restore completed or undid."""

    path: str
    repository_id: str
    what: str


def repair_half_done_operations(
    draft: Draft, later: Connection | None = None
) -> list[RepairedOperation]:
    """Completes or rolls back the repository operations that only one of two Raft groups had
    applied at the restore point.

    `later` is a newer state of the directory, which may know the path of a new repository.
    """
    return list(_Repairer(draft, later).run())


class _Repairer:
    def __init__(self, draft: Draft, later: Connection | None) -> None:
        self._draft = draft
        self._directory = draft.directory
        self._later = later

    def run(self) -> Iterator[RepairedOperation]:
        yield from self._free_paths()
        for group, state in self._draft.storage.items():
            # Watchers would hold a rename back for entries that the new timeline lacks.
            self._directory.execute(
                "UPDATE path_changes SET after_index = ?1 WHERE after_index > ?1",
                (applied_index_in(state),),
            )
            imports = _last_written_by_import(state)
            query = "SELECT repository_id FROM repositories WHERE deleted_ms IS NULL"
            for (key,) in state.execute(query).fetchall():
                path = min(paths_of(self._directory, key), default="")
                if repaired := self._repair(group, key, path, imports.get(key)):
                    yield repaired
            for key, kind in late_arrivals(state, self._draft.directory_end_ms).items():
                if key not in imports or kind == "undelete":
                    yield from self._complete_restrictions(state, key, kind)
            # A tombstone that the storage group has not reached would refuse every rename.
            for key, tombstone in self._directory.execute("SELECT * FROM buried").fetchall():
                if (repository := load(state, key)) and repository.counter < tombstone:
                    self._directory.execute("DELETE FROM buried WHERE repository_id = ?", (key,))

    def _free_paths(self) -> Iterator[RepairedOperation]:
        query = "SELECT path, repository_id, group_id FROM paths"
        for path, key, group in self._directory.execute(query).fetchall():
            repository = load(self._draft.states[group], key)
            if repository and repository.deleted_ms is None:
                continue
            if repository is None:  # or a retry of the request would create it without a path
                self._draft.apply(group, log_pb2.BuryRepository(repository_id=key))
            self._draft.apply(GROUP_DIRECTORY, log_pb2.ReleasePath(path=path, repository_id=key))
            yield RepairedOperation(path, key, "stays deleted" if repository else "creation undone")

    def _repair(
        self, group: int, key: str, path: str, imported: PathAnswer | None
    ) -> RepairedOperation | None:
        is_hidden = bool(_IMPORTING.fullmatch(path))
        if (not imported.is_filled) if imported else is_hidden:
            self._draft.apply(group, log_pb2.DeleteRepository(repository_id=key))
            if path:
                release = log_pb2.ReleasePath(path=path, repository_id=key)
                self._draft.apply(GROUP_DIRECTORY, release)
            return RepairedOperation(imported.path if imported else path, key, "import undone")
        if path and not is_hidden:
            return None
        later = paths_of(self._later, key) if self._later else []
        if imported and is_hidden:
            # A separate fork does not name its source, so only a later directory can prove that
            # it has all its restrictions.
            is_safe = not imported.is_fork or imported.path in later
            wanted = [imported.path] if is_safe else []
            return self._name(group, key, wanted, "import completed", path)
        former = [self._former_paths[key]] if key in self._former_paths else []
        if self._is_undeleted_since(group, key):
            before = place_in(self._directory, key, former[0] if former else "/")
            repaired = self._name(group, key, later + former, "undeletion completed")
            self._restrict(key, before, repaired.path)
            return repaired
        if former:
            self._directory.execute(
                "INSERT OR IGNORE INTO grants SELECT * FROM ended_grants WHERE scope = ?", (key,)
            )
            return self._name(group, key, former, "deletion undone")
        # A fork's restrictions are in the part of the directory that is missing.
        wanted = [imported.path] if imported and not imported.is_fork else later
        return self._name(group, key, wanted, "creation completed")

    def _restrict(self, key: str, before: Place, path: str) -> None:
        """Gives an undeleted repository the restrictions that it had."""
        own = (grant for grant in before.deciding.values() if grant.scope == key)
        kept = {grant.subject: "none" for grant in own if grant.role == "none"}
        for gain in gains(before, place_in(self._directory, key, path)):
            if gain.old_scope == key or not gain.is_from_target:
                kept[gain.subject] = gain.old
        self._grant(key, kept)

    def _complete_restrictions(
        self, state: Connection, key: str, kind: str
    ) -> Iterator[RepairedOperation]:
        for path in paths_of(self._directory, key):
            missing = missing_restrictions(self._draft, state, key, path, kind)
            if roles := {gain.subject: gain.old for gain in missing}:
                self._grant(key, roles)
                listed = ", ".join(f"{role} for {subject}" for subject, role in roles.items())
                yield RepairedOperation(path, key, f"restrictions completed ({listed})")

    def _grant(self, key: str, roles: dict[str, str]) -> None:
        for subject, role in roles.items():
            grant = access_pb2.SetGrant(subject=subject, scope=key, role=role)
            self._draft.apply(GROUP_DIRECTORY, access_pb2.ChangeAccess(set_grant=grant))

    def _is_undeleted_since(self, group: int, key: str) -> bool:
        query = "SELECT coalesce(max(tombstone), 0) FROM buried WHERE repository_id = ?"
        (known,) = self._directory.execute(query, (key,)).fetchone()
        found = self._draft.states[group].execute(
            "SELECT 1 FROM transactions WHERE repository_id = ? AND counter > ? AND kind = ?",
            (key, known + 1, "undelete"),
        )
        return bool(found.fetchall())

    @functools.cached_property
    def _former_paths(self) -> dict[str, str]:
        """The last path of each repository, by the directory's history and its last answers."""
        released = self._directory.execute(
            "SELECT scope, detail FROM access_history WHERE action = 'release' ORDER BY log_index"
        )
        paths = {key: former_path(detail) for key, detail in released}
        for (kept,) in self._directory.execute("SELECT result FROM requests ORDER BY log_index"):
            answer = log_pb2.Result.FromString(kept).path
            paths[answer.repository_id] = answer.path
        return paths

    def _name(
        self, group: int, key: str, wanted: list[str], what: str, old: str = ""
    ) -> RepairedOperation:
        path = next(filter(self._is_free, itertools.chain(wanted, spare_paths(key))))
        self._draft.apply(
            GROUP_DIRECTORY,
            self._rename(group, key, old, path)
            if old
            else log_pb2.ReservePath(path=path, repository_id=key, group=group),
        )
        if path in wanted:
            return RepairedOperation(path, key, what)
        for subject in subjects_to_deny(self._directory):
            denial = access_pb2.SetGrant(subject=subject, scope=key, role="none")
            self._draft.apply(GROUP_DIRECTORY, access_pb2.ChangeAccess(set_grant=denial))
        why = f"{wanted[0]} is taken" if wanted else "its path is unknown"
        return RepairedOperation(path, key, f"{what}, but {why}")

    def _rename(self, group: int, key: str, old: str, new: str) -> log_pb2.RenamePath:
        state = self._draft.states[group]
        repository = load(state, key)
        assert repository is not None
        return log_pb2.RenamePath(
            path=old,
            new_path=new,
            repository_id=key,
            tombstone=repository.counter + 1,
            after_index=applied_index_in(state),
        )

    def _is_free(self, path: str) -> bool:
        taken = self._directory.execute("SELECT 1 FROM paths WHERE path = ?", (path,)).fetchall()
        return not taken and not _IMPORTING.fullmatch(path)


def _last_written_by_import(state: Connection) -> dict[str, PathAnswer]:
    """Returns, by repository id, the answer of the newest change of refs, if that was staged."""
    rows = state.execute(
        "SELECT scope, result FROM requests AS r WHERE instr(result, ?)"
        " AND (log_index, request_id) = (SELECT log_index, request_id FROM transactions"
        "  WHERE repository_id = r.scope AND kind IN ('create', 'update')"
        "  ORDER BY counter DESC LIMIT 1)",
        (STAGED_MARK,),
    )

    imports = {}
    for key, kept in rows:
        answer = PathAnswer.decode(log_pb2.Result.FromString(kept).transaction.answer)
        if answer is not None and answer.is_staged:
            imports[key] = answer
    return imports
