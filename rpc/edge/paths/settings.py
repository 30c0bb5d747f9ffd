"""Reads a folder's settings, and computes the changes that take them to another folder.

Each change is an ordinary command, so the history, the audit and a restore treat it like an
admin's.
"""

import dataclasses
import hashlib
from collections.abc import Iterable, Iterator, MutableSequence
from sqlite3 import Connection
from typing import NamedTuple

from google.protobuf import text_format

from quorepo.cluster.state.lookups.folders import folder_grants
from quorepo.cluster.state.machine.commands import ROLES
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import GrantRow, PolicyRow
from quorepo.cluster.state.machine.schema.policy_kinds import (
    BINDING,
    CALLBACK,
    MIRROR,
    RULE,
    WEBHOOK,
)
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetGrant, SetPolicy
from quorepo.internal.v1.callback_pb2 import StoredCallback
from quorepo.internal.v1.webhook_pb2 import StoredWebhook
from quorepo.rpc.edge.access.rule_fields import OTHER_FIELDS, Trait, fields_with, restricts_as_much
from quorepo.rpc.edge.events.webhook_records import shown_url
from quorepo.rpc.edge.request.rights import Resource
from quorepo.v1.access_pb2 import Binding
from quorepo.v1.rule_pb2 import Rule

GRANT = "grant"
_SPANS_MAX = 20  # a webhook loses the events that it has not read within so many moves


class Setting(NamedTuple):
    """A grant, rule, callback, webhook or mirror that is set on a folder. A grant's name is its
    subject, and its record its role.
    """

    kind: str
    scope: str
    name: str
    record: bytes

    @property
    def row(self) -> PolicyRow:
        """The setting as a row of the directory's `policies` table, which holds rules and
        integrations.
        """
        return PolicyRow(self.scope, self.name, self.record)

    @property
    def grant(self) -> GrantRow:
        """The setting as a row of the directory's `grants` table."""
        return GrantRow(self.name, self.scope, self.record.decode())

    def __str__(self) -> str:
        if self.kind == GRANT:
            return f"the role {self.grant.role} of {self.name} on {self.scope!r}"
        named = f"{self.kind} {self.name!r}" if self.name else f"the {self.kind}"
        return f"{named} on {self.scope!r}"

    def __repr__(self) -> str:
        return str(self)  # without the record, which may have a secret


def settings_in(directory: Connection, folder: str) -> list[Setting]:
    """Returns the grants, rules, callbacks, webhooks and mirrors that are set on a folder and its
    subfolders.
    """
    found = [
        Setting(kind, *row)
        for kind in (RULE, CALLBACK, WEBHOOK, MIRROR)
        for row in access.folder_policies_around(directory, kind, folder, (folder,))
    ]
    grants = folder_grants(directory, folder)
    return found + [Setting(GRANT, one.scope, one.subject, one.role.encode()) for one in grants]


def bindings_into(directory: Connection, folder: str) -> list[PolicyRow]:
    """Returns the token issuers' bindings that grant access to a folder or a path below it."""
    return [
        row
        for row in sorted(access.bindings_containing(directory, (folder,)))
        if any(path.startswith(folder) for path in Binding.FromString(row.record).repositories)
    ]


def admitting(settings: list[Setting], above: list[GrantRow]) -> list[Setting]:
    """Returns the grants that a folder can lose without raising anybody's role: all but `none` and
    those that lower a role. `above` has their subjects' grants on the parent folders.
    """
    kept, found = {(grant.subject, grant.scope): grant.role for grant in above}, []
    for one in sorted(one for one in settings if one.kind == GRANT):  # folders before contents
        roles = (kept.get((one.name, scope)) for scope in Resource(one.scope).scopes)
        inherited, role = next(filter(None, roles), "none"), one.grant.role
        if role == "none" or ROLES.index(role) < ROLES.index(inherited):
            kept[one.name, one.scope] = role
        else:
            found.append(one)
    return found


