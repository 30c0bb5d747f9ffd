"""Restores one repository from the backup into the running cluster.

Each step starts from what the cluster has, so a rerun resumes. A new repository is restricted and
filled under a temporary path, and then renamed. That path lies in the same folder, so the same
grants, rules and callbacks check its content. Only the push of an admin of `/` is exempt there,
from the rules that protect refs. A rollback in place is exempt only if that admin asks for it.
"""

import dataclasses
import sys
import tempfile
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path

from quorepo import Client, errors
from quorepo.cluster.backup.archive.archive import parallel_map
from quorepo.cluster.backup.archive.catalog import Source
from quorepo.cluster.backup.archive.derived_piece import link_derived
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.archive.needed_files import is_lfs
from quorepo.cluster.backup.archive.replay import time_text
from quorepo.cluster.backup.archive.unpacking import (
    FetchResult,
    batches_of,
    fetch_packs,
    fetched_paths,
)
from quorepo.cluster.state.machine.lookups.lfs import lfs_files_among
from quorepo.rpc.cli.restore.archived_state import ArchivedRepository
from quorepo.rpc.cli.restore.live_access import restrict
from quorepo.rpc.cli.restore.live_repository import in_batches, live_repository
from quorepo.rpc.cli.restore.object_push import ObjectPush
from quorepo.rpc.cli.restore.repository_plan import Plan, compare
from quorepo.storage.certainty import without_conclusion
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import lfs_oid
from quorepo.storage.errors import Rejected, Unavailable
from quorepo.storage.git.protocol.refnames import check_new_name
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.history.rules.misnamed_refs import misnamed, misnamed_warning
from quorepo.storage.maintenance.consolidate import merge_packs
from quorepo.storage.operations.portable_refs import unportable_warning
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile
from quorepo.types import RefChange, RefUpdate, Revision

# After these errors the same command may succeed later.
_BREAKS = (Unavailable, errors.Unavailable, errors.OutcomeUnknown, errors.Unauthenticated)
# An open pack takes up to two file descriptors, and a lookup may ask every pack.
_OPEN_PACKS_MAX = 48
_NAMED_MAX = 5
_UPLOADS_AT_ONCE = 8


