"""Finds the values that refs had while a rule required signatures, so that a restore may bring them
back.
"""

import contextlib
import dataclasses
from collections.abc import Sequence
from sqlite3 import Connection

from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.lookups import undo
from quorepo.cluster.state.lookups.history import former_paths
from quorepo.cluster.state.lookups.moments import former_branches
from quorepo.cluster.state.machine.history_details import rule_versions
from quorepo.cluster.state.machine.schema.recovery import group_cut
from quorepo.rpc.edge.access.ref_rules import RefRule
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.rights import Resource


async def restored_signed_refs(
    states: States,
    view: RepositoryView,
    trusted: RefRule,
    rule: RefRule,
    changes: Sequence[RefChange],
) -> set[bytes]:
    """Returns the refs that `changes` reset to an earlier value from the time when the rule
    `trusted` required signed commits on them.

    Only the time during which `trusted` was as strict as `rule` counts.
    """
    since_ms = await states.in_group(GROUP_DIRECTORY, lambda c: _since_ms(c, view, trusted, rule))

    def is_default_since(connection: Connection, name: bytes, counter: int) -> bool:
        switches = former_branches(connection, view.repository_id, counter, view.row.counter)
        return all(branch == name for _, branch in switches)

    def read(connection: Connection) -> set[bytes]:
        wanted = {(c.name, c.new) for c in changes if c.new and trusted.matches(c.name)}
        held: set[bytes] = set()
        rows = undo.changes_before(connection, view.repository_id, view.row.counter + 1, 0)
        with contextlib.closing(rows):
            for counter, _position, name, old, _new, time_ms, *_ in rows:
                if time_ms <= since_ms or len(held) == len(wanted):
                    break
                if (name, old) in wanted:
                    if trusted.follows_default and not is_default_since(connection, name, counter):
                        break
                    held.add(name)
        return held

    return await states.in_group(view.group, read)


def _since_ms(directory: Connection, view: RepositoryView, trusted: RefRule, rule: RefRule) -> int:
    """Returns since which log time `trusted` has covered the repository and satisfied `rule`."""
    since_ms = group_cut(directory)[1]
    # Old versions do not say from where they were set, so the lowest place counts.
    path = trusted.scope if trusted.scope.endswith("/") else view.path
    versions = rule_versions(directory, trusted.scope, trusted.pattern)
    for age, (time_ms, then) in enumerate(versions):
        version = dataclasses.replace(
            trusted,
            require_signatures=then.require_signatures,
            pushers=frozenset(then.pushers),
            set_from=path,
        )
        if age and not version.satisfies(rule):
            break
        since_ms = time_ms
    for time_ms, former in former_paths(directory, view.repository_id):
        if trusted.scope not in Resource(former, view.repository_id).scopes:
            since_ms = max(since_ms, time_ms)
    return since_ms
