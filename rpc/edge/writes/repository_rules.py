"""Applies rules and callbacks to changes of HEAD, forks, renames and deletions.

These changes are no transactions, so they do not pass the gate. A creator is the admin of the new
repository, so being its admin must not be enough to shed the rules or the callback of a path above.
"""

import dataclasses
from collections.abc import Callable, Iterable, Sequence

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK, RULE
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.path_limits import rule_at
from quorepo.rpc.edge.access.ref_patterns import DEFAULT_BRANCH_LEVEL
from quorepo.rpc.edge.access.ref_rules import (
    RefRule,
    rules_for,
    who_can_edit,
    who_can_push,
    with_default_branch,
)
from quorepo.rpc.edge.access.restrictions import Restrictions, Transfer
from quorepo.rpc.edge.access.rule_fields import (
    Trait,
    keeps_default_branch,
    prohibits_detaching,
    restricts_refs_equally,
)
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.callbacks.previews import Previews
from quorepo.rpc.edge.callbacks.records import Callback, callbacks_on
from quorepo.rpc.edge.callbacks.ref_changes import Callbacks, PendingRefChange, first_refusal
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origin, Step
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.request_context import (
    required_request,
)
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.edge.writes.fork_refs import ForkRefs
from quorepo.rpc.edge.writes.rule_checks import RefsRefused, RuleChecker, RuleChecks
from quorepo.storage.errors import NotFound, PermissionDenied, Unavailable

_HEAD = b"HEAD"
_ROUNDS_MAX = 5


