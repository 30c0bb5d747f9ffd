"""Runs the last checks of a transaction before its Raft proposal: rights, rules, callbacks and
quotas.

Invariant: a change is proposed only under the *terms* that it was checked against. Those are the
caller's credential and role, the rules, the callbacks, the quotas, and whether LFS is in use. If a
rule follows the default branch, that branch is a term too, and apply compares it.

Checks can take long, and both the terms and the refs may change meanwhile. So the gate pins the old
value of each ref, which apply then compares. After the checks it reads the terms again, and starts
over if they differ. Nothing slow lies between that last read and the proposal.
"""

import collections
import contextlib
import copy
import dataclasses
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from sqlite3 import Connection

from quorepo.cluster.state.lookups.by_key import refs_in
from quorepo.cluster.state.lookups.usage import counted_bytes
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.machine.transactions import first_head
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.ref_rules import (
    RefRule,
    for_unreviewed,
    judged_head,
    rules_for,
    with_default_branch,
)
from quorepo.rpc.edge.callbacks.previews import Previews
from quorepo.rpc.edge.callbacks.records import Callback, callbacks_on
from quorepo.rpc.edge.callbacks.ref_changes import Callbacks, PendingRefChange
from quorepo.rpc.edge.core_client.rejections import Reverify
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.edge.writes.commit_names import CommitNames
from quorepo.rpc.edge.writes.lfs_checks import ALLOW_MISSING, LfsChecker
from quorepo.rpc.edge.writes.quotas import Quota, QuotaExceeded, Quotas
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.rpc.edge.writes.rule_checks import (
    RefsRefused,
    RuleChecker,
    RuleChecks,
    may_create,
    needs_name_check,
)
from quorepo.rpc.edge.writes.space_requests import SPACE_ADVICE, appended_bytes
from quorepo.rpc.edge.writes.verification import Verified
from quorepo.storage.errors import RepositoryNotFound, Unavailable
from quorepo.storage.history.rules.misnamed_refs import misleading_id
from quorepo.storage.workers.shares import Slots, admitted

_BRANCHES = b"refs/heads/"
REFUSED_BEFORE = "refused when this request was first made"
_ROUNDS_MAX = 5


@dataclasses.dataclass(frozen=True, slots=True)
class Proposal:
    """A write whose objects are verified, and which rules and callbacks must still allow."""

    origin: Origin  # with the request id of this one command
    reservation: Reservation
    verified: Verified  # with the packs of the whole request
    changes: Sequence[RefChange]
    atomic: bool
    push_options: Sequence[str]
    is_begun: bool  # an earlier part of the request has stored the packs
    final_path: str  # of an import, which may fill a temporary path; else empty
    walks: Slots | None  # held while a worker examines the objects
    # Of a landing: the packs of the landings before it in its entry. It is checked as if its ref
    # had the expected value already, which apply compares.
    ahead: Sequence[log_pb2.PackAddition] | None = None
    began_empty: bool = False  # the repository had no refs just before the request's first part
    head: bytes = b""  # the default branch that the request gives a new repository
    say: Callable[[str], None] | None = None  # tells a pusher what the write waits for
    # Nothing is proposed on this check, so it leaves out callbacks and the search for LFS files.
    is_early: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class ApplicableChecks:
    """The rules, callbacks, quotas and LFS checks that apply to one transaction."""

    resource: Resource
    rules: tuple[RefRule, ...]
    callbacks: Sequence[Callback]
    uses_lfs: bool
    quotas: Sequence[Quota]
    head: bytes  # the default branch, if a rule follows it; else empty

    def applies_to(self, name: bytes) -> bool:
        """Returns whether a callback or a rule applies to the ref `name`, so that its old and new
        object ids must be known.
        """
        return bool(self.callbacks) or any(rule.matches(name) for rule in self.rules)

    def may_refuse(self, changes: Sequence[RefChange]) -> bool:
        """Returns whether a rule, callback, quota or LFS check could refuse one of the changes."""
        if (self.uses_lfs or self.quotas) and any(change.new for change in changes):
            return True
        if any(rule.protects for rule in self.rules) and any(map(needs_name_check, changes)):
            return True
        return bool(self.rules or self.callbacks) and any(self.applies_to(c.name) for c in changes)


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a transaction's last checks: its ref changes, and which are refused.

    `changes` lists all changes in their original order, with the old values that the refs must
    still have when the Raft entry is applied.
    """

    changes: Sequence[RefChange]
    refused: Mapping[bytes, str]  # reasons by ref name
    terms: ApplicableChecks | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class _DefaultBranch:
    """The branch that rules take for a repository's default one."""

    name: bytes
    is_open: bool  # the transaction's new branches decide it

    def narrow(self, rules: tuple[RefRule, ...]) -> tuple[RefRule, ...]:
        """Returns the rules with `:default` limited to this branch.

        While it is open, such a rule covers all branches for those who are not its pushers. They
        could otherwise choose a name that nobody uses, which leaves the real branch unprotected.
        """
        if self.is_open and any(rule.follows_default and not rule.may_push for rule in rules):
            return rules
        return with_default_branch(rules, self.name)


