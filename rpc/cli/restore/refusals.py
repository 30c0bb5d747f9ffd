"""Predicts whether the cluster would refuse a restore, before anything is downloaded.

It changes nothing.

The node decides. So a plan is refused here only if the node's refusal is certain. A restriction
that depends on the objects, or on something that the caller may not see, is noted as not checked.
The predicates on rules are the node's own, from `rule_fields.py`.
"""

import collections
import dataclasses
from collections.abc import Iterator
from functools import cached_property

from quorepo import Client, errors
from quorepo.cluster.backup.restore.archived_access import folders_above
from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.cli.common.output import text
from quorepo.rpc.cli.restore.live_access import LiveAccess
from quorepo.rpc.cli.restore.repository_plan import Plan
from quorepo.rpc.edge.access.ref_patterns import (
    BRANCHES_AND_TAGS,
    DEFAULT_BRANCH,
    compile_patterns,
    refs_of_rule,
)
from quorepo.rpc.edge.access.rule_fields import (
    NON_FAST_FORWARD,
    Trait,
    admits_pusher,
    fields_with,
    has_trait,
    keeps_default_branch,
    prohibited_loss,
    prohibits_detaching,
    rule_name,
)
from quorepo.rpc.edge.request.rights import ALLOWED, ANYONE, Role
from quorepo.storage.errors import RENAMED_TO
from quorepo.storage.limits import StorageLimits
from quorepo.storage.names import normalize_path
from quorepo.types import Caller, RefChange, Rule

ELSEWHERE = "give --as a path where this does not apply, or have an admin lift it and repeat"
OVERRIDE = "as an admin of '/', repeat the command with --override-rules"
_HEAD = b"HEAD"
_UNSEEN = (errors.PermissionDenied, errors.NotFound)


