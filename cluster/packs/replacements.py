"""Verifies on this node that a merged or pruned pack loses no needed object of the packs that it
replaces (cluster/DESIGN.md, invariant 7).

The node that proposes ReplacePacks or Prune built the new pack. Before this node says that it holds
that pack (an answer to StagePack) or takes the entry into its journal (the gate), a worker process
compares it with the packs that it replaces: `storage/maintenance/replacement.py`. The verdict on
ReplacePacks depends on nothing but bytes named by digests, so it can be computed at any time. The
verdict on Prune depends on the refs at the revision that it was computed from; once this node's
state is beyond that revision, apply refuses the entry, and no check is needed.

A long check has a worker process of its own, one at a time, which ends with it: such checks are
rare and may need much memory. Short merges are frequent, and share a worker that stays. Owns which
replacements have passed. Must not parse packs, and never blocks the Raft thread: `passed` only
looks into a table.
"""

import asyncio
import contextlib
import dataclasses
import hashlib
import logging
import os
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Protocol

from cachetools import LRUCache

from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.state.machine.commands import check_command
from quorepo.cluster.state.machine.effects import object_format_of
from quorepo.cluster.state.machine.lookups.tier import tier_of
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.rows import PruneChanges
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import CorruptPack, InvalidArgument, QuorepoError, Unavailable
from quorepo.storage.limits import StorageLimits
from quorepo.storage.maintenance.maintenance_jobs import (
    CheckPruneAgain,
    CheckReplacement,
    RetainedRoots,
)
from quorepo.storage.maintenance.maintenance_plan import SHORT, PackSize
from quorepo.storage.maintenance.replacement import NewPack
from quorepo.storage.packs.pack_set import PackSetDescription, describe
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.tasks import cancel_and_wait, log_failure, shielded
from quorepo.storage.workers.reused_worker import ReusedWorker
from quorepo.storage.workers.worker_pool import WorkerPool

log = logging.getLogger(__name__)

_PASSED_MAX = 4096
_PROOFS_MAX = 64
# How long a check waits for a revision that is being applied.
_REVISION_WAIT_S, _REVISION_POLL_S = 0.25, 0.005
_OVERTAKEN_POLL_S = 0.1

Replacement = log_pb2.ReplacePacks | log_pb2.Prune
# The command's body, and those of the packs that it removes which this node does not hold.
_Key = tuple[int, bytes, tuple[bytes, ...]]


@dataclasses.dataclass(frozen=True, slots=True)
class _Proof:
    """Records that a prune passed its check at the repository revision `counter`.

    At that revision, no needed object referred to an object that the prune drops.
    """

    counter: int
    packs: frozenset[bytes]


class CheckObserver(Protocol):
    """Receives the outcome and the duration of each check that a merged or pruned pack loses no
    needed object.
    """

    def replacement_checked(self, outcome: str, seconds: float) -> None:
        """Records the outcome and the duration of one check of a merged or pruned pack."""
        ...


class ColdPacks(Protocol):
    """Keeps packs from being evicted to object storage while a check reads them.

    cluster/tier/loading.py implements it.
    """

    def for_check(
        self, repository_id: str, digests: Sequence[bytes], *, is_whole: bool, may_load: bool
    ) -> contextlib.AbstractAsyncContextManager[bool]:
        """Returns a context manager that protects a repository's packs from eviction to the tier,
        and yields whether all of them are on this disk.

        `is_whole` includes the repository's other packs, and `may_load` loads evicted ones. Raises
        Unavailable.
        """


def replacement_of(command: log_pb2.Command) -> Replacement | None:
    """Returns the `ReplacePacks` or `Prune` message in a command; None for any other command."""
    match command.WhichOneof("kind"):
        case "replace_packs":
            return command.replace_packs
        case "prune":
            return command.prune
        case _:
            return None


