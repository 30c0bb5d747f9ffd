"""Checks the new commits of a change against the repository's LFS locks and files.

Commits and pointers that any ref already reaches are accepted. A forced update needs no
new commit to undo a file, so it is also checked for what it discards.
"""

import dataclasses
import functools
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Protocol
from urllib.parse import urlsplit

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.lookups.undo import tips_since_prune
from quorepo.cluster.state.machine.lookups.lfs import LfsRow, lfs_files_among, lfs_totals
from quorepo.cluster.state.machine.lookups.locks import locks_from, uses_lfs
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.edge.writes.new_history import find_faults
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.rpc.edge.writes.rule_checks import RefsRefused
from quorepo.rpc.edge.writes.verification import Target, Verified
from quorepo.storage.history.lfs.lfs_jobs import (
    FindChanges,
    FindDiscarded,
    FindPointers,
    FindUnreached,
    FindUses,
    FoundPointer,
    Paths,
)
from quorepo.storage.history.rules.rule_jobs import NewPack
from quorepo.storage.lfs_pointer import Pointer
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.jobs import Job
from quorepo.storage.workers.worker_pool import WorkerPool

_Check = Callable[[list[bytes], list[bytes], int], Awaitable[list[str]]]  # tips, then as `Find`
_RefCheck = Callable[[Sequence[RefChange]], Awaitable[list[str]]]  # a reason for each, or ""

FILES_LEFT_BEHIND = (
    "these commits point to LFS files, but the repository has none, so checkouts may fail; "
    "copy those of all branches, where NEW_URL is this repository's HTTP URL with .git: "
    "`git clone --mirror OLD_URL lfs.git && git --git-dir=lfs.git lfs fetch --all && "
    "git --git-dir=lfs.git -c lfs.pushurl=NEW_URL/info/lfs lfs push --all NEW_URL`"
)
ALLOW_MISSING = "allow-missing-lfs"  # a push option
_ABSENT = (
    "LFS files are missing here: {}; upload them with `git lfs push --all REMOTE BRANCH` (if your "
    "clone lacks them, after `git lfs fetch --all OLD_REMOTE`), then push again; if they follow "
    f"later or are lost, push with `-o {ALLOW_MISSING}`"
)
_ABSENT_IN_CALL = (
    "LFS files are missing here: {}; upload them first; if they follow later or are lost, repeat "
    f"with --{ALLOW_MISSING} (allow_missing_lfs in the API)"
)
_NOT_IN_BUNDLE = (
    "a bundle holds no LFS files, but this one points to some: {}; repeat with "
    f"--{ALLOW_MISSING} (allow_missing_lfs in the API), and send them with `git lfs push --all`"
)
_ELSEWHERE = (
    "the LFS files of these commits are not here, and .lfsconfig names another server for them; "
    "if that server will be retired, or is this cluster under another name, check that "
    "`git lfs push --all` has sent them here"
)
_WITHHELD = (
    "LFS files are missing here: {}; a fork needs them even if other files may be missing, so "
    "upload them with `git lfs push --all REMOTE BRANCH`, then push again"
)
_WRONG_SIZE = (
    "LFS pointers do not match the sizes of their files: {}; `quorepo lfs files` shows the "
    "sizes: correct the pointers in the commits that add them"
)
_LOCKED = "changes locked files: {}; ask the owner to unlock them"
_DISCARDED = (
    "discards changes of locked files: {}; keep those commits, or ask the owner or an admin"
)


class SourceFiles(Protocol):
    """The interface through which the check reaches a fork's source, with the caller's rights."""

    async def source_of(self, view: RepositoryView) -> RepositoryView | None:
        """Returns a fork's source without its hidden refs; None unless the caller may read it."""

    async def take_over(
        self, view: RepositoryView, files: Sequence[tuple[bytes, int]]
    ) -> set[tuple[bytes, int]]:
        """Adds to a fork those files, by id and size, that the caller could download from its
        source, and returns them.
        """


