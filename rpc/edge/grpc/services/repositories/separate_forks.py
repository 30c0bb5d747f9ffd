"""Makes a fork that shares no pack with its source, and holds only what its refs reach.

A worker packs the refs' history as for a clone. From there on the fork is an import
(`rpc/edge/writes/new_repositories.py`): verified, checked by the gate, and visible only when whole.
"""

import dataclasses
from collections.abc import Sequence

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.edge.access.restrictions import Transfer
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S
from quorepo.rpc.edge.lfs.content import LfsFile
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.slots import PushSlots
from quorepo.rpc.edge.request.uploads import Upload
from quorepo.rpc.edge.writes.fork_refs import ForkRefs
from quorepo.rpc.edge.writes.new_repositories import Content, CreatedRepository, NewRepositories
from quorepo.rpc.edge.writes.repository_expiries import RepositoryExpiries
from quorepo.rpc.edge.writes.verification import Verified
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import Rejected
from quorepo.storage.git.builder.pack_reached import PackReached
from quorepo.storage.history.lfs.lfs_jobs import FindPointers
from quorepo.storage.limits import StorageLimits
from quorepo.storage.workers.shares import admitted
from quorepo.storage.workers.worker_pool import WorkerPool

_END = "end of a fork"


@dataclasses.dataclass(eq=False, repr=False)
class SeparateForks:
    """Creates forks that share no pack with their source. Lives in the edge's event loop."""

    disk: DiskReserve
    expiries: RepositoryExpiries
    lfs_files: LfsFiles
    new_repositories: NewRepositories
    push_slots: PushSlots
    reads: Reads
    workers: WorkerPool
    clock: Clock
    git: GitSection
    limits: StorageLimits

    async def make(
        self,
        source: RepositoryView,
        transfer: Transfer,
        patterns: Sequence[str],
        origin: Origin,
        expiry: log_pb2.End | None,
    ) -> log_pb2.RepositoryResult:
        """Creates a fork with its own packs, of the source's refs that match `patterns`.

        Must not be cancelled.

        Raises: NotFound if no ref matches, and what `NewRepositories.make` raises.
        """
        path = transfer.target.path
        rest = _LfsAndExpiry(self, source, path, origin, expiry)
        made = await self.new_repositories.created_earlier(path, origin)
        made = made or await self._copy(source, transfer, patterns, origin, rest)
        if made.source is None or made.path != path:
            raise Rejected("the request id belongs to another request", unchanged=True)
        kept = await self.reads.results.of(origin.step(_END), made.repository_id)
        return log_pb2.RepositoryResult(
            repository_id=made.repository_id,
            revision=made.revision,
            source_revision=made.source,
            end_ms=rest.end_ms if kept is None else kept.repository.end_ms,
        )

    async def _copy(
        self,
        source: RepositoryView,
        transfer: Transfer,
        patterns: Sequence[str],
        origin: Origin,
        rest: _LfsAndExpiry,
    ) -> CreatedRepository:
        new = self.new_repositories
        choice, refs = await self.reads.states.in_thread(
            lambda: ForkRefs.choose(source, patterns or ["*"], self.git.hidden_prefixes)
        )
        content = Content(
            source.object_format,
            list(refs.items()),
            choice.head,
            source.revision,
            transfer,
            source_path=source.path,
        )
        await new.check_refs(content)
        new.check_space()
        await self.disk.await_space(sum(row.pack_bytes for row in source.pack_rows))
        async with Upload(self.reads.states.layout(source.group), self.disk) as upload:
            async with self.push_slots.take():
                job = PackReached(list(dict.fromkeys(refs.values())), upload.path)
                with admitted(), Phase("pack"):
                    await self.workers.run(job, source.describe(), self.limits.worker_timeout_s)
            return await new.make(rest.path, content, upload.path, origin, lambda _text: None, rest)


@dataclasses.dataclass(eq=False, repr=False)
class _LfsAndExpiry:
    """Adds the LFS files and the expiry to a fork that shares no packs; an `LfsFileSource`."""

    parts: SeparateForks
    source: RepositoryView
    path: str
    origin: Origin
    expiry: log_pb2.End | None
    end_ms: int = 0
    _files: list[LfsFile] = dataclasses.field(default_factory=list)

    async def find_files(self, verified: Verified, tips: Sequence[bytes]) -> bool:
        """Returns whether the fork needs an expiry, or LFS files that the source has."""
        parts = self.parts
        if not verified.lacks_lfs_pointers:
            job = FindPointers([], list(dict.fromkeys(tips)), [])
            timeout_s = parts.limits.worker_timeout_s
            found = await parts.workers.run(job, self.source.describe(), timeout_s)
            sizes = await parts.lfs_files.sizes(self.source, [pointer.oid for pointer in found])
            self._files = [LfsFile(p.oid, p.size) for p in found if sizes.get(p.oid) == p.size]
        return bool(self._files) or self.expiry is not None

    async def add_to(self, view: RepositoryView) -> None:
        """Sets the fork's expiry and adds its LFS rows. It shares the files on each node."""
        parts = self.parts
        if self.expiry is not None:  # first, so that the expiry also removes what a kill leaves
            # Packing may take longer than the log remembers requests.
            step = dataclasses.replace(self.origin.step(_END), first_seen_ms=parts.clock.now_ms())
            self.end_ms = (
                await parts.expiries.set(step, view, self.expiry, PROPOSE_TIMEOUT_S)
            ).end_ms
        await parts.lfs_files.share(self.source, self.path, view, self._files, self.origin)
