"""Collects the ref protections for one caller on one repository, from rules and from its token.

`rpc/edge/writes/rule_checks.py` checks changes against these rules.
"""

import dataclasses
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any
from urllib.parse import quote, unquote

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.repositories import DEFAULT_HEAD, head_problem
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR, RULE
from quorepo.cluster.state.machine.transactions import first_head
from quorepo.cluster.state.rows import RepositoryRow
from quorepo.rpc.edge.access.grants import may, subjects_of
from quorepo.rpc.edge.access.mirror_records import PULL, decoded
from quorepo.rpc.edge.access.ref_patterns import (
    DEFAULT_BRANCH,
    compile_patterns,
    is_literal,
    prefixes_of,
    refs_of_rule,
)
from quorepo.rpc.edge.access.rule_fields import (
    RESTRICTIONS,
    Trait,
    admits_pusher,
    fields_with,
    has_trait,
    rule_name,
)
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import ANYONE, Identity, Resource
from quorepo.storage.operations.carried_edits import FileRule
from quorepo.v1 import rule_pb2

NOBODY = "~"  # the `caller_name` of a caller whom no rule can name
_PUSHERS_SHOWN_MAX, _PUSHER_CHARACTERS_MAX = 5, 80  # each refused ref repeats them


@dataclasses.dataclass(frozen=True, slots=True)
class RefRule:
    """A protection of refs, or a size limit, as it applies to one caller.

    A limit of 0 is no limit.
    """

    name: str  # for refusals
    refs: re.Pattern[bytes]
    scope: str = ""  # empty: it comes from the caller's token
    pattern: str = ""  # empty for an inverted rule
    is_inverted: bool = False  # it holds for the refs that do not match
    is_minted: bool = False  # of a minted token or a binding: it also holds for a fork's refs
    may_push: bool = True
    no_force: bool = False
    no_delete: bool = False
    max_file_bytes: int = 0
    max_push_bytes: int = 0
    max_repository_bytes: int = 0
    require_signatures: bool = False
    pushers: frozenset[str] = frozenset()
    protected_files: tuple[str, ...] = ()
    may_edit: bool = True  # the protected files
    needs_acceptance: bool = False  # the caller is an editor, but not of this change
    shown_pushers: str = ""  # for refusals; empty if the caller may not see them
    shown_editors: str = ""  # likewise
    set_from: str = ""  # the folder or repository whose admins may change a stored rule
    default_branch: bytes | None = None  # see `with_default_branch`

    def satisfies(self, other: RefRule) -> bool:
        """Returns whether this rule requires signed commits at least as strictly as `other`, so
        that the commits that it accepted also satisfy `other`.

        It must be set from at least as high, and accept API commits of no further pushers.
        """
        is_as_high = self.set_from in (other.set_from, *Resource(other.set_from).scopes)
        return self.require_signatures and is_as_high and self.pushers <= other.pushers

    def matches(self, ref: bytes) -> bool:
        """Returns whether the rule holds for this full ref name."""
        return (self.refs.match(ref) is None) == self.is_inverted

    @property
    def follows_default(self) -> bool:
        """Whether the rule is for the repository's default branch, whichever that is."""
        return self.pattern == DEFAULT_BRANCH

    @property
    def protects(self) -> bool:
        """Whether the rule protects refs, and does not only limit sizes."""
        return self.has(Trait.PROTECTS) or not self.may_push

    @property
    def protects_only_files(self) -> bool:
        """Whether the rule's only protection is that it restricts who may change certain files."""
        protections = [name for name in fields_with(Trait.PROTECTS) if getattr(self, name)]
        return protections == ["protected_files"]

    def has(self, traits: Trait) -> bool:
        """Returns whether the rule sets a restriction of refs in any of the categories `traits`,
        such as signatures or files.
        """
        return has_trait(self, traits)

    @property
    def cache_failures(self) -> list[str]:
        """The texts, for a warning, that say when this rule would make fetches fail if it applied
        to a cache of a forge.
        """
        is_exempt = {"pushers": self.may_push, "protected_files": self.may_edit}
        return [
            RESTRICTIONS[name].fails_cache
            for name in fields_with(Trait.OF_REFS)
            if RESTRICTIONS[name].fails_cache and not is_exempt.get(name, not getattr(self, name))
        ]

    @property
    def starts(self) -> list[bytes]:
        """The literal prefixes of the rule's ref pattern: every ref that matches begins with one of
        them.
        """
        if self.follows_default:
            return [self.default_branch or b"refs/heads/"]
        return prefixes_of(self.pattern) if self.pattern else [b""]

    @property
    def literal_names(self) -> list[bytes]:
        """The refs that the rule names, if its pattern has no wildcard."""
        if self.follows_default:
            return [self.default_branch] if self.default_branch else []
        return prefixes_of(self.pattern) if self.pattern and is_literal(self.pattern) else []

    @property
    def is_for_history(self) -> bool:
        """Whether the rule's ref pattern can match a branch or a tag."""
        return bool(self.pattern) and any(
            start.startswith(kind) or kind.startswith(start)
            for start in self.starts
            for kind in (b"refs/heads/", b"refs/tags/")
        )