@dataclasses.dataclass(eq=False, repr=False)
class Gate:
    """Checks permissions, rules, LFS, callbacks and quotas just before a transaction is proposed.

    Lives in the edge's event loop.
    """

    callbacks: Callbacks
    commit_names: CommitNames
    directory: Directory
    lfs_checker: LfsChecker
    previews: Previews
    quotas: Quotas
    reads: Reads
    rule_checker: RuleChecker

    async def check(self, proposal: Proposal) -> Verdict:
        """Checks a transaction against its caller's rights, the rules, LFS, callbacks and quotas.
        The caller must propose without waiting for anything else.

        Raises:
            RefsRefused: the proposal is atomic, and a ref of it was refused.
            Reverify: objects were pruned after they were verified.
            Rejected: what `RequestContext.require` and workers raise.
        """
        ctx = proposal.origin.ctx
        changes = proposal.changes
        if ctx is None:  # the origin names the node itself as its caller
            return Verdict(changes, {})

        terms = await self._terms(ctx, proposal)
        for _round in range(_ROUNDS_MAX):
            if not (terms.may_refuse(changes) or _has_id_as_name(changes)):
                return Verdict(changes, {}, terms)

            # The view comes first, so that a request is never checked against its own effect.
            view = await self._view(proposal, terms)
            if await self.reads.results.of(proposal.origin, proposal.reservation.repository_id):
                # This is a retry. Apply returns the stored result, and ignores these refusals.
                ignored = () if proposal.is_early else changes
                return Verdict(changes, {change.name: REFUSED_BEFORE for change in ignored})

            pinned, examined = _pin(proposal, terms, view)
            with Phase("rules"):
                refused = await self._examine(ctx, proposal, terms, view, examined)

            left = _not_refused(examined, refused)
            can_succeed = len(left) == len(changes) or not proposal.atomic
            if terms.callbacks and left and can_succeed:
                refused |= await self._ask_callbacks(proposal, terms, view, left)
            if terms.quotas and not (refused and proposal.atomic):
                refused |= await self._over_quota(proposal, terms, view, refused)

            # The checks took time. Their result counts only if the terms are still the same.
            checked_terms = terms
            terms = await self._terms(ctx, proposal)
            if terms == checked_terms:
                if refused and proposal.atomic:
                    raise RefsRefused(refused)
                return Verdict(pinned, refused, terms)

        raise Unavailable("the rules change faster than they are checked", next_step="try again")

    async def still_holds(self, proposal: Proposal, verdict: Verdict) -> bool:
        """Returns whether the rules, callbacks and quotas that a transaction was checked against
        are unchanged, for a caller that had to wait after `check`.

        Raises what `RequestContext.require` raises.
        """
        ctx = proposal.origin.ctx
        return ctx is None or verdict.terms == await self._terms(ctx, proposal)

    async def _terms(
        self, ctx: RequestContext, proposal: Proposal, default: _DefaultBranch | None = None
    ) -> ApplicableChecks:
        """Returns the rules, callbacks and quotas that apply to a proposal.

        Raises unless the caller has the right, now and on the repository's present path. `default`
        is the default branch, if that was just read.
        """
        # An import copies a history as it is, also if its source has lost files.
        is_import = bool(proposal.final_path)
        may_lack_files = is_import or proposal.verified.is_for_cache
        uses_lfs = not proposal.is_early and (
            proposal.verified.needs_lfs_files
            or (not may_lack_files and await self.lfs_checker.concerns(proposal.reservation))
        )

        # All waiting comes first, so that the rights and rules are current when this returns.
        if ctx.identity.revalidator is not None:
            await ctx.identity.revalidator.renewed()
        path = await self._present_path(proposal.reservation)

        resource = _authorize(ctx, proposal, path)
        callbacks = () if proposal.is_early else callbacks_on(self.directory, resource.scopes)
        rules = rules_for(
            self.directory,
            ctx.identity,
            resource,
            is_import=is_import,
            claims_restore=proposal.verified.target.claims_restore,
            overrides_rules=proposal.verified.target.overrides_rules,
        )
        if default is not None:
            rules = default.narrow(rules)
        elif any(rule.follows_default for rule in rules):
            return await self._terms(ctx, proposal, await self._default_branch(proposal))
        if proposal.verified.is_unreviewed:
            rules = tuple(map(for_unreviewed, rules))
        quotas = self.quotas.on(resource.path)

        # The advertisement's read index is not enough in two cases. git-lfs uploads after it, maybe
        # to another node. And a quota also counts the repositories that it did not wait for.
        states = self.reads.states
        if ctx.relies_on_advertisement and (
            uses_lfs or (quotas and states.confirmations.is_behind)
        ):
            await states.confirm()
            ctx.relies_on_advertisement = False
            return await self._terms(ctx, proposal)

        head = b"" if default is None else default.name
        return ApplicableChecks(resource, rules, callbacks, uses_lfs, quotas, head)

    async def _default_branch(self, proposal: Proposal) -> _DefaultBranch:
        """Returns the repository's default branch, or the one that the proposal gives it."""
        reservation, states = proposal.reservation, self.reads.states

        def read() -> _DefaultBranch:
            row = states.reader(reservation.group).repository(reservation.repository_id)
            if row is None and proposal.head:
                return _DefaultBranch(proposal.head, is_open=False)
            name = judged_head(row, (c.name for c in proposal.changes if may_create(c)))
            return _DefaultBranch(name, is_open=row is None or bool(row.head_open))

        return await states.in_thread(read)

    async def _present_path(self, reservation: Reservation) -> str:
        """Brings the directory up to date, and returns the repository's path after any renames."""
        directory = self.directory
        if not directory.is_in_use:  # so no right or rule depends on the path
            return reservation.path

        if directory.is_due:
            await directory.confirm()

        # Without a majority the rights may be outdated, yet the proposal could wait until one is
        # back. Unlike the directory's `confirm`, this one raises if there is none.
        if directory.is_cut_off:
            await self.reads.states.confirm()

        paths = directory.rows(access.paths_of, reservation.repository_id)
        return paths[0] if paths else reservation.path

    async def _view(self, proposal: Proposal, terms: ApplicableChecks) -> RepositoryView | None:
        """The repository as it is now, with all refs; None if the proposal creates it."""
        reservation = proposal.reservation
        path = reservation.path if proposal.final_path else terms.resource.path
        view = await self.reads.find(path, consistency="local")
        if view is not None and view.repository_id == reservation.repository_id:
            view = proposal.verified.target.fit(view)
            return view if proposal.ahead is None else _as_expected(view, proposal.changes)
        if proposal.verified.target.view is not None or proposal.is_begun:
            raise RepositoryNotFound(reservation.path)
        return None

    async def _examine(
        self,
        ctx: RequestContext,
        proposal: Proposal,
        terms: ApplicableChecks,
        view: RepositoryView | None,
        changes: Sequence[RefChange],
    ) -> dict[bytes, str]:
        """Checks rules, LFS and ref names, and returns the first refusal of each ref, by its name.

        `changes` are those of the proposal's changes that a rule or callback applies to, and whose
        old value is the one in `view` (see `_pin`). Raises Reverify, and what workers raise.
        """
        verified = proposal.verified

        # The checks of LFS and of names that are commit ids also apply to refs without a rule.
        has_id_as_name = _has_id_as_name(proposal.changes)
        to_walk = proposal.changes if terms.uses_lfs or has_id_as_name else changes
        _require_no_prune_since(verified, view, to_walk)

        # The checks that need no worker come first. A ref that they refuse is not walked.
        new_packs = _packs_beyond(view, proposal)
        checks = await self._check_without_objects(proposal, terms, view, changes, new_packs)
        if checks.protecting:
            await self._check_shadowing(ctx, checks, proposal, view)
        if not to_walk:
            return checks.refused

        async with _turn(proposal.walks):
            with admitted():  # a push slot, `walks` or api.calls_max bounds these jobs
                # The result includes the refusals of the checks above.
                refused = await checks.with_objects(
                    view,
                    verified.target.object_format,
                    new_packs,
                    is_restore=verified.is_restore,
                    largest_file_bytes=verified.largest_file_bytes,
                    taken=verified.taken,
                )

                now = dataclasses.replace(verified.target, view=view)
                if terms.uses_lfs:
                    refused |= await self.lfs_checker.refusals(
                        ctx,
                        dataclasses.replace(verified, target=now),
                        _not_refused(to_walk, refused),
                        new_packs,
                        allows_missing=_allows_missing_lfs(proposal),
                        is_bundle=bool(proposal.final_path),  # no other import gets here
                    )

                if has_id_as_name:
                    left = _not_refused(to_walk, refused)
                    # Without rules, such a name causes only a warning.
                    rules = () if _is_copy(ctx, proposal, view) else terms.rules
                    refused |= await self.commit_names.refusals(ctx, now, left, new_packs, rules)

        return refused

    async def _check_without_objects(
        self,
        proposal: Proposal,
        terms: ApplicableChecks,
        view: RepositoryView | None,
        changes: Sequence[RefChange],
        new: Sequence[log_pb2.PackAddition],
    ) -> RuleChecks:
        """Begins the checks of rules, and asks maintenance for space under a size limit."""
        hash_bytes = proposal.verified.target.object_format.hash_bytes
        push_bytes = sum(pack.thin_bytes + hash_bytes for pack in proposal.verified.packs)
        size = await self.rule_checker.own_bytes(view, terms.rules, new) if new else 0

        checks = self.rule_checker.begin(terms.rules, changes)
        checks.without_objects(push_bytes=push_bytes, repository_bytes=size)

        if checks.is_full:
            self.rule_checker.request_pack_merge(view, "limit")
        elif size and _is_mostly_bases(view):
            self.rule_checker.request_pack_merge(view, "bases")
        return checks

    async def _check_shadowing(
        self,
        ctx: RequestContext,
        checks: RuleChecks,
        proposal: Proposal,
        view: RepositoryView | None,
    ) -> None:
        """Refuses, in `checks`, the refs that would shadow a protected ref or replace its objects.

        It takes all of the proposal's changes, because such a ref need not match any rule.
        """
        changes = [change for change in proposal.changes if needs_name_check(change)]
        if not changes:
            return

        refs, head = (view.refs, view.head) if view else ({}, b"")
        reservation = proposal.reservation

        def check(state: Connection) -> None:
            def first_ref(prefix: bytes) -> bytes | None:
                rows = refs_in(state, reservation.repository_id, prefix, limit=1)
                return rows[0].name if rows else None

            is_new = _is_first(proposal, view)
            coming = _coming_head(proposal, view, checks.refused)
            checks.by_names(changes, refs, head, is_new=is_new, coming_head=coming)
            if not _keeps_names(ctx, proposal):
                checks.by_case(changes, refs, head, first_ref)

        await self.reads.states.in_group(reservation.group, check)

    async def _over_quota(
        self,
        proposal: Proposal,
        terms: ApplicableChecks,
        view: RepositoryView | None,
        refused: Mapping[bytes, str],
    ) -> dict[bytes, str]:
        """Returns refusals for all refs but the deletions if the proposal exceeds a quota.

        Setting any one ref would store all packs.
        """
        names = [c.name for c in proposal.changes if c.new and c.name not in refused]
        packs = {pack.digest: counted_bytes(pack) for pack in proposal.verified.packs}
        if names and not proposal.is_begun and (packs or view is None):
            try:
                await self.quotas.admit(
                    terms.resource.path, proposal.reservation.repository_id, packs
                )
            except QuotaExceeded as error:
                self.rule_checker.request_pack_merge(view, "quota", error.folder)
                advice = SPACE_ADVICE if view is not None and error.excess_bytes else ""
                return dict.fromkeys(names, error.why + advice)
            if _is_mostly_bases(view):
                self.rule_checker.request_pack_merge(view, "bases")
        return {}

    async def _ask_callbacks(
        self,
        proposal: Proposal,
        terms: ApplicableChecks,
        view: RepositoryView | None,
        changes: Sequence[RefChange],
    ) -> dict[bytes, str]:
        """Asks the callbacks, and returns a refusal for every change if a callback says no."""
        verified, new = proposal.verified, {change.name: change.new for change in changes}
        packs = () if proposal.is_begun else (*(proposal.ahead or ()), *verified.packs)
        async with _turn(proposal.walks):
            with Phase("rules"), admitted():
                forced = await self.rule_checker.forced(view, changes, packs)
        pending = PendingRefChange(
            proposal.origin,
            proposal.reservation.repository_id,
            self.previews.new(terms.resource.path, view, verified.target.object_format, new, packs),
            [(change.name, _hex(change.expected), _hex(change.new)) for change in changes],
            proposal.push_options,
            forced=forced,
        )
        if proposal.say:
            proposal.say("Waiting for a callback to allow the push\n")
        reason = await self.callbacks.refusal_by(terms.callbacks, pending)
        return dict.fromkeys(new, reason) if reason else {}


