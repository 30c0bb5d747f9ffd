"""The worker jobs that verify pushed packs."""

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec import Struct, structs

from quorepo.storage.errors import QuorepoError
from quorepo.storage.git.builder.reached_job import ReachabilityCheck
from quorepo.storage.git.tables.fork_reach import ReachableOnly, RefValues
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.verify.connectivity import Tip
from quorepo.storage.verify.fsck_policy import FsckPolicy
from quorepo.storage.verify.ingest import BaseTrees, IngestResult, index_in_progress, ingest_pack
from quorepo.storage.workers.jobs import Job, JobContext

# A push that inflates to more gets a job of its own, so that the others do not wait for it.
_SHARED_INFLATED_BYTES_MAX = 4 * 1024 * 1024
_TRIAL_BYTES_MAX = 8 * 1024 * 1024


class Ingested(Struct):
    """The result of verifying a push: its pack, and (name, reason) of each refused ref."""

    pack: IngestResult | None
    refused: list[tuple[bytes, str]]


class Ingest(Job[Ingested]):
    """The job that verifies a pushed pack, with `ingest_pack`.

    The upload is gone afterwards, however the job ends.
    """

    name = "ingest"
    upload: Path
    tips: Sequence[Tip]
    fsck: Mapping[str, str] | None = None
    each_ref: bool = False  # refuse single refs instead of the whole pack
    fork: RefValues | None = None  # the push must send the objects that these do not reach
    held: bytes = b""  # the pack, if no file has it
    copy_of: Path | None = None  # the file that has the pack, and that must stay as it is
    near: Sequence[bytes] = ()  # values of the fork's refs that the push probably builds on
    base_trees: BaseTrees = ()

    def run(self, context: JobContext) -> Ingested:
        """Verifies and indexes a pushed pack, and returns it with the refs that are refused."""
        return self.against(context.repository.open(), context)

    def against(self, existing: PackSet, context: JobContext) -> Ingested:
        """Verifies and indexes the pushed pack against the repository's already opened packs
        `existing`.
        """
        refused: dict[bytes, str] = {}
        usable = None
        if self.fork is not None:
            usable = ReachableOnly(
                existing, ReachabilityCheck(context, existing, self.fork, self.near)
            )
        pack = ingest_pack(
            self.upload,
            context.repository.layout,
            existing,
            self.tips,
            context.repository.object_format,
            context.limits,
            FsckPolicy(self.fsck),
            context.progress,
            context.limits.inline_pack_bytes_max,
            refused if self.each_ref else None,
            usable,
            self.copy_of.read_bytes() if self.copy_of else self.held,
            self.base_trees,
        )
        return Ingested(pack, list(refused.items()))

    def abandoned_files(self) -> list[Path]:
        """Returns the files to delete if the job's worker is killed."""
        return [self.upload, index_in_progress(self.upload)]

    def for_trial(self) -> Ingest | None:
        """Returns a version of this job that is safe to kill and run again, or None if there is
        none.
        """
        if self.held:
            return self
        if not 0 < self.upload.stat().st_size <= _TRIAL_BYTES_MAX:
            return None
        return structs.replace(
            self, upload=self.upload.with_stem(f"{self.upload.stem}-trial"), copy_of=self.upload
        )


class IngestSeveral(Job[list[Ingested | None]]):
    """The job that verifies small pushed packs one by one, each without the objects of the others.

    The result is None for a pack that is refused or too expensive to check here. The caller then
    verifies that pack in a separate `Ingest` job.
    """

    name = "ingest"
    jobs: list[Ingest]

    def run(self, context: JobContext) -> list[Ingested | None]:
        """Verifies several small pushed packs, each separately; the result is None for a pack that
        fails here and must be verified again in its own job.
        """
        inflated = min(context.limits.inflated_bytes_max(0), _SHARED_INFLATED_BYTES_MAX)
        limits = dataclasses.replace(context.limits, push_inflated_bytes_max=inflated)
        existing, context = context.repository.open(), JobContext(context.repository, limits)
        results: list[Ingested | None] = []
        for job in self.jobs:
            try:
                results.append(job.against(existing, context))
            except QuorepoError:
                results.append(None)
        return results

    def abandoned_files(self) -> list[Path]:
        """Returns the files to delete if the job's worker is killed."""
        return [path for job in self.jobs for path in job.abandoned_files()]