@dataclasses.dataclass(frozen=True, slots=True)
class PathChange:
    """The old path (`source`) and the new path (`target`) of a repository or a folder."""

    source: str
    target: str

    @property
    def is_folder(self) -> bool:
        """Whether the paths are those of a folder."""
        return self.source.endswith("/")

    @property
    def back(self) -> PathChange:
        """The change in the other direction."""
        return PathChange(self.target, self.source)

    @property
    def parents(self) -> tuple[str, ...]:
        """The folders above the old path, the narrowest first."""
        return tuple(scope for scope in Resource(self.source).scopes if scope != self.source)

    @property
    def left(self) -> tuple[str, ...]:
        """The folders that contain the old path, but not the new one."""
        return tuple(scope for scope in self.parents if scope not in self.back.parents)

    @property
    def entered(self) -> tuple[str, ...]:
        """The folders that contain the new path, but not the old one."""
        return self.back.left

    def contains(self, path: str) -> bool:
        """Returns whether a path is the old one, or lies in it."""
        return path.startswith(self.source) if self.is_folder else path == self.source

    def moved(self, path: str) -> str:
        """Returns what a path becomes; a path outside the source is unchanged."""
        return self.target + path[len(self.source) :] if self.contains(path) else path

    def copying(self, old: list[Setting], new: list[Setting], set_from: str) -> list[ChangeAccess]:
        """Returns the access changes that make the rules, callbacks and grants at a folder's new
        path (`new`) equal to those at its old path (`old`).

        Restrictions come first and go last. A limit that was set from a former parent gets
        `set_from`.
        """
        present, changes = {one[:3]: one for one in _copied(new)}, []
        for copy in sorted((self._copy(one, set_from) for one in _copied(old)), key=_rank):
            stored = present.pop(copy[:3], copy._replace(record=b""))
            if stored != copy:
                changes.append(_replacing(stored, copy.record))
        return changes + _removing(present.values())

    def differences(self, old: list[Setting], new: list[Setting]) -> list[Setting]:
        """Returns the rules, callbacks and grants that differ between a moving folder's old path
        (`old`) and its new path (`new`).
        """
        copies = {_effect(self._copy(one)): one for one in _copied(old)}
        present = {_effect(one): one for one in _copied(new)}
        return sorted((copies | present)[key] for key in copies.keys() ^ present.keys())

    def unmatched(self, old: list[Setting], new: list[Setting]) -> list[Setting]:
        """Returns the rules, callbacks and grants at the new path (`new`) for which the old path
        (`old`) has nothing as strict.
        """
        copies = {copy[:3]: copy for copy in map(self._copy, _copied(old))}
        return [one for one in _copied(new) if not _is_as_strict(copies.get(one[:3]), one)]

    def closing(
        self, old: list[Setting], new: list[Setting], above: list[GrantRow]
    ) -> list[ChangeAccess]:
        """Returns the access changes after which a moved folder's old path (`old`) admits nobody,
        but restricts as before. A grant without a copy at the new path (`new`) stays.
        """
        copies = set(new)
        changes = _removing(one for one in admitting(old, above) if self._copy(one) in copies)
        callbacks = (one for one in old if one.kind == CALLBACK and _closed(one) != one)
        return [_replacing(one, _closed(one).record) for one in callbacks] + changes

    def tightening(self, rule: Setting, rows: list[PolicyRow]) -> ChangeAccess | None:
        """Returns the access change that copies a rule to the new path, whose rules are `rows`, if
        that only adds restrictions there.
        """
        copy = self._copy(rule, self.back.parents[0])
        stored = copy._replace(record=b"".join(one.record for one in rows if one.name == rule.name))
        if _effect(copy) == _effect(stored) or not _is_as_strict(copy, stored):
            return None

        new, old = Rule.FromString(copy.record), Rule.FromString(stored.record)
        if old.set_from:  # a limit from above stays one
            new.owner = old.owner
            new.set_from = old.set_from
        return _replacing(stored, new.SerializeToString())

    def moved_webhooks(self, old: list[Setting], cursor: bytes) -> Iterator[ChangeAccess]:
        """Yields the access changes that move a folder's webhooks to its new path. Each then gets
        the events of both folders.
        """
        for one in (one for one in old if one.kind == WEBHOOK):
            stored, scope = StoredWebhook.FromString(one.record), self.moved(one.scope)
            if not stored.spans:
                stored.spans.add(scope=one.scope)
            stored.spans.add(scope=scope, since=cursor)
            del stored.spans[1:-_SPANS_MAX]  # the first one is in the deliveries' ids

            change = _storing(one._replace(scope=scope, record=stored.SerializeToString()))
            change.set_policy.moved_from = one.scope
            change.set_policy.expected_digest = _digest(one.record)
            yield change

    def ended_webhook_scopes(self, new: list[Setting], cursor: bytes) -> Iterator[ChangeAccess]:
        """Yields the access changes that stop a moved folder's webhooks from getting the events of
        its old path after the event position `cursor`.
        """
        for one in (one for one in new if one.kind == WEBHOOK):
            stored = StoredWebhook.FromString(one.record)
            for span in stored.spans:
                if self.contains(span.scope) and not span.until:
                    span.until = cursor
            if stored != StoredWebhook.FromString(one.record):
                yield _replacing(one, stored.SerializeToString())

    def updated_bindings(
        self, bindings: list[PolicyRow], *, keeps_old: bool
    ) -> Iterator[ChangeAccess]:
        """Yields the access changes that put a moved folder's new paths into `bindings`, the
        settings that grant rights to issuers' tokens; with `keeps_old`, the old paths stay too.
        """
        for row in bindings:
            binding = Binding.FromString(row.record)
            old = list(binding.repositories)
            paths = list(dict.fromkeys([*(old if keeps_old else ()), *map(self.moved, old)]))
            if paths != old:
                binding.repositories[:] = paths
                yield _replacing(Setting(BINDING, *row), binding.SerializeToString())

    def updated_rules(self, rules: Iterable[PolicyRow]) -> Iterator[ChangeAccess]:
        """Yields the access changes that replace a moved folder's old path with its new one,
        wherever the rules of single repositories mention it.
        """
        for row in rules:
            rule = self._moved_rule(row.record)
            if rule != Rule.FromString(row.record):
                yield _replacing(Setting(RULE, *row), rule.SerializeToString())

    def _copy(self, setting: Setting, set_from: str = "") -> Setting:
        record = setting.record
        if setting.kind == RULE:
            rule = self._moved_rule(record)
            if rule.set_from in self.left:
                rule.set_from = set_from
            record = rule.SerializeToString()
        return setting._replace(scope=self.moved(setting.scope), record=record)

    def _moved_rule(self, record: bytes) -> Rule:
        rule = Rule.FromString(record)
        rule.set_from = self.moved(rule.set_from)
        for field in fields_with(Trait.NAMES_USERS):  # a login callback's users are PATH/:NAME
            names: MutableSequence[str] = getattr(rule, field)
            names[:] = [self.moved(name) for name in names]
        return rule


