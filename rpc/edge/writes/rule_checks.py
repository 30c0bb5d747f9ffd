"""Checks ref changes against the rules of a path, and explains each refusal.

A verdict holds only for the old value of the ref that it was reached for. The gate makes apply
compare that value (rpc/edge/writes/transaction_gate.py).
"""

import dataclasses
import itertools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import NamedTuple

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups.usage import counted_bytes
from quorepo.cluster.state.machine.lookups.lfs import lfs_totals
from quorepo.cluster.state.machine.schema.special_values import INHERITED_COUNTER
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.git_settings import GitSection, is_hidden
from quorepo.rpc.edge.access.commit_keys import CommitKeys
from quorepo.rpc.edge.access.ref_rules import (
    RefRule,
    for_unreviewed,
    pusher_names,
    who_can_edit,
    who_can_push,
)
from quorepo.rpc.edge.access.rule_fields import DELETION, NON_FAST_FORWARD, prohibited_loss
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.writes.ambiguous_names import ambiguous
from quorepo.rpc.edge.writes.case_twins import CaseCollisions, SearchTooLarge
from quorepo.rpc.edge.writes.new_history import Find, find_faults
from quorepo.rpc.edge.writes.rule_history import restored_signed_refs
from quorepo.rpc.edge.writes.space_requests import SPACE_ADVICE, Cause, SpaceRequest
from quorepo.storage.disk.layout import new_repository_id
from quorepo.storage.errors import PermissionDenied
from quorepo.storage.history.rules.rule_jobs import (
    FindForced,
    FindLargeFiles,
    NewPack,
    SharesHistory,
)
from quorepo.storage.history.rules.signed_commits import FindUnsigned, ListSigners
from quorepo.storage.limits import StorageLimits
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.operations.file_patterns import has_short_name
from quorepo.storage.operations.protected_files import FileChange, FindProtectedChanges, RefMove
from quorepo.storage.packs.pack_set import describe
from quorepo.storage.workers.jobs import Job
from quorepo.storage.workers.worker_pool import WorkerPool


class _Fault(NamedTuple):
    """The parts of a refusal before and after the rule's name."""

    what: str
    advice: str = ""


# Takes a rule, its changes, and the arguments of `new_history.Find`.
_Find = Callable[[RefRule, Sequence[RefChange], list[bytes], int], Awaitable[list[_Fault | None]]]

_REPLACEMENTS = b"refs/replace/"
_CALLERS_MAX = 10_000  # in one change; pushers can invent them, and the event loop looks them up


class RefsRefused(PermissionDenied):
    """Raised when refs of an atomic change are refused. `reasons` maps their names to reasons."""

    def __init__(self, reasons: Mapping[bytes, str]) -> None:
        name, reason = next(iter(reasons.items()))
        more = f", and {len(reasons) - 1} more" if len(reasons) > 1 else ""
        super().__init__(f"ref {_shown(name)}: {reason}{more}", unchanged=True)
        self.reasons = reasons


def needs_name_check(change: RefChange) -> bool:
    """Returns whether a ref change could shadow a protected ref, because it may create a ref with a
    similar name, or is in refs/replace/.

    There a rule can refuse a ref that it does not match.
    """
    return may_create(change) or change.name.startswith(_REPLACEMENTS)


