"""Downloads the objects and LFS files that a cache's clients ask for, and stores them.

It also sets refs that keep those objects from being pruned. The work runs as the folder's owner,
and continues if the client disconnects. The caller must first authorize the client.
"""

import asyncio
import contextlib
import contextvars
import dataclasses
import functools
import hashlib
import logging
import re
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterator,
    Mapping,
    Sequence,
)

from cachetools import LRUCache
from msgspec.structs import replace

from quorepo.cluster.state.lookups.usage import counted_bytes
from quorepo.rpc.edge.access.owners import owner_name
from quorepo.rpc.edge.access.ref_rules import rules_for
from quorepo.rpc.edge.lfs.content import LfsFile
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.sources import NoSpace
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.origin import Clock
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.request_context import (
    counted_as,
    note_cache_fill,
    share_of_owner,
    user_served,
)
from quorepo.rpc.edge.request.uploads import Upload
from quorepo.rpc.edge.writes.push_checks import early_refusals, is_stale_reason
from quorepo.rpc.edge.writes.quotas import QuotaExceeded
from quorepo.rpc.edge.writes.verification import Target, Verification, Verified
from quorepo.rpc.features.imports.lfs_import import LfsImport, LfsOutcome
from quorepo.rpc.features.mirrors.cache_space import CacheSpace
from quorepo.rpc.features.mirrors.folders import FolderRepositories
from quorepo.rpc.features.mirrors.forge_sessions import Listing, Session, unlisted
from quorepo.rpc.features.mirrors.pulling import MirrorWriter, PullRuns, haves_of
from quorepo.rpc.features.mirrors.records import Mirror, State, summarize_skipped
from quorepo.rpc.features.mirrors.refusals import bisect, explain, pause_after
from quorepo.storage.errors import (
    CorruptPack,
    LimitExceeded,
    QuorepoError,
    Rejected,
    StorageFull,
    Unavailable,
)
from quorepo.storage.git.builder.fetch_jobs import ObjectInfos
from quorepo.storage.git.tables.commit_reader import existing_oids
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.tasks import shielded
from quorepo.storage.workers.shares import Shares, Slots, admitted

log = logging.getLogger(__name__)

Wants = Mapping[bytes, Sequence[bytes]]  # objects, each with the forge's refs of that value

BY_ID = b"refs/quorepo-cache/"  # followed by the minute, in Unix time, and the id
_MINUTE_MS, _DAY_MS, _BY_ID_DAYS, _BY_ID_MAX, _BY_ID_HAVES = 60_000, 86_400_000, 7, 1000, 500
_NUMBERED = re.compile(rb"refs/(?!heads/|tags/|quorepo-cache/)[^/]+/(\d{1,20})")
_HOUR_MS = 3_600_000
_NUMBERED_MAX = 10_000
_LEASE_MS, _POLL_S = 15_000, 0.05
_LEASED_FILES_MAX = 100
_RETRY_S = 60.0
_TASKS_MAX, _LFS_PROCESSES_MAX, _ATTEMPTS_MAX = 1000, 4, 3
_WITHOUT = "tell an admin of this folder, or fetch without the cache"


class ObjectRefused(Rejected):
    """Raised when a cache refuses a forge's object, because of fsck, a limit, a rule or a quota."""


