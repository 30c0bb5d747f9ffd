"""Rules as they apply to a caller, without a directory."""

from quorepo.rpc.edge.access.ref_patterns import compile_patterns
from quorepo.rpc.edge.access.ref_rules import RefRule


def rule(pattern, scope="team/", **fields):
    """A stored rule, which refusals call by its pattern."""
    return RefRule(pattern, compile_patterns(pattern, with_tags=True), scope, pattern, **fields)


def rule_for_pushers(pattern, *pushers, **fields):
    """A stored rule whose pushers do not include the caller."""
    named = {"pushers": frozenset(pushers), "shown_pushers": " and ".join(pushers)}
    return rule(pattern, **{"may_push": False} | named | fields)


def token_limit(pattern):
    """The rule that keeps a token from all refs but these."""
    allowed = compile_patterns(pattern, with_tags=False)
    return RefRule("the token", allowed, is_inverted=True, may_push=False)
