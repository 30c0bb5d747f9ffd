"""Runs a push mirror once: compares our refs with the remote's, and pushes the differences.

LFS files go first, then objects and refs. The child process of `imports/source.py` talks to the
remote.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence

from quorepo.cluster.state.lookups.history import former_values
from quorepo.rpc.config.git_settings import GitSection, is_hidden
from quorepo.rpc.config.sections import ImportsSection, NodeSection
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.features.imports.fetching import (
    SendRequest,
    Source,
    SourceFailed,
    SpareProcesses,
    no_progress,
    source_process,
)
from quorepo.rpc.features.imports.source_messages import ListForPush, PushListing, SendPush
from quorepo.rpc.features.mirrors.records import MirrorOutcome
from quorepo.rpc.features.mirrors.sent_files import KnownFiles, SentFiles
from quorepo.rpc.features.mirrors.steps import PushSizes
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import Unavailable
from quorepo.storage.git.builder.fetch_jobs import BuildPack, Negotiate
from quorepo.storage.git.protocol.fetch_request import FetchRequest
from quorepo.storage.history.lfs.lfs_jobs import FindPointers
from quorepo.storage.history.outbound.mirror_jobs import PushSteps, TipsContaining
from quorepo.storage.history.queries import Forced
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.workers.jobs import Job
from quorepo.storage.workers.worker_pool import WorkerPool

_REFS_PER_PUSH = 1000
# A hook may refuse a whole push because of one ref. Halving finds three such refs among 1,000.
_SPLITS_MAX = 32
_RETRIES_MAX = 8  # for merges that wait for each other; the next run continues from there
_REMEDY = (
    "raise the remote's limit; for a merge or a tag, "
    "you can also mirror a branch at the merged parent or at the tag"
)
_TAGS = b"refs/tags/"


@dataclasses.dataclass(eq=False, repr=False)
class MirrorSender:
    """Runs push mirrors, which send a repository's refs and LFS files to another git server."""

    disk: DiskReserve
    files: LfsFiles
    reads: Reads
    workers: WorkerPool
    config: ImportsSection
    node: NodeSection
    git: GitSection

    async def send(
        self,
        view: RepositoryView,
        to: Source,
        matches: Callable[[bytes], bool],
        overwrite: bool,
        known: KnownFiles,
        spares: SpareProcesses | None = None,
    ) -> MirrorOutcome:
        """Pushes the refs that `matches` selects to the remote `to`.

        Returns how many changed, why each other was skipped, and a warning if the remote lacks
        LFS files.

        Raises SourceFailed, SourceNotAllowed, LimitExceeded, StorageFull, Unavailable. Some refs
        may have changed then.
        """
        to.check(self.config)
        async with source_process(to, self.config, self.node.proxy_url, spares=spares) as ask:
            listing = await ask(ListForPush(), no_progress)
            # Our refs are read after the remote's. An older view would undo newer pushes if the
            # remote is this very repository, and each undoing would cause another run.
            fresh = await self.reads.open(view.path)
            if fresh.repository_id != view.repository_id:
                raise Unavailable(f"{view.path} was renamed while its mirror ran")

            hidden = self.git.hidden_prefixes

            def is_mirrored(name: bytes) -> bool:
                return matches(name) and not is_hidden(name, hidden)

            transfer = _Transfer(self, fresh, ask, listing, to, known)
            await transfer.run(is_mirrored, overwrite)
            outcome = await transfer.files.finish(is_mirrored)

        diverged = tuple(sorted(transfer.diverged)[:1])  # the status needs only one
        return dataclasses.replace(
            outcome, changed=transfer.changed, left_alone=transfer.left_alone, diverged=diverged
        )


