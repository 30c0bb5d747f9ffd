"""Commits verified ref changes as a transaction, for git pushes and for the API alike.

It builds the command, passes it through the gate, proposes it, and gives a reason for each refused
ref. All attempts carry one request id, so the transaction is applied at most once.

A prune may remove objects that the verification relied on, or the default branch may change under a
rule. Apply then refuses the transaction, and a callback verifies it again.
"""

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence

from quorepo.cluster.state.lookups.history import former_values
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.path_answer import PathAnswer
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.config.git_settings import GitSection, is_hidden
from quorepo.rpc.config.sections import PushSection
from quorepo.rpc.edge.access.ref_patterns import DEFAULT_BRANCH_LEVEL
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import (
    OtherFormat,
    RepositoryDeleted,
    Reverify,
    other_format,
)
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.log_turns import CHEAP_US
from quorepo.rpc.edge.request.origin import Origin, Step
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.record import RefChange, current_change
from quorepo.rpc.edge.writes.backlog_limit import BacklogLimit
from quorepo.rpc.edge.writes.entry_sharing import EntrySharing
from quorepo.rpc.edge.writes.large_entries import LargeEntries
from quorepo.rpc.edge.writes.portable_names import PortableNames
from quorepo.rpc.edge.writes.push_checks import (
    ATOMIC_FAILURE,
    conflict_reason,
    require_usable_name,
    stale_reason,
)
from quorepo.rpc.edge.writes.ref_parts import EntryLimit, apply_cost_us, check_depth
from quorepo.rpc.edge.writes.repository_paths import object_format_message
from quorepo.rpc.edge.writes.reservations import Reservation, Reservations
from quorepo.rpc.edge.writes.transaction_gate import (
    REFUSED_BEFORE,
    Gate,
    Proposal,
    Verdict,
    is_empty,
)
from quorepo.rpc.edge.writes.verification import Target, Verified
from quorepo.storage.errors import (
    AppliedBefore,
    InvalidArgument,
    NotFound,
    RepositoryNotFound,
    Unavailable,
)
from quorepo.storage.git.protocol.refnames import check_new_name
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.workers.shares import Slots

_CHECKS_MAX = 3  # of a large transaction, each followed by a wait for its turn
_CHECKED_AT_ONCE_MAX = 1000  # names, before other requests get the event loop
_ATTEMPTS_MAX = 4  # of prunes or deletions that come between verifying and applying
# Failed copies of a pack are retried as long as the wait for a leader, plus a second per MiB.
_REPLICATE_TIMEOUT_S = 10.0
_REPLICATE_BYTES_PER_S = 1024 * 1024


@dataclasses.dataclass(slots=True)
class TransactionSeries:
    """The state that the transactions of one request share, as when a large push is split."""

    reservation: Reservation
    # A transaction of the series set a ref. The repository exists and has the packs, and later
    # transactions may go only to it.
    is_begun: bool = False
    began_empty: bool = False  # the repository had no refs just before that transaction
    final_path: str = ""  # of an import: the path whose rights and rules count


Verify = Callable[[Target], Awaitable[Verified]]


class _OutdatedVerdict(Exception):
    """Raised when rules, callbacks or quotas changed while a transaction waited for its turn."""