@dataclasses.dataclass(eq=False, repr=False)
class ReplacementChecks:
    """Verifies that a merged or pruned pack loses no needed object, before this node accepts it.

    All methods except `passed` run in the core's event loop.
    """

    layouts: Mapping[int, GroupLayout]
    held: DurablePacks
    limits: StorageLimits
    observer: CheckObserver
    _: dataclasses.KW_ONLY
    # Returns what pins packs, or None where none is ever evicted. It is a function because the
    # tier's parts need these checks first.
    cold: Callable[[], ColdPacks | None]
    votes: Callable[[int], bool]  # whether this node is a voter of the group

    def __post_init__(self) -> None:
        self._readers = {group: StateReader(layout) for group, layout in self.layouts.items()}
        # False: the gate passes the entry unchecked, because its packs are evicted.
        self._passed: LRUCache[_Key, bool] = LRUCache(_PASSED_MAX)
        self._proofs: LRUCache[bytes, _Proof] = LRUCache(_PROOFS_MAX)
        self._running: dict[_Key, asyncio.Task[None]] = {}
        self._short_checks = ReusedWorker(self.limits)
        self._short_merges = ReusedWorker(self.limits)
        self._one_at_a_time = asyncio.Lock()

    async def close(self) -> None:
        """Cancels the running checks of merged or pruned packs, and closes the connections to the
        state.
        """
        await cancel_and_wait(*self._running.values())
        await self._short_checks.close()
        await self._short_merges.close()
        for reader in self._readers.values():
            reader.close()

    def passed(self, group: int, body: Replacement) -> bool:
        """Returns whether this node has already verified that the new packs of a merge or prune
        lose no needed object.

        Any thread; never blocks.
        """
        key = self._key(group, body)
        # A verdict with all packs outlives their eviction.
        return key in self._passed or (group, key[1], ()) in self._passed

    async def wait_until_outdated(self, group: int, body: Replacement) -> None:
        """Waits until the repository has changed since the prune in `body` was computed, which
        means that the prune will be rejected when it is applied.

        For a merge it never returns, because that verdict does not depend on the state.
        """
        while True:
            await asyncio.sleep(_OVERTAKEN_POLL_S)
            if not isinstance(body, log_pb2.Prune):
                continue

            with contextlib.suppress(Unavailable):  # no state just now
                row = await asyncio.to_thread(self._readers[group].repository, body.repository_id)
                if row is not None and (row.deleted or row.counter > body.computed_from):
                    return

    async def may_be_skipped(self, group: int) -> bool:
        """Returns whether replicas might accept a merged or pruned pack without verifying it.

        That can happen with a tier, because a replica cannot compare packs that it has evicted.
        """
        try:
            return await asyncio.to_thread(self._readers[group].read, tier_of) is not None
        except Unavailable:  # no state just now
            return True

    def _key(self, group: int, body: Replacement) -> _Key:
        absent = tuple(d for d in body.removed if not self.held.has(group, d, body.repository_id))
        digest = hashlib.sha256(body.SerializeToString(deterministic=True)).digest()
        return group, type(body).__name__.encode() + digest, absent

    async def check_staged(self, header: peer_pb2.PackHeader) -> None:
        """Verifies a replacement pack that a peer has just sent here, against the merge or prune
        command that will add it.

        A prune that adds no pack comes with one that it removes. A prune of LFS files alone comes
        with any pack.

        Raises InvalidArgument: it is wrong, or can't be checked here. Unavailable: this node is
        behind, and has no verdict yet.
        """
        command = check_command(header.replacement, header.group)
        body = replacement_of(command)
        named = [] if body is None else [pack.digest for pack in body.added] or body.removed
        if body is None or (named and header.digest not in named):
            raise InvalidArgument("the command does not replace packs by this one")
        try:
            await self.check(header.group, body, ahead=True)
        except Unavailable:
            raise
        except QuorepoError as error:
            # Also what this node can't verify, because the check needs too much memory: once in the
            # log, the entry would stop here permanently.
            raise InvalidArgument(f"the replacement is refused: {error}") from error

    async def check(
        self, group: int, body: Replacement, *, ahead: bool = False, at_gate: bool = False
    ) -> None:
        """Verifies that the new packs of a merge or prune lose no needed object; concurrent callers
        share one check.

        A pack that it removes and this node does not hold is left out of the comparison. A replica
        that has the log up to here has had every pack of the set: so that pack is not in the set
        any more, and apply will refuse the entry, or it was lost or found damaged here since. Then
        the verdict is partial, and the log accepts it, because a majority compared all packs before
        the entry was proposed. The check waits for a pack whose bytes came in an entry that is not
        applied here yet.

        `ahead`: the answer counts towards that majority, so this node has to hold every pack. A
        prune is checked although transactions came since its revision. Apply will refuse it then,
        and its next attempt finds most of the work done.

        A voter loads evicted packs, and a learner declines. `at_gate`: the log waits, and must not
        wait for a store. So the entry passes unchecked if the check needs an evicted pack.

        Raises CorruptPack: it is wrong. Unavailable: no verdict yet. QuorepoError: no verdict.
        """
        cold = self.cold()
        if cold is None:
            return await self._check_once(group, body, ahead)
        async with cold.for_check(
            body.repository_id,
            body.removed,
            is_whole=isinstance(body, log_pb2.Prune),
            may_load=not at_gate and self.votes(group),
        ) as is_here:
            if is_here:
                return await self._check_once(group, body, ahead)
        if not at_gate:
            raise Unavailable("this learner has evicted the packs, and its check would not count")
        self.observer.replacement_checked("evicted", 0.0)
        self._passed[self._key(group, body)] = False
        return None

    async def _check_once(self, group: int, body: Replacement, ahead: bool) -> None:
        key = self._key(group, body)
        if ahead and key[2]:
            raise Unavailable(
                f"pack {key[2][0].hex()} has not reached this node yet, or is damaged here"
            )
        if self._passed.get(key):
            return
        task = self._running.get(key)
        if task is None:
            task = asyncio.create_task(self._check(key, group, body, ahead))
            self._running[key] = task
            log_failure(task, "check replacement")
            task.add_done_callback(lambda _: self._running.pop(key, None))
        await shielded(task)

    async def _check(self, key: _Key, group: int, body: Replacement, ahead: bool) -> None:
        started = time.monotonic()
        outcome = "failed"
        try:
            if isinstance(body, log_pb2.Prune):
                outcome = await self._check_prune(group, body, key[2], ahead)
            else:
                present = [digest for digest in body.removed if digest not in key[2]]
                await self._compare(group, body, key[2], present, None)
                outcome = "passed"
            self._passed[key] = True
        except CorruptPack:
            outcome = "refused"
            raise
        except Unavailable:
            outcome = "too-early"
            raise
        except QuorepoError as error:
            if self._key(group, body) == key and "pack" not in error.metadata:
                raise
            # The pack moved or went meanwhile, or the scrub is about to replace it.
            outcome = "too-early"
            raise Unavailable(f"a pack can't be read now: {error.message}") from error
        finally:
            seconds = time.monotonic() - started
            self.observer.replacement_checked(outcome, seconds)
            log.info(
                "replacement checked",
                extra=fields(
                    group=group,
                    repository=body.repository_id,
                    kind=type(body).__name__,
                    removed=len(body.removed),
                    not_compared=len(key[2]),
                    outcome=outcome,
                    seconds=round(seconds, 3),
                ),
            )

    async def _compare(
        self,
        group: int,
        body: Replacement,
        absent: tuple[bytes, ...],
        digests: Sequence[bytes],
        retain: RetainedRoots | None,
    ) -> None:
        """Has a worker read every object of the new packs and compare the ids with the old packs'.
        `digests` are the packs in which a prune walks the objects that it retains."""
        repository = self._describe(group, body, digests)
        if coming := [d for d in absent if self.held.is_expected(group, d)]:
            raise Unavailable(f"pack {coming[0].hex()} is in the log, and not applied here yet")
        job = CheckReplacement(
            old=frozenset(body.removed).difference(absent),
            added=[NewPack(pack.digest, pack.index_digest) for pack in body.added],
            complete=not absent,
            retain=retain,
            files=frozenset(body.lfs_files if isinstance(body, log_pb2.Prune) else ()),
        )
        sizes = [PackSize(pack.digest, pack.object_count, pack.pack_bytes) for pack in body.added]
        if retain is None and SHORT.holds(sizes):
            await self._short_merges.run(job, repository, self.limits.worker_timeout_s)
            return
        async with self._one_at_a_time, self._worker() as pool:
            await pool.run(job, repository, self.limits.worker_timeout_s)
        # The pack now waits as long for the checks of other replicas, so its retention restarts.
        for pack in body.added:
            staged, _ = repository.layout.quarantine_paths(pack.digest)
            with contextlib.suppress(FileNotFoundError):  # a repository has it already
                await asyncio.to_thread(os.utime, staged)

    def _describe(
        self, group: int, body: Replacement, digests: Sequence[bytes]
    ) -> PackSetDescription:
        object_format = object_format_of(body.object_format)
        layout = self.layouts.get(group)
        if object_format is None or layout is None:
            raise InvalidArgument(f"object format {body.object_format} in group {group}")
        return describe(layout, body.repository_id, digests, object_format)

    async def _check_prune(
        self, group: int, body: log_pb2.Prune, absent: tuple[bytes, ...], ahead: bool
    ) -> str:
        """Checks that a prune drops no needed object. Raises CorruptPack if it does.

        Returns "passed", or "stale" if apply will refuse the prune anyway. `absent` are the
        removed packs that this node lacks. With `ahead`, an outdated prune is checked too, so that
        its next attempt can use the proof.

        "stale" lets this entry through the gate, but adds no proof. An attempt at a newer revision
        has another key, so it is checked again.
        """

        def is_stale_at(counter: int) -> bool:
            return counter > body.computed_from and not ahead

        self._describe(group, body, ())  # raises for an unknown group or object format
        name = _without_revision(body)
        proof = None if absent else self._proofs.get(name)

        # `counter` rises to the newest revision read, so the handler can tell stale from wrong.
        counter = body.computed_from
        try:
            if proof is not None:
                # An earlier attempt passed, so only the changes since then need a check.
                news = await self._changes_since(group, body, proof.counter)
                counter = news.counter
                if news.deleted or is_stale_at(counter):
                    return "stale"

                await self._check_again(group, body, proof, news)
                packs = proof.packs | frozenset(news.packs)
            else:
                # This waits until the prune's revision has reached this node.
                news = await self._changes_since(group, body, body.computed_from)
                counter = news.counter
                if is_stale_at(counter):
                    return "stale"

                roots = await asyncio.to_thread(
                    self._readers[group].prune_roots,
                    body.repository_id,
                    body.unreachable_before_ms,
                )
                if roots is None or roots.deleted:
                    return "stale"
                counter = roots.counter
                if is_stale_at(counter):
                    return "stale"

                packs = frozenset(row.digest for row in roots.packs)
                if not ahead and not packs.issuperset(body.removed):
                    return "stale"  # apply refuses it at this revision too

                # A removed pack that is missing here must not count as staying: its dead objects
                # would need objects of the other removed packs.
                here = sorted(packs.difference(absent))
                retain = RetainedRoots(roots.tips, roots.recent)
                await self._compare(group, body, absent, here, retain)
        except CorruptPack:
            if counter > body.computed_from:
                return "stale"  # it may have been right at its revision
            raise

        # A check without all removed packs is partial, and proves nothing for the next attempt.
        if not absent:
            self._proofs[name] = _Proof(counter, packs)
        return "passed"

    async def _check_again(
        self, group: int, body: log_pb2.Prune, proof: _Proof, news: PruneChanges
    ) -> None:
        """Raises CorruptPack if refs or packs newer than `proof` need what the prune drops."""
        new = [digest for digest in news.packs if digest not in proof.packs]
        if not new and not news.roots:
            return
        repository = self._describe(group, body, news.packs)
        added = [pack.digest for pack in body.added]
        job = CheckPruneAgain(
            frozenset(body.removed), added, frozenset(new), news.roots, frozenset(body.lfs_files)
        )
        await self._short_checks.run(job, repository, self.limits.worker_timeout_s)

    async def _changes_since(self, group: int, body: log_pb2.Prune, since: int) -> PruneChanges:
        """Returns the changes after revision `since`, once this node has the revision that the
        prune was computed from. Raises Unavailable if that takes too long."""
        deadline = time.monotonic() + _REVISION_WAIT_S
        while True:
            news = await asyncio.to_thread(
                self._readers[group].prune_changes, body.repository_id, since
            )
            if news is not None and news.counter >= body.computed_from:
                return news
            if time.monotonic() > deadline:
                raise Unavailable(f"revision {body.computed_from} has not reached this node yet")
            await asyncio.sleep(_REVISION_POLL_S)

    @contextlib.asynccontextmanager
    async def _worker(self) -> AsyncIterator[WorkerPool]:
        pool = WorkerPool(1, self.limits, 1)
        try:
            await pool.start()
            yield pool
        except OSError as error:
            raise Unavailable(f"no worker process: {error}") from error
        finally:
            await pool.close()


def _without_revision(body: log_pb2.Prune) -> bytes:
    """Serializes a prune without its revision, as a key that all its attempts share."""
    common = log_pb2.Prune()
    common.CopyFrom(body)
    common.computed_from = 0
    return common.SerializeToString(deterministic=True)
