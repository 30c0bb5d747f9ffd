"""What rules say about the changes that are no transactions: HEAD, forks, renames and deletions.

A creator is the admin of the new repository, so being its admin must not be enough to shed the
rules or the callback of a path above it. All functions judge the current visit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from quorepo.cluster.state import access_lookups
from quorepo.cluster.state.path_schema import is_temporary
from quorepo.cluster.state.rows import RepositoryRow
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.ref_rules import RULE, RefRule, rules_for
from quorepo.rpc.edge.access.visible_refs import shown_to
from quorepo.rpc.edge.access.visible_repositories import former_role
from quorepo.rpc.edge.callbacks.beside_the_gate import (
    ask_about_arrival,
    ask_about_rename,
    callbacks_at_arrival,
    callbacks_at_rename,
)
from quorepo.rpc.edge.context import EdgeContext
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.rights import Place
from quorepo.rpc.edge.request.visits import Visit, current_visit
from quorepo.rpc.edge.writes.push_checks import Change
from quorepo.rpc.edge.writes.rule_checks import RefsRefused, RuleChecks, own_bytes
from quorepo.storage.errors import PermissionDenied, Unavailable

_HEAD = b"HEAD"
_ROUNDS_MAX = 5


def check_head(edge: EdgeContext, view: RepositoryView, command: log_pb2.SetHead) -> None:
    """HEAD is under its own rules, and under those of the branch that it leaves. Pins the old
    value in `command` where the verdict depends on it.

    Raises: RefsRefused, and what `Visit.require` raises.
    """
    visit, place = _visit(), Place(view.path, view.repository_id)
    visit.require("write", place)
    for rule in rules_for(edge.guard, visit.identity, place):
        # A detached HEAD is what clones check out, and no transaction has judged its commit.
        may_point = not (command.detached_oid and (rule.no_force or rule.max_file_bytes))
        if rule.may_push and may_point:
            continue
        if command.any_old:
            command.any_old = False
            command.expected_detached_oid = view.row.detached_head or b""
            command.expected_branch = b"" if view.row.detached_head else view.row.head
        if rule.matches(_HEAD) or (rule.scope and rule.matches(command.expected_branch)):
            edge.metrics.rule_refusals.labels("head").inc()
            what = "detaching" if rule.may_push else "update by this user"
            raise RefsRefused({_HEAD: f"{what} prohibited by {rule.name}"})


def check_deletion(edge: EdgeContext, view: RepositoryView) -> None:
    """Raises PermissionDenied if the deletion would take refs that a rule from above protects."""
    _check_vacating(edge, view.path, f"delete {view.path!r}")


def check_undeletion(edge: EdgeContext, row: RepositoryRow, new_path: str) -> None:
    """A deleted repository cannot be examined, so it enters rules only as it leaves them.

    Raises: PermissionDenied.
    """
    path = row.deleted_path or new_path
    crossed = set(Place(path).scopes) ^ set(Place(new_path).scopes)
    what = f"restore {path!r} as {new_path!r}"
    _check_crossing(edge, crossed, what)
    # Its grants ended with it, also one that hid it in a public folder.
    old, new = former_role(edge, "", row), edge.guard.role("", Place(new_path))
    edge.guard.require_no_more_public(_visit().identity, old, new, what)
    if path != new_path:  # after a deletion, this would be a rename that nobody was asked about
        for callback in callbacks_at_rename(edge, Place(path), new_path):
            _require_admin(edge, callback.scope, f"the callback on {callback.scope!r}", what)


async def check_rename(
    edge: EdgeContext, origin: Origin, view: RepositoryView, new_path: str
) -> None:
    """Raises PermissionDenied, and what `Visit.require` and workers raise."""
    if view.path == new_path:  # a repeat, or there is nothing to rename: apply tells which
        return
    source = Place(view.path, view.repository_id)
    _check_move(edge, source, new_path)
    callbacks = callbacks_at_rename(edge, source, new_path)
    await ask_about_rename(edge, callbacks, origin, source, new_path)
    await _check_arrival(edge, origin, view, new_path, is_fork=False)
    _check_move(edge, source, new_path)  # rights and rules may have changed
    if callbacks_at_rename(edge, source, new_path) != callbacks:
        raise Unavailable(
            f"the callbacks of {view.path!r} changed meanwhile; it was not renamed",
            next_step="try again",
        )


async def check_fork(
    edge: EdgeContext, origin: Origin, view: RepositoryView, new_path: str
) -> Callable[[log_pb2.ForkRepository], None]:
    """Raises as `check_rename`. Returns a last check of the fork's command, which also pins the
    revision of the source that was judged.

    If the path is taken, the request may be a repeat, which apply must answer. So the refusal
    waits, and spares that one id: apply makes no fork with an id that exists.
    """
    if not edge.guard.is_public(Place(view.path, view.repository_id)):
        new, what = edge.guard.role("", Place(new_path)), f"fork {view.path!r} to {new_path!r}"
        edge.guard.require_no_more_public(_visit().identity, "none", new, what)
    try:
        counter = await _check_arrival(edge, origin, view, new_path, is_fork=True)
        return lambda command: command.MergeFrom(log_pb2.ForkRepository(judged_counter=counter))
    except RefsRefused as error:
        refusal = error
    taken = await edge.reads.find(new_path, consistency="local")
    if taken is None:
        raise refusal

    def check(command: log_pb2.ForkRepository) -> None:
        if command.repository_id != taken.repository_id:
            raise refusal

    return check


async def _check_arrival(
    edge: EdgeContext, origin: Origin, view: RepositoryView, new_path: str, *, is_fork: bool
) -> int | None:
    """Judges all refs as if they were pushed, by the rules that are new to them and by
    callbacks. Returns the revision counter that was judged; None if there is nothing to judge."""
    visit, source = _visit(), Place(view.path, view.repository_id)

    def new_rules() -> list[RefRule]:
        rules = rules_for(edge.guard, visit.identity, Place(new_path))
        return [rule for rule in rules if rule.scope and rule.scope not in source.scopes]

    rules = new_rules()
    for _round in range(_ROUNDS_MAX):
        callbacks = callbacks_at_arrival(edge, source, new_path, is_fork)
        if not (rules or callbacks):
            return None
        await _examine(edge, rules, shown_to(edge, visit.identity, view), is_fork)
        await ask_about_arrival(edge, callbacks, origin, view, new_path)
        examined = rules, callbacks, view.row.counter
        view = await edge.reads.open(source.path)
        if view.repository_id != source.repository_id:
            break
        visit.require("read" if is_fork else "admin", source)
        visit.require("create", Place(new_path))
        rules = new_rules()
        callbacks = callbacks_at_arrival(edge, source, new_path, is_fork)
        if (rules, callbacks, view.row.counter) == examined:
            return view.row.counter
    raise Unavailable(
        f"{source.path!r} changes faster than the rules of {new_path!r} are checked",
        next_step="try again when it is quieter, or make it read-only first",
    )


async def _examine(
    edge: EdgeContext, rules: list[RefRule], view: RepositoryView, is_fork: bool
) -> None:
    def begin() -> RuleChecks:
        changes = [Change(*ref, None) for ref in view.refs.items()]
        checks = RuleChecks(edge, rules, changes)
        checks.without_objects(repository_bytes=0 if is_fork else own_bytes(view))
        checks.by_names(changes, {}, view.head, is_new=True)
        return checks

    checks = await edge.reads.in_thread(begin)
    if checks.refused or await checks.with_objects(view, view.object_format, is_new=True):
        raise RefsRefused(checks.refused)


def _check_move(edge: EdgeContext, source: Place, new_path: str) -> None:
    """The checks of a rename that wait for nothing."""
    _visit().require("admin", source)
    _visit().require("create", Place(new_path))
    if not is_temporary(source.path):  # nobody relies on the refs at such a path
        _check_vacating(edge, source.path, f"rename {source.path!r}")
    left = set(Place(source.path).scopes) - set(Place(new_path).scopes)
    _check_crossing(edge, left, f"move {source.path!r} out of it")
    old, new = (
        edge.guard.role("", Place(at, source.repository_id)) for at in (source.path, new_path)
    )
    what = f"move {source.path!r} to {new_path!r}"
    edge.guard.require_no_more_public(_visit().identity, old, new, what)


def _check_vacating(edge: EdgeContext, path: str, what: str) -> None:
    """A free path can get another repository, whose protected refs have another history."""
    for rule in rules_for(edge.guard, _visit().identity, Place(path)):
        if rule.scope and rule.protects:
            _require_admin(edge, rule.scope, rule.name, what)


def _check_crossing(edge: EdgeContext, scopes: Iterable[str], what: str) -> None:
    ordered = tuple(sorted(scopes))
    for kind in (RULE, "callback"):
        for row in edge.guard.directory.rows(access_lookups.policies_on, kind, ordered):
            name = f"rule {row.name!r}" if kind == RULE else "the callback"
            _require_admin(edge, row.scope, f"{name} on {row.scope!r}", what)


def _require_admin(edge: EdgeContext, scope: str, name: str, what: str) -> None:
    if not edge.guard.administers(_visit().identity, Place(scope)):
        edge.metrics.rule_refusals.labels("repository").inc()
        raise PermissionDenied(
            f"because of {name}, only an admin of {scope!r} may {what}; nothing was changed",
            next_step=f"ask an admin of {scope!r}",
        )


def _visit() -> Visit:
    visit = current_visit()
    assert visit is not None, "every protocol serves its requests inside a visit"
    return visit