@dataclasses.dataclass
class Refusals:
    """Predicts whether the running cluster's grants, rules or quotas would refuse a restore."""

    client: Client
    live: LiveAccess
    override_rules: bool
    # The caller's name and groups. Empty while unknown, as a signed token's always are.
    _user: tuple[str, ...] = ()
    _rules: dict[str, list[Rule] | None] = dataclasses.field(default_factory=dict)
    # By folder, how many repositories the accepted plans add.
    _added: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)

    def check(self, plan: Plan) -> None:
        """Raises if the cluster would refuse one repository's restore, and adds to `plan` a caution
        for each refusal that cannot be predicted.

        Raises Failure for a refusal, InvalidArgument for a path that is too long, and ApiError.
        """
        if plan.action == "none":
            return

        if self.override_rules and not self._is_admin_of_all:
            raise Failure(
                "only an admin of '/' may override rules",
                next_step="repeat the command as such an admin, or without --override-rules",
            )
        self._check_role(plan)
        if plan.live:
            self._check_mirror(plan)
            _caution_of_many_refs(plan)
        else:
            normalize_path(plan.unfinished_path)
            self._check_former_path(plan)

        rules = self._rules_over(plan)
        if plan.live and self.override_rules:
            plan.overrides_rules = any(has_trait(rule, Trait.PROTECTS) for rule in rules)
        for rule in rules:
            self._check_head(plan, rule)
            self._check_refs(plan, rule)
        self._check_quotas(plan, rules)

    @cached_property
    def _caller(self) -> Caller:
        return self.client.access.caller()

    @property
    def _is_admin_of_all(self) -> bool:
        """Whether the caller is an admin of `/`. Only those may list the grants on `/`."""
        return self.live.roles_on("/") is not None

    def _role_on(self, path: str) -> Role | None:
        """Returns the caller's role; None if it has none, or its token is a signed one."""
        try:
            return self.client.access.check(self._caller.actor, path).role
        except errors.PermissionDenied, errors.NotFound, errors.InvalidArgument:
            return None

    def _check_role(self, plan: Plan) -> None:
        """Checks the caller's right to write, and learns the names that a rule may give it."""
        role = self._role_on(plan.path)
        if not self._user and (role or self._role_on(plan.former.path)):
            self._user = (self._caller.actor, *self._caller.groups, ANYONE)

        if self._user and "write" not in ALLOWED[role or "none"]:
            raise Failure(
                f"a restore to {plan.path!r} needs the role 'write' there",
                next_step="repeat the command as an admin",
            )
        if not (self._user or self._is_admin_of_all):
            plan.cautions.append(f"not checked: whether this token may write to {plan.path!r}")

    def _check_former_path(self, plan: Plan) -> None:
        """Checks the right to a renamed repository's path, if the caller may read that one."""
        try:
            self.client.repositories.get(plan.path)
            return
        except _UNSEEN as error:
            if not (renamed := error.metadata.get(RENAMED_TO)):
                return

        what = f"{plan.path!r} is a former path of {renamed!r}"
        folder = folders_above(plan.path)[0]
        if self._user and all(self.live.roles_on(at) is None for at in (renamed, folder)):
            raise Failure(
                f"{what}, and clones may still use it",
                next_step=f"give --as another path, or ask an admin of {folder!r}",
            )
        plan.cautions.append(f"{what}; clones that still use it will get the copy")

    def _check_mirror(self, plan: Plan) -> None:
        try:
            mirrors = [m for m in self.client.mirrors.list(plan.path) if m.direction == "pull"]
        except _UNSEEN:
            return

        for mirror in mirrors:
            refs = compile_patterns(*mirror.refs or BRANCHES_AND_TAGS, with_tags=True)
            for change in plan.changes:
                if refs.match(change.name):
                    raise Failure(
                        f"ref {text(change.name)!r} belongs to the pull mirror of {mirror.url}",
                        next_step="give a free path with --as, or remove the mirror first",
                    )

    def _rules_over(self, plan: Plan) -> list[Rule]:
        """Returns the rules of the plan's path, as far as the caller may list them."""
        folders = folders_above(plan.path)
        if plan.live:
            return self._list(plan.path) or []

        rules = self._list(folders[0])
        if rules is None:  # a writer sees a folder's rules only through one of its repositories
            rules = self._list(plan.former.path)
            if rules is None or folders[0] not in folders_above(plan.former.path):
                plan.cautions.append(f"not checked: rules on {folders[0]!r} that you may not list")
        return [rule for rule in rules or () if rule.path in folders]

    def _list(self, path: str) -> list[Rule] | None:
        if path not in self._rules:
            try:
                self._rules[path] = list(self.client.rules.list(path))
            except _UNSEEN:
                self._rules[path] = None
        return self._rules[path]

    def _check_refs(self, plan: Plan, rule: Rule) -> None:
        changes = [change for change in plan.changes if _matches(plan, rule, change.name)]
        if not changes:
            return

        unchecked = [name for name in fields_with(Trait.CHECKS_COMMITS) if getattr(rule, name)]
        if not any(change.new_oid for change in changes):
            unchecked = []
        if 0 < rule.max_push_bytes < plan.fetch_bytes:
            unchecked.append("max_push_bytes")
        if rule.max_repository_bytes and self._bytes_after(plan) > rule.max_repository_bytes:
            unchecked.append("max_repository_bytes")

        if has_trait(rule, Trait.PROTECTS) and self._passes_protection(plan):
            unchecked = [name for name in unchecked if name not in fields_with(Trait.PROTECTS)]
            if plan.live:
                plan.notes.append(f"overrides {_name(rule)}")
        else:
            self._check_pushers(plan, rule, changes[0].name)
            unchecked += ["pushers"] * bool(rule.pushers and not self._user)
            unchecked += {name for one in changes for name in self._check_loss(plan, rule, one)}

        if unchecked:
            plan.cautions.append(f"not checked: {', '.join(unchecked)} of {_name(rule)}")

    def _passes_protection(self, plan: Plan) -> bool:
        return plan.overrides_rules if plan.live else self._is_admin_of_all

    def _bytes_after(self, plan: Plan) -> int:
        """Returns an upper estimate of the repository's size; 0 if the plan adds nothing."""
        if not (plan.live and plan.fetch_bytes):
            return plan.fetch_bytes
        return plan.fetch_bytes + self.client.rules.usage(plan.path).total_bytes

    def _check_pushers(self, plan: Plan, rule: Rule, ref: bytes) -> None:
        if self._user and not admits_pusher(rule.pushers, self._user):
            who = f": only {', '.join(rule.pushers)} can push"
            raise _prohibited(plan, rule, ref, "update by this user", who)

    def _check_loss(self, plan: Plan, rule: Rule, change: RefChange) -> Iterator[str]:
        """Raises if the rule keeps what the change drops. Yields its field if that is unknown."""
        if loss := prohibited_loss(rule, change.name, change.old_oid, change.new_oid):
            raise _prohibited(plan, rule, change.name, loss)
        if not (rule.no_force and change.old_oid):
            return

        try:
            if not self.client.commits.is_ancestor(plan.path, change.old_oid, change.new_oid):
                raise _prohibited(plan, rule, change.name, NON_FAST_FORWARD)
        except errors.NotFound, errors.InvalidArgument, errors.LimitExceeded:
            yield "no_force"  # a value is only in the backup, is no commit, or is too far away

    def _check_head(self, plan: Plan, rule: Rule) -> None:
        """Checks a change of HEAD, in which an admin of `/` is bound like anybody."""
        former = plan.former
        if not (plan.moves_head if plan.live else former.detached_head):
            return

        leaves = plan.live.head if plan.live else former.row.head
        if _matches(plan, rule, _HEAD) or _matches(plan, rule, leaves):
            self._check_pushers(plan, rule, _HEAD)
            if former.detached_head and prohibits_detaching(rule):
                raise _prohibited(plan, rule, _HEAD, "detaching")
            if rule.protected_files:
                plan.cautions.append(f"not checked: for HEAD, protected_files of {_name(rule)}")
        if rule.ref_pattern == DEFAULT_BRANCH and plan.live:
            self._check_switch(plan, rule, plan.live.head)

    def _check_switch(self, plan: Plan, rule: Rule, leaves: bytes) -> None:
        """Checks a switch of the default branch, which follows the restore of the refs."""
        former, owner = plan.former, rule.set_from or rule.path
        refs = former.refs()
        has_old = not leaves or leaves in refs
        has_new = bool(former.detached_head) or former.head in refs
        is_kept = keeps_default_branch(rule, has_old=has_old, has_new=has_new)
        if is_kept and self.live.roles_on(owner) is None:
            raise Failure(
                f"ref 'HEAD': another default branch prohibited by {_name(rule)}",
                next_step=f"repeat the command as an admin of {owner!r}",
            )

    def _check_quotas(self, plan: Plan, rules: list[Rule]) -> None:
        quotas = [rule for rule in rules if has_trait(rule, Trait.QUOTA)]
        if not quotas:
            return

        # The unfinished copy of an earlier run is counted already.
        is_new = not (plan.live or list(self.client.repositories.list(plan.unfinished_prefix)))
        for rule in quotas:
            usage = self.client.rules.usage(rule.path)
            count = usage.repositories + self._added[rule.path]
            if is_new and 0 < rule.max_repositories <= count:
                what = f"another repository ({count} of {rule.max_repositories} would exist)"
                raise Failure(f"{what} prohibited by {_name(rule)}", next_step=ELSEWHERE)
            if plan.fetch_bytes and 0 < rule.max_total_bytes < usage.total_bytes + plan.fetch_bytes:
                plan.cautions.append(f"not checked: max_total_bytes of {_name(rule)}")

        if is_new:
            self._added.update(folders_above(plan.path))


