"""Evaluates bindings, which map a CI token's claims to repositories, operations and refs."""

import fnmatch
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.schema.policy_kinds import BINDING
from quorepo.rpc.common.labels import safe_label
from quorepo.rpc.edge.access.owner_claims import (
    ONLY_PEOPLE,
    is_known,
    names_a_gitlab_group,
    names_an_owner,
    owner_examples,
)
from quorepo.rpc.edge.access.ref_patterns import checked_patterns
from quorepo.rpc.edge.access.signed_tokens import AccessClaims, checked_operations
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import Limit, RefLimit, checked_name, normalize_scope
from quorepo.storage.errors import InvalidArgument, Unauthenticated
from quorepo.v1 import access_pb2

_CHANGES_REFS = frozenset(("write", "create"))  # operations
_BINDING_BYTES_MAX = 8192
_ALL_BYTES_MAX = 2 * 1024 * 1024  # of all issuers' bindings, which one answer lists
_BINDINGS_MAX = 5000  # of one issuer; each new token is compared with all
_CAUSES_MAX = 3  # in one refusal


class _Bound(NamedTuple):
    """A compiled binding: tests of a CI token's claims, and the rights that a match grants."""

    tests: tuple[tuple[str, Callable[[str], object]], ...]  # by claim; all must pass
    limit: Limit

    def unmatched(self, claims: Mapping[str, Any]) -> list[str]:
        return [name for name, test in self.tests if not any(map(test, _texts(claims, name)))]


def stored_bindings(directory: Directory, issuer: str) -> list[access_pb2.Binding]:
    """Returns an issuer's bindings, which map its tokens' claims to rights, sorted by name."""
    rows = directory.rows(access.policies_on, BINDING, ("/",))
    own = sorted(row for row in rows if row.name.startswith(f"{issuer}/"))
    return [access_pb2.Binding.FromString(row.record) for row in own]


def conditions_text(binding: access_pb2.Binding) -> str:
    """Formats the JWT claims that a binding requires of a token, as `claim=a|b, other=c`."""
    return ", ".join(f"{c.claim}={'|'.join([*c.values, *c.globs])}" for c in binding.conditions)


def dropped_restrictions(binding: access_pb2.Binding, old: access_pb2.Binding) -> str:
    """Formats the required JWT claims and the ref patterns that the binding `old` has and its
    replacement lacks; empty if there are none.
    """
    claims = {condition.claim for condition in binding.conditions}
    omitted = [condition for condition in old.conditions if condition.claim not in claims]
    dropped = [conditions_text(access_pb2.Binding(conditions=omitted))] if omitted else []
    if old.refs and not binding.refs and not _CHANGES_REFS.isdisjoint(binding.operations):
        dropped.append(f"the refs {' '.join(old.refs)}")
    return ", ".join(dropped)


def bound_limit(directory: Directory, issuer: str, claims: Mapping[str, Any]) -> Limit:
    """Returns the rights of an issuer's token: the union of the bindings (mappings from JWT claims
    to rights) that its claims match. Raises Unauthenticated.

    A refusal names claims and never their values, because anyone has a valid token.
    """
    bindings = directory.remembered(_prepared, directory, issuer)
    compared = [(bound.unmatched(claims), bound) for bound in bindings]
    if not compared:
        raise Unauthenticated(
            "the token's issuer has no binding, so its tokens grant no access",
            next_step="ask an admin for one: quorepo access issuer bind",
        )
    parts = tuple(bound.limit for unmatched, bound in compared if not unmatched)
    missed = [each for each in compared if each[0]]
    # The nearest binding has the most claims that match, and then the fewest that do not.
    missed.sort(key=lambda each: (len(each[0]) - len(each[1].tests), len(each[0])))
    if not parts:
        causes = dict.fromkeys(tuple(unmatched) for unmatched, _ in missed)
        reasons = "; for another binding, ".join(map(_in_words, list(causes)[:_CAUSES_MAX]))
        raise Unauthenticated(
            f"no binding matches this token: {reasons}",
            next_step="ask an admin to compare its claims with: quorepo access issuer bindings",
        )
    return Limit(
        frozenset(action for part in parts for action in part.actions),
        frozenset(path for part in parts for path in part.paths),
        parts=parts,
        # A hint needs only the nearest bindings, and each token's limit is remembered.
        missed=tuple((_in_words(unmatched), bound.limit) for unmatched, bound in missed[:20]),
    )


def claimed_label(claims: Mapping[str, Any], name_claim: str) -> str:
    """Returns the display name of a JWT's subject, from the claim `name_claim`; empty if there is
    none.
    """
    return safe_label(next(_texts(claims, name_claim), "")) if name_claim else ""


def checked_binding(
    given: access_pb2.Binding, issuer_url: str, *, has_people: bool = False
) -> access_pb2.Binding:
    """Validates a binding of a CI job's claims to rights, and returns it with defaults filled in.

    `has_people` means that the issuer serves single sign-on. Raises InvalidArgument.
    """
    if given.ByteSize() > _BINDING_BYTES_MAX:
        raise InvalidArgument(
            f"the binding has more than {_BINDING_BYTES_MAX} bytes", next_step="split it up"
        )

    for condition in given.conditions:
        _check_condition(condition)
    conditions = _limited_to_owner(list(given.conditions), issuer_url, has_people=has_people)

    if not given.repositories:
        raise InvalidArgument("a binding needs a repository, or a path with a slash at its end")

    operations = checked_operations(given.operations) or ("read",)
    if given.refs and _CHANGES_REFS.isdisjoint(operations):
        raise InvalidArgument(
            "ref patterns limit what a job changes, and this binding changes no refs",
            next_step="add the operation write, or leave the patterns out",
        )

    return access_pb2.Binding(
        name=checked_name(given.name, "a binding"),
        conditions=[
            access_pb2.ClaimCondition(claim=each.claim, values=each.values, globs=each.globs)
            for each in conditions
        ],
        repositories=map(normalize_scope, given.repositories),
        operations=operations,
        refs=checked_patterns(given.refs),
    )


