"""Reads the repositories of a backup archive as they were at one point in time.

It reads rows only, and no pack.
"""

import dataclasses
import tempfile
from collections.abc import Container, Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from sqlite3 import Connection

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.archive.replay import Moment, RebuiltState, rebuild, time_text
from quorepo.cluster.backup.archive.timelines import groups_of
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.machine.effects import object_format_of
from quorepo.cluster.state.machine.repositories import load
from quorepo.cluster.state.machine.repository_row import Repository
from quorepo.cluster.state.machine.schema.policy_kinds import CREATOR
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.objectformat import ObjectFormat


@dataclasses.dataclass(frozen=True, slots=True)
class ArchivedRepository:
    """A repository as the backup has it at one point in time.

    Object ids are in hex, as in the API.
    """

    path: str
    row: Repository
    group: RebuiltState
    directory: RebuiltState

    @property
    def object_format(self) -> ObjectFormat:
        """The hash algorithm: SHA-1 or SHA-256."""
        found = object_format_of(self.row.shown_format)
        assert found is not None, "apply refuses other formats"
        return found

    @property
    def detached_head(self) -> str:
        """The commit id of a detached HEAD; otherwise empty."""
        return (self.row.detached_head or b"").hex()

    @property
    def head(self) -> bytes:
        """The name of HEAD's branch, or the id of its commit if it was detached."""
        return self.detached_head.encode() or self.row.head

    def refs(self) -> dict[bytes, str]:
        """Returns the archived repository's refs, as object ids by ref name."""
        query = "SELECT name, lower(hex(oid)) FROM refs WHERE repository_id = ? ORDER BY name"
        return dict(self.group.state.execute(query, (self.row.repository_id,)))

    def access_lost_at(
        self, new_path: str, kept: Mapping[str, str], moved: Mapping[str, Container[str]]
    ) -> list[str]:
        """Lists the repository's grants, rules and callbacks that would not apply at `new_path`.

        It omits the roles that are `kept`, and, for each folder, what has `moved` there.
        """
        state, own = self.directory.state, self.row.repository_id
        granted = {f"grant {role} for {subject}" for subject, role in kept.items()}
        return [
            f"{what} on {self.path if scope == own else scope}"
            for scope in sorted(
                set(Resource(self.path, own).scopes) - set(Resource(new_path).scopes)
            )
            for what in describe_access(state, scope)
            if what not in granted and what not in moved.get(scope, ())
        ]


def describe_access(directory: Connection, scope: str) -> list[str]:
    """Returns a description of each grant, rule and callback that the directory group's database
    has on `scope`, a folder or a repository id.
    """
    query = (
        "SELECT 'grant ' || role || ' for ' || subject FROM grants WHERE scope = :scope"
        " AND role != 'none'"  # `Restrictions` has those
        " UNION ALL SELECT trim(kind || ' ' || name) FROM policies WHERE scope = :scope"
        " AND kind != :creator"
    )
    return [what for (what,) in directory.execute(query, {"scope": scope, "creator": CREATOR})]


@dataclasses.dataclass(slots=True)
class ArchivedState:
    """The cluster's state at one point in time, read from the backup.

    Each Raft group's state is rebuilt in the folder `scratch` on first use, and stays open until
    the caller closes `stack`.
    """

    archive: Archive
    timeline: int
    moment: Moment
    scratch: Path
    stack: ExitStack
    _groups: dict[int, RebuiltState] = dataclasses.field(default_factory=dict, init=False)

    def at(self, moment: Moment, timeline: int = 0) -> ArchivedState:
        """Returns the cluster's state at another point in time, read from the same backup."""
        other = dataclasses.replace(self, moment=moment, timeline=timeline or self.timeline)
        return self if (other.moment, other.timeline) == (self.moment, self.timeline) else other

    def group(self, number: int) -> RebuiltState:
        """Rebuilds a Raft group's state from the backup, even if log entries are missing."""
        if number not in self._groups:
            log = ArchivedLog(self.archive, self.timeline, number)
            rebuilt = rebuild(log, Path(tempfile.mkdtemp(dir=self.scratch)), self.moment)
            self._groups[number] = self.stack.enter_context(closing(rebuilt))
        return self._groups[number]

    def all_groups(self) -> list[RebuiltState]:
        """Returns every Raft group's archived state, even if the archive lacks some log entries."""
        return [self.group(number) for number in groups_of(self.archive, self.timeline)]

    def complete_group(self, number: int) -> RebuiltState:
        """Returns a Raft group's archived state, but only if the archive lacks none of its log.

        Raises ArchiveDamaged if it lacks entries before the moment.
        """
        if not self.group(number).missing:
            return self.group(number)
        broken = [group for group in self.all_groups() if group.missing]
        # The first lost entry may have the same millisecond as the last entry that is there.
        last_ms = min(group.known_until_ms or 0 for group in broken) - 1
        step = "quorepo backup list shows the moments that can be restored"
        if last_ms > 0:
            step = f"the last moment before the damage is --at {time_text(last_ms)}"
        causes = "; ".join(group.missing for group in broken)
        raise ArchiveDamaged(f"the archive is incomplete: {causes}", next_step=step)

    def repositories(self, path: str, *, is_prefix: bool = False) -> list[ArchivedRepository]:
        """Returns the repository with this path, or all at and below a prefix such as `team/`.

        A repository needs both its path and its living row. So a creation that the moment cuts in
        two has not happened, and such a deletion has.
        """
        directory, found = self.complete_group(GROUP_DIRECTORY), []
        rows = directory.state.execute(
            "SELECT path, repository_id, group_id FROM paths"
            " WHERE path = :path OR (:is_prefix AND instr(path || '/', :path) = 1)"
            " ORDER BY path",
            {"path": path, "is_prefix": is_prefix},
        )
        for name, repository_id, number in rows.fetchall():
            group = self.complete_group(number)
            row = load(group.state, repository_id)
            if row is not None and row.deleted_ms is None:
                found.append(ArchivedRepository(name, row, group, directory))
        return found