@dataclasses.dataclass(slots=True)
class Restorer:
    """Restores one repository from the backup into the running cluster.

    Raises QuorepoError and ApiError.
    """

    client: Client
    plan: Plan
    scratch: Path
    on_bytes: Callable[[int], None]
    revision: Revision | None = None  # of the transaction that changed the refs in place

    def run(self) -> None:
        """Creates or updates the live repository so that it matches the archived one."""
        # Windows deletes no mapped pack. What stays goes with the scratch folder.
        with tempfile.TemporaryDirectory(dir=self.scratch, ignore_cleanup_errors=True) as folder:
            if self.plan.action == "create":
                self._create(Path(folder))
            elif self.plan.action == "update":
                self._update(Path(folder))

        if self.plan.changes and (warning := unportable_warning(self.plan.former.refs())):
            self.plan.notes.append(f"warning: {warning}")

    def _update(self, folder: Path) -> None:
        plan, left = self.plan, self.plan.changes
        objects = fetch_objects(plan, folder, self.on_bytes)
        now = self.client.repositories.get(plan.path)
        if now.repository_id != plan.former.row.repository_id:
            raise Rejected(f"another repository took the path {plan.path!r} meanwhile")
        if now.expire_time is not None and now.expire_time <= datetime.now(UTC):
            self.client.repositories.expire(plan.path, None)
        self._send_lfs_files(
            plan, folder
        )  # first, because a push must find the files that it names
        if _needs_push(plan):
            left = ObjectPush(self.client, plan, objects, folder, plan.path).send(atomic=True)
        if left:
            self.revision = self._set_refs(plan.path, left)
        elif plan.changes:
            first = plan.changes[0]  # git's report names no revision
            log = self.client.refs.log(plan.path, first.name)
            self.revision = next((e.revision for e in log if e.new_oid == first.new_oid), None)
        self._set_head(plan)

    def _create(self, folder: Path) -> None:
        path = self.plan.unfinished_path
        for left in list(self.client.repositories.list(self.plan.unfinished_prefix)):
            if left.path != path:  # it has the objects of another moment
                self._drop(left.path)
        try:
            self._fill_and_rename(path, folder)
        except _BREAKS:
            self.plan.notes.append(f"the next run resumes from the partial copy at {path!r}")
            raise

    def _fill_and_rename(self, path: str, folder: Path) -> None:
        """Makes the copy at a temporary path, and deletes it after a refusal."""
        try:
            self._fill(path, folder)
            renamed = self.client.repositories.rename(path, self.plan.path)
            self.plan.notes += [f"warning: {warning}" for warning in renamed.warnings]
        except _BREAKS:
            raise
        except Rejected, errors.ApiError:
            self._drop(path)
            raise

    def _fill(self, path: str, folder: Path) -> None:
        client, former, row = self.client, self.plan.former, self.plan.former.row
        plan = compare(client, former, path)
        objects = fetch_objects(plan, folder, self.on_bytes)
        plan.live = plan.live or client.repositories.create(
            path,
            # The API takes a name that `git branch` refuses only once the push has made the branch.
            default_branch=b"" if row.head_open or check_new_name(row.head) else row.head,
            object_format="" if row.is_undecided else former.object_format.value,
        )
        if not live_repository(client, path):
            raise Rejected(
                f"this caller is not an admin of the unfinished copy {path!r}, which is left empty",
                next_step="repeat the command as an admin of the new path's folder",
            )
        restrict(client, self.plan, path)
        left = plan.changes
        if plan.changes or plan.lacking:  # only in a push does an admin of `/` pass protections
            left = ObjectPush(client, plan, objects, folder, self.plan.path).send(atomic=False)
        if plan.lacking:
            refs = [(name, bytes.fromhex(oid)) for name, oid in former.refs().items()]
            if found := misnamed(CommitReader(objects), refs):
                self.plan.notes.append(f"warning: {misnamed_warning(found)}")
        in_batches(lambda batch: self._set_refs(path, batch), left)
        # Last: once a repository has files, a push may name none that another LFS server has.
        self._send_lfs_files(plan, folder)
        plan.live = client.repositories.get(path)  # an open HEAD has followed the branches
        self._set_head(plan)
        if not plan.settings_match:
            client.repositories.update(path, description=row.description, read_only=row.read_only)
        if (left_over := compare(client, former, path)).changes or left_over.moves_head:
            raise Rejected(f"another writer changed {path!r} meanwhile")

    def _send_lfs_files(self, plan: Plan, folder: Path) -> None:
        """Uploads the plan's LFS files from the archive. Raises ArchiveDamaged."""

        def send(source: Source) -> None:
            (file,) = fetched_paths(folder, source.pack.digest)
            self.client.lfs.upload(plan.path, file, oid_sha256=file.stem)
            file.unlink()

        for batch in batches_of(plan.lfs_files):
            if lost := [f for f in fetch_packs(plan.former.group.log, batch, folder) if f.fault]:
                raise _damage(plan.former, lost)
            list(parallel_map(send, batch, _UPLOADS_AT_ONCE))
            self.on_bytes(sum(one.pack.pack_bytes for one in batch))

    def _drop(self, path: str) -> None:
        try:
            if live_repository(self.client, path):
                self.client.repositories.delete(path)
        except _BREAKS:  # unlike a push's report, this separates an outage from a refusal
            raise
        except errors.ApiError as error:
            cause = without_conclusion(str(error))
            self.plan.notes.append(f"the unfinished repository {path!r} is left: {cause}")

    def _set_refs(self, path: str, changes: Sequence[RefChange]) -> Revision:
        updates = [RefUpdate(one.name, one.new_oid, one.old_oid) for one in changes]
        return self.client.refs.update(path, updates, override_rules=self.plan.overrides_rules)[0]

    def _set_head(self, plan: Plan) -> None:
        if plan.live and plan.moves_head:
            self.client.refs.set_head(
                plan.path,
                branch=None if plan.former.detached_head else plan.former.head,
                oid=plan.former.detached_head or None,
                expected_branch=plan.live.head or None,
                expected_oid=plan.live.detached_head_oid or None,
            )