@dataclasses.dataclass(eq=False, repr=False)
class RepositoryRules:
    """Applies protection rules and callbacks to changes of HEAD, forks, renames and deletions.

    Its methods check what the caller of the current request may do.
    """

    callbacks: Callbacks
    directory: Directory
    guard: Guard
    previews: Previews
    reads: Reads
    rule_checker: RuleChecker
    visible_refs: VisibleRefs
    restrictions: Restrictions
    metrics: EdgeMetrics

    def check_head(self, view: RepositoryView, command: log_pb2.SetHead) -> None:
        """Checks a change of a repository's HEAD against the protection rules for HEAD and for the
        branch that HEAD pointed to.

        Pins the old value in `command` where the verdict depends on it.

        Raises: RefsRefused, and what `RequestContext.require` raises.
        """
        ctx, resource = required_request(), Resource(view.path, view.repository_id)
        ctx.require("write", resource)
        rules = rules_for(self.directory, ctx.identity, resource)

        def applies(rule: RefRule) -> bool:
            return rule.matches(_HEAD) or bool(rule.scope and rule.matches(command.expected_branch))

        for rule in rules:
            may_point = not (command.detached_oid and prohibits_detaching(rule))
            may_switch = rule.may_push and rule.may_edit  # another branch has other files
            if may_switch and may_point:
                continue
            _pin_head(view, command)
            if applies(rule):
                self.metrics.rule_refusals.labels("head").inc()
                what = "detaching" if may_switch else "update by this user"
                who = "" if rule.may_push else who_can_push(rule, filter(applies, rules))
                if rule.may_push and not rule.may_edit:
                    who = who_can_edit(rule)
                raise RefsRefused({_HEAD: f"{what} prohibited by {rule.name}{who}"})

        for rule in rules:
            if rule.follows_default and not self._may_lift(ctx.identity, resource, rule):
                self._check_switch(view, command, rule)

    def _may_lift(self, identity: Identity, resource: Resource, rule: RefRule) -> bool:
        """Whether the caller could remove a stored rule. A mirror obeys its source, so it never
        counts as its owner here."""
        owner = Resource(rule.set_from) if rule.set_from.endswith("/") else resource
        return not identity.mirror and self.guard.administers(identity, owner)

    def _check_switch(self, view: RepositoryView, command: log_pb2.SetHead, rule: RefRule) -> None:
        """Raises RefsRefused if a change of HEAD would evade a rule for the default branch."""
        _pin_head(view, command)
        if command.branch and command.branch == command.expected_branch:
            return

        has_old = bool(view.row.detached_head) or view.head in view.refs
        has_new = bool(command.detached_oid) or command.branch in view.refs
        if keeps_default_branch(rule, has_old=has_old, has_new=has_new):
            self.metrics.rule_refusals.labels("head").inc()
            who = f"only an admin of {rule.set_from!r} can switch it, and no mirror"
            raise RefsRefused({_HEAD: f"another default branch prohibited by {rule.name}: {who}"})
        if rule.has(Trait.OF_REFS):  # a push could create either branch meanwhile
            command.judged_counter = view.row.counter

    async def ask_about_head(
        self, origin: Origin, view: RepositoryView, change: log_pb2.SetHead
    ) -> None:
        """Asks the callbacks to approve a change of HEAD, and makes `change` conditional on the old
        value that they saw.

        Raises: RefsRefused, Unavailable.
        """
        resource = Resource(view.path, view.repository_id)
        callbacks = callbacks_on(self.directory, resource.scopes)
        if not callbacks:
            return
        _pin_head(view, change)
        old = _head_value(change.expected_branch, change.expected_detached_oid)
        new = _head_value(change.branch, change.detached_oid)
        refs = {b"HEAD": change.detached_oid or None}
        preview = self.previews.new(view.path, view, view.object_format, refs, head=change.branch)
        pending = PendingRefChange(origin, view.repository_id, preview, [(b"HEAD", old, new)])
        if reason := await self.callbacks.refusal_by(callbacks, pending):
            raise RefsRefused({b"HEAD": reason})
        directory = self.directory
        if (
            directory.resource(view.path) != resource
            or callbacks_on(directory, resource.scopes) != callbacks
        ):
            raise Unavailable(
                f"{view.path!r} or its callbacks changed concurrently; HEAD was not changed",
                next_step="try again",
            )

    def check_deletion(self, path: str) -> None:
        """Raises PermissionDenied if a parent folder's rule protects refs that the deletion would
        remove.
        """
        self._check_vacating(path, f"delete {path!r}")

    def check_expiry(self, path: str) -> None:
        """Raises PermissionDenied if a rule forbids deleting the repository, because an expiry is a
        deletion at a later time.
        """
        self._check_vacating(path, f"give {path!r} an expiry")

    def check_undeletion(self, transfer: Transfer) -> None:
        """Checks that the rules and callbacks let the caller undelete a repository at the path of
        `transfer.target`.

        Its refs cannot be examined, so entering a rule's scope needs the same right as leaving it.

        Raises: PermissionDenied.
        """
        path, new_path = transfer.source.path, transfer.target.path
        crossed = set(Resource(path).scopes) ^ set(Resource(new_path).scopes)
        what = f"restore {path!r} as {new_path!r}"
        self._check_crossing(crossed, what)
        self.restrictions.check_undeletion(required_request().identity, transfer)
        if path != new_path:  # after a deletion, this would be a rename that nobody was asked about
            for callback in self._callbacks_at_rename(Resource(path), new_path):
                self._require_admin(callback.scope, f"the callback on {callback.scope!r}", what)

    async def check_rename(
        self, origin: Origin, view: RepositoryView, new_path: str, *, is_dry_run: bool = False
    ) -> None:
        """Checks a rename against the rules and callbacks of both paths.

        A dry run asks no callback, because its receiver may act on the request.
        Raises PermissionDenied, and what `RequestContext.require` and workers raise.
        """
        source = Resource(view.path, view.repository_id)
        self.check_move(source, new_path)
        callbacks = self._callbacks_at_rename(source, new_path)
        if not is_dry_run:
            await self._ask_about_rename(callbacks, origin, source, new_path)
        await self._check_arrival(origin, view, new_path, is_fork=False, is_dry_run=is_dry_run)
        self.check_move(source, new_path)  # rights and rules may have changed
        if self._callbacks_at_rename(source, new_path) != callbacks:
            raise Unavailable(
                f"the callbacks of {view.path!r} changed concurrently; it was not renamed",
                next_step="try again",
            )

    def check_folder_move(self, folder: str, left: Iterable[str]) -> None:
        """Checks that the protection rules let the caller rename `folder`, and so move it out of
        the former parent folders in `left`.

        Raises: PermissionDenied.
        """
        self._check_vacating(folder, f"rename {folder!r}")
        self._check_crossing(left, f"move {folder!r} out of it")

    async def check_in_folder(
        self, origin: Origin, view: RepositoryView, new_path: str, folder: str, *, is_dry_run: bool
    ) -> bool:
        """Checks the move of one repository against rules and callbacks, when its whole folder is
        renamed to `folder`.

        That folder's rules and callbacks are copies, and so not new to the refs. Returns whether
        the result depends on the refs. Raises as `check_rename`.
        """
        if not is_dry_run:
            source = Resource(view.path, view.repository_id)
            callbacks = _outside(folder, self._callbacks_at_rename(source, new_path))
            await self._ask_about_rename(callbacks, origin, source, new_path)
        counter = await self._check_arrival(
            origin, view, new_path, is_fork=False, copied=folder, is_dry_run=is_dry_run
        )
        return counter is not None

    async def check_fork(
        self, origin: Origin, view: RepositoryView, new_path: str, patterns: Sequence[str]
    ) -> Callable[[log_pb2.ForkRepository], None]:
        """Checks a fork against the rules and callbacks, and returns a check to run just before its
        proposal.

        That check also fills in the chosen refs and pins the revision that was checked. If the path
        is taken, the request may be a retry, which apply must answer. A refusal is then left to the
        last check, which passes only the id at that path: apply makes no fork with an existing id.
        Raises as `check_rename` and `ForkRefs.choose`.
        """
        # The retry of a fork that was made skips the checks, which may outlast its client.
        if made := await self.reads.results.own(origin, Step.FORK):
            taken = await self.reads.find(new_path, consistency="local")
            if taken is not None and taken.repository_id == made[0].repository_id:
                problem = f"{new_path!r} changed during the retry of its fork"
                return _only_id(taken.repository_id, Unavailable(problem, next_step="try again"))

        try:
            only, hidden = None, self.rule_checker.git.hidden_prefixes
            if patterns:
                only, _ = await self.reads.states.in_thread(
                    lambda: ForkRefs.choose(view, patterns, hidden)
                )
            counter = await self._check_arrival(origin, view, new_path, is_fork=True, only=only)
            chosen = only.message() if only else None
            checked = log_pb2.ForkRepository(judged_counter=counter, only=chosen)
            return self._last_check(view, new_path, checked)
        except (RefsRefused, NotFound) as error:
            refusal = error
        taken = await self.reads.find(new_path, consistency="local")
        if taken is None:
            raise refusal
        return _only_id(taken.repository_id, refusal)

    def _last_check(
        self, view: RepositoryView, new_path: str, checked: log_pb2.ForkRepository
    ) -> Callable[[log_pb2.ForkRepository], None]:
        """Returns the check that a fork's rules and callbacks are still those of now. A large fork
        may wait a long time for its turn."""
        identity, source = required_request().identity, Resource(view.path, view.repository_id)
        head = checked.only.head if checked.HasField("only") else view.row.head

        def terms() -> object:
            rules = self._new_rules(identity, view, new_path, head)
            return rules, self._callbacks_at_arrival(source, new_path, True)

        checked_terms = terms()

        def check(command: log_pb2.ForkRepository) -> None:
            if terms() != checked_terms:
                problem = f"the rules of {new_path!r} changed after the fork was checked"
                raise Unavailable(problem, next_step="try again")
            command.MergeFrom(checked)

        return check

    def _new_rules(
        self, identity: Identity, view: RepositoryView, new_path: str, head: bytes
    ) -> list[RefRule]:
        """Returns the rules of a path that did not apply to the refs of `view`, which arrive there
        with the default branch `head`."""
        scopes = Resource(view.path, view.repository_id).scopes
        rules = rules_for(self.directory, identity, Resource(new_path))
        return [
            rule
            for rule in with_default_branch(rules, head)
            if rule.is_minted
            or (rule.scope and rule.scope not in scopes)
            or (rule.follows_default and head != view.row.head)
        ]

    def _has_equal(self, identity: Identity, source: Resource, rule: RefRule) -> bool:
        """Whether a folder of the source has an equal rule, and the caller administers both.

        A rule need not have been there when the refs were pushed. So the repository's own rule
        never counts, and neither does a tenant's copy of a limit that was set from above.
        """

        def administers(scope: str) -> bool:
            return self.guard.administers(identity, Resource(scope))

        if not (rule.scope.endswith("/") and administers(rule.scope)):
            return False

        scopes = (rule.scope, *Resource(source.path).scopes)
        rows = self.directory.rows(access.policies_on, RULE, scopes)
        stored = {row.scope: rule_at(source, row) for row in rows if row.name == rule.pattern}
        wanted = stored.pop(rule.scope, None)
        return wanted is not None and any(
            restricts_refs_equally(held, wanted)
            and administers(scope)
            and (administers(rule.set_from) or held.set_from in Resource(rule.set_from).scopes)
            for scope, held in stored.items()
        )

    async def _check_arrival(
        self,
        origin: Origin,
        view: RepositoryView,
        new_path: str,
        *,
        is_fork: bool,
        only: ForkRefs | None = None,
        copied: str = "",
        is_dry_run: bool = False,
    ) -> int | None:
        """Checks all refs as if they were pushed, against the rules that are new to them and with
        callbacks. Returns the checked revision counter; None if there is nothing to check.

        The rules and callbacks in the folder `copied` do not count.
        """
        ctx, source = required_request(), Resource(view.path, view.repository_id)

        def terms() -> tuple[list[RefRule], list[Callback]]:
            head = only.head if only else view.row.head
            rules = self._new_rules(ctx.identity, view, new_path, head)
            if not is_fork:
                rules = [rule for rule in rules if not self._has_equal(ctx.identity, source, rule)]
            callbacks = [] if is_dry_run else self._callbacks_at_arrival(source, new_path, is_fork)
            return _outside(copied, rules), _outside(copied, callbacks)

        rules, callbacks = terms()
        for _round in range(_ROUNDS_MAX):
            if not (rules or callbacks):
                return None
            shown = self.visible_refs.shown_to(ctx.identity, view)
            await self._examine(rules, shown, is_fork, only)
            await self._ask_about_arrival(callbacks, origin, view, new_path, only)
            examined = rules, callbacks, view.row.counter
            view = await self.reads.open(source.path)
            if view.repository_id != source.repository_id:
                break
            ctx.require("read" if is_fork else "admin", source)
            ctx.require("create", Resource(new_path))
            rules, callbacks = terms()
            if (rules, callbacks, view.row.counter) == examined:
                return view.row.counter
        raise Unavailable(
            f"{source.path!r} changes faster than the rules of {new_path!r} are checked",
            next_step="try again when it is quieter, or make it read-only first",
        )

    async def _examine(
        self, rules: list[RefRule], view: RepositoryView, is_fork: bool, only: ForkRefs | None
    ) -> None:
        size = 0 if is_fork else await self.rule_checker.own_bytes(view, rules)
        checks_commits = any(rule.has(Trait.CHECKS_COMMITS) for rule in rules)

        def begin() -> RuleChecks:
            refs, head = (only.among(view.refs), only.head) if only else (view.refs, view.head)
            changes = [RefChange(*ref, None) for ref in refs.items()]
            if view.row.detached_head and not only and checks_commits:
                changes.append(RefChange(_HEAD, view.row.detached_head, None))
            checks = self.rule_checker.begin(rules, changes)
            checks.without_objects(repository_bytes=size)
            checks.by_names(changes, {}, head, is_new=True)
            return checks

        checks = await self.reads.states.in_thread(begin)
        if checks.refused or await checks.with_objects(view, view.object_format, is_new=True):
            raise RefsRefused(checks.refused)

    def check_move(self, source: Resource, new_path: str) -> Transfer:
        """Checks a rename against rights and rules, without I/O, and returns its gains."""
        required_request().require("admin", source)
        required_request().require("create", Resource(new_path))
        if not is_temporary(source.path):  # nobody relies on the refs at such a path
            self._check_vacating(source.path, f"rename {source.path!r}")
        left = set(Resource(source.path).scopes) - set(Resource(new_path).scopes)
        self._check_crossing(left, f"move {source.path!r} out of it")
        return self.restrictions.of_move(required_request().identity, source, new_path)

    def _check_vacating(self, path: str, what: str) -> None:
        """Requires an admin of each folder rule that protects refs at a path about to be freed.

        A free path can get another repository, whose protected refs have another history.
        """
        for rule in rules_for(self.directory, required_request().identity, Resource(path)):
            if rule.scope and rule.protects:
                self._require_admin(rule.scope, rule.name, what)

    def _check_crossing(self, scopes: Iterable[str], what: str) -> None:
        ordered = tuple(sorted(scopes))
        for kind in (RULE, CALLBACK):
            for row in self.directory.rows(access.policies_on, kind, ordered):
                name = f"rule {row.name!r}" if kind == RULE else "the callback"
                self._require_admin(row.scope, f"{name} on {row.scope!r}", what)

    def _require_admin(self, scope: str, name: str, what: str) -> None:
        if not self.guard.administers(required_request().identity, Resource(scope)):
            self.metrics.rule_refusals.labels("repository").inc()
            raise PermissionDenied(
                f"because of {name}, only an admin of {scope!r} may {what}",
                unchanged=True,
                next_step=f"ask an admin of {scope!r}",
            )

    def _callbacks_at_arrival(
        self, source: Resource, new_path: str, is_fork: bool
    ) -> list[Callback]:
        """Returns the callbacks of `new_path`: all for a fork, only the new ones for a rename."""
        found = callbacks_on(self.directory, Resource(new_path).scopes)
        return [callback for callback in found if is_fork or callback.scope not in source.scopes]

    async def _ask_about_arrival(
        self,
        callbacks: list[Callback],
        origin: Origin,
        view: RepositoryView,
        path: str,
        only: ForkRefs | None,
    ) -> None:
        """Asks as if a push of the arriving refs created `path`. Raises RefsRefused,
        Unavailable."""
        if not callbacks:
            return

        def arriving() -> tuple[list[tuple[bytes, None, str]], dict[bytes, bytes | None]]:
            taken = only.among(view.refs) if only else view.refs
            left = dict.fromkeys(name for name in view.refs if name not in taken)
            return [(name, None, oid.hex()) for name, oid in taken.items()], left

        refs, left = await self.reads.states.in_thread(arriving)
        if view.row.detached_head and not only:
            refs.append((b"HEAD", None, view.row.detached_head.hex()))
        head = only.head if only else b""
        preview = self.previews.new(path, view, view.object_format, left, head=head)
        pending = PendingRefChange(origin, None, preview, refs, source=view.path)
        if reason := await self.callbacks.refusal_by(callbacks, pending):
            raise RefsRefused({b"refs/*": reason})

    def _callbacks_at_rename(self, source: Resource, new_path: str) -> list[Callback]:
        """The callbacks over either path that want to be asked about all renames."""
        scopes = tuple(dict.fromkeys((*source.scopes, *Resource(new_path).scopes)))
        return [callback for callback in callbacks_on(self.directory, scopes) if callback.renames]

    async def _ask_about_rename(
        self, callbacks: list[Callback], origin: Origin, source: Resource, new_path: str
    ) -> None:
        """Asks the callbacks to allow a rename. Raises PermissionDenied, Unavailable."""
        payload = {"repository_id": source.repository_id, "source": source.path}
        verdicts = (
            self.callbacks.verdict_of(each, "rename", origin, new_path, payload)
            for each in callbacks
        )
        if reason := await first_refusal(verdicts):
            raise PermissionDenied(f"the rename of {source.path!r} was {reason}", unchanged=True)