@dataclasses.dataclass(eq=False, repr=False)
class RuleChecker:
    """Starts the checks of ref changes against protection rules, and detects forced updates."""

    commit_keys: CommitKeys
    states: States
    workers: WorkerPool
    metrics: EdgeMetrics
    git: GitSection
    limits: StorageLimits
    # By repository id, the oldest request first. Maintenance takes them out.
    full: dict[str, SpaceRequest] = dataclasses.field(default_factory=dict)

    def begin(self, rules: Sequence[RefRule], changes: Sequence[RefChange]) -> RuleChecks:
        """Creates the object that checks these changes against the rules. It checks nothing yet."""
        return RuleChecks(self, rules, changes)

    async def forced(
        self,
        view: RepositoryView | None,
        changes: Sequence[RefChange],
        packs: Sequence[log_pb2.PackAddition],
    ) -> set[bytes]:
        """Returns the names of the refs whose update is forced: a moved tag, or no fast-forward."""
        moved = [change for change in changes if _moves(change)]
        forced = {change.name for change in moved if change.name.startswith(b"refs/tags/")}
        walked = [change for change in moved if change.name not in forced]
        if view is None or not walked:
            return forced
        new = [
            NewPack(p.digest, p.pack, p.index) for p in packs if p.digest not in view.pack_digests
        ]
        job = FindForced(new, [(change.expected or b"", change.new or b"") for change in walked])
        found = await self.workers.run(job, view.describe(), self.limits.worker_timeout_s)
        return forced | {change.name for change in itertools.compress(walked, found)}

    async def shares_history(
        self,
        view: RepositoryView,
        tips: Sequence[bytes],
        accepted: Sequence[bytes],
        packs: Sequence[log_pb2.PackAddition],
    ) -> bool:
        """Returns whether the commits `tips` have a common ancestor with the already accepted
        commits `accepted`.
        """
        new = [
            NewPack(p.digest, p.pack, p.index) for p in packs if p.digest not in view.pack_digests
        ]
        job = SharesHistory(new, tips, accepted)
        return await self.workers.run(job, view.describe(), self.limits.worker_timeout_s)

    async def own_bytes(
        self,
        view: RepositoryView | None,
        rules: Sequence[RefRule],
        new: Sequence[log_pb2.PackAddition] = (),
    ) -> int:
        """Returns the size of a repository's LFS files and packs, with the `new` ones; 0 if no rule
        limits it. A fork got the packs of revision 0 from its source."""
        if not any(rule.max_repository_bytes for rule in rules):
            return 0
        if view is None:
            return counted_bytes(*new)
        lfs = await self.states.in_group(view.group, lambda c: lfs_totals(c, view.repository_id))
        own_packs = (pack for pack in view.pack_rows if pack.added_counter != INHERITED_COUNTER)
        packs = counted_bytes(*new, *own_packs)
        return packs + max(0, lfs.bytes - lfs.forked_bytes)

    def request_pack_merge(
        self, view: RepositoryView | None, cause: Cause, folder: str = ""
    ) -> None:
        """Asks maintenance to merge a repository's packs, to free space under a limit or quota."""
        if view is None or (cause == "bases" and view.repository_id in self.full):
            return  # a waiting refusal asks for more
        self.full[view.repository_id] = SpaceRequest.of(view.pack_rows, cause, folder)