def _needs_push(plan: Plan) -> bool:
    """Returns whether objects are missing, or a new ref has a name that UpdateRefs may refuse."""
    created = (change.name for change in plan.changes if not change.old_oid)
    return bool(plan.lacking) or any(map(check_new_name, created))


def fetch_objects(plan: Plan, folder: Path, on_bytes: Callable[[int], None]) -> PackSet:
    """Downloads the packs that a repository's restore needs from the archive into `folder`, and
    opens them.

    Raises ArchiveDamaged.
    """
    log, object_format = plan.former.group.log, plan.former.object_format
    layout = GroupLayout(folder, log.group)
    layout.quarantine.mkdir(parents=True)
    layout.quarantine.with_name("info").mkdir()  # for derived files, as in a repository
    sizes, lost = {}, []
    packs = [one for one in plan.sources if not is_lfs(one.pack)]
    for fetched in fetch_packs(log, packs, layout.quarantine):
        pack = fetched.source.pack
        sizes[pack.digest] = pack.pack_bytes
        on_bytes(pack.pack_bytes + pack.index_bytes)
        if fetched.fault:
            lost.append(fetched)
        staged = layout.quarantine_paths(pack.digest)[0]
        link_derived(layout.quarantine, staged, pack.digest, layout.copies)
    if lost:
        raise _damage(plan.former, lost)

    def opened(digests: Sequence[bytes]) -> PackSet:
        files = [PackFile(*layout.quarantine_paths(one), one, object_format) for one in digests]
        return PackSet(files, object_format)

    # On Windows a mapped pack needs no descriptor, and a merge could not rename its open file.
    while len(sizes) > _OPEN_PACKS_MAX and sys.platform != "win32":
        count = min(_OPEN_PACKS_MAX, len(sizes) - _OPEN_PACKS_MAX + 1)
        smallest = sorted(sizes, key=sizes.__getitem__)[:count]
        merged = merge_packs(opened(smallest), layout.new_upload(), layout, lambda _line: None)
        assert merged is not None, "a stored pack has objects"
        sizes[merged.digest] = merged.pack_bytes
        for digest in set(smallest) - {merged.digest}:
            del sizes[digest]
            for path in layout.quarantine_paths(digest):
                path.unlink()
    return opened(list(sizes))


def _damage(former: ArchivedRepository, lost: Sequence[FetchResult]) -> ArchiveDamaged:
    faults = list(dict.fromkeys(one.fault for one in lost))
    more = f"; and {len(faults) - _NAMED_MAX} more" if len(faults) > _NAMED_MAX else ""
    since_ms = min(_added_ms(former, one.source.pack.digest) for one in lost)
    step = "no earlier moment is known to work; try a moment after the next base"
    if since_ms > former.row.created_ms:
        step = f"the last moment before the damage is --at {time_text(since_ms - 1)}"
    kind = "LFS files" if is_lfs(lost[0].source.pack) else "packs"
    return ArchiveDamaged(
        f"the archive lacks {kind} of {former.path!r}: {'; '.join(faults[:_NAMED_MAX])}{more}",
        next_step=step,
    )


def _added_ms(former: ArchivedRepository, digest: bytes) -> int:
    """Returns when the repository first got the pack; 0 if its history does not record that."""
    if oid := lfs_oid(digest):
        return lfs_files_among(former.group.state, former.row.repository_id, [oid])[oid].arrived_ms
    row = former.group.state.execute(
        "SELECT time_ms FROM transactions WHERE repository_id = :id AND counter = ("
        " SELECT added_counter FROM packs WHERE repository_id = :id AND digest = :digest UNION"
        " SELECT added_counter FROM removed_packs WHERE repository_id = :id AND digest = :digest"
        " ORDER BY 1 LIMIT 1)",
        {"id": former.row.repository_id, "digest": digest},
    ).fetchone()
    return int(row[0]) if row else 0
