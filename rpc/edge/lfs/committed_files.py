"""Stores the LFS files that the new commits of an API operation point to.

They come with the request, or from another repository, the source.
Each file is stored like an upload, before the transaction that brings its pointer. So a prune of
the source cannot take a file between the two, and the gate checks the pointers as in a push.
Readers could download a stored file, so the rules are asked before the first file is copied.
"""

import asyncio
import dataclasses
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable

from quorepo.cluster.state.machine.lookups.locks import uses_lfs
from quorepo.rpc.edge.access.ref_rules import judged_head, rules_for, with_default_branch
from quorepo.rpc.edge.lfs.content import LfsFile
from quorepo.rpc.edge.lfs.files import LfsFiles, caller
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.edge.writes.rule_checks import RefsRefused, RuleChecker
from quorepo.rpc.edge.writes.verification import pack_addition
from quorepo.storage.errors import QuorepoError
from quorepo.storage.history.lfs.lfs_jobs import FindPointers
from quorepo.storage.history.rules.rule_jobs import NewPack
from quorepo.storage.limits import StorageLimits
from quorepo.storage.operations.operation_jobs import CommitFiles, OperationResult
from quorepo.storage.workers.worker_pool import WorkerPool

_COPIED_AT_ONCE = 8
_PIECE_BYTES = 256 * 1024


@dataclasses.dataclass(eq=False, repr=False)
class CommittedFiles:
    """Stores the LFS files that a commit or merge through the API points to.

    Its methods must run inside a request context (`RequestContext`) whose caller may read the
    source repository and write the target repository.
    """

    directory: Directory
    lfs_files: LfsFiles
    states: States
    rule_checker: RuleChecker
    workers: WorkerPool
    limits: StorageLimits

    async def upload(
        self, view: RepositoryView, ref: bytes, made: OperationResult, commit: CommitFiles
    ) -> None:
        """Stores in LFS the contents of the files that a commit made through the API has replaced
        with LFS pointers. Raises as `copy_from_source`.
        """
        actions = {LfsFile(*pointer): action for action, pointer in made.lfs_files.items()}

        async def pieces(file: LfsFile) -> AsyncIterator[bytes]:
            for offset in range(0, file.size, _PIECE_BYTES):
                yield await asyncio.to_thread(commit.read, actions[file], offset, _PIECE_BYTES)

        await self._store(
            view, ref, made, [*actions], lambda file: self.lfs_files.put(view, file, pieces(file))
        )

    async def copy_from_source(
        self, view: RepositoryView, ref: bytes, made: OperationResult
    ) -> None:
        """Copies the LFS files that an operation's new commits on `ref` point to from the
        repository that those commits came from, such as the fork in a merge, if it has them.

        Raises RefsRefused, and what an upload raises.
        """
        if view.foreign is None:
            return
        own, source, _ = view.foreign
        if not await self.states.lookup(
            source.group, lambda state: uses_lfs(state, source.repository_id)
        ):
            return
        packs = [NewPack(made.pack.digest, made.pack.pack, made.pack.index)] if made.pack else []
        accepted = [own.refs[name] for name in (own.head, ref) if name in own.refs]
        job = FindPointers(packs, [made.oid], accepted)
        found = await self.workers.run(job, own.describe(), self.limits.worker_timeout_s)
        sizes = await self.lfs_files.sizes(source, [pointer.oid for pointer in found])
        for oid in await self.lfs_files.withheld(source, list(sizes)):  # the caller's own pointers
            del sizes[oid]
        files = [LfsFile(one.oid, one.size) for one in found if sizes.get(one.oid) == one.size]
        await self._store(
            own, ref, made, files, lambda file: self.lfs_files.copy(source, own, file)
        )

    async def _store(
        self,
        view: RepositoryView,
        ref: bytes,
        made: OperationResult,
        files: list[LfsFile],
        put: Callable[[LfsFile], Awaitable[None]],
    ) -> None:
        verdicts = await self.lfs_files.verdicts(view.path, view, files)
        for verdict in verdicts:
            if isinstance(verdict, QuorepoError):
                raise verdict
        wanted = [file for file, is_wanted in zip(files, verdicts, strict=True) if is_wanted]
        if wanted:
            await self._check_rules(view, ref, made)
        for some in itertools.batched(wanted, _COPIED_AT_ONCE, strict=False):
            for result in await asyncio.gather(*map(put, some), return_exceptions=True):
                if result is not None:
                    raise result

    async def _check_rules(self, view: RepositoryView, ref: bytes, made: OperationResult) -> None:
        await self.directory.confirm()  # a rule that was lifted a moment ago must not refuse
        rules = rules_for(self.directory, caller(), Resource(view.path, view.repository_id))
        rules = with_default_branch(rules, judged_head(view.row, [ref]))
        checks = self.rule_checker.begin(rules, [RefChange(ref, made.oid, view.refs.get(ref))])
        checks.without_objects()
        packs = [pack_addition(made.pack)] if made.pack else []
        if refused := await checks.with_objects(view, view.object_format, packs):
            raise RefsRefused(refused)
