"""Verifies the objects of a push in a worker process, so that a hostile pack cannot harm the edge.

It builds the worker's job, and turns the result into the pack's record for the log. The checks
themselves are in storage/verify/ingest.py.
"""

import asyncio
import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Literal

from msgspec.structs import replace

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.restrictions import Transfer
from quorepo.rpc.edge.config_watch import FsckRules
from quorepo.rpc.edge.core_client.rejections import other_format
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.writes.batching import Batches
from quorepo.rpc.edge.writes.overlap import Arrival, ingest_arriving
from quorepo.storage.disk.layout import new_repository_id
from quorepo.storage.disk.links import CopyFailed, link_or_copy
from quorepo.storage.errors import CorruptPack, QuorepoError, Unavailable
from quorepo.storage.git.tables.fork_reach import ReachableOnly, RefValues
from quorepo.storage.limits import StorageLimits
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import PackSet, PackSetDescription, describe
from quorepo.storage.verify.connectivity import check_tips
from quorepo.storage.verify.fsck_policy import HARMLESS, Severity, advice_for
from quorepo.storage.verify.ingest import IngestResult
from quorepo.storage.verify.ingest_job import Ingest, Ingested, IngestSeveral
from quorepo.storage.workers.worker_pool import WorkerPool

_NEAR_REFS_MAX = 4  # of a push to a fork, whose trees are searched first
_SHARED_PUSHES_MAX = 32  # in one job
_SHARED_TIPS_MAX = 100  # of a push that shares a job
_SHARED_TIMEOUT_S = 5.0  # after that each push gets a job of its own, with the full time

MissingLfsOption = Literal["absent", "unset", "set"]  # the field `allow_missing_lfs` of a request


@dataclasses.dataclass(frozen=True, slots=True)
class Target:
    """The destination of a transaction: a path, and a view of the repository there, if any."""

    path: str
    view: RepositoryView | None
    object_format: ObjectFormat
    transfer: Transfer | None = None  # the restrictions that a new repository keeps
    claims_restore: bool = False  # the push says that `quorepo restore` sends it; see `rules_for`
    overrides_rules: bool = False  # the request asks to pass protections; see `rules_for`

    @property
    def prune_epoch(self) -> int:
        """The repository's count of prunes when the push was verified, which shows whether objects
        may have been removed since.
        """
        return 0 if self.view is None else self.view.row.prune_epoch

    @property
    def revision(self) -> int:
        """The repository's revision counter when the push was verified; 0 if it is new."""
        return 0 if self.view is None else self.view.row.counter

    @property
    def checksum(self) -> bytes:
        """The checksum of the destination repository's state on this node at the time when the
        push's objects were verified.
        """
        return b"" if self.view is None else self.view.row.checksum

    @property
    def group(self) -> int:
        """The Raft group that has the repository, or will have it."""
        return GROUP_STORAGE if self.view is None else self.view.group

    def describe(self, states: States) -> PackSetDescription:
        """Describes the stored packs for a worker; a new repository has none."""
        if self.view is not None:
            return self.view.describe()
        # Nothing is read from a repository without packs: which id it will get does not matter.
        return describe(states.layout(self.group), new_repository_id(), (), self.object_format)

    def fit(self, view: RepositoryView) -> RepositoryView:
        """Returns a newer view of the destination repository in the object format (SHA-1 or
        SHA-256) that this write uses.

        Raises OtherFormat.
        """
        view = view.in_format(self.object_format)
        if view.object_format is not self.object_format:
            raise other_format(self.path, self.object_format)
        return view


@dataclasses.dataclass(frozen=True, slots=True)
class Verified:
    """The result of verifying a push: the destination repository, and the packs to add to it so
    that it has every object that the new refs need.
    """

    target: Target
    packs: Sequence[log_pb2.PackAddition] = ()
    lacks_lfs_pointers: bool = False  # it is known that the packs have none
    lost_lfs_files: frozenset[bytes] = frozenset()  # that a mirror's source lacks too
    is_restore: bool = False  # the refs go back to values that they had
    is_for_cache: bool = False  # its LFS files come when a reader asks for them
    is_unreviewed: bool = False  # taken from another repository, so the caller is no file editor
    taken: Sequence[bytes] = ()  # the commits that the server has merged, picked or rebased
    largest_file_bytes: int | None = None  # no file that the new values reach is larger
    needs_lfs_files: bool = False  # the packs have pointers, whose files must be here
    missing_lfs_option: MissingLfsOption = "absent"