def with_default_branch(rules: Iterable[RefRule], branch: bytes) -> tuple[RefRule, ...]:
    """Returns the rules as they apply in a repository with this default branch (empty: none).

    Without this step, a rule for the default branch matches all branches.
    """
    return tuple(
        dataclasses.replace(rule, refs=refs_of_rule(rule.pattern, branch), default_branch=branch)
        if rule.follows_default
        else rule
        for rule in rules
    )


def judged_head(row: RepositoryRow | None, created: Iterable[bytes] = ()) -> bytes:
    """Returns the branch that rules take for a repository's default one, in a change that may
    create the refs `created`. `row` is None if the change creates the repository.

    A detached HEAD keeps its last branch.
    """
    if row is not None and not row.head_open:
        return row.head
    branches = [name for name in created if not head_problem(name)]
    return first_head(branches) if branches else DEFAULT_HEAD


def signs_commits(
    directory: Directory, resource: Resource, ref: bytes, default_branch: bytes
) -> bool:
    """Returns whether a rule requires the server to sign the commits that it makes for a ref."""
    return directory.is_in_use and any(
        refs_of_rule(pattern, default_branch).match(ref)
        for pattern in directory.remembered(_signed_patterns, directory, resource)
    )


def _signed_patterns(directory: Directory, resource: Resource) -> list[str]:
    return [
        row.name
        for row in directory.rows(access.policies_on, RULE, resource.scopes)
        if rule_pb2.Rule.FromString(row.record).sign_commits
    ]


def file_rules(directory: Directory, resource: Resource) -> list[FileRule]:
    """Returns the rules that protect files on any ref, whoever the caller is.

    A merge's result may be published on another ref than the one that it was made for.
    """
    rules = (
        directory.remembered(_stored, directory, (), (), resource) if directory.is_in_use else ()
    )
    return [FileRule(rule.name, rule.protected_files) for rule in rules if rule.protected_files]


def caller_name(identity: Identity) -> str:
    """Returns the caller's name as one word, to record in a commit: the user, or `SOURCE:SUB` for a
    subject of an issuer or callback, both URL-quoted.
    """
    maker = identity.minted_by or identity.user
    if identity.account or ":" not in maker:
        return quote(identity.account) or NOBODY
    # A callback's user is PATH/:NAME, and a path may hold a colon.
    source, colon, sub = maker.partition("/:" if identity.revalidator else ":")
    return f"{quote(source + colon[:-1])}:{quote(sub)}"


def pusher_names(directory: Directory, caller: str) -> tuple[str, ...]:
    """Returns the entries of a rule's `pushers` that would match a caller: its name, groups or
    issuer.
    """
    source, colon, _sub = caller.partition(":")
    if colon:
        return unquote(caller), f"{unquote(source)}:*"
    return subjects_of(directory, "" if caller == NOBODY else unquote(caller))


def rules_for(
    directory: Directory,
    identity: Identity,
    resource: Resource,
    *,
    is_import: bool = False,
    claims_restore: bool = False,
    overrides_rules: bool = False,
) -> tuple[RefRule, ...]:
    """Returns the ref protections and size limits that apply to a caller on a repository, according
    to this node's current state.

    The stored rules keep only their sizes for an admin of `/` whose push says that it restores a
    copy (`claims_restore`), or whose request asks for that (`overrides_rules`).
    """
    if not directory.is_in_use:
        return tuple(_of_token(identity, resource))
    names = pusher_names(directory, caller_name(identity))
    editor_names = () if _is_delegated(identity) else names
    stored = directory.remembered(_stored, directory, names, editor_names, resource)
    if (overrides_rules and may(directory, identity, "admin")) or (
        claims_restore and may_restore_copy(directory, identity, resource.path)
    ):
        stored = [_without_protection(rule) for rule in stored]
    # Only writers can list rules, and readers see the errors of mirrors and imports.
    if not all(rule.may_push and rule.may_edit for rule in stored) and (
        identity.mirror or is_import or not may(directory, identity, "write", resource)
    ):
        stored = [dataclasses.replace(rule, shown_pushers="", shown_editors="") for rule in stored]
    return (
        *directory.remembered(_of_mirror, directory, identity.mirror, resource.repository_id),
        *stored,
        *_of_token(identity, resource),
    )


def may_restore_copy(directory: Directory, identity: Identity, path: str) -> bool:
    """Returns whether the caller may bypass the rules at `path`: only an admin of `/` may, in the
    temporary repository that a restore fills.

    An admin of `/` could also lift the rules, but that would open all of the folder's repositories.
    """
    return is_temporary(path) and may(directory, identity, "admin")


def _without_protection(rule: RefRule) -> RefRule:
    defaults = {field.name: field.default for field in dataclasses.fields(RefRule)}
    lifted: dict[str, Any] = {name: defaults[name] for name in fields_with(Trait.PROTECTS)}
    return dataclasses.replace(rule, may_push=True, may_edit=True, **lifted)


