"""Plans one repository's restore, by comparing its archived and its current state.

It changes nothing.
"""

import dataclasses
import hashlib
from typing import Literal

from quorepo import Client
from quorepo.cluster.backup.archive.catalog import Source
from quorepo.cluster.backup.archive.needed_files import is_lfs
from quorepo.cluster.backup.archive.replay import time_text
from quorepo.cluster.backup.archive.unpacking import plan_packs
from quorepo.cluster.state.machine.lookups.expiries import expiries_of
from quorepo.cluster.state.machine.lookups.lfs import lfs_totals
from quorepo.rpc.cli.restore.archived_state import ArchivedRepository
from quorepo.rpc.cli.restore.live_repository import (
    head_of,
    live_lfs_files,
    live_refs,
    live_repository,
    missing_object_ids,
)
from quorepo.storage.disk.lfs_files import lfs_oid
from quorepo.storage.errors import AlreadyExists, Rejected
from quorepo.types import RefChange, Repository

# Round figures for an estimate. The node's verification of the objects takes most of the time.
_BYTES_PER_S, _OBJECTS_PER_S, _PACKS_PER_S, _REFS_PER_S = 20e6, 10_000, 200, 5000
_CALLS_S = 0.1


@dataclasses.dataclass(slots=True)
class Plan:
    """The changes that a restore must make to one repository.

    They make the live repository at `path` match its archived version, `former`.
    """

    former: ArchivedRepository
    path: str
    live: Repository | None  # None: the path is free
    changes: list[RefChange]
    lacking: set[str]  # the values of refs and HEAD whose objects are not there
    sources: list[Source]  # the packs and LFS files to fetch
    notes: list[str] = dataclasses.field(default_factory=list)
    # Notes for whoever confirms the plan. They are obsolete once it has been carried out.
    cautions: list[str] = dataclasses.field(default_factory=list)
    # The roles to grant on a new repository, by subject.
    restrictions: dict[str, str] = dataclasses.field(default_factory=dict)
    overrides_rules: bool = False  # the rollback asks the node to pass the rules that protect refs

    def drop_grant(self, subject: str, why: str) -> None:
        """Drops the grant for the user or group `subject` from those that the restore will set, and
        adds a note with the reason `why`.
        """
        role = self.restrictions.pop(subject)
        self.notes.append(f"not restored: grant {role} for {subject}, because {why}")

    @property
    def unfinished_prefix(self) -> str:
        """The path prefix that identifies the temporary repositories of all attempts to restore
        this repository to this destination.
        """
        folder = "".join(self.path.rpartition("/")[:2])
        return f"{folder}.restoring-{_digest(self.former.row.repository_id, self.path)}-"

    @property
    def unfinished_path(self) -> str:
        """The temporary path at which a restore fills a new repository before renaming it."""
        former, row = self.former, self.former.row
        moment = _digest(former.refs(), former.head, row.description, row.read_only)
        return self.unfinished_prefix + moment

    @property
    def lfs_files(self) -> list[Source]:
        """The LFS files that the restore downloads from the archive."""
        return [one for one in self.sources if is_lfs(one.pack)]

    @property
    def moves_head(self) -> bool:
        """Whether the restore changes an existing repository's HEAD."""
        return self.live is not None and head_of(self.live) != self.former.head

    @property
    def settings_match(self) -> bool:
        """Whether the existing repository has the same description, read-only flag and object
        format as the archived one.
        """
        live, row = self.live, self.former.row
        return (
            live is not None
            and (live.description, live.read_only) == (row.description, row.read_only)
            and (row.is_undecided or live.object_format == self.former.object_format.value)
        )

    @property
    def action(self) -> Literal["create", "update", "none"]:
        """Whether the restore creates the repository, updates it, or has nothing to do."""
        if self.live is None:
            return "create"
        return "update" if self.changes or self.moves_head or self.lfs_files else "none"

    @property
    def fetch_bytes(self) -> int:
        """The total size of the packs and LFS files that the restore downloads from the archive."""
        return sum(one.pack.pack_bytes + one.pack.index_bytes for one in self.sources)

    @property
    def estimated_s(self) -> float:
        """A rough estimate of the restore's duration."""
        return (
            _CALLS_S * (self.action != "none")
            + self.fetch_bytes / _BYTES_PER_S
            + sum(one.pack.object_count for one in self.sources) / _OBJECTS_PER_S
            + len(self.sources) / _PACKS_PER_S
            + len(self.changes) / _REFS_PER_S
        )


def _digest(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:12]


def compare(client: Client, former: ArchivedRepository, path: str) -> Plan:
    """Compares the archived repository `former` with the live one at `path`, and returns the ref
    changes, packs and LFS files needed to restore it.
    """
    live = live_repository(client, path)
    then, now = former.refs(), live_refs(client, path) if live else {}
    changes = [
        RefChange(name=name, old_oid=now.get(name, ""), new_oid=then.get(name, ""))
        for name in sorted(then | now)
        if then.get(name) != now.get(name)
    ]
    lacking = {*then.values(), former.detached_head} - {*now.values(), ""}
    if live and live.pack_count:
        lacking = missing_object_ids(client, path, lacking)
    key = former.row.repository_id
    has_files = live and lfs_totals(former.group.state, key).files
    files = live_lfs_files(client, path) if has_files else set()

    def is_held(digest: bytes) -> bool:
        return oid in files if (oid := lfs_oid(digest)) else not lacking

    sources = plan_packs(former.group, key, is_held)
    return Plan(former, path, live, changes, lacking, sources)


def plan_restore(client: Client, former: ArchivedRepository, new_path: str | None) -> Plan:
    """Works out the changes that restore the archived repository `former`, to `new_path` or else to
    its old path.

    Raises Rejected if it must not write to the path.
    """
    plan = compare(client, former, new_path or former.path)
    live = plan.live
    if live is None:
        for end in expiries_of(former.group.state, [former.row.repository_id]).values():
            plan.notes.append(f"not restored: the expiry at {time_text(end.end_ms)}")
    elif live.repository_id != former.row.repository_id:
        # An equal repository is the result of an earlier run, or as good as one.
        if plan.action != "none" or not plan.settings_match:
            raise AlreadyExists(
                f"a different repository exists at {plan.path!r}",
                next_step="give a free path with --as, or rename that repository",
            )
    elif live.read_only and plan.action != "none":
        raise Rejected(
            f"{plan.path!r} is read-only",
            next_step="give a free path with --as, or clear read_only with UpdateRepository",
        )
    elif not plan.settings_match:
        plan.notes.append("the description and the read-only flag stay as they are now")
    if former.group.time_warning:
        plan.notes.append(former.group.time_warning)
    if (until_ms := former.group.known_until_ms) is not None:
        is_rollback = live is not None and live.repository_id == former.row.repository_id
        original = live_repository(client, former.path) if new_path and not is_rollback else live
        if original is None or original.checksum != former.row.checksum.hex():
            plan.notes.append(f"the archive cannot know of changes after {time_text(until_ms)}")
    return plan