def _caution_of_many_refs(plan: Plan) -> None:
    """Notes a rollback that exceeds the default limit. A client cannot read the node's."""
    if len(plan.changes) > (default := StorageLimits().refs_per_transaction_max):
        plan.cautions.append(
            f"not checked: limits.refs_per_transaction_max, {default:,} by default; "
            "a copy with --as has no such limit"
        )


def _matches(plan: Plan, rule: Rule, ref: bytes) -> bool:
    """Whether a rule covers a ref while the plan sets it, which is before HEAD moves."""
    default_branch = plan.live.head if plan.live else plan.former.row.head
    return bool(refs_of_rule(rule.ref_pattern, default_branch).match(ref))


def _name(rule: Rule) -> str:
    return rule_name(rule.ref_pattern, rule.path)


def _prohibited(plan: Plan, rule: Rule, ref: bytes, what: str, who: str = "") -> Failure:
    """Words a refusal as the node does, with a way out that leaves the rule in place."""
    if ref == _HEAD and (plan.live is None or plan.former.detached_head):
        step = ELSEWHERE  # a copy needs the same change
    elif ref == _HEAD:
        branch = text(plan.former.head)
        step = f"have one of them make {branch!r} the default branch, and repeat the command"
    elif plan.live:
        step = OVERRIDE
    else:
        step = "repeat the command as an admin of '/', or give --as a path outside the rule"
    return Failure(f"ref {text(ref)!r}: {what} prohibited by {_name(rule)}{who}", next_step=step)