def _is_delegated(identity: Identity) -> bool:
    """Whether the caller has a minted token or a CI job's, which runs code that others write."""
    return bool(identity.minted_by) or any(one.is_minted or one.parts for one in identity.limits)


def for_unreviewed(rule: RefRule) -> RefRule:
    """Returns a copy of a rule in which the caller is not allowed to edit protected files, for
    checking commits that somebody else wrote.
    """
    if rule.protected_files and rule.may_edit:
        return dataclasses.replace(rule, may_edit=False, needs_acceptance=True)
    return rule


def who_can_edit(rule: RefRule) -> str:
    """Returns a refusal's closing hint on who may change a rule's protected files, and how."""
    if rule.needs_acceptance:
        return (
            ": the call takes commits from another repository or an unprotected ref; review their "
            "changes of protected files, and then repeat it with --accept-protected-files "
            "(accept_protected_files in the API)"
        )
    if not rule.shown_editors:
        return ": only the rule's file editors can change it; an admin adds one with --file-editor"
    return f": only {rule.shown_editors} can change it, and not with a minted or CI token"


def who_can_push(rule: RefRule, applicable: Iterable[RefRule]) -> str:
    """Returns the hint on who may push under a rule, to append to a refusal; empty if the rule
    shows no names.

    A pusher must satisfy all `applicable` rules, so it also mentions those that may exclude one.
    """
    if not rule.shown_pushers:
        return ""
    text = f": only {rule.shown_pushers} can push"
    others = [
        other
        for other in applicable
        if other.pushers and ANYONE not in other.pushers and not rule.pushers <= other.pushers
    ]
    if others:
        text += f", and {others[0].name} allows only {others[0].shown_pushers}"
    return f"{text} ({len(others) + 1} rules apply)" if len(others) > 1 else text


def _shown_names(given: Sequence[str]) -> str:
    names = [
        name if len(name) <= _PUSHER_CHARACTERS_MAX else f"{name[:_PUSHER_CHARACTERS_MAX]}..."
        for name in given[:_PUSHERS_SHOWN_MAX]
    ]
    if more := len(given) - len(names):
        names.append(f"{more} more")
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)


def _of_mirror(directory: Directory, acting: bytes, repository_id: str) -> list[RefRule]:
    """Returns the rules that reserve a pull mirror's refs for it, or stop a removed mirror."""
    for row in directory.rows(access.policies_on, MIRROR, (repository_id,)):
        if row.name == PULL and acting == decoded(row.record).lineage.encode():
            return []
        if row.name == PULL and not acting:
            mirror = decoded(row.record)
            name = (
                f"the pull mirror of {mirror.remote_url}; push there, or ask an admin to remove it"
            )
            if mirror.is_sealed:  # its removal would open the repository to grants
                name = (
                    f"the pull mirror of {mirror.remote_url}; push there (an admin drops this "
                    "copy with `quorepo repo delete` and `quorepo repo purge`)"
                )
            return [RefRule(name, mirror.matcher, repository_id, may_push=False)]
    return [RefRule("the removal of the mirror", re.compile(b""), may_push=False)] if acting else []


def _stored(
    directory: Directory, names: tuple[str, ...], editor_names: tuple[str, ...], resource: Resource
) -> list[RefRule]:
    rules = []
    for row in directory.rows(access.policies_on, RULE, resource.scopes):
        rule = rule_pb2.Rule.FromString(row.record)
        path = row.scope if row.scope.endswith("/") else resource.path
        restrictions = {name: getattr(rule, name) for name in fields_with(Trait.OF_REFS)}
        restrictions["pushers"] = frozenset(rule.pushers)
        restrictions["protected_files"] = tuple(rule.protected_files)
        rules.append(
            RefRule(
                rule_name(row.name, path),
                refs_of_rule(row.name, None),
                row.scope,
                row.name,
                may_push=admits_pusher(rule.pushers, names),
                may_edit=not rule.protected_files or bool({*rule.file_editors} & {*editor_names}),
                shown_pushers=_shown_names(rule.pushers),
                shown_editors=_shown_names(rule.file_editors),
                set_from=rule.set_from or path,
                **restrictions,
            )
        )
    return rules


def _of_token(identity: Identity, resource: Resource) -> Iterator[RefRule]:
    for limit in identity.limits:
        if (limited := limit.refs_at(resource)) is None:
            continue
        # A short name opens only branches, because a tag of the same name would hide the branch.
        patterns = [ref.pattern for ref in limited]
        allowed = compile_patterns(*patterns, with_tags=False)
        name = "the token's claim 'refs'"
        if is_minted := limit.is_minted or bool(limit.parts):
            name = f"the token's limit to {', '.join(map(repr, patterns))[:200]}"
        yield RefRule(name, allowed, is_inverted=True, is_minted=is_minted, may_push=False)
        for pattern, no_force, no_delete in limited:
            if no_force or no_delete:
                refs = compile_patterns(pattern, with_tags=True)
                name = f"the token's rule {pattern!r}"
                yield RefRule(name, refs, pattern=pattern, no_force=no_force, no_delete=no_delete)
