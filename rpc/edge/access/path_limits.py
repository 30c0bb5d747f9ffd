"""Reads the rules that limit a folder's sizes, quota and integrations, and decides who may change
them.
"""

from typing import Literal

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import PolicyRow
from quorepo.cluster.state.machine.schema.policy_kinds import RULE
from quorepo.rpc.edge.access.grants import administers
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.v1.rule_pb2 import Rule

Ban = Literal["no_callbacks", "no_webhooks", "no_mirrors", "close_past"]


def listed_rule(path: str, pattern: str, record: bytes) -> Rule:
    """Decodes a stored rule for an API listing, and fills in the path on which it is set and its
    ref pattern.

    A record has no repository's path, which a rename changes.
    """
    rule = Rule(path=path, ref_pattern=pattern)
    rule.MergeFromString(record)
    if rule.owner and not rule.set_from:
        rule.set_from = path
    return rule


def rule_at(resource: Resource, row: PolicyRow) -> Rule:
    """Decodes a rule that is stored on the resource or on a folder above it."""
    return listed_rule(
        row.scope if row.scope.endswith("/") else resource.path, row.name, row.record
    )


def bans_on(directory: Directory, resource: Resource, ban: Ban) -> list[Rule]:
    """Returns the rules on and above a resource that have this ban."""
    return directory.remembered(_with_ban, directory, resource, ban)


def may_change(directory: Directory, identity: Identity, rule: Rule) -> bool:
    """Returns whether an admin of a rule's path may change the rule: if it was set from a parent
    folder, only that folder's admins may.
    """
    return not rule.set_from.endswith("/") or administers(
        directory, identity, Resource(rule.set_from)
    )


def _with_ban(directory: Directory, resource: Resource, ban: Ban) -> list[Rule]:
    rows = directory.rows(access.policies_on, RULE, resource.scopes)
    return [rule for row in rows if getattr(rule := rule_at(resource, row), ban)]