@dataclasses.dataclass(eq=False, repr=False)
class LfsChecker:
    """Refuses commits that change a file that another user locked, or point to a missing LFS file.

    Lives in the edge's event loop.
    """

    fork_walks: ForkWalks
    guard: Guard
    states: States
    workers: WorkerPool
    metrics: EdgeMetrics
    advertise: AdvertiseSection
    limits: StorageLimits
    # Set by the wiring, because uploads need the write path, which needs this object.
    source_files: SourceFiles = dataclasses.field(init=False)

    async def concerns(self, reservation: Reservation) -> bool:
        """Returns whether a push needs LFS checks: the repository has locks, or ever had files."""
        return await self.states.lookup(
            reservation.group, lambda db: uses_lfs(db, reservation.repository_id)
        )

    async def refusals(
        self,
        ctx: RequestContext,
        verified: Verified,
        changes: Sequence[RefChange],
        packs: Sequence[log_pb2.PackAddition],
        *,
        allows_missing: bool,
        is_bundle: bool,
    ) -> dict[bytes, str]:
        """Returns, by ref name, why changes violate LFS locks or point to missing LFS files.

        The target of `verified` must have the repository's present view.
        Raises Unavailable and LimitExceeded, as workers do.
        """
        new = [NewPack(pack.digest, pack.pack, pack.index) for pack in packs]
        checks: list[tuple[str, _RefCheck]] = []
        had_files = False  # also after a prune took the last file: a client may count on that one
        if (view := verified.target.view) is not None:
            locks, totals = await self.states.in_group(
                view.group,
                lambda db: (locks_from(db, view.repository_id), lfs_totals(db, view.repository_id)),
            )
            had_files = bool(totals.counter)
            user = ctx.identity.user
            owners = {lock.path.encode(): lock.owner for lock in locks if lock.owner != user}
            checks += self._lock_checks(ctx.identity, view, new, owners)

        needs_files = (had_files or verified.needs_lfs_files) and not allows_missing
        if needs_files or (had_files and self._withholds(ctx, view)):
            is_call = verified.missing_lfs_option != "absent"
            words = _NOT_IN_BUNDLE if is_bundle else _ABSENT_IN_CALL if is_call else _ABSENT
            missing = functools.partial(self._missing, ctx, verified, new, words, allows_missing)

            async def check_files(left: Sequence[RefChange]) -> list[str]:
                reasons = await self._reasons(view, missing, left)
                if any(reasons) and not (had_files or is_bundle or is_call):
                    ctx.warn(FILES_LEFT_BEHIND)  # as after `git push --mirror`
                return reasons

            checks.append(("lfs_missing", check_files))

        return await self._first_refusals(checks, changes)

    async def check_head(self, ctx: RequestContext, view: RepositoryView, commit: bytes) -> None:
        """Refuses to set a fork's detached HEAD to a commit whose LFS pointers name a file of the
        fork's source that the fork may not read.

        A change of HEAD does not pass the gate, but makes a commit reachable as a ref update does.
        Raises RefsRefused, and what workers raise.
        """
        if not self._withholds(ctx, view):
            return
        if not await self.concerns(Reservation(view.path, view.repository_id, view.group)):
            return

        verified = Verified(Target(view.path, view, view.object_format))
        withheld = functools.partial(self._missing, ctx, verified, [], _ABSENT_IN_CALL, True)
        checks = [("lfs_missing", functools.partial(self._reasons, view, withheld))]
        if refused := await self._first_refusals(checks, [RefChange(b"HEAD", commit, None)]):
            raise RefsRefused(refused)

    def _lock_checks(
        self,
        caller: Identity,
        view: RepositoryView,
        packs: list[NewPack],
        owners: dict[bytes, str],
    ) -> Iterator[tuple[str, _RefCheck]]:
        """Yields the checks for the files that other users have locked, with their metric label."""
        if not owners:
            return
        locked = functools.partial(self._locked, view, packs, owners)
        yield "lfs_lock", functools.partial(self._reasons, view, locked)
        # An admin must be able to undo and to restore without removing every lock.
        if not self.guard.administers(caller, Resource(view.path, view.repository_id)):
            yield "lfs_lock", functools.partial(self._discarded, view, packs, owners)

    async def _first_refusals(
        self, checks: Sequence[tuple[str, _RefCheck]], changes: Sequence[RefChange]
    ) -> dict[bytes, str]:
        refused: dict[bytes, str] = {}
        for name, check in checks:
            left = [change for change in changes if change.new and change.name not in refused]
            reasons = await check(left) if left else []
            for change, reason in zip(left, reasons, strict=True):
                if reason:
                    refused[change.name] = reason
                    self.metrics.rule_refusals.labels(name).inc()
        return refused

    async def _reasons(
        self, view: RepositoryView | None, check: _Check, changes: Sequence[RefChange]
    ) -> list[str]:
        """Runs `check` on each change's new commits; returns a reason for each, empty if none."""
        tips = [change.new or b"" for change in changes]
        if view is None:
            return await check(tips, [], 0)

        refs = view.refs
        near = {refs[name] for name in (view.head, *(c.name for c in changes)) if name in refs}
        every = functools.partial(self.states.in_thread, lambda: set(refs.values()))
        reasons = await find_faults(functools.partial(check, tips), near, every, len(refs))
        if refused := [tip for tip, reason in zip(tips, reasons, strict=True) if reason]:
            # To undo a forced push or a deletion must stay possible.
            former = await self.states.in_group(
                view.group, lambda db: tips_since_prune(db, view.repository_id, refused)
            )
            reasons = ["" if tip in former else why for tip, why in zip(tips, reasons, strict=True)]
        return reasons

    async def _locked(
        self,
        view: RepositoryView,
        packs: list[NewPack],
        owners: dict[bytes, str],
        tips: list[bytes],
        accepted: list[bytes],
        commits_max: int,
    ) -> list[str]:
        job = FindChanges(packs, tips, accepted, [*owners], commits_max)
        found = await self._run(view.describe(), job)
        return [_with_owners(_LOCKED, paths, owners) for paths in found]

    async def _discarded(
        self,
        view: RepositoryView,
        packs: list[NewPack],
        owners: dict[bytes, str],
        changes: Sequence[RefChange],
    ) -> list[str]:
        """Returns a reason for each change that would discard work on another user's locked file.

        A stale change is left to apply, whose answer tells the caller to fetch and repeat.
        """
        moves = {
            change.name: (old, change.new)
            for change in changes
            if change.new and change.name.startswith(b"refs/heads/")
            if (old := view.refs.get(change.name)) and (change.any_old or change.expected == old)
        }
        job = FindDiscarded(packs, [*moves.values()], [*owners])
        discarded = await self._run(view.describe(), job) if moves else []
        found = dict(zip(moves, discarded, strict=True))
        return [_with_owners(_DISCARDED, found.get(c.name, Paths(0, [])), owners) for c in changes]

    async def _missing(
        self,
        ctx: RequestContext,
        verified: Verified,
        packs: list[NewPack],
        absent_words: str,
        allows_missing: bool,
        tips: list[bytes],
        accepted: list[bytes],
        commits_max: int,
    ) -> list[str]:
        """Returns each tip's reason, and warns if `.lfsconfig` excuses a missing file."""
        view, stored = verified.target.view, verified.target.describe(self.states)
        found = await self._run(stored, FindPointers(packs, tips, accepted, commits_max))
        if not found:
            return [""] * len(tips)

        sizes: dict[bytes, int] = {}
        withheld: set[bytes] = set()
        if view is not None:
            files = await self._files(view, found)
            if self._withholds(ctx, view):
                withheld = await self.fork_walks.withheld_files(view, files)
            sizes = {oid: file.size for oid, file in files.items() if oid not in withheld}

        # An empty file is never uploaded.
        faulty = [p for p in found if p.size and sizes.get(p.oid) != p.size and not allows_missing]
        if view is not None:
            faulty = await self._unreached(view, packs, faulty)
        wrong = [p for p in faulty if p.oid in sizes]
        absent = [p for p in faulty if p.oid not in sizes and p.oid not in verified.lost_lfs_files]

        if view is not None and absent:
            # Only a pusher could have uploaded the file itself. A call may carry a third party's
            # bytes, and a guessed pointer among them must not fetch a file for that party.
            if ctx.action == "push":
                taken = await self.source_files.take_over(view, _pointers(absent))
                absent = [p for p in absent if (p.oid, p.size) not in taken]
                withheld -= {oid for oid, _size in taken}
            absent = await self._not_lost_by_source(view, absent)

        reasons = [""] * len(tips)
        for some, words in ((wrong, _WRONG_SIZE), (absent, absent_words)):
            if some:
                job = FindUses(packs, tips, accepted, _pointers(some), await self.own_urls())
                by_tip = await self._run(stored, job)
                for position, uses in enumerate(by_tip):
                    if uses.is_elsewhere:
                        ctx.warn(_ELSEWHERE)
                    elif uses.count:
                        reasons[position] = words.format(_listed(uses))

        # Nothing excuses such a pointer: once a ref reaches it, the file can be downloaded.
        if paths := [one.path for one in found if one.oid in withheld]:
            reason = _WITHHELD.format(_listed(Paths(len(paths), paths[:1])))
            return [why or reason for why in reasons]
        return reasons

    async def _files(
        self, view: RepositoryView, pointers: Sequence[FoundPointer]
    ) -> dict[bytes, LfsRow]:
        """Returns, by id, those files of the pointers that the repository has."""
        oids = [one.oid for one in pointers]
        return await self.states.in_group(
            view.group, lambda db: lfs_files_among(db, view.repository_id, oids)
        )

    async def _unreached(
        self, view: RepositoryView, packs: list[NewPack], pointers: list[FoundPointer]
    ) -> list[FoundPointer]:
        """Returns the pointers that no ref of the repository reaches."""
        if not pointers:
            return []
        tips = await self.states.in_thread(lambda: list(dict.fromkeys(view.refs.values())))
        return await self._run(view.describe(), FindUnreached(packs, tips, pointers))

    async def _not_lost_by_source(
        self, view: RepositoryView, pointers: list[FoundPointer]
    ) -> list[FoundPointer]:
        """Returns the pointers, except those that a fork's source has accepted without a file."""
        source = await self.source_files.source_of(view) if pointers else None
        if source is None:
            return pointers

        files = await self._files(source, pointers)
        kept = [one for one in pointers if one.oid in files]
        lacked = [one for one in pointers if one.oid not in files]
        return kept + await self._unreached(source, [], lacked)

    def _withholds(self, ctx: RequestContext, view: RepositoryView | None) -> bool:
        """Whether the repository is a fork, and the caller may not read all its source's files."""
        return bool(view and view.row.forked_from) and not self.guard.may(ctx.identity, "admin")

    async def own_urls(self) -> list[str]:
        """Returns the HTTP and SSH URLs by which a `.lfsconfig` file could refer to this cluster.

        Nodes register no SSH address, so every host of an HTTP address counts for SSH too.
        """
        nodes = await self.states.in_thread(self.states.reader(GROUP_DIRECTORY).nodes)
        urls = [self.advertise.base_url, *(node.http_url for node in nodes)]
        if self.advertise.ssh_address:
            hosts = [self.advertise.ssh_address, *(urlsplit(url).netloc for url in urls)]
            urls += [f"ssh://{host}" for host in hosts if host]
        return urls

    async def _run[T](self, stored: PackSetDescription, job: Job[T]) -> T:
        return await self.workers.run(job, stored, self.limits.worker_timeout_s)


def _pointers(found: Sequence[FoundPointer]) -> list[Pointer]:
    return [Pointer(one.oid, one.size) for one in found]


def _with_owners(words: str, paths: Paths, owners: dict[bytes, str]) -> str:
    return words.format(_listed(paths, lambda path: f" by {owners[path]}")) if paths.count else ""


def _listed(paths: Paths, remark: Callable[[bytes], str] = lambda path: "") -> str:
    named = [f"{path.decode('utf-8', 'backslashreplace')!r}{remark(path)}" for path in paths.first]
    more = paths.count - len(named)
    return ", ".join(named) + (f" and {more} more" if more else "")