@dataclasses.dataclass(eq=False, repr=False)
class CacheFills:
    """Runs a node's downloads and writes for caches, and shares identical ones between clients."""

    folders: FolderRepositories
    pulls: PullRuns
    space: CacheSpace
    clock: Clock
    failures: Failures

    def __post_init__(self) -> None:
        # These two are by repository id and object.
        self._running: dict[tuple[str, object], tuple[object, asyncio.Task[None]]] = {}
        self.refusals: LRUCache[tuple[str, bytes], tuple[object, float, str]] = LRUCache(10_000)
        self._tasks: set[asyncio.Task[None]] = set()
        self._shares, self.lfs_slots = Shares(_TASKS_MAX), Slots(_LFS_PROCESSES_MAX)

    async def close(self) -> None:
        """Cancels all running downloads and writes, and waits for their end."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def share(
        self,
        mirror: Mirror,
        session: Session,
        keys: Collection[object],
        work: Callable[[CacheWriter], Awaitable[None]],
    ) -> bool:
        """Runs `work`, a download or write for a cache, or waits instead for a running one that has
        one of the same `keys`.

        Returns whether `work` ran.
        """
        note_cache_fill()
        for key in keys:
            if other := self._running.get((mirror.repository_id, key)):
                await asyncio.wait([task := other[1]])
                if other[0] == (session, keys):  # the same request would fail in the same way
                    task.result()
                return False
        await shielded(self.start(mirror, session, keys, work))
        return True

    def is_running(self, mirror: Mirror, key: object) -> bool:
        """Returns whether a background download or write that was started with `key` among its keys
        is still running for this cache repository.
        """
        return (mirror.repository_id, key) in self._running

    def start(
        self,
        mirror: Mirror,
        session: Session,
        keys: Collection[object],
        work: Callable[[CacheWriter], Awaitable[None]],
    ) -> asyncio.Task[None]:
        """Starts `work`, a download or write for a cache, in a background task as the mirrored
        folder's owner, and logs its failure.

        Raises Unavailable.
        """
        if not self._shares.take(caller := user_served()):
            raise Unavailable("busy: too many downloads are waiting", next_step="try again later")
        task = asyncio.create_task(
            self._as_owner(mirror, session, work), name="fill", context=contextvars.Context()
        )
        entries = {(mirror.repository_id, key): ((session, keys), task) for key in keys}

        def ended(_task: object) -> None:
            self._shares.release(caller)
            self._tasks.discard(task)
            for key in entries:
                self._running.pop(key, None)
            error = None if task.cancelled() else task.exception()
            if isinstance(error, NoSpace):  # its reader is served, and the folder's status shows it
                return
            if isinstance(error, QuorepoError):
                log.warning("cache not filled", extra=fields(path=mirror.path, error=str(error)))
            elif isinstance(error, Exception):
                self.failures.report(log, "cache not filled", mirror.path, error)

        self._running |= entries
        self._tasks.add(task)
        task.add_done_callback(ended)
        return task

    async def _as_owner(
        self, mirror: Mirror, session: Session, work: Callable[[CacheWriter], Awaitable[None]]
    ) -> None:
        with counted_as(share_of_owner(owner_name(mirror.record.owner), mirror.path)):
            async with self.pulls.authorizer.as_owner(mirror) as identity:
                note_cache_fill()
                await work(CacheWriter(self, MirrorWriter(self.pulls, mirror, identity), session))

    async def reached(self, view: RepositoryView, oids: Collection[bytes]) -> set[bytes]:
        """Returns those of the objects that are reachable from the view's refs."""
        if not (oids and view.refs):
            return set()
        pulls, found = self.pulls, set(oids)

        def plan() -> ObjectInfos | None:
            others = found.difference(tips := view.refs_view().table.tips())
            found.difference_update(others)
            stored = tuple(existing_oids(view.packs, list(others))) if others else ()
            return ObjectInfos(stored, sorted(tips)) if stored else None

        if job := await pulls.reads.states.in_thread(plan):
            with admitted():  # a fetch of git does not retry
                infos = await pulls.verifier.workers.run(
                    job, view.describe(), pulls.limits.worker_timeout_s
                )
            found.update(oid for oid, info in zip(job.oids, infos, strict=True) if info is not None)
        return found

    async def stored(self, view: RepositoryView, oids: Collection[bytes]) -> set[bytes]:
        """Returns those of the objects that the repository has, reachable or not."""
        in_thread = self.pulls.reads.states.in_thread
        return (
            await in_thread(lambda: set(existing_oids(view.packs, list(oids)))) if oids else set()
        )

    async def changes(self, mirror: Mirror, view: RepositoryView, wants: Wants) -> list[RefChange]:
        """Returns the ref updates that point a ref at each object that a cache's client wants, so
        that pruning keeps those objects.
        """
        folder = b"%s%d/" % (BY_ID, self.clock.now_ms() // _MINUTE_MS)

        def plan() -> list[RefChange]:
            named = [RefChange(n, oid, view.refs.get(n)) for oid in wants for n in wants[oid]]
            named = [c for c in named if c.new != c.expected and not c.name.startswith(BY_ID)]
            named = [c for c in named if mirror.overwrite or c.expected is None]
            # An outdated ref may be in a name's way. Then the object is kept by its id.
            bad = early_refusals(
                named, view.refs, None, view.object_format, self.pulls.limits, is_copy=True
            )
            named = [change for position, change in enumerate(named) if position not in bad]
            rest = set(wants).difference(view.refs_view().table.tips(), (c.new for c in named))
            return named + [RefChange(folder + oid.hex().encode(), oid, None) for oid in rest]

        return await self.pulls.reads.states.in_thread(plan)


class CacheWriter:
    """Writes objects, refs and LFS files to one repository of a cache, with the rights of the
    mirrored folder's owner.
    """

    def __init__(self, fills: CacheFills, writer: MirrorWriter, session: Session) -> None:
        self._fills, self._writer, self._session = fills, writer, session
        self._pulls, self._now_ms = fills.pulls, fills.clock.now_ms
        self.note = functools.partial(fills.folders.note, writer.mirror)

    @property
    def _mirror(self) -> Mirror:
        return self._pulls.authorizer.current(self._writer.mirror)

    async def _view(self) -> RepositoryView:
        view = await self._pulls.reads.open_alone(self._writer.mirror.path)
        if view.repository_id != self._writer.mirror.repository_id:
            raise Unavailable("the repository was renamed meanwhile")
        return self._session.with_forge_format(view)

    async def objects(self, wants: Wants) -> None:
        """Downloads the wanted objects that the cache lacks from the forge, and points refs at
        them.

        Raises ObjectRefused and NotFound.
        """
        mirror, terms = self._mirror, self._terms()
        for oid in wants:
            known = self._fills.refusals.get((mirror.repository_id, oid))
            if known and known[0] == terms and time.monotonic() < known[1]:
                await self._session.confirm([oid])  # the reason may quote the object
                raise ObjectRefused(known[2], next_step=_WITHOUT, oid=oid.hex())
        names = {name.decode(errors="backslashreplace") for each in wants.values() for name in each}
        is_wanted = names.union(map(bytes.hex, wants)).__contains__
        try:
            if not (view := await self._view()).refs:  # before the lease, which costs two entries
                await self._check_space(view)
            async with self._first_download_lease():
                await self._bisect(wants)
        except (QuotaExceeded, StorageFull) as error:
            if self._fills.space.may_proxy(mirror):
                if isinstance(error, QuotaExceeded):  # a full disk takes no writes
                    await self._forget(is_wanted)
                raise NoSpace(error.message) from error
            if isinstance(error, StorageFull):
                raise
            raise await self._refusal(wants, dict.fromkeys(wants, error.why), _RETRY_S) from error
        for listing in self._session.listings()[:1]:
            await self._follow_head(listing)
        await self._forget(is_wanted)

    async def _check_space(self, view: RepositoryView) -> tuple[QuotaExceeded, int] | None:
        """Raises QuotaExceeded before a download that would hardly fit, as the last one did not.

        If the reader has no other way and may need less, it returns that error and the free bytes.
        """
        mirror, space = self._mirror, self._fills.space
        is_recent = abs(self._now_ms() - mirror.state.full_ms) < (
            _HOUR_MS if view.refs else _DAY_MS
        )
        size = mirror.state.unfit_bytes if is_recent else 1
        try:
            await space.admit(mirror, {b"": size}, reserve=False)
        except QuotaExceeded as error:
            if not view.refs or space.may_proxy(mirror):
                raise
            return error, size - error.excess_bytes
        if is_recent:
            await self.note(lambda state: replace(state, full_ms=0))
        return None

    async def _admit(self, packs: dict[bytes, int], *, reserve: bool = True) -> None:
        """Finds quota for a download. If there is none, all nodes learn its size."""
        try:
            await self._fills.space.admit(self._mirror, packs, reserve=reserve)
        except QuotaExceeded:
            size, now_ms = sum(packs.values()), self._now_ms()
            await self.note(lambda state: replace(state, unfit_bytes=size, full_ms=now_ms))
            raise

    def _terms(self) -> object:
        """Returns all that a refusal depends on, apart from the objects."""
        pulls, mirror = self._pulls, self._mirror
        rules = rules_for(pulls.authorizer.directory, self._writer.identity, mirror.resource)
        quotas = pulls.lfs_imports.files.writes.quotas.on(mirror.path)
        return mirror.version, mirror.asked, pulls.verifier.fsck.digest, rules, quotas

    @contextlib.asynccontextmanager
    async def _first_download_lease(self) -> AsyncIterator[None]:
        """Holds the lease on an empty repository, so that its history comes only once."""

        def leased(state: State) -> State:
            now_ms = self._now_ms()
            if abs(now_ms - state.leased_ms) < _LEASE_MS:
                return state
            return replace(with_read_recorded(state, now_ms), leased_ms=now_ms, kept=())

        while is_empty := not (await self._view()).refs:
            if await self.note(leased):
                break
            await asyncio.sleep(_POLL_S)
        if not is_empty:
            await self.note(lambda state: replace(state, is_partial=True))
            yield
            return
        try:
            with self._renewing(lambda state: replace(state, leased_ms=self._now_ms())):
                yield
        except QuorepoError:
            await self.note(lambda state: replace(state, leased_ms=0))
            raise

    @contextlib.contextmanager
    def _renewing(self, renewed: Callable[[State], State]) -> Iterator[None]:
        """Renews a lease until the block ends."""

        async def renew() -> None:
            while True:
                await asyncio.sleep(_LEASE_MS / 3000)
                with contextlib.suppress(QuorepoError):  # at worst, another node downloads too
                    await self.note(renewed)

        renewal = asyncio.create_task(renew())
        try:
            yield
        finally:
            renewal.cancel()

    @contextlib.asynccontextmanager
    async def _lfs_download_leases(self, files: Collection[LfsFile]) -> AsyncIterator[None]:
        """Holds the leases on the largest LFS files, so that only one node downloads each."""
        largest = sorted(files, key=lambda file: (-file.size, file.oid))[:_LEASED_FILES_MAX]
        keys = {file.oid[:4].hex() for file in largest}

        def live(state: State) -> dict[str, int]:
            now_ms = self._now_ms()
            return {k: ms for k, ms in state.lfs_leased_ms.items() if abs(now_ms - ms) < _LEASE_MS}

        def leased(state: State) -> State:
            return replace(state, lfs_leased_ms=live(state) | dict.fromkeys(keys, self._now_ms()))

        def released(state: State) -> State:
            return replace(
                state, lfs_leased_ms={k: v for k, v in live(state).items() if k not in keys}
            )

        while not await self.note(lambda s: leased(s) if keys.isdisjoint(live(s)) else s):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        try:
            with self._renewing(leased):
                yield
        finally:
            task = asyncio.current_task()
            if task and not task.cancelling():  # a node that stops lets its leases expire
                with contextlib.suppress(QuorepoError):
                    await self.note(released)

    async def _bisect(self, wants: Wants) -> None:
        """Stores the wants. If their pack is refused, it finds one want that is the cause."""
        try:
            refused, pause_s = await self._take(wants), _RETRY_S
        except (CorruptPack, LimitExceeded) as fault:
            if len(wants) > 1:
                heads = {listing.view.head for listing in self._session.listings()}
                for half in bisect(wants, lambda oid: not heads.isdisjoint(wants[oid])):
                    await self._bisect({oid: wants[oid] for oid in half})
                return
            refused = dict.fromkeys(wants, explain(fault))
            pause_s = pause_after(fault, _RETRY_S)
        if refused:
            raise await self._refusal(wants, refused, pause_s)

    async def _refusal(
        self, wants: Wants, refused: dict[bytes, str], pause_s: float
    ) -> ObjectRefused:
        """Remembers refused wants, puts them into the status, and returns the reader's error."""
        mirror, terms, until, reasons = self._mirror, self._terms(), time.monotonic() + pause_s, {}
        for oid, why in refused.items():
            reasons[name := next(iter(wants[oid]), oid.hex().encode())] = why
            message = f"this cache cannot take {name.decode(errors='backslashreplace')}: {why}"
            self._fills.refusals[mirror.repository_id, oid] = terms, until, message

        def noted(state: State) -> State:
            named = summarize_skipped(
                {name.encode(): why for name, why in state.left_alone} | reasons
            )
            return replace(_with_refused(state, named), error_ms=self._now_ms())

        await self.note(noted)
        return ObjectRefused(message, next_step=_WITHOUT, oid=oid.hex())

    async def _take(self, wants: Wants) -> dict[bytes, str]:
        """Stores the wants with one download. Returns the gate's reasons, by refused want."""
        pulls, fills = self._pulls, self._fills
        view = await self._view()

        stored = await fills.stored(view, wants)
        # Otherwise any reader could keep a former repository's objects alive.
        await self._session.confirm(unlisted(stored, self._session.listings()))

        tips = [RefChange(n, oid, None) for oid in wants for n in wants[oid] or [BY_ID + b"id"]]
        verification = Verification(pulls.verifier, tips, lambda _text: None, is_for_cache=True)
        async with Upload(pulls.reads.states.layout(view.group), pulls.disk) as upload:
            missing = set(wants) - stored
            if missing:
                await self._download(view, {oid: wants[oid] for oid in missing}, upload)
                view = await self._view()  # another node may have stored the same meanwhile
                missing -= await fills.stored(view, missing)

            if missing:
                # A pack that is refused after its verification stays in quarantine for an hour.
                # A thin one gets another digest there, so only a first download can reserve now.
                await self._admit(await asyncio.to_thread(_sized, upload), reserve=not view.refs)

            target = Target(view.path, view, view.object_format)
            async with pulls.push_slots.take():
                if missing:
                    verified = await verification.verify_upload(target, upload.path)
                else:
                    verified = await verification.verify(target)

        if verified.packs:
            await self._admit({pack.digest: counted_bytes(pack) for pack in verified.packs})

        return await self._commit(view, wants, verified, verification)

    async def _commit(
        self, view: RepositoryView, wants: Wants, verified: Verified, verification: Verification
    ) -> dict[bytes, str]:
        """Stores the packs, and sets refs that keep the wants. Returns reasons, by refused want.

        It tries again if another writer has moved one of the refs.
        """
        for _ in range(_ATTEMPTS_MAX):
            changes = _limit_refs_by_id(await self._fills.changes(self._mirror, view, wants))
            if not changes:
                return {}

            refused = await self._writer.commit(verified, verification, changes)
            if not refused:
                return {}

            view = await self._view()
            if not any(map(is_stale_reason, refused.values())):
                break

        # A refused ref does not matter if another ref reaches its object.
        reasons = {c.new: refused[c.name] for c in changes if c.new and c.name in refused}
        accepted = await self._fills.reached(view, reasons)
        return {oid: why for oid, why in reasons.items() if oid not in accepted}

    async def _download(self, view: RepositoryView, wants: Wants, upload: Upload) -> None:
        pulls = self._pulls
        pulls.new_repositories.check_space()  # or the forge would send a pack in vain
        full, free_bytes = await self._check_space(view) or (None, 0)
        haves = await pulls.reads.states.in_thread(lambda: _haves(view, wants))
        with upload.path.open("wb") as file:

            def write(piece: bytes) -> None:
                if full and file.tell() + len(piece) > free_bytes:
                    raise full
                pulls.disk.check_new(len(piece))
                file.write(piece)

            def new_writer() -> Callable[[bytes], None]:
                file.truncate(file.seek(0))
                return write

            await self._session.fetch(
                wants, haves, new_writer, "download" if haves else "first download"
            )

    async def follow(self, listing: Listing) -> None:
        """Moves or deletes stored refs to match the forge's ref listing, without a download."""
        view = await self._view()
        await self._set(
            view, functools.partial(updates_without_download, self._mirror, view, listing)
        )
        await self._follow_head(listing)
        await self._forget(functools.partial(is_gone, listing))

    async def _follow_head(self, listing: Listing) -> None:
        view = await self._pulls.reads.open(self._mirror.path, consistency="local")
        if (head := listing.view.head) and head in view.refs:
            with contextlib.suppress(Rejected):  # it is logged; mostly another node was first
                await self._writer.follow_head(view, head)

    async def _forget(self, is_over: Callable[[str], bool]) -> None:
        """Removes refused refs from the mirror's status."""
        await self.note(lambda s: _with_refused(s, [r for r in s.left_alone if not is_over(r[0])]))

    async def sweep(self) -> None:
        """Deletes a cache repository's obsolete refs (those that pinned objects fetched by id, and
        those of old CI jobs), and clears errors older than a day from its status.
        """
        view, now_ms, may_delete = await self._view(), self._now_ms(), self._mirror.overwrite
        oldest = b"%s%d" % (BY_ID, (now_ms - _BY_ID_DAYS * _DAY_MS) // _MINUTE_MS)

        def deletions() -> list[RefChange]:
            old = [name for name in view.refs if BY_ID <= name < oldest]
            # No listing covers the ref of a finished pipeline again, so none would delete it.
            found = filter(None, map(_NUMBERED.match, view.refs if may_delete else ()))
            old += [one.string for one in sorted(found, key=lambda m: int(m[1]))[:-_NUMBERED_MAX]]
            return [RefChange(name, None, view.refs[name]) for name in old]

        await self._set(view, deletions)
        if abs(now_ms - self._mirror.state.error_ms) > _DAY_MS:
            await self.note(lambda state: replace(_with_refused(state, ()), is_failing=False))

    async def _set(self, view: RepositoryView, plan: Callable[[], list[RefChange]]) -> None:
        if changes := await self._pulls.reads.states.in_thread(plan):
            verifier = self._pulls.verifier
            verification = Verification(verifier, changes, lambda _text: None, is_for_cache=True)
            verified = await verification.verify(Target(view.path, view, view.object_format))
            await self._writer.commit(verified, verification, changes)  # which logs refusals

    async def lfs_files(self, files: Collection[LfsFile], reasons: dict[LfsFile, str]) -> None:
        """Downloads and stores LFS files, and adds each failure's reason to `reasons`."""
        pulls, mirror = self._pulls, self._session.mirror
        download = LfsImport(
            pulls.lfs_imports, mirror.path, self._writer.identity.user, mirror.source, False,
            LfsOutcome(), lambda _size: pulls.disk.check_new(), may_be_lost=True,
        )  # fmt: skip
        async with self._fills.lfs_slots.slot(user_served()), self._lfs_download_leases(files):
            with pulls.authorizer.pauses.with_backoff(mirror):
                reasons |= await download.download_files(await self._view(), files, pulls.spares)


def _limit_refs_by_id(changes: list[RefChange]) -> list[RefChange]:
    """Drops the refs below BY_ID that exceed their limit. `CacheFills.changes` puts them last."""
    excess = sum(change.name.startswith(BY_ID) for change in changes) - _BY_ID_MAX
    return changes[:-excess] if excess > 0 else changes


def _sized(upload: Upload) -> dict[bytes, int]:
    """Returns a download's size by its digest. Blocks."""
    with upload.path.open("rb") as file:
        return {hashlib.file_digest(file, "sha256").digest(): file.tell()}


def _haves(view: RepositoryView, wants: Wants) -> list[bytes]:
    """Returns the haves of a download. Of a week's objects by id, only the latest matter."""
    table = view.refs_view().table
    latest = table.page(BY_ID, b"", _BY_ID_HAVES, descending=True)[::-1]
    ours = {name: oid for name, oid, _ in (*latest, *table.without([BY_ID.rstrip(b"/")]))}
    return haves_of(view, ours, [name for names in wants.values() for name in names])


def updates_without_download(
    mirror: Mirror, view: RepositoryView, listing: Listing
) -> list[RefChange]:
    """Returns the ref updates that bring a cache in line with its forge's ref listing, and need no
    download.
    """
    table, theirs = view.refs_view().table, {row[0]: row[1] for row in listing.view.refs}
    ours = {row[0]: row[1] for prefix in listing.prefixes for row in table.starting_with(prefix)}
    changes = [RefChange(n, theirs.get(n), oid) for n, oid in ours.items() if theirs.get(n) != oid]
    tips = table.tips() if changes else {}
    return [
        change
        for change in (changes if mirror.overwrite else ())
        if mirror.matches(change.name) and not change.name.startswith(BY_ID)
        if change.new is None or change.new in tips
    ]


def is_gone(listing: Listing, ref: str) -> bool:
    """Returns whether the forge's ref listing proves that this ref does not exist there."""
    return listing.covers(name := ref.encode()) and listing.view.table.find(name) is None


def with_read_recorded(state: State, now_ms: int) -> State:
    """Returns the mirror's status with a successful read from the forge recorded at `now_ms`."""
    return replace(state, is_partial=True, is_failing=False, read_ms=now_ms, success_ms=now_ms)


def _with_refused(state: State, refs: Sequence[tuple[str, str]]) -> State:
    return replace(state, left_alone=tuple(refs), left_alone_count=len(refs))