def _check_condition(condition: access_pb2.ClaimCondition) -> None:
    """Raises InvalidArgument if a condition has an empty or unprintable part."""
    texts = [*condition.values, *condition.globs]
    is_complete = condition.claim and texts and all(texts)
    if not (is_complete and "".join([condition.claim, *texts]).isprintable()):
        raise InvalidArgument(
            f"the condition on {condition.claim[:80]!a} needs a claim, and printable values or "
            "globs that are not empty"
        )


def _limited_to_owner(
    conditions: list[access_pb2.ClaimCondition], issuer_url: str, *, has_people: bool
) -> list[access_pb2.ClaimCondition]:
    """Returns the conditions to store. Raises InvalidArgument if outsiders' jobs could meet them.

    Anyone can get a valid token from a public CI service, so one condition must name the owner.
    """
    if any(names_an_owner(each, issuer_url) for each in conditions):
        return conditions

    # A GitLab group suffices for people, but not for jobs. So a condition is added and stored.
    if has_people and any(names_a_gitlab_group(each, issuer_url) for each in conditions):
        return [*conditions, ONLY_PEOPLE]

    claims, glob = owner_examples(issuer_url)
    raise InvalidArgument(
        "this binding could match other people's jobs: anyone can get such claims",
        next_step=f"add a claim that only your jobs have, such as {claims} or sub; "
        f"a glob must begin with your whole name, as {glob} does",
    )


def check_limit(directory: Directory, issuer: str, binding: access_pb2.Binding) -> None:
    """Raises InvalidArgument if storing this binding of JWT claims to rights would exceed the
    limits on the number or size of bindings.
    """
    rows = directory.rows(access.policies_on, BINDING, ("/",))
    others = [row for row in rows if row.name != f"{issuer}/{binding.name}"]
    next_step = "remove some, or join some with a list or a glob"
    if sum(row.name.startswith(f"{issuer}/") for row in others) >= _BINDINGS_MAX:
        raise InvalidArgument(
            f"issuer {issuer!r} has {_BINDINGS_MAX} bindings", next_step=next_step
        )
    if sum(len(row.record) for row in others) + binding.ByteSize() > _ALL_BYTES_MAX:
        raise InvalidArgument(
            f"all bindings together may have {_ALL_BYTES_MAX} bytes", next_step=next_step
        )


def likely_mistakes(
    directory: Directory, binding: access_pb2.Binding, issuer_url: str
) -> Iterator[str]:
    """Yields warnings about a binding of JWT claims to rights that is valid, but may not do what
    its admin wants.
    """
    if not is_known(issuer_url):
        yield (
            "quorepo does not know this issuer's claims; if outsiders get tokens from it too, "
            "check that the binding has a claim that only your own jobs or people can have"
        )
    for each in binding.conditions:
        if each.claim.startswith("/"):
            yield f"the claim {each.claim!r} begins with a slash; a nested claim is written a/b"
        if odd := [value for value in each.values if re.search(r"[*,]|^\s|\s$", value)]:
            yield (
                f"the claim {each.claim!r} must be {odd[0]!r} exactly; for a pattern "
                "use a glob, and for several values repeat the claim"
            )
    if "create" not in binding.operations:
        single = (path for path in binding.repositories if not path.endswith("/"))
        if path := next((p for p in single if not directory.resource(p).repository_id), ""):
            yield f"repository {path!r} does not exist; for all below that path write {path}/"


def _prepared(directory: Directory, issuer: str) -> list[_Bound]:
    return [
        _Bound(tuple((each.claim, _test(each)) for each in binding.conditions), _limit(binding))
        for binding in stored_bindings(directory, issuer)
    ]


def _test(condition: access_pb2.ClaimCondition) -> Callable[[str], object]:
    values = frozenset(condition.values)
    globs = [glob.replace("[", "[[]") for glob in condition.globs]  # as in `dependabot[bot]`
    return lambda text: text in values or any(fnmatch.fnmatchcase(text, glob) for glob in globs)


def _limit(binding: access_pb2.Binding) -> Limit:
    claims = {"repositories": tuple(binding.repositories), "operations": tuple(binding.operations)}
    refs = tuple(map(RefLimit, binding.refs)) or None
    return AccessClaims.model_validate(claims).limit()._replace(refs=refs)


def _texts(claims: Mapping[str, Any], name: str) -> Iterator[str]:
    """Yields the values of a claim as text. In `name`, `.` and `/` lead into a nested object, but
    may also be part of a key, as in `kubernetes.io/namespace`."""
    if name in claims:
        for value in claims[name] if isinstance(claims[name], list) else [claims[name]]:
            if isinstance(value, str | int):  # a bool too
                yield value if isinstance(value, str) else json.dumps(value)
        return
    for mark in re.finditer(r"[./]", name):
        if isinstance(inner := claims.get(name[: mark.start()]), dict):
            yield from _texts(inner, name[mark.end() :])


def _in_words(unmatched: Sequence[str]) -> str:
    names = list(dict.fromkeys(map(repr, unmatched)))
    if len(names) == 1:
        return f"its claim {names[0]} does not match"
    return f"its claims {', '.join(names)} do not match"
