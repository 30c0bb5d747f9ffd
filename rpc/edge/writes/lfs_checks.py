"""Checks the new commits of a change against the repository's LFS locks and files.

Commits that any ref has already are accepted, as in git-lfs's own check. A forced update needs no
new commit to undo a file, so it is also checked for what it discards. Must not know when it is
asked (`rpc/edge/writes/transaction_gate.py`).
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.lookups.undo import tips_since_prune
from quorepo.cluster.state.machine.lookups.lfs import lfs_files_among, lfs_totals
from quorepo.cluster.state.machine.lookups.locks import locks_from, uses_lfs
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.edge.writes.new_history import find_faults
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.storage.history.lfs_jobs import (
    FindChanges,
    FindDiscarded,
    FindPointers,
    FindUses,
    Paths,
    UsesOwnServer,
)
from quorepo.storage.history.rule_jobs import NewPack
from quorepo.storage.lfs_pointer import Pointer
from quorepo.storage.limits import StorageLimits
from quorepo.storage.workers.jobs import Job
from quorepo.storage.workers.worker_pool import WorkerPool

_T = TypeVar("_T")
_Check = Callable[[list[bytes], list[bytes], int], Awaitable[list[str]]]  # tips, then as `Find`

FILES_LEFT_BEHIND = (
    "these commits point to LFS files, but the repository has none, so checkouts may fail; "
    "copy those of all branches, where NEW_URL is this repository's HTTP URL with .git: "
    "`git clone --mirror OLD_URL lfs.git && git --git-dir=lfs.git lfs fetch --all && "
    "git --git-dir=lfs.git -c lfs.pushurl=NEW_URL/info/lfs lfs push --all NEW_URL`"
)
_ABSENT = (
    "LFS files are missing here: {}; upload them with `git lfs push --all REMOTE BRANCH`, "
    "then push again"
)
_WRONG_SIZE = (
    "LFS pointers do not match the sizes of their files: {}; `quorepo lfs files` shows the "
    "sizes: correct the pointers in the commits that add them"
)
_LOCKED = "changes locked files: {}; ask the owner to unlock them"
_DISCARDED = (
    "discards changes of locked files: {}; keep those commits, or ask the owner or an admin"
)


@dataclasses.dataclass(eq=False, repr=False)
class LfsChecker:
    """Refuses commits that change a file that another user locked, or point to a missing LFS file.

    Lives in the edge's event loop.
    """

    guard: Guard
    states: States
    workers: WorkerPool
    metrics: EdgeMetrics
    advertise: AdvertiseSection
    limits: StorageLimits

    async def concerns(self, reservation: Reservation) -> bool:
        """Returns whether a push needs LFS checks: the repository has locks, or ever had files."""
        return await self.states.quickly(
            reservation.group, lambda db: uses_lfs(db, reservation.repository_id)
        )

    async def lacks_all_files(self, view: RepositoryView, names: Sequence[bytes]) -> bool:
        """Returns whether clones of these refs ask a repository for LFS files that never had any.

        `refusals` accepts pointers there, so that a history with lost files can move in.
        Raises as workers do.
        """
        totals = await self.states.quickly(
            view.group, lambda db: lfs_totals(db, view.repository_id)
        )
        if totals.counter:
            return False
        tips = await self.states.in_thread(lambda: list(filter(None, map(view.resolve, names))))
        return await self._run(view, UsesOwnServer(tips, await self.own_urls()))

    async def refusals(
        self,
        view: RepositoryView,
        caller: Identity,
        changes: Sequence[RefChange],
        packs: Sequence[log_pb2.PackAddition],
        lost: frozenset[bytes],
    ) -> dict[bytes, str]:
        """Returns, by ref name, why changes violate LFS locks or point to missing LFS files.

        The files in `lost` may be missing.
        Raises Unavailable and LimitExceeded, as workers do.
        """
        new = [NewPack(pack.digest, pack.pack, pack.index) for pack in packs]
        locks, totals = await self.states.in_group(
            view.group,
            lambda db: (locks_from(db, view.repository_id), lfs_totals(db, view.repository_id)),
        )
        owners = {lock.path.encode(): lock.owner for lock in locks if lock.owner != caller.user}
        checks: list[tuple[str, Callable[[Sequence[RefChange]], Awaitable[list[str]]]]] = []
        if owners:
            locked = functools.partial(self._locked, view, new, owners)
            checks.append(("lfs_lock", functools.partial(self._reasons, view, locked)))
        # An admin must be able to undo and to restore without removing every lock.
        if owners and not self.guard.administers(caller, Resource(view.path, view.repository_id)):
            checks.append(("lfs_lock", functools.partial(self._discarded, view, new, owners)))
        if totals.counter:  # also after a prune took the last file: a client may count on that one
            missing = functools.partial(self._missing, view, new, lost)
            checks.append(("lfs_missing", functools.partial(self._reasons, view, missing)))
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
        self, view: RepositoryView, check: _Check, changes: Sequence[RefChange]
    ) -> list[str]:
        """Runs `check` on each change's new commits; returns a reason for each, empty if none."""
        refs, tips = view.refs, [change.new or b"" for change in changes]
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
        found = await self._run(view, FindChanges(packs, tips, accepted, [*owners], commits_max))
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
        discarded = await self._run(view, job) if moves else []
        found = dict(zip(moves, discarded, strict=True))
        return [_with_owners(_DISCARDED, found.get(c.name, Paths(0, [])), owners) for c in changes]

    async def _missing(
        self,
        view: RepositoryView,
        packs: list[NewPack],
        lost: frozenset[bytes],
        tips: list[bytes],
        accepted: list[bytes],
        commits_max: int,
    ) -> list[str]:
        found = await self._run(view, FindPointers(packs, tips, accepted, commits_max))
        pointers = [Pointer(one.oid, one.size) for one in found if one.size]  # 0 needs no file
        if not pointers:
            return [""] * len(tips)
        oids = [pointer.oid for pointer in pointers]
        files = await self.states.in_group(
            view.group, lambda db: lfs_files_among(db, view.repository_id, oids)
        )
        absent = [p for p in pointers if p.oid not in files and p.oid not in lost]
        wrong = [p for p in pointers if p.oid in files and files[p.oid].size != p.size]
        reasons = [""] * len(tips)
        for some, words in ((wrong, _WRONG_SIZE), (absent, _ABSENT)):
            if some:
                job = FindUses(packs, tips, accepted, some, await self.own_urls())
                uses = await self._run(view, job)
                for position, paths in enumerate(uses):
                    if paths.count:
                        reasons[position] = words.format(_listed(paths))
        return reasons

    async def own_urls(self) -> list[str]:
        """The cluster's addresses: the same on every node, so that every node gives one answer."""
        nodes = await self.states.in_thread(self.states.reader(GROUP_DIRECTORY).nodes)
        return [self.advertise.base_url, *(node.http_url for node in nodes)]

    async def _run(self, view: RepositoryView, job: Job[_T]) -> _T:
        return await self.workers.run(job, view.describe(), self.limits.worker_timeout_s)


def _with_owners(words: str, paths: Paths, owners: dict[bytes, str]) -> str:
    return words.format(_listed(paths, lambda path: f" by {owners[path]}")) if paths.count else ""


def _listed(paths: Paths, remark: Callable[[bytes], str] = lambda path: "") -> str:
    named = [f"{path.decode('utf-8', 'backslashreplace')!r}{remark(path)}" for path in paths.first]
    more = paths.count - len(named)
    return ", ".join(named) + (f" and {more} more" if more else "")