@dataclasses.dataclass(eq=False, repr=False)
class Transactions:
    """Commits ref changes through Raft.

    If a prune has run since the objects were verified, it verifies them again and retries. It also
    retries if the path of a new repository still names the id of a deleted repository.
    """

    backlog: BacklogLimit  # asked by each writer before it takes new bytes
    core: Core
    entry_sharing: EntrySharing
    gate: Gate
    large_entries: LargeEntries
    portable_names: PortableNames
    reads: Reads
    reservations: Reservations
    entry_limit: EntryLimit
    git: GitSection
    push_config: PushSection

    async def stored_result(
        self, path: str, view: RepositoryView | None, origin: Origin
    ) -> log_pb2.TransactionResult | None:
        """Returns the stored result of an earlier attempt of this request at `path`; None if there
        is none.

        `view` is the repository at the path. Take it before this call, so that a caller that finds
        no result can't be refused for the request's own effect.
        """
        scope = None if view is None else view.repository_id
        for deletions in range(_ATTEMPTS_MAX):
            found = await self.reads.results.of(origin.at(Step.TRANSACTION, deletions), scope)
            if found is not None and found.transaction.refs:
                answer = found.transaction.answer
                if view is not None or answer in self._first_answers(path):
                    return found.transaction
        return None

    @staticmethod
    def encode_answer(path: str, *, more: bool = False) -> bytes:
        """Encodes the JSON that is stored with a transaction's result, so that a retry can be
        answered.

        It keeps the request's path after the repository is gone, and whether the request had `more`
        changes than this transaction.
        """
        return PathAnswer(path, has_more=more).encode()

    @classmethod
    def _first_answers(cls, path: str) -> tuple[bytes, bytes]:
        return cls.encode_answer(path), cls.encode_answer(path, more=True)

    async def reserve_path(self, target: Target, origin: Origin, attempt: int = 0) -> Reservation:
        """Returns the path and id of the repository that a transaction writes to, and reserves them
        in the directory if it is new.

        Raises:
            Unavailable: not known; nothing happened.
        """
        if target.view is not None:
            return Reservation(target.path, target.view.repository_id, target.view.group)
        reservation = await self.reservations.reserve(
            target.path, origin.step(f"reserve {attempt}"), transfer=target.transfer
        )
        # A used request id gets its first reservation back, wherever that repository is by now.
        if origin.ctx is not None and origin.ctx.has_moved(
            reservation.path, reservation.repository_id
        ):
            raise AppliedBefore(
                f"this request id created {reservation.path!r}, which was later renamed"
            )
        return reservation

    async def report_upload(self, news: core_pb2.ReplicateUploadRequest) -> None:
        """Tells the core how much of an arriving pack it may stream. Raises Unavailable."""
        await self.core.replicate_upload(news, _REPLICATE_TIMEOUT_S)

    async def replicate(
        self, reservation: Reservation, pack: log_pb2.PackAddition, timeout_s_max: float = math.inf
    ) -> None:
        """Copies a verified pack to a majority. Raises Unavailable, StorageFull."""
        timeout_s = _REPLICATE_TIMEOUT_S + pack.pack_bytes / _REPLICATE_BYTES_PER_S
        group, repository_id = reservation.group, reservation.repository_id
        try:
            with Phase("replicate"):
                async with asyncio.timeout(None if math.isinf(timeout_s_max) else timeout_s_max):
                    await self.core.replicate_pack(group, repository_id, pack, timeout_s)
        except TimeoutError:
            raise Unavailable(
                "deadline exceeded before a majority had the pack",
                unchanged=True,
                next_step="retry with a later deadline, or run quorepo cluster health",
            ) from None

    async def commit(
        self,
        verified: Verified,
        changes: Sequence[RefChange],
        *,
        atomic: bool,
        origin: Origin,
        verify: Verify,
        series: TransactionSeries | None = None,
        push_options: Sequence[str] = (),
        timeout_s: float = PROPOSE_TIMEOUT_S,
        answer: bytes = b"",
        must_create: bool = False,
        head: bytes = b"",
        any_names: bool = False,
        walks: Slots | None = None,
        say: Callable[[str], None] | None = None,
    ) -> log_pb2.TransactionResult:
        """Checks and proposes one transaction of verified ref changes, and returns each ref's
        result. All attempts at one verification carry one request id.

        Args:
            verified: what the changes were verified against.
            verify: verifies them again, when objects were pruned in between.
            series: with what `reserve_path` gave for this target and origin, when the caller asked
                already. The packs go with the first transaction of the series that sets a ref.
            answer: comes back with the first result, also to a retry.
            must_create: the repository must come into being here, with HEAD at the branch `head`
                (empty: HEAD follows the branches).
            any_names: the caller has decided which names new refs may have.
            walks: bounds the gate's jobs for workers, for a caller with many transactions.
            say: gets a line of progress before the wait for callbacks, and for the majority.

        Returns:
            Apply's verdict on every change, in their order.

        Raises:
            InvalidArgument: the name of a new ref fails `check_new_name`.
            LimitExceeded: too many changes for one log entry, for any caller.
            NotFound: the repository was deleted in between.
            AlreadyExists: `must_create`, and another request has made it.
            Unavailable, and what `Gate.check` raises: certainly not applied.
            OutcomeUnknown: it may be applied, now or later.
        """
        self.entry_limit.check_count(len(changes), "ref changes in one transaction")
        check_depth(changes)
        if (record := current_change()) is not None and not record.knows_refs:
            record.asked(changes)
        await self._check_names(changes, verified.target.view, any_names=any_names)

        reservation = None
        final_path = ""
        begun_id = ""  # of the repository in which an earlier part of the series has set refs
        if series is not None:
            reservation = series.reservation
            final_path = series.final_path
            begun_id = series.reservation.repository_id if series.is_begun else ""
            if not series.is_begun:
                series.began_empty = await self._is_still_empty(verified.target)

        extras = log_pb2.Transaction(answer=answer, must_create=must_create, head=head)
        deletions = 0
        for attempt in range(_ATTEMPTS_MAX):
            if reservation is None:
                reservation = await self.reserve_path(verified.target, origin, attempt)

            # Apply stores "deleted" under the request id, so the next attempt needs a new id. It
            # does not store REVERIFY, so a request that was verified again keeps its id.
            proposal = Proposal(
                origin.at(Step.TRANSACTION, deletions),
                reservation,
                verified,
                changes,
                atomic,
                push_options,
                is_begun=bool(begun_id),
                final_path=final_path,
                walks=walks,
                began_empty=series is not None and series.began_empty,
                head=head,
                say=say,
            )

            try:
                result = await self._propose(proposal, extras, timeout_s)
                if series is not None and _sets_a_ref(changes, result):
                    series.reservation = reservation
                    series.is_begun = True
                return result
            except Reverify:
                target = await self._reopen(verified.target, begun_id)
                verified = await verify(target)
            except OtherFormat:
                raise other_format(verified.target.path, verified.target.object_format) from None
            except RepositoryDeleted:
                if begun_id or verified.target.view is not None:
                    raise _gone(verified.target) from None
                # The request creates a repository, and the path still names a deleted one.
                await self.reservations.free(reservation, origin)
                deletions += 1

            reservation = None

        raise Unavailable("the repository changes faster than it is checked", next_step="try again")

    async def _is_still_empty(self, target: Target) -> bool:
        """Returns whether the repository had no refs when it was verified, and has none now."""
        if not is_empty(target.view):
            return False
        return is_empty(await self.reads.find(target.path, consistency="local"))

    async def _reopen(self, target: Target, begun_id: str) -> Target:
        """Returns the target with a current view, to verify against after a prune.

        Raises NotFound if its repository is gone, or is not the one that has the earlier parts.
        It runs while Reverify is being handled, which is not that error's cause.
        """
        view = await self.reads.find(target.path)
        if begun_id and (view is None or view.repository_id != begun_id):
            raise _gone(target) from None
        if view is None and target.view is not None:  # the write must not create it again
            raise RepositoryNotFound(target.path) from None
        return dataclasses.replace(target, view=view and target.fit(view))

    async def _check_names(
        self, changes: Sequence[RefChange], view: RepositoryView | None, *, any_names: bool
    ) -> None:
        """Raises InvalidArgument if a change sets a ref whose name is not allowed.

        With `any_names`, it refuses only the names below push.land_prefix.
        """
        unusual: list[RefChange] = []
        for part in itertools.batched(changes, _CHECKED_AT_ONCE_MAX, strict=False):
            self._check_stored(part)
            if not any_names:
                unusual += (c for c in part if c.new and check_new_name(c.name))
            if len(changes) > _CHECKED_AT_ONCE_MAX:
                await asyncio.sleep(0)

        if unusual:
            await self._refuse_new_names(unusual, view)

    async def _refuse_new_names(
        self, unusual: Sequence[RefChange], view: RepositoryView | None
    ) -> None:
        """Raises InvalidArgument for a ref that fails `check_new_name`, unless it exists, is hidden
        from clones, or gets a former value back, as in a restore from a backup."""
        refs = () if view is None else view.refs
        hidden = self.git.hidden_prefixes
        new = [c for c in unusual if c.name not in refs and not is_hidden(c.name, hidden)]

        former: dict[bytes, set[bytes]] = {}
        if new and view is not None:
            names = {change.name for change in new}
            former = await self.reads.states.in_group(
                view.group, lambda state: former_values(state, view.repository_id, names)
            )

        for change in new:
            if change.new not in former.get(change.name, ()):
                require_usable_name(change.name)

    def _check_stored(self, changes: Sequence[RefChange]) -> None:
        for change in changes:
            if change.new and self.push_config.lands(change.name):
                raise InvalidArgument(
                    f"no ref is stored below {self.push_config.land_prefix}, which is for pushes "
                    "that land (push.land_prefix)",
                    unchanged=True,
                    next_step="use another name",
                )

    async def _propose(
        self, proposal: Proposal, extras: log_pb2.Transaction, timeout_s: float
    ) -> log_pb2.TransactionResult:
        """Passes the gate and proposes; again if only a value that the gate pinned was stale."""
        changes, origin = proposal.changes, proposal.origin
        ends = time.monotonic() + timeout_s
        for attempt in itertools.count(1):
            verdict, result = await self._check_and_send(proposal, extras, timeout_s)
            if not _missed_a_pin(changes, result):
                break
            if (timeout_s := ends - time.monotonic()) <= 0:
                raise Unavailable(
                    "other writers changed the refs before each attempt",
                    unchanged=True,
                    next_step="try again",
                )
            proposal = dataclasses.replace(proposal, origin=origin.attempt(attempt))
        for ref in result.refs if verdict.refused else ():
            if ref.status == log_pb2.REF_STATUS_REFUSED:
                ref.refusal = verdict.refused.get(ref.name, "")

        former = self._former(proposal.reservation, changes, result, proposal.origin)
        if (record := current_change()) is not None:
            record.transacted(changes, result.refs, former)
        if created := _created(changes, result, former or {}):
            await self._warn_of_names(proposal, created)
        return result

    async def _warn_of_names(self, proposal: Proposal, created: Sequence[bytes]) -> None:
        """Warns the caller of new refs that fail on macOS or Windows."""
        ctx, reservation = proposal.origin.ctx, proposal.reservation
        # An import or a restored copy is checked as a whole, and a cache shows its forge's refs.
        is_filled = proposal.final_path or is_temporary(reservation.path)
        if ctx is not None and not (is_filled or proposal.verified.is_for_cache):
            await self.portable_names.warn_of_new(ctx, reservation, created)

    async def _check_and_send(
        self, proposal: Proposal, extras: log_pb2.Transaction, timeout_s: float
    ) -> tuple[Verdict, log_pb2.TransactionResult]:
        """Passes the gate and proposes in its turn; again if the rules changed during the wait."""
        group, cost_us = proposal.reservation.group, apply_cost_us(proposal.changes)
        for _ in range(_CHECKS_MAX):
            verdict = await self.gate.check(proposal)
            send = functools.partial(
                self._send, proposal, verdict, extras, timeout_s, may_wait=cost_us > CHEAP_US
            )
            with contextlib.suppress(_OutdatedVerdict):
                return verdict, (await self.large_entries.run(group, cost_us, send)).transaction
        raise Unavailable("the rules change faster than they are checked", next_step="try again")

    async def _send(
        self,
        proposal: Proposal,
        verdict: Verdict,
        extras: log_pb2.Transaction,
        timeout_s: float,
        after_large_entry: int | None,
        *,
        may_wait: bool,
    ) -> log_pb2.Result:
        if may_wait and verdict.terms and not await self.gate.still_holds(proposal, verdict):
            raise _OutdatedVerdict

        command = transaction_command(proposal, verdict)
        command.transaction.MergeFrom(extras)
        if after_large_entry is not None:
            command.after_large_entry = after_large_entry
        if proposal.say:
            proposal.say("Waiting for a majority to agree\n")
        with Phase("commit"):
            return await self.entry_sharing.propose(proposal.reservation.group, command, timeout_s)

    def _former(
        self,
        reservation: Reservation,
        changes: Sequence[RefChange],
        result: log_pb2.TransactionResult,
        step: Origin,
    ) -> dict[bytes, bytes | None] | None:
        """The old values of the refs that had no expected value."""
        if not any(change.any_old for change in changes):
            return {}
        counter = result.revision.counter
        return self.reads.changed(
            reservation.group, reservation.repository_id, counter, step.request_id, len(changes)
        )


