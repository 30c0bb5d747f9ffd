"""Sends a push mirror's LFS files, and finds those that its remote lacks.

A pointer may arrive without its file, as after an import. Later runs push nothing for that commit,
so the mirror's state says whether the whole history must be searched.
"""

import contextlib
import dataclasses
import hashlib
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence

from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.features.imports.fetching import SendRequest, SourceFailed, no_progress
from quorepo.rpc.features.imports.source_messages import (
    FindMissingLfs,
    LocalLfsFile,
    TransferLfs,
    api_url,
)
from quorepo.rpc.features.mirrors.records import UNCOUNTED, MirrorOutcome
from quorepo.storage.history.lfs.lfs_jobs import FindServedPointers, FoundPointer, UsesOwnServer
from quorepo.storage.processes.logs import fields
from quorepo.storage.workers.jobs import Job
from quorepo.storage.workers.worker_pool import WorkerPool

log = logging.getLogger(__name__)

_FILES_PER_BATCH = 100  # as git-lfs asks
_PATHS_SHOWN = 3


@dataclasses.dataclass(frozen=True, slots=True)
class KnownFiles:
    """What earlier runs of a push mirror have recorded about the LFS files on its remote."""

    are_checked: bool  # see `State.are_files_checked`
    accepted_loss: bytes
    note_unchecked: Callable[[], Awaitable[None]]  # clears `are_checked` in the stored state


@dataclasses.dataclass(eq=False, repr=False)
class SentFiles:
    """Uploads the LFS files of one run of a push mirror."""

    files: LfsFiles
    workers: WorkerPool
    timeout_s: float
    view: RepositoryView
    ask: SendRequest
    url: str
    known: KnownFiles
    is_remote_empty: bool

    def __post_init__(self) -> None:
        self._sent: set[bytes] = set()
        # An empty remote gets the whole history, so `send` meets every pointer.
        self._must_search = not (self.known.are_checked or self.is_remote_empty)

    async def send(self, pointers: Sequence[FoundPointer], tips: Sequence[bytes]) -> None:
        """Uploads the LFS files of `pointers` to a push mirror's remote, before the commits `tips`
        are pushed. Raises SourceFailed, Unavailable.
        """
        absent = await self._upload(self._unsent(pointers))
        if not absent:
            return

        if await self._run(UsesOwnServer(tips, [api_url(self.url)])):
            # Noted before the refs move, so that the next run searches even if this one ends early.
            await self.known.note_unchecked()
            self._must_search = True

    async def finish(self, is_mirrored: Callable[[bytes], bool]) -> MirrorOutcome:
        """Ends a push mirror's run by uploading the LFS files of already pushed commits that the
        remote lacks, and returns a warning about those still missing.
        """
        if not self._must_search:
            return MirrorOutcome(are_files_checked=True)

        tips = await self.files.reads.states.in_thread(lambda: self._tips(is_mirrored))
        found = await self._run(FindServedPointers(tips, [api_url(self.url)]))
        pointers = self._unsent(found)
        try:
            missing = await self._upload(await self._missing_on_remote(pointers))
            cause = (
                "this repository lacks them too; run `git lfs push --all` in a clone that has them"
            )
        except SourceFailed as error:
            if error.wait_s:
                raise
            if not error.serves_no_lfs:  # the refs are up to date all the same
                return MirrorOutcome(
                    warning=f"older LFS files were not sent: {error}", loss=UNCOUNTED
                )
            missing, cause = pointers, error.message

        loss = hashlib.sha256(b"".join(sorted({one.oid for one in missing}))).digest()
        if not missing or loss == self.known.accepted_loss:
            return MirrorOutcome(are_files_checked=True)

        warning = f"the remote lacks {_described(missing)}: {cause}"
        log.warning(
            "a mirror's remote lacks LFS files", extra=fields(path=self.view.path, warning=warning)
        )
        return MirrorOutcome(warning=warning, loss=loss)

    def _tips(self, is_mirrored: Callable[[bytes], bool]) -> list[bytes]:
        self.view.charge_all_refs()
        return list({oid for name, oid in self.view.refs.items() if is_mirrored(name)})

    def _unsent(self, pointers: Sequence[FoundPointer]) -> list[FoundPointer]:
        # git-lfs uploads no empty file.
        return [one for one in pointers if one.size and one.oid not in self._sent]

    async def _run[T](self, job: Job[T]) -> T:
        return await self.workers.run(job, self.view.describe(), self.timeout_s)

    async def _missing_on_remote(self, pointers: Sequence[FoundPointer]) -> list[FoundPointer]:
        """Asks the remote which files it lacks, so that no other is loaded from the tier."""
        lacked = []
        for batch in _batches(pointers):
            oids = await self.ask(
                FindMissingLfs([(one.oid, one.size) for one in batch]), no_progress
            )
            lacked += [one for one in batch if one.oid in oids]
        return lacked

    async def _upload(self, pointers: Sequence[FoundPointer]) -> list[FoundPointer]:
        """Uploads the files that are here, and returns the other pointers."""
        view, files = self.view, self.files
        sizes = await files.sizes(view, {one.oid for one in pointers}) if pointers else {}

        for batch in _batches(list(sizes)):
            # The process opens them by name.
            files.reads.loads.hold_lfs(view.group, view.repository_id, batch)
            async with contextlib.AsyncExitStack() as opened:
                for oid in batch:  # loads an evicted file
                    await opened.enter_async_context(files.open_in(view, oid))
                named = [LocalLfsFile(oid, sizes[oid], view.layout.lfs_path(oid)) for oid in batch]
                try:
                    await self.ask(TransferLfs(named, is_mirror=True, is_upload=True), no_progress)
                except SourceFailed as error:
                    # A server that creates repositories at a push lists a missing one as empty.
                    if error.status == 404 and self.is_remote_empty:
                        error.next_step = "check that the repository exists there, with LFS on"
                    raise
            self._sent.update(batch)

        return [one for one in pointers if one.oid not in sizes]


def _batches[T](items: Sequence[T]) -> Iterator[list[T]]:
    for start in range(0, len(items), _FILES_PER_BATCH):
        yield list(items[start : start + _FILES_PER_BATCH])


def _described(pointers: Sequence[FoundPointer]) -> str:
    """Returns the number of files with their first paths, as in "2 LFS files ('a', 'b')"."""
    paths = sorted({one.path.decode(errors="replace") for one in pointers})
    shown = ", ".join(map(repr, paths[:_PATHS_SHOWN])) + ", …" * (len(paths) > _PATHS_SHOWN)
    return f"{len(pointers)} LFS file{'s' * (len(pointers) > 1)} ({shown})"