def _copied(settings: Iterable[Setting]) -> list[Setting]:
    return [one for one in settings if one.kind in (RULE, CALLBACK, GRANT)]


def _rank(setting: Setting) -> tuple[int, Setting]:
    """Sorts rules, callbacks and exclusions before the grants that admit somebody."""
    return ROLES.index(setting.grant.role) if setting.kind == GRANT else 0, setting


def _restrictions(record: bytes) -> Rule:
    rule = Rule.FromString(record)
    for field in OTHER_FIELDS:
        setattr(rule, field, "")
    return rule


def _effect(setting: Setting) -> Setting:
    """Returns a setting without who set it, so that any admin can set an equal one."""
    if setting.kind == RULE:
        return setting._replace(record=_restrictions(setting.record).SerializeToString())
    if setting.kind == CALLBACK:
        stored = StoredCallback.FromString(setting.record)
        stored.ClearField("owner")
        return setting._replace(record=stored.SerializeToString())
    return setting


def _closed(callback: Setting) -> Setting:
    """Returns a callback as a moved folder leaves it: it admits no users and no unchecked push."""
    stored = StoredCallback.FromString(callback.record)
    stored.callback.authenticates = stored.callback.fail_open = False
    return callback._replace(record=stored.SerializeToString())


def _is_as_strict(one: Setting | None, other: Setting) -> bool:
    if one is None:
        return False
    if one.kind == RULE:
        return restricts_as_much(Rule.FromString(one.record), Rule.FromString(other.record))
    if one.kind == CALLBACK:
        return _effect(other) in (_effect(one), _effect(_closed(one)))
    return ROLES.index(one.grant.role) <= ROLES.index(other.grant.role)


def _summary(setting: Setting) -> str:
    """Returns the history's text for a policy, which has no secret."""
    if setting.kind == RULE:
        return text_format.MessageToString(_restrictions(setting.record), as_one_line=True)
    if setting.kind == CALLBACK:
        return StoredCallback.FromString(setting.record).callback.url
    if setting.kind == WEBHOOK:
        return shown_url(StoredWebhook.FromString(setting.record))
    binding = Binding.FromString(setting.record)
    return f"{', '.join(binding.operations)} on {', '.join(binding.repositories)}"


def _storing(setting: Setting) -> ChangeAccess:
    if setting.kind == GRANT:
        return ChangeAccess(set_grant=SetGrant(**setting.grant._asdict()))
    summary = _summary(setting) if setting.record else ""
    return ChangeAccess(set_policy=SetPolicy(**setting._asdict(), summary=summary))


def _replacing(setting: Setting, record: bytes) -> ChangeAccess:
    change = _storing(setting._replace(record=record))
    if setting.kind != GRANT:
        change.set_policy.expected_digest = _digest(setting.record)
    return change


def _removing(settings: Iterable[Setting]) -> list[ChangeAccess]:
    """Returns the removals of settings, in an order that raises no role meanwhile."""
    return [_replacing(one, b"") for one in sorted(settings, key=_rank, reverse=True)]


def _digest(record: bytes) -> bytes:
    return hashlib.sha256(record).digest()