class _Transfer:
    """One run of a push mirror: it compares refs with the remote, and pushes the differences."""

    def __init__(
        self,
        parts: MirrorSender,
        view: RepositoryView,
        ask: SendRequest,
        listing: PushListing,
        to: Source,
        known: KnownFiles,
    ) -> None:
        self._parts, self._view, self._ask, self._listing = parts, view, ask, listing
        self._offers = set(listing.capabilities)
        self._theirs: dict[bytes, bytes] = {}
        self._updates: list[bytes] = []
        self._splits = 0
        self._sizes = PushSizes()
        self._unfit: set[bytes] = set()  # the refs that are left alone for their size
        self._may_fit_now = False  # the remote got objects after one of them was refused
        self.files = SentFiles(
            parts.files,
            parts.workers,
            parts.config.timeout_s,
            view,
            ask,
            to.url,
            known,
            is_remote_empty=not listing.refs,
        )
        self.changed = 0
        self.left_alone: dict[bytes, str] = {}
        self.diverged: set[bytes] = set()

    async def run(self, is_mirrored: Callable[[bytes], bool], overwrite: bool) -> None:
        theirs = "sha256" if "object-format=sha256" in self._offers else "sha1"
        if self._may_be_undecided():  # only a push shows it, and a refused one names the cause
            theirs = self._view.object_format.value
            self._offers.add(f"object-format={theirs}")
        view = self._view = self._view.in_format(ObjectFormat(theirs))
        if theirs != view.object_format.value:
            raise SourceFailed(
                f"the remote has {theirs} ids, and {view.path} has {view.object_format.value} ids",
                next_step="mirror to a repository with the same object format",
            )
        updates, extra = await self._compare(is_mirrored, overwrite)
        self._updates = updates
        # Deletions go first, because `a` must make way for `a/b`.
        await self._send_all(await self._deletions(extra, overwrite))
        await self._send_all(updates)
        # A merge gets small once the merged branch has arrived.
        for _ in range(_RETRIES_MAX):
            if not self._may_fit_now:
                break
            names = [name for name in updates if name in self._unfit]
            self._unfit, self._may_fit_now = set(), False
            for name in names:
                del self.left_alone[name]
            await self._send_all(names)

    def _may_be_undecided(self) -> bool:
        """Returns whether the remote is an empty quorepo repository that shows SHA-1."""
        is_quorepo = any(offer.startswith("agent=quorepo/") for offer in self._offers)
        return is_quorepo and not self._listing.refs and "object-format=sha1" in self._offers

    async def _send_all(self, names: Sequence[bytes]) -> None:
        for start in range(0, len(names), _REFS_PER_PUSH):
            await self._send(names[start : start + _REFS_PER_PUSH])

    async def _compare(
        self, is_mirrored: Callable[[bytes], bool], overwrite: bool
    ) -> tuple[list[bytes], set[bytes]]:
        """Returns the refs to send, and the refs that only the remote has."""
        view = self._view
        changed, extra = await self._parts.reads.states.in_thread(
            lambda: self._differences(is_mirrored)
        )

        moved = [] if overwrite else [name for name in changed if name in self._theirs]
        for name in await self._forced(moved):
            self.diverged.add(name)
            self.left_alone[name] = f"diverged: the remote has {self._theirs[name].hex()}"

        # Some servers make the first branch that they get their default branch. Tags go last,
        # because they cannot go in steps.
        updates = [name for name in changed if name not in self.diverged]
        updates.sort(key=lambda name: (name != view.head, name.startswith(_TAGS)))
        return updates, extra

    def _differences(self, is_mirrored: Callable[[bytes], bool]) -> tuple[list[bytes], set[bytes]]:
        """Returns our refs that differ on the remote, and the refs that only the remote has."""
        refs = self._view.refs
        self._view.charge_all_refs()
        theirs = self._theirs = dict(self._listing.refs)
        changed = [name for name, oid in refs.items() if theirs.get(name) != oid]
        extra = {name for name in theirs if name not in refs and is_mirrored(name)}
        return list(filter(is_mirrored, changed)), extra

    async def _forced(self, names: Sequence[bytes]) -> list[bytes]:
        """Returns those of the remote's refs whose update would be no fast-forward."""
        others = [name for name in names if not name.startswith(_TAGS)]
        moves = [(self._theirs[name], self._view.refs[name]) for name in others]
        verdicts = await self._ask_worker(Forced(moves)) if moves else []
        forwards = {name for name, forced in zip(others, verdicts, strict=True) if forced is False}
        return [name for name in names if name not in forwards]

    async def _ask_worker[T](self, job: Job[T]) -> T:
        parts = self._parts
        return await parts.workers.run(job, self._view.describe(), parts.config.timeout_s)

    async def _deletions(self, extra: set[bytes], overwrite: bool) -> list[bytes]:
        """Returns the refs to delete on the remote. A ref that we never had is the remote's own."""
        if not extra:
            return []
        view, names = self._view, []
        former = await self._parts.reads.states.in_group(
            view.group, lambda state: former_values(state, view.repository_id, extra)
        )
        for name, values in sorted(former.items()):
            if not overwrite and self._theirs[name] not in values:
                detail = f"deleted here, and the remote has {self._theirs[name].hex()}"
                self.diverged.add(name)
                self.left_alone[name] = f"diverged: {detail}"
            elif "delete-refs" not in self._offers:
                self.left_alone[name] = "refused: the remote deletes no refs"
            else:
                names.append(name)
        return names

    async def _send(self, names: Sequence[bytes]) -> None:
        if not (names := [name for name in names if name not in self.left_alone]):
            return
        refs = self._view.refs
        reasons = await self._push(names, refs, can_shrink=True)
        if reasons is None and len(names) == 1:
            reasons = [await self._send_in_steps(names[0])]
        may_split = len(names) > 1 and self._splits < _SPLITS_MAX and self._sizes.may_search
        if reasons is None or (all(reasons) and may_split):
            self._splits += reasons is not None
            # Once the default branch is there, the other refs need little.
            cut = 1 if names[0] == self._view.head else len(names) // 2
            await self._send(names[:cut])
            await self._send(names[cut:])
            return
        for name, reason in zip(names, reasons, strict=True):
            if reason:
                self.left_alone[name] = f"refused: {reason}"
                continue
            self.changed += 1
            if name in refs:
                self._theirs[name] = refs[name]
            else:
                del self._theirs[name]

    async def _send_in_steps(self, name: bytes) -> str:
        """Moves a ref to its value by several pushes. Returns why it did not get there."""
        refs, theirs = self._view.refs, self._theirs
        steps = [refs[name]]
        if not name.startswith(_TAGS):  # a client that has fetched a tag keeps that value
            job = PushSteps(refs[name], theirs.get(name), list(set(theirs.values())))
            steps = await self._ask_worker(job)

        done, count = 0, max(1, len(steps) // 2)
        while count := min(count, len(steps) - done):
            value = steps[done + count - 1]
            reasons = await self._push([name], {name: value}, can_shrink=count > 1)
            if reasons is None:
                count //= 2
            elif reasons[0]:
                return reasons[0]
            else:
                self._theirs[name], done = value, done + count
                count *= 2 if self._sizes.may_double else 1
        if done == len(steps):
            return ""
        if self._sizes.failure is not None:
            raise self._sizes.failure
        # The remote's message goes last, because the status truncates a long reason.
        reason = f"{steps[done].hex()} does not fit into one push ({_REMEDY}): {self._sizes.reason}"
        self._unfit.add(name)
        waiting = {n: refs[n] for n in self._updates if theirs.get(n) != refs[n]}
        beyond = await self._ask_worker(TipsContaining(steps[done], list(set(waiting.values()))))
        for other, tip in waiting.items():
            if tip in beyond and other not in self.left_alone:
                self.left_alone[other] = f"refused: {reason}"
                self._unfit.add(other)
        return reason

    async def _push(
        self, names: Sequence[bytes], values: Mapping[bytes, bytes], *, can_shrink: bool
    ) -> list[str] | None:
        """Pushes once. Returns why each ref was refused, or None if the pack is too large.

        The remote compares each old value, so no work of others is overwritten.
        """
        parts, view = self._parts, self._view
        request = self._push_request(names, values)
        tips = list(dict.fromkeys(values[name] for name in names if name in values))
        if not tips:  # deletions need no pack
            return await self._reasons(request)

        # The pack is built as if the remote fetched the tips from here.
        haves = tuple(set(self._theirs.values()))
        fetch = FetchRequest(
            2,
            tuple(tips),
            haves,
            done=True,
            ofs_delta="ofs-delta" in self._offers,
            thin_pack="no-thin" not in self._offers,
        )
        run = parts.workers.run
        packs = view.describe()
        timeout_s = parts.config.timeout_s
        found = await run(Negotiate(fetch, tips, []), packs, timeout_s)

        # Without common history, the pack may be as large as the repository.
        needed_bytes = 0 if found.common else sum(row.pack_bytes for row in view.pack_rows)
        await parts.disk.await_space(needed_bytes)

        pack = view.layout.new_upload()
        try:
            await run(BuildPack(fetch, found, tips, [], pack, is_push=True), packs, timeout_s)
            size = pack.stat().st_size
            if not self._sizes.may_try(size, can_shrink):
                return None

            # LFS files go first, so that they are there when the refs reach their pointers.
            pointers = await run(FindPointers([], tips, found.common), packs, timeout_s)
            await self.files.send(pointers, tips)

            request.pack = pack
            request.may_resend = self._sizes.failure is None  # else its size is the likely cause
            reasons = await self._sizes.watch(size, self._reasons(request))

            # If the remote took new objects, the refs that did not fit may need less now.
            if self._unfit and reasons and not all(reasons) and set(tips).difference(haves):
                self._may_fit_now = True
            return reasons
        finally:
            pack.unlink(missing_ok=True)

    def _push_request(self, names: Sequence[bytes], values: Mapping[bytes, bytes]) -> SendPush:
        """Returns a push of these refs, without its pack. It deletes those that `values` lacks."""
        object_format = self._view.object_format
        zero = object_format.zero
        commands = [(name, self._theirs.get(name, zero), values.get(name, zero)) for name in names]

        wanted = {"side-band-64k", "quiet", f"object-format={object_format.value}"}
        capabilities = ["report-status", *sorted(wanted & self._offers)]
        return SendPush(self._listing.url, commands, capabilities)

    async def _reasons(self, request: SendPush) -> list[str]:
        """Sends a push, and returns why each ref was refused; empty means success."""
        answer = await self._ask(request, no_progress)
        said = f" ({answer.said})" if answer.said else ""
        return [reason and reason + said for reason in answer.refused]