@contextlib.asynccontextmanager
async def _turn(walks: Slots | None) -> AsyncIterator[None]:
    """Holds a slot of `walks`, which has one per worker, and times a wait as phase `queue`."""
    if walks is None:
        yield
        return

    waiter = walks.ask("")
    try:
        if not waiter.given.done():
            with Phase("queue"):
                await waiter.given
        yield
    finally:
        walks.end(waiter)


def _authorize(ctx: RequestContext, proposal: Proposal, present_path: str) -> Resource:
    """Checks the caller's credential and rights again; returns the resource whose rules apply."""
    if proposal.final_path:  # an import, whose present path may be a temporary one
        resource = Resource(proposal.final_path)
        ctx.require("create", resource)
        return resource

    resource = Resource(present_path, proposal.reservation.repository_id)
    if proposal.verified.target.view is None and not proposal.is_begun:
        ctx.require("create", resource)

    # A creation needs this right too: another user may have created the repository meanwhile.
    try:
        ctx.require("write", resource)
    except RepositoryNotFound:  # the caller must not learn a new path
        raise RepositoryNotFound(proposal.reservation.path) from None

    ctx.require_reads()  # the objects may come from another repository
    return resource


def _require_no_prune_since(
    verified: Verified, view: RepositoryView | None, to_walk: Sequence[RefChange]
) -> None:
    """Raises Reverify if a prune may have removed objects that a walk of these changes reads."""
    was_pruned = view is not None and view.row.prune_epoch != verified.target.prune_epoch
    if was_pruned and any(change.new for change in to_walk):
        raise Reverify("objects were pruned after they were verified")