def refusal_reasons(
    result: log_pb2.TransactionResult, changes: Sequence[RefChange], object_format: ObjectFormat
) -> dict[int, str]:
    """Returns git's message for each change that the state machine refused, by position."""
    results = enumerate(zip(changes, result.refs, strict=True))
    return {
        position: refusal_reason(change, ref, object_format)
        for position, (change, ref) in results
        if ref.status != log_pb2.REF_STATUS_OK
    }


def refusal_reason(change: RefChange, ref: log_pb2.RefResult, object_format: ObjectFormat) -> str:
    """Returns git's message for one change that the state machine refused."""
    if ref.status == log_pb2.REF_STATUS_STALE:
        return stale_reason(change, ref.actual_old_oid or None, object_format)
    if ref.status == log_pb2.REF_STATUS_NAME_CONFLICT:
        return conflict_reason(change.name, ref.conflicting_name)
    if ref.status == log_pb2.REF_STATUS_INVALID_NAME:
        return "funny refname"
    if ref.status == log_pb2.REF_STATUS_ATOMIC_ABORTED:
        return ATOMIC_FAILURE
    if ref.status == log_pb2.REF_STATUS_REFUSED:
        return ref.refusal or REFUSED_BEFORE
    return f"refused ({log_pb2.RefStatus.Name(ref.status)})"