class RuleChecks:
    """Checks one set of ref changes against the protection rules.

    `refused` maps the name of each refused ref to the first reason found. The checks take a
    change's `expected` field as the ref's old value.
    """

    def __init__(
        self, checker: RuleChecker, rules: Sequence[RefRule], changes: Sequence[RefChange]
    ) -> None:
        self._checker = checker
        self._rules = rules
        self._matched = [(rule, [c for c in changes if rule.matches(c.name)]) for rule in rules]
        self.refused: dict[bytes, str] = {}
        self.is_full = False  # the size of the repository was a reason

    @cached_property
    def protecting(self) -> list[RefRule]:
        """The rules that protect refs, and do not only limit sizes.

        They also restrict the names of other refs.
        """
        return [rule for rule in self._rules if rule.protects]

    def without_objects(self, push_bytes: int = 0, repository_bytes: int = 0) -> dict[bytes, str]:
        """Runs the checks that read no objects, and returns the refusals by ref name.

        A size of 0 means that it is unknown, or that nothing is added.
        """
        for rule, changes in self._matched:
            for change in changes:
                if change.name in self.refused:
                    continue
                if not rule.may_push:
                    who = who_can_push(rule, (r for r in self._rules if r.matches(change.name)))
                    self._refuse(change, rule, "pushers", "update by this user", who)
                elif loss := prohibited_loss(rule, change.name, change.expected, change.new):
                    self._refuse(change, rule, "delete" if loss == DELETION else "force", loss)
                elif change.new is None:
                    continue  # a deletion adds no bytes
                elif 0 < rule.max_push_bytes < push_bytes:
                    what = _over("push", push_bytes, rule.max_push_bytes)
                    self._refuse(change, rule, "push_bytes", what)
                elif 0 < rule.max_repository_bytes < repository_bytes:
                    what = _over("repository", repository_bytes, rule.max_repository_bytes)
                    self._refuse(change, rule, "repository_bytes", what, SPACE_ADVICE)
                    self.is_full = True
        return self.refused

    def by_names(
        self,
        changes: Sequence[RefChange],
        refs: Mapping[bytes, bytes],
        head: bytes,
        *,
        is_new: bool,
        coming_head: bytes = b"",
    ) -> None:
        """Refuses new refs whose short name would be ambiguous with a protected ref's, and changes
        in refs/replace/ that could alter protected history.

        `is_new`: the request brings the repository's first history, so it rewrites none.
        `coming_head`: the branch that the changes make the default, if they decide that.
        """
        rules = self.protecting
        if not rules:
            return
        replacements = [change for change in changes if change.name.startswith(_REPLACEMENTS)]
        if replacements and (rule := _against_replacements(rules, is_new)):
            who = ""
            if not (rule.may_push or rule.require_signatures):  # the latter stops pushers too
                who = who_can_push(rule, (r for r in rules if r.is_for_history))
            for change in replacements:
                self._refuse(change, rule, "replace", "replacing objects", who)
        created = self._created(changes, refs)

        def exists(name: bytes) -> bool:
            return name in refs and self._is_visible(name)

        for name, rival, rule in ambiguous(created, exists, head, rules, coming_head):
            what = f"a name that is ambiguous with {_shown(rival)}"
            self._refuse(created[name], rule, "ambiguous", what)

    def by_case(
        self,
        changes: Sequence[RefChange],
        refs: Mapping[bytes, bytes],
        head: bytes,
        first_ref: Callable[[bytes], bytes | None],
    ) -> None:
        """Refuses new refs whose names would collide with a protected ref on a case-insensitive
        file system, as on macOS or Windows.

        `first_ref` returns the name of the repository's first ref with a prefix.
        """
        rules = self.protecting
        created = self._created(changes, refs)
        named = (name for rule in rules for name in rule.literal_names)
        twins = CaseCollisions(first_ref, [*created, *named], head, rules)

        for name, change in created.items():
            try:
                found = twins.protected_collision(name, self._is_visible)
            except SearchTooLarge:
                rule = next(rule for rule in rules if not rule.matches(name))
                what = "a name that is too costly to compare in all letter cases"
                self._refuse(change, rule, "ambiguous", what, "; try alone, or another name")
                continue
            if found:
                what = f"a name that macOS or Windows confuses with {_shown(found[0])}"
                self._refuse(change, found[1], "ambiguous", what)

    def _created(
        self, changes: Sequence[RefChange], refs: Mapping[bytes, bytes]
    ) -> dict[bytes, RefChange]:
        """Returns the changes that create a ref and are not refused yet, by name."""
        return {
            change.name: change
            for change in changes
            if may_create(change) and change.name not in refs and change.name not in self.refused
        }

    def _is_visible(self, name: bytes) -> bool:
        """Returns whether a refusal may name a ref. It must not betray a hidden one."""
        return not is_hidden(name, self._checker.git.hidden_prefixes)

    async def with_objects(
        self,
        view: RepositoryView | None,
        object_format: ObjectFormat,
        packs: Sequence[log_pb2.PackAddition] = (),
        *,
        is_new: bool = False,
        is_restore: bool = False,
        largest_file_bytes: int | None = None,
        taken: Sequence[bytes] = (),
    ) -> dict[bytes, str]:
        """Runs the rule checks that read objects (ancestry, files and signatures), and returns the
        refusals by ref name. `is_new`: no ref of `view` is accepted yet.

        `is_restore`: a value that a ref held under a signature rule needs no signatures.
        `largest_file_bytes`: if known, it avoids the search for files over a limit that it meets.
        `taken`: the commits from which the server has made the new values. If they bring a change
        of a protected file that none of a rule's refs has, the caller counts as no editor.

        Raises: Unavailable, LimitExceeded, as workers do.
        """
        self._packs = [NewPack(pack.digest, pack.pack, pack.index) for pack in packs]
        layout = self._checker.states.layout(GROUP_STORAGE)
        self._objects = (
            view.describe() if view else describe(layout, new_repository_id(), (), object_format)
        )
        await self._check_ancestry()
        before = None if is_new else view
        for rule, changes in self._matched:
            all_fit = largest_file_bytes is not None and largest_file_bytes <= rule.max_file_bytes
            if rule.max_file_bytes and not all_fit:
                await self._check_history(
                    rule, [rule], changes, before, "file_bytes", self._large_files
                )
            if not rule.may_edit:
                await self._check_files(rule, changes, before)
            elif rule.protected_files and await self._bring_changes(taken, rule, changes, before):
                await self._check_files(for_unreviewed(rule), changes, before)
            if rule.require_signatures and changes:
                trusted = [other for other in self._rules if other.satisfies(rule)]
                held: set[bytes] = set()
                if is_restore and view:
                    for other in trusted:
                        held |= await restored_signed_refs(
                            self._checker.states, view, other, rule, changes
                        )
                left = [change for change in changes if change.name not in held]
                await self._check_history(rule, trusted, left, before, "signature", self._unsigned)
        return self.refused

    async def _check_ancestry(self) -> None:
        moved = {
            change: rule
            for rule, changes in reversed(self._matched)
            for change in changes
            if rule.no_force and _moves(change) and change.name not in self.refused
        }
        if moved:
            updates = [(change.expected or b"", change.new or b"") for change in moved]
            forced = await self._run(FindForced(self._packs, updates))
            for (change, rule), is_forced in zip(moved.items(), forced, strict=True):
                if is_forced:
                    self._refuse(change, rule, "force", NON_FAST_FORWARD)

    async def _check_files(
        self, rule: RefRule, changes: Sequence[RefChange], view: RepositoryView | None
    ) -> None:
        """Refuses the changes that would change a protected file."""
        default_branch = view.head if view else b""
        advice = who_can_edit(rule)
        for change in changes:
            # It could be created again at an older commit.
            if change.name == default_branch and change.expected and change.new is None:
                self._refuse(change, rule, "files", DELETION, advice)

        # Anybody could choose the files of a default branch that the rule does not cover.
        is_covered = rule.matches(default_branch)
        default_tip = view.refs.get(default_branch, b"") if view and is_covered else b""
        find = partial(self._changed_files, default_branch, default_tip)
        await self._check_history(rule, [rule], changes, view, "files", find)

    async def _bring_changes(
        self,
        taken: Sequence[bytes],
        rule: RefRule,
        changes: Sequence[RefChange],
        view: RepositoryView | None,
    ) -> bool:
        """Returns whether `taken` reach a commit that changes a protected file, and that none of
        the rule's refs has. Anybody may have written such a commit."""
        changes = [change for change in changes if self._needs_walk(change)]
        olds = {change.expected for change in changes}
        moves = [RefMove(b"", oid, is_default_branch=False) for oid in taken if oid not in olds]
        if not (changes and moves):
            return False

        async def find(accepted: list[bytes], commits_max: int) -> list[FileChange | None]:
            patterns = rule.protected_files
            job = FindProtectedChanges(self._packs, moves, accepted, patterns, commits_max)
            return await self._run(job)

        found = await self._find_beyond([rule], changes, view, find)
        return any(found)

    def _may_be_rebased(self, name: bytes) -> bool:
        """Returns whether a ref may drop a change in favour of the default branch's version.

        That grants nothing new where the caller could delete the ref and create it again. A tag is
        never rebased.
        """
        is_kept = any((r.no_delete or r.no_force) and r.matches(name) for r in self._rules)
        return not (is_kept or name.startswith(b"refs/tags/"))

    async def _check_history(
        self,
        rule: RefRule,
        trusted: Sequence[RefRule],
        changes: Sequence[RefChange],
        view: RepositoryView | None,
        check: str,
        find: _Find,
    ) -> None:
        """Refuses the changes in whose new commits `find` reports a fault.

        History that any ref under a `trusted` rule has is accepted.
        """
        changes = [change for change in changes if self._needs_walk(change)]
        if not changes:
            return

        faults = await self._find_beyond(trusted, changes, view, partial(find, rule, changes))
        for change, fault in zip(changes, faults, strict=True):
            if fault:
                self._refuse(change, rule, check, fault.what, fault.advice)

    async def _find_beyond[T](
        self,
        trusted: Sequence[RefRule],
        changes: Sequence[RefChange],
        view: RepositoryView | None,
        find: Find[T],
    ) -> list[T]:
        """Returns the faults that `find` reports beyond the refs under the `trusted` rules."""
        refs, head = (view.refs, view.head) if view else ({}, b"")

        # New commits usually build on their ref's old value or on the default branch. Those are
        # tried first, because there may be very many trusted refs.
        near = {change.expected for change in changes if change.expected}
        if head in refs and any(one.matches(head) for one in trusted):
            near.add(refs[head])

        async def all_accepted() -> set[bytes]:
            return await self._checker.states.in_thread(lambda: _tips_under(trusted, refs))

        return await find_faults(find, near, all_accepted, len(refs))

    def _needs_walk(self, change: RefChange) -> bool:
        """Returns whether a change may add commits to its ref, and is not refused yet."""
        has_new_value = bool(change.new) and change.new != change.expected
        return has_new_value and change.name not in self.refused

    async def _large_files(
        self, rule: RefRule, changes: Sequence[RefChange], accepted: list[bytes], commits_max: int
    ) -> list[_Fault | None]:
        tips = [change.new or b"" for change in changes]
        limit = rule.max_file_bytes
        files = await self._run(FindLargeFiles(self._packs, tips, accepted, limit, commits_max))
        return [
            _Fault(_over(f"file {_shown(f.path)}", f.size, limit)) if f else None for f in files
        ]

    async def _changed_files(
        self,
        default_branch: bytes,
        default_tip: bytes,
        rule: RefRule,
        changes: Sequence[RefChange],
        accepted: list[bytes],
        commits_max: int,
    ) -> list[_Fault | None]:
        moves = [
            RefMove(
                change.expected or b"",
                change.new or b"",
                is_default_branch=change.name == default_branch,
                may_follow=default_tip if self._may_be_rebased(change.name) else b"",
            )
            for change in changes
        ]
        job = FindProtectedChanges(self._packs, moves, accepted, rule.protected_files, commits_max)
        files = await self._run(job)

        def advice(file: FileChange, move: RefMove) -> str:
            who = who_can_edit(rule)
            return who if rule.needs_acceptance else f"{who}; {_way_out(file, move)}"

        return [
            _Fault(_file_fault(file), advice(file, move)) if file else None
            for move, file in zip(moves, files, strict=True)
        ]

    async def _unsigned(
        self, rule: RefRule, changes: Sequence[RefChange], accepted: list[bytes], commits_max: int
    ) -> list[_Fault | None]:
        tips = [change.new or b"" for change in changes]
        keys = self._checker.commit_keys
        job = ListSigners(self._packs, tips, accepted, commits_max=commits_max)
        key_ids, callers = await self._run(job)
        named = {
            caller
            for caller in sorted(callers)[:_CALLERS_MAX]
            if rule.pushers.intersection(pusher_names(keys.directory, caller))
        }
        keyring = await keys.keyring(key_ids)
        faults = await self._run(FindUnsigned(self._packs, tips, accepted, keyring, named))
        return [_Fault(what) if what else None for what in faults]

    async def _run[T](self, job: Job[T]) -> T:
        timeout_s = self._checker.limits.worker_timeout_s
        return await self._checker.workers.run(job, self._objects, timeout_s)

    def _refuse(
        self, change: RefChange, rule: RefRule, check: str, what: str, advice: str = ""
    ) -> None:
        if change.name not in self.refused:
            self.refused[change.name] = f"{what} prohibited by {rule.name}{advice}"
            self._checker.metrics.rule_refusals.labels(check).inc()