@dataclasses.dataclass(frozen=True, slots=True)
class FsckOverrides:
    """The exceptions to the usual fsck settings for one write: another path whose settings apply,
    and further errors to allow.
    """

    path: str  # whose entries of `[git.fsck]` apply
    allowed: Mapping[str, Severity] = dataclasses.field(default_factory=dict)  # despite those


@dataclasses.dataclass(eq=False, repr=False)
class Verifier:
    """Runs the object checks of pushes and imports in workers, and batches the small ones."""

    fork_walks: ForkWalks
    fsck: FsckRules
    reads: Reads
    workers: WorkerPool
    limits: StorageLimits

    def __post_init__(self) -> None:
        self._batches: Batches[tuple[Ingest, RepositoryView], Ingested]
        self._batches = Batches(_in_jobs, self._ingest_together)

    def begin(
        self,
        changes: Sequence[RefChange],
        on_progress: Callable[[str], None],
        terms: FsckOverrides | None = None,
        *,
        needs_lfs_files: bool = False,
    ) -> Verification:
        """Creates the object that verifies these changes' objects. It verifies nothing yet.

        Without `terms`, the target's path decides how strict fsck is. With `needs_lfs_files`, the
        gate refuses pointers without files even in a repository that never had an LFS file.
        """
        return Verification(self, changes, on_progress, terms, needs_lfs_files=needs_lfs_files)

    async def ingest(
        self,
        job: Ingest,
        target: Target,
        on_progress: Callable[[str], None],
        arrival: Arrival | None = None,
    ) -> Ingested:
        """Verifies and indexes an uploaded pack in a worker.

        In a fork, the pack may not use objects that its refs never reached.
        """
        view = target.view
        if view is None or not view.row.forked_from:
            return await self._ingest(job, target, on_progress, arrival)

        names = [*(name for name, _ in job.tips[:_NEAR_REFS_MAX]), view.head]
        near = [view.refs[name] for name in names if name in view.refs]

        async def attempt(fork: RefValues) -> Ingested:
            upload = view.layout.new_upload()  # a job removes its upload, even if it must run again
            try:
                if not job.held:
                    await asyncio.to_thread(link_or_copy, job.upload, upload, view.layout.copies)
                checked = replace(job, upload=upload, fork=fork, near=near)
                return await self._ingest(checked, target, on_progress, arrival)
            finally:
                upload.unlink(missing_ok=True)

        try:
            return await self.fork_walks.with_ref_values(view, attempt)
        finally:
            job.upload.unlink(missing_ok=True)

    async def _ingest(
        self,
        job: Ingest,
        target: Target,
        on_progress: Callable[[str], None],
        arrival: Arrival | None,
    ) -> Ingested:
        """Runs the job. Small uploads into one repository that wait together share a worker."""

        async def alone() -> Ingested:
            timeout_s = self.limits.worker_timeout_s
            stored = target.describe(self.reads.states)
            if arrival is not None:
                early = ingest_arriving(self.workers, job, stored, timeout_s, on_progress, arrival)
                if (done := await early) is not None:
                    return done
            return await self.workers.run(job, stored, timeout_s, on_progress)

        view = target.view
        if view is None or not job.held or len(job.tips) > _SHARED_TIPS_MAX:
            return await alone()
        key = view.repository_id, view.row.incarnation, view.row.prune_epoch, view.object_format
        return await self._batches.join(key, (job, view), alone)

    async def _ingest_together(
        self, waiting: Sequence[tuple[Ingest, RepositoryView]]
    ) -> Sequence[Ingested | None]:
        # Within one prune epoch the newest revision has all objects of the older ones.
        newest = max((view for _, view in waiting), key=lambda view: view.row.counter)
        timeout_s = min(self.limits.worker_timeout_s, _SHARED_TIMEOUT_S)
        try:
            job = IngestSeveral([job for job, _ in waiting])
            return await self.workers.run(job, newest.describe(), timeout_s)
        except QuorepoError:  # one pack may be the cause, and only its own job can tell
            return [None] * len(waiting)


def _in_jobs(waiting: Sequence[object]) -> list[range]:
    every = range(len(waiting))
    return [every[start : start + _SHARED_PUSHES_MAX] for start in every[::_SHARED_PUSHES_MAX]]