def _sets_a_ref(changes: Sequence[RefChange], result: log_pb2.TransactionResult) -> bool:
    return any(
        change.new and ref.status == log_pb2.REF_STATUS_OK
        for change, ref in zip(changes, result.refs, strict=False)
    )


def _created(
    changes: Sequence[RefChange],
    result: log_pb2.TransactionResult,
    former: Mapping[bytes, bytes | None],
) -> list[bytes]:
    """Returns the names of the refs that the transaction has created."""
    created = []
    for change, ref in zip(changes, result.refs, strict=False):
        old = former.get(change.name, change.new) if change.any_old else change.expected
        if change.new and not old and ref.status == log_pb2.REF_STATUS_OK:
            created.append(change.name)
    return created


def _missed_a_pin(changes: Sequence[RefChange], result: log_pb2.TransactionResult) -> bool:
    """Returns whether nothing changed, and an old value that only the gate set was stale."""
    return all(ref.status != log_pb2.REF_STATUS_OK for ref in result.refs) and any(
        change.any_old and ref.status == log_pb2.REF_STATUS_STALE
        for change, ref in zip(changes, result.refs, strict=False)
    )


def _gone(target: Target) -> NotFound:
    return NotFound(f"repository {target.path!r} was deleted concurrently", missing="repository")