def _against_replacements(rules: Sequence[RefRule], is_new: bool) -> RefRule | None:
    """Returns the first rule that forbids this caller to set `refs/replace/*`, or None.

    The replaced object does not matter, because a protected branch may gain any object later.
    `no_force` exempts only the pushers of its own path: a creator can set rules below that path.
    """
    spared = {
        rule.scope
        for rule in rules
        if rule.pushers and (rule.is_for_history or rule.matches(_REPLACEMENTS))
    }
    for rule in rules:
        rewrites = rule.no_force and not is_new and rule.scope not in spared
        # A replaced tree or blob changes what a signed commit shows.
        is_barred = not (rule.may_push and rule.may_edit)
        if rule.is_for_history and (rewrites or rule.require_signatures or is_barred):
            return rule
    return None


def _tips_under(rules: Sequence[RefRule], refs: Mapping[bytes, bytes]) -> set[bytes]:
    """Returns the values of the refs that any of the rules matches."""
    return {oid for rule in rules for name, oid in refs.items() if rule.matches(name)}


def may_create(change: RefChange) -> bool:
    """Returns whether a change creates its ref if that does not exist."""
    return change.new is not None and (change.any_old or change.expected is None)


def _moves(change: RefChange) -> bool:
    return bool(change.expected and change.new and change.expected != change.new)


def _file_fault(change: FileChange) -> str:
    how = f"in commit {change.commit.hex()[:12]}" if change.commit else "by moving the ref"
    alias = " (a short name, which may be any file on Windows)" * has_short_name(change.path)
    return f"change of {_shown(change.path)}{alias} {how}"


def _way_out(change: FileChange, move: RefMove) -> str:
    """Returns advice on a refused change. It never says to delete a ref, which may be final."""
    if change.commit:
        return "leave the change out of your history, or ask an editor to bring it"
    if change.is_outside_history:
        return "point the ref at a commit, or ask an editor to push it"
    if move.is_default_branch:
        return "put only your own commits on its tip, or ask an editor to move it"
    if move.may_follow:
        return (
            "this would drop an editor's change: rebase your own commits onto the newest default "
            "branch, or push under a new name"
        )
    return "this would drop an editor's change: push under a new name instead"


def _over(what: str, size: int, limit: int) -> str:
    return f"{what} of {size} bytes (over {limit})"


def _shown(name: bytes) -> str:
    return repr(name[:200].decode("utf-8", "backslashreplace"))