class Verification:
    """Verifies the objects of one push on upload, and again if a prune runs before the commit."""

    def __init__(
        self,
        verifier: Verifier,
        changes: Sequence[RefChange],
        on_progress: Callable[[str], None],
        terms: FsckOverrides | None = None,
        *,
        is_for_cache: bool = False,
        needs_lfs_files: bool = False,
    ) -> None:
        self._verifier = verifier
        self._terms = terms
        self._needs_lfs_files = needs_lfs_files
        self._lenient = HARMLESS if is_for_cache else {}
        self._verified = functools.partial(Verified, is_for_cache=is_for_cache)
        self._tips = [(c.name, c.new) for c in changes if c.new is not None]
        self._on_progress = on_progress
        self._ingested: IngestResult | None = None
        self.warnings: Sequence[str] = ()  # of the object checks, for the client to see

    async def verify_upload(
        self,
        target: Target,
        upload: Path,
        refused: dict[bytes, str] | None = None,
        held: bytes = b"",
        arrival: Arrival | None = None,
    ) -> Verified:
        """Turns an upload into a verified, durable pack in quarantine. The upload is gone then.

        With `refused`, refs that can't be set are moved there with their reasons, unless no other
        ref would remain. `held` is the pack if it is in memory; `upload` is only a free name then.
        With `arrival`, the upload grows until that is done.

        Raises:
            CorruptPack, LimitExceeded, StorageFull: in git's words; nothing is left behind.
            Unavailable: the workers are busy.
        """
        terms = self._terms or FsckOverrides(target.path)
        configured = self._verifier.fsck.policy(terms.path).overrides
        fsck = {**self._lenient, **configured, **terms.allowed}

        reads, view = self._verifier.reads, target.view
        if view is not None and reads.loads.is_on:
            await reads.loads.need(view.describe(), self._on_progress)

        job = Ingest(upload, self._tips, fsck, each_ref=refused is not None, held=held)
        try:
            done = await self._verifier.ingest(job, target, self._on_progress, arrival)
        except CorruptPack as error:
            message_id = error.metadata.get("message_id", "")
            error.next_step = advice_for(terms.path, message_id) or error.next_step
            raise

        self._ingested = done.pack
        if refused is not None:
            refused.update(done.refused)
        self._tips = [(name, oid) for name, oid in self._tips if name not in (refused or {})]
        if self._ingested is None:
            return self._verified(target)
        self.warnings = self._ingested.warnings
        return self._verified(
            target,
            [pack_addition(self._ingested)],
            not self._ingested.has_lfs_pointers,
            largest_file_bytes=self._ingested.largest_file_bytes,
            needs_lfs_files=self._needs_lfs_files and self._ingested.has_lfs_pointers,
        )

    async def verify(self, target: Target) -> Verified:
        """Checks that the destination repository has all objects that the new refs need, after a
        prune or for a push without a pack.

        Raises:
            CorruptPack: an object is missing, or a branch would not point to a commit.
        """
        if self._ingested is not None:
            return await self._verify_staged(target, self._ingested)
        view, oids = target.view, [oid for _, oid in self._tips]
        withheld = set() if view is None else await self._verifier.fork_walks.unusable(view, oids)

        def check() -> None:
            packs = PackSet((), target.object_format) if view is None else view.packs
            check_tips(ReachableOnly(packs, lambda oid: oid not in withheld), self._tips)

        await self._verifier.reads.states.in_thread(check)
        return self._verified(target)

    async def _verify_staged(self, target: Target, ingested: IngestResult) -> Verified:
        """Runs all checks again on a pack that was ingested, into quarantine or into memory."""
        layout = self._verifier.reads.states.layout(target.group)
        staged, _index = layout.quarantine_paths(ingested.digest)
        upload = layout.new_upload()
        try:
            if not ingested.pack:
                await asyncio.to_thread(
                    link_or_copy, staged, upload, layout.copies, f"pack-{staged.name}"
                )
            return await self.verify_upload(target, upload, held=ingested.pack)
        except FileNotFoundError as error:  # the same pack, pushed elsewhere, took it along
            raise Unavailable("the pack is no longer staged", next_step="push again") from error
        except CopyFailed as error:
            raise Unavailable(str(error), next_step="push again") from error
        finally:
            upload.unlink(missing_ok=True)


def pack_addition(result: IngestResult) -> log_pb2.PackAddition:
    """Converts a verified pack to its message in the Raft log."""
    return log_pb2.PackAddition(
        digest=result.digest,
        index_digest=result.index_digest,
        pack_bytes=result.pack_bytes,
        index_bytes=result.index_bytes,
        object_count=result.object_count,
        thin_bytes=result.thin_bytes,
        thin_object_count=result.thin_object_count,
        encoding=log_pb2.PACK_ENCODING_INLINE if result.pack else log_pb2.PACK_ENCODING_FILE,
        pack=result.pack,
        index=result.index,
    )