def transaction_command(proposal: Proposal, verdict: Verdict) -> log_pb2.Command:
    """Builds the Raft command for a transaction that has passed its last checks."""
    verified, refused = proposal.verified, verdict.refused
    command = proposal.origin.command()
    transaction = command.transaction
    transaction.repository_id = proposal.reservation.repository_id
    transaction.create_if_missing = verified.target.view is None and not proposal.is_begun
    transaction.object_format = object_format_message(verified.target.object_format)
    transaction.verified_revision = verified.target.revision
    transaction.verified_checksum = verified.target.checksum
    transaction.prune_epoch = verified.target.prune_epoch
    transaction.atomic = proposal.atomic
    if not proposal.is_begun and any(c.new and c.name not in refused for c in verdict.changes):
        transaction.packs_added.extend(verified.packs)
    transaction.push_options.extend(proposal.push_options)
    if verdict.terms and verdict.terms.head:
        transaction.judged_head = verdict.terms.head
        command.level = DEFAULT_BRANCH_LEVEL
    for change in verdict.changes:
        if change.name in refused:
            transaction.ref_updates.add(name=change.name, refused=True)
            continue
        transaction.ref_updates.add(
            name=change.name,
            new_oid=change.new or b"",
            expected_old_oid=change.expected or b"",
            any_old=change.any_old,
        )
    return command