def _outside[T: (RefRule, Callback)](folder: str, found: list[T]) -> list[T]:
    """Returns the rules or callbacks that are not in a folder; all for the empty one."""
    return [one for one in found if not (folder and one.scope.startswith(folder))]


def _only_id(repository_id: str, refusal: Exception) -> Callable[[log_pb2.ForkRepository], None]:
    """Returns a check of a fork's command that passes only the id of an existing repository."""

    def check(command: log_pb2.ForkRepository) -> None:
        if command.repository_id != repository_id:
            raise refusal

    return check


def _pin_head(view: RepositoryView, command: log_pb2.SetHead) -> None:
    """Makes an unconditional change of HEAD depend on the value that `view` has."""
    if command.any_old:
        command.any_old = False
        command.expected_branch = view.head
        command.expected_detached_oid = view.row.detached_head or b""


def head_command(origin: Origin, change: log_pb2.SetHead) -> log_pb2.Command:
    """Builds the Raft command for a change of HEAD that has passed its checks."""
    command = origin.command()
    command.set_head.CopyFrom(change)
    command.set_head.keeps_former = True
    if change.HasField("judged_counter"):
        command.level = DEFAULT_BRANCH_LEVEL
    return command


def _head_value(branch: bytes, detached: bytes) -> str:
    """Formats HEAD as git's file does: an object id, or `ref: BRANCH`."""
    return detached.hex() or f"ref: {branch.decode('utf-8', 'backslashreplace')}"
