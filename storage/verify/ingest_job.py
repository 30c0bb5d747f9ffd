"""The worker job that verifies a pushed pack."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from quorepo.storage.git.fork_reach import RefValues, Without, reached_in_worker
from quorepo.storage.verify.connectivity import Tip
from quorepo.storage.verify.fsck_policy import FsckPolicy
from quorepo.storage.verify.ingest import IngestResult, index_in_progress, ingest_pack
from quorepo.storage.workers.jobs import Job, JobContext


class Ingested(Struct):
    """The verified pack, and (name, reason) of each refused ref."""

    pack: IngestResult | None
    refused: list[tuple[bytes, str]]


class Ingest(Job[Ingested]):
    """Runs `ingest_pack`. The upload is gone afterwards, however the job ends."""

    name = "ingest"
    upload: Path
    tips: Sequence[Tip]
    fsck: Mapping[str, str] | None = None
    each_ref: bool = False  # refuse single refs instead of the whole pack
    fork: RefValues | None = None  # the push must send the commits and tags that these do not reach

    def run(self, context: JobContext) -> Ingested:
        refused: dict[bytes, str] = {}
        existing, usable = context.repository.open(), None
        if self.fork is not None:
            usable = Without(existing, reached_in_worker(context, existing, self.fork))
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
        )
        return Ingested(pack, list(refused.items()))

    def abandoned_files(self) -> list[Path]:
        return [self.upload, index_in_progress(self.upload)]