def _packs_beyond(view: RepositoryView | None, proposal: Proposal) -> list[log_pb2.PackAddition]:
    """Returns the packs that the repository gains: those of landings ahead, and the request's."""
    packs = list(proposal.ahead or ())
    if not proposal.is_begun:
        stored = view.pack_digests if view else ()
        packs += [pack for pack in proposal.verified.packs if pack.digest not in stored]
    return packs


def _allows_missing_lfs(proposal: Proposal) -> bool:
    return ALLOW_MISSING in proposal.push_options or proposal.verified.missing_lfs_option == "set"


def _not_refused(changes: Sequence[RefChange], refused: Mapping[bytes, str]) -> list[RefChange]:
    return [change for change in changes if change.name not in refused]


def _has_id_as_name(changes: Sequence[RefChange]) -> bool:
    """Returns whether a branch or tag is named like an object id other than its new value."""
    return any(misleading_id(change.name, change.new) for change in changes)


def _is_mostly_bases(view: RepositoryView | None) -> bool:
    """Whether appended delta bases are over twice what clients sent. A part of those counts for
    limits and quotas, so they should be merged before a write is refused for them."""
    rows = view.pack_rows if view else ()
    return appended_bytes(rows) > 2 * sum(row.thin_bytes for row in rows)


def _is_first(proposal: Proposal, view: RepositoryView | None) -> bool:
    """Whether the request brings the repository's first refs. `view` is the present state."""
    if is_temporary(proposal.reservation.path):
        return True
    if proposal.is_begun:
        return proposal.began_empty

    # The request's own view is not enough. `UpdateRefs` reads no refs, and another push may have
    # created or filled the repository since.
    return is_empty(proposal.verified.target.view) and is_empty(view)


