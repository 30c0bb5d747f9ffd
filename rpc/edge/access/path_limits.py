"""The parts of a rule that limit a tenant: sizes, a quota and bans, and who may change them."""

from __future__ import annotations

from typing import Literal, get_args

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import PolicyRow
from quorepo.cluster.state.machine.schema.policy_kinds import RULE
from quorepo.rpc.edge.access.grants import administers
from quorepo.rpc.edge.access.ref_rules import has_quota
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.v1.rule_pb2 import Rule

Ban = Literal["no_callbacks", "no_webhooks", "no_mirrors", "close_past"]
BANS: tuple[Ban, ...] = get_args(Ban)


def has_ban(rule: Rule) -> bool:
    """Whether the rule forbids something other than a change of refs."""
    return any(getattr(rule, ban) for ban in BANS)


def has_limit(rule: Rule) -> bool:
    """Returns whether the rule has a size limit, a quota or a ban, or makes the server sign.

    Changing such a rule needs an admin of the path from which it was set.
    """
    has_size = rule.max_file_bytes or rule.max_push_bytes or rule.max_repository_bytes
    return bool(has_size) or has_quota(rule) or has_ban(rule) or rule.sign_commits


def listed_rule(path: str, pattern: str, record: bytes) -> Rule:
    """A stored rule with its paths. A record has no repository's path, which a rename changes."""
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
    """The rules on and above a resource that have this ban."""
    return directory.remembered(_with_ban, directory, resource, ban)


def may_change(directory: Directory, identity: Identity, rule: Rule) -> bool:
    """Whether the caller, an admin of a rule's path, also administers where it was set from."""
    return not rule.set_from.endswith("/") or administers(
        directory, identity, Resource(rule.set_from)
    )


def _with_ban(directory: Directory, resource: Resource, ban: Ban) -> list[Rule]:
    rows = directory.rows(access.policies_on, RULE, resource.scopes)
    return [rule for row in rows if getattr(rule := rule_at(resource, row), ban)]
