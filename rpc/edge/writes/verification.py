"""Verifying what a push wants refs to point to, in a worker process.

Owns what is asked of the worker and what its answer becomes in the log. Must not know the wire
protocol; what is checked is decided in `quorepo.storage.verify.ingest`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.context import EdgeContext
from quorepo.rpc.edge.reads.forks import unusable
from quorepo.rpc.edge.reads.reads import GROUP_STORAGE
from quorepo.rpc.edge.writes.push_checks import Change
from quorepo.rpc.edge.writes.transactions import Target, Verified
from quorepo.storage.disk.layout import new_repository_id
from quorepo.storage.disk.links import CopyFailed, share
from quorepo.storage.errors import Unavailable
from quorepo.storage.git.fork_reach import Without
from quorepo.storage.packs.pack_set import PackSet, PackSetDescription, describe
from quorepo.storage.verify.connectivity import check_tips
from quorepo.storage.verify.ingest import IngestResult
from quorepo.storage.verify.ingest_job import Ingest


class Verifier:
    """Verifies one push: once with its upload, and again when objects were pruned since."""

    def __init__(
        self, edge: EdgeContext, changes: Sequence[Change], on_progress: Callable[[str], None]
    ) -> None:
        self._edge = edge
        self._tips = [(c.name, c.new) for c in changes if c.new is not None]
        self._on_progress = on_progress
        self._ingested: IngestResult | None = None
        self.warnings: Sequence[str] = ()  # of the object checks, for the client to see

    async def verify_upload(
        self, target: Target, upload: Path, refused: dict[bytes, str] | None = None
    ) -> Verified:
        """Turns an upload into a verified, durable pack in quarantine. The upload is gone then.

        With `refused`, refs that can't be set are moved there with their reasons, unless no other
        ref would remain.

        Raises:
            CorruptPack, LimitExceeded, StorageFull: in git's words; nothing is left behind.
            Unavailable: the workers are busy.
        """
        fsck = self._edge.git.fsck_policy(target.path).overrides
        reads, view, fork = self._edge.reads, target.view, None
        if view is not None and view.row.forked_from:
            fork = await reads.in_thread(lambda: reads.forks.values(view))
        done = await self._edge.workers.run(
            Ingest(upload, self._tips, fsck, each_ref=refused is not None, fork=fork),
            self._describe(target),
            self._edge.config.limits.worker_timeout_s,
            self._on_progress,
        )
        self._ingested = done.pack
        if refused is not None:
            refused.update(done.refused)
        self._tips = [(name, oid) for name, oid in self._tips if name not in (refused or {})]
        if self._ingested is None:
            return Verified(target)
        self.warnings = self._ingested.warnings
        return Verified(target, [pack_addition(self._ingested)])

    async def verify(self, target: Target) -> Verified:
        """Verifies again, against what the target holds now; or for the first time without a pack.

        Raises:
            CorruptPack: an object is missing, or a branch would not point to a commit.
        """
        if self._ingested is not None:
            return await self._verify_staged(target, self._ingested)
        view, oids = target.view, [oid for _, oid in self._tips]
        withheld = set() if view is None else await unusable(self._edge, view, oids)

        def check() -> None:
            packs = PackSet((), target.object_format) if view is None else view.packs
            check_tips(Without(packs, lambda oid: oid not in withheld), self._tips)

        await self._edge.reads.in_thread(check)
        return Verified(target)

    async def _verify_staged(self, target: Target, ingested: IngestResult) -> Verified:
        """The pack is complete, in quarantine or here: it goes through all checks a second time."""
        layout = self._edge.reads.layout(_group(target))
        staged, _index = layout.quarantine_paths(ingested.digest)
        upload = layout.new_upload()
        try:
            if ingested.pack:
                await asyncio.to_thread(upload.write_bytes, ingested.pack)
            else:
                await asyncio.to_thread(share, staged, upload, layout.copies, f"pack-{staged.name}")
            return await self.verify_upload(target, upload)
        except FileNotFoundError as error:  # the same pack, pushed elsewhere, took it along
            raise Unavailable("the pack is not staged any more", next_step="push again") from error
        except CopyFailed as error:
            raise Unavailable(str(error), next_step="push again") from error
        finally:
            upload.unlink(missing_ok=True)

    def _describe(self, target: Target) -> PackSetDescription:
        if target.view is not None:
            return target.view.describe()
        # Nothing is read from a repository without packs: which id it will get does not matter.
        layout = self._edge.reads.layout(_group(target))
        return describe(layout, new_repository_id(), (), target.object_format)


def _group(target: Target) -> int:
    return GROUP_STORAGE if target.view is None else target.view.group


def pack_addition(result: IngestResult) -> log_pb2.PackAddition:
    """A verified pack in the words of the log."""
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
