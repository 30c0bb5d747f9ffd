"""Downloads the LFS files of an imported history, before the repository becomes visible.

By default, a failed download fails the import, unless the source says that it lacks that file.
Otherwise the source could be retired with the only copy. A tolerated failure causes a warning.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit

from quorepo.rpc.config.sections import ImportsSection, NodeSection
from quorepo.rpc.edge.lfs.content import LfsFile
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.uploads import Incoming
from quorepo.rpc.edge.writes.verification import Verified
from quorepo.rpc.features.imports.fetching import (
    SendRequest,
    Source,
    SourceFailed,
    SourceNotAllowed,
    SpareProcesses,
    error_of,
    source_process,
)
from quorepo.rpc.features.imports.source_messages import LocalLfsFile, TransferLfs
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.lfs_files import WrongContent
from quorepo.storage.errors import LimitExceeded, QuorepoError, StorageFull
from quorepo.storage.history.history_source import History
from quorepo.storage.history.lfs.lfs_jobs import FindPointers, names_other_server
from quorepo.storage.history.rules.rule_jobs import NewPack
from quorepo.storage.limits import StorageLimits
from quorepo.storage.workers.worker_pool import WorkerPool

LfsMode = Literal["existing", "try", "require", "skip"]

_BATCH_FILES = 100  # as git-lfs asks
_BATCH_BYTES = 1024**3  # that wait on the disk, unless one file is larger
_STORED_AT_ONCE = 16  # they share their syncs and log entries
_PIECE_BYTES = 1024 * 1024
_PATHS_SHOWN = 3
# What keeps files from coming, as opposed to a fault of the cluster.
_NOT_OBTAINED = (SourceFailed, SourceNotAllowed, LimitExceeded, StorageFull)
_BY_HAND = "run `git lfs push --all NEW_URL` in a mirror clone that has the files"
_WITHOUT = 'import without the missing files: --lfs try, or lfs="try"'
_ELSEWHERE = "clones will use the LFS server in the file .lfsconfig until a commit removes its url"


@dataclasses.dataclass(slots=True)
class LfsOutcome:
    """How many LFS files an import fetched, how many are missing, and its warning."""

    files: int = 0  # that came
    missing: int = 0
    warning: str = ""

    @classmethod
    def forgotten(cls) -> LfsOutcome:
        """Returns the outcome "unknown", for an import whose result this node no longer has."""
        unknown = "whether all LFS files were fetched is not known any more"
        return cls(warning=f"{unknown}; `git lfs fetch --all` in a new clone shows it")


@dataclasses.dataclass(eq=False, repr=False)
class LfsImports:
    """The dependencies that all imports of LFS files on a node share."""

    disk: DiskReserve
    files: LfsFiles
    states: States
    workers: WorkerPool
    config: ImportsSection
    limits: StorageLimits
    node: NodeSection


@dataclasses.dataclass(eq=False, repr=False)
class LfsImport:
    """Downloads and stores the LFS files of one import. Implements `LfsFileSource`."""

    parts: LfsImports
    path: str
    actor: str
    source: Source
    is_required: bool
    outcome: LfsOutcome
    on_bytes: Callable[[int], None]  # hears how many more have come; may raise
    may_be_lost: bool = False  # a required file that the source will not give causes a warning
    excuses_lacked: bool = False  # a required file that the source does not have causes a warning
    _missing: dict[LfsFile, bytes] = dataclasses.field(default_factory=dict)  # each with a path
    _reason: str = ""  # the first
    _lost: str = ""  # the first reason that is excused
    _may_pass: bool = False  # a retry may get all that the last batch missed

    async def find_files(
        self, verified: Verified, tips: Sequence[bytes], accepted: Sequence[bytes] = ()
    ) -> bool:
        """Searches the commits that an import has fetched for LFS pointers, and returns whether any
        LFS files must be downloaded (by `add_to`).

        The search skips the history of `accepted`, and takes about as long as the
        verification. The result is also True if the search failed with a warning.
        """
        if verified.lacks_lfs_pointers:
            return False
        parts = self.parts
        packs = [NewPack(pack.digest, pack.pack, pack.index) for pack in verified.packs]
        job = FindPointers(packs, list(dict.fromkeys(tips)), list(accepted))
        stored = verified.target.describe(parts.states)
        try:
            found = await parts.workers.run(job, stored, parts.limits.worker_timeout_s)
        except LimitExceeded as error:
            if self.is_required:
                self._conclude(error)
                raise
            self.outcome.warning = f"the search for LFS files failed: {error.message}; {_BY_HAND}"
            return True
        self._missing = {LfsFile(one.oid, one.size): one.path for one in found if one.size}
        return bool(self._missing)

    def missing(self) -> frozenset[bytes]:
        """Returns the ids of the LFS files that are not stored yet."""
        return frozenset(file.oid for file in self._missing)

    async def add_to(self, view: RepositoryView) -> None:
        """Copies the missing LFS files into the repository, and warns of those that fail.

        Raises the cluster's errors; if the files are required, also those of the source or a limit.
        """
        if not self._missing:
            return
        try:
            await self._bring(view)
        except _NOT_OBTAINED as error:
            if await self._needs_no_server(view, error):
                self._lost = error.message
            elif self.is_required:
                self._conclude(error)
                raise
            else:
                self._reason = error.message
        if self._missing:
            paths = list(dict.fromkeys(self._missing.values()))
            shown = ", ".join(repr(path.decode(errors="replace")) for path in paths[:_PATHS_SHOWN])
            self.outcome.missing = count = len(self._missing)
            summary = f"{count} of {count + self.outcome.files} LFS files did not come"
            summary += f" ({shown}{', …' if len(paths) > _PATHS_SHOWN else ''}): "
            summary += self._reason or self._lost
            if self.is_required and self._reason:
                failure = SourceFailed(summary)
                failure.is_transient = self._may_pass
                raise self._conclude(failure)
            self.outcome.warning = f"{summary}; {_BY_HAND}"
        if await self.parts.states.in_thread(lambda: _names_other_server(view, ())):
            self.outcome.warning = "; ".join(filter(None, (self.outcome.warning, _ELSEWHERE)))

    async def _needs_no_server(self, view: RepositoryView, error: QuorepoError) -> bool:
        """Whether the error says that the source serves no LFS, and that is acceptable.

        For an import, that needs another server in `.lfsconfig`. A proxy's 404 or an exhausted
        quota look the same, and do not mean that the source lacks the files.
        """
        if not (isinstance(error, SourceFailed) and error.serves_no_lfs):
            return False
        if not self.excuses_lacked:
            return self.may_be_lost
        url = urlsplit(self.source.url)
        own_urls = [f"{url.scheme}://{url.netloc}", f"ssh://{url.netloc}"]
        return await self.parts.states.in_thread(lambda: _names_other_server(view, own_urls))

    async def download_files(
        self, view: RepositoryView, files: Collection[LfsFile], spares: SpareProcesses
    ) -> dict[LfsFile, str]:
        """Downloads these LFS files from the remote server, and stores them in the repository.

        Returns those that failed, each with the reason of the first failure.
        """
        self._missing = dict.fromkeys(files, b"")
        await self._bring(view, spares)
        return dict.fromkeys(self._missing, self._reason or self._lost)

    async def _bring(self, view: RepositoryView, spares: SpareProcesses | None = None) -> None:
        parts = self.parts
        wanted = list(self._missing)
        verdicts = await parts.files.verdicts(self.path, view, wanted)
        for file, verdict in zip(wanted, verdicts, strict=True):
            if isinstance(verdict, QuorepoError):
                self._note(verdict.message)
            elif not verdict:  # the repository has it
                del self._missing[file]
        wanted = [file for file, verdict in zip(wanted, verdicts, strict=True) if verdict is True]
        if not wanted:
            return
        await parts.disk.await_space(sum(file.size for file in wanted))
        layout = parts.states.layout(view.group)
        # After a failure, files are removed only when the process is gone and can make none.
        with contextlib.ExitStack() as removals:
            process = source_process(self.source, parts.config, parts.node.proxy_url, "", spares)
            async with process as ask:
                for batch in _batches(wanted):
                    if self.is_required and self._reason:
                        return
                    uploads = {file: layout.new_upload() for file in batch}
                    for upload in uploads.values():
                        removals.callback(upload.unlink, missing_ok=True)
                    await self._batch(view, ask, uploads)
                    removals.close()

    async def _batch(
        self, view: RepositoryView, ask: SendRequest, uploads: dict[LfsFile, Path]
    ) -> None:
        counted = 0

        def on_progress(received: int, _objects: int) -> None:
            nonlocal counted
            self.on_bytes(received - counted)
            counted = received

        asked = [LocalLfsFile(file.oid, file.size, upload) for file, upload in uploads.items()]
        answer = await ask(TransferLfs(asked, is_mirror=self.may_be_lost), on_progress)
        on_progress(answer.received, 0)
        failures = []
        for one in answer.reasons:
            if self.excuses_lacked and one.is_lacked:
                self._lost = self._lost or one.words
            elif one.words and not answer.failure:  # which is raised below
                self._note(one.words, one.is_lasting)
                failures.append(one)
        self._may_pass = bool(failures) and all(one.is_transient for one in failures)

        came = [file for file, why in zip(uploads, answer.reasons, strict=True) if not why.words]
        for start in range(0, len(came), _STORED_AT_ONCE):
            some = came[start : start + _STORED_AT_ONCE]
            stores = (self._store(view, file, uploads[file]) for file in some)
            for result in await asyncio.gather(*stores, return_exceptions=True):
                if result is not None:
                    raise result

        if answer.failure:
            raise error_of(answer.failure)

    async def _store(self, view: RepositoryView, file: LfsFile, upload: Path) -> None:
        async with contextlib.aclosing(_pieces(upload)) as pieces:
            try:
                incoming = Incoming(pieces, self.parts.limits.request_idle_s)
                await self.parts.files.store(view, file, incoming, self.actor)
            except WrongContent:
                self._note("the source sent a file that does not match its LFS pointer")
                return
        del self._missing[file]
        self.outcome.files += 1

    def _note(self, reason: str, is_lasting: bool = False) -> None:
        if self.may_be_lost and is_lasting:
            self._lost = self._lost or reason
        else:
            self._reason = self._reason or reason

    def _conclude(self, error: QuorepoError) -> QuorepoError:
        if not self.may_be_lost:  # a mirror's repository exists, and the mirror tries again
            error.message += "; nothing was made"
            is_transient = isinstance(error, SourceFailed) and error.is_transient
            remedy = "try again later" if is_transient else "remove that cause"
            error.next_step = f"{error.next_step or remedy}; or {_WITHOUT}"
        return error


def _names_other_server(view: RepositoryView, own_urls: Sequence[str]) -> bool:
    """Returns whether HEAD's tree names an LFS server outside `own_urls`.

    That server is never asked: any author of the source may have named it.
    """
    head, history = view.refs.get(view.head), History(view.packs)
    return head is not None and names_other_server(history, history.root_of(head)[1], own_urls)


def _batches(files: Sequence[LfsFile]) -> Iterator[list[LfsFile]]:
    batch: list[LfsFile] = []
    size = 0
    for file in files:
        if batch and (len(batch) == _BATCH_FILES or size + file.size > _BATCH_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(file)
        size += file.size
    if batch:
        yield batch


async def _pieces(upload: Path) -> AsyncGenerator[bytes]:
    with upload.open("rb") as file:
        while piece := await asyncio.to_thread(file.read, _PIECE_BYTES):
            yield piece