def _coming_head(
    proposal: Proposal, view: RepositoryView | None, refused: Mapping[bytes, str]
) -> bytes:
    """Returns the branch that the proposal makes the default; empty if it does not decide that."""
    if view and (view.head in view.refs or any(name.startswith(_BRANCHES) for name in view.refs)):
        return b""

    names = (change.name for change in _not_refused(proposal.changes, refused) if change.new)
    branches = [name for name in names if name.startswith(_BRANCHES)]
    return proposal.head or (first_head(branches) if branches else b"")


def is_empty(view: RepositoryView | None) -> bool:
    """Returns whether a repository has no refs, or does not exist."""
    return view is None or not view.refs


def _is_copy(ctx: RequestContext, proposal: Proposal, view: RepositoryView | None) -> bool:
    """Whether the refs come from elsewhere or from the past, so the caller chose no name."""
    return _is_first(proposal, view) or _keeps_names(ctx, proposal)


def _keeps_names(ctx: RequestContext, proposal: Proposal) -> bool:
    """Whether an import, a separate fork, a restore or a mirror must copy its source's names."""
    is_filled = proposal.final_path or is_temporary(proposal.reservation.path)
    return bool(is_filled or proposal.verified.is_restore or ctx.identity.mirror)


def _as_expected(view: RepositoryView, changes: Sequence[RefChange]) -> RepositoryView:
    seen = copy.copy(view)
    expected = {change.name: change.expected for change in changes if change.expected}
    seen.refs = collections.ChainMap(expected, view.refs)  # type: ignore[arg-type]  # only read
    return seen


def _hex(oid: bytes | None) -> str | None:
    return oid.hex() if oid else None


def _pin(
    proposal: Proposal, terms: ApplicableChecks, view: RepositoryView | None
) -> tuple[list[RefChange], list[RefChange]]:
    """Pins the old values that checks depend on; returns all changes, and those to examine."""
    pinned, examined = [], []
    for change in proposal.changes:
        old = view.refs.get(change.name) if view else None
        if not terms.applies_to(change.name):
            pinned.append(change)
        elif change.any_old or change.expected == old:
            pinned.append(RefChange(change.name, change.new, old))
            examined.append(pinned[-1])
        else:  # stale now, and it must stay so: no ref ever has the zero id
            zero = proposal.verified.target.object_format.zero
            pinned.append(RefChange(change.name, change.new, zero))
    return pinned, examined
