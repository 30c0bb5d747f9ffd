"""Reapplies the access revocations made after the restore point, so that they stay in effect.

It never widens a permission.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from sqlite3 import Connection
from typing import Any, NamedTuple

from google.protobuf.message import Message

from quorepo.cluster.backup.restore.archived_access import (
    folders_above,
    last_path,
    place_in,
    place_of,
)
from quorepo.cluster.backup.restore.draft import Draft, wrap
from quorepo.cluster.backup.restore.later_moves import LaterMoves
from quorepo.cluster.backup.restore.withdrawals import (
    Move,
    Restriction,
    keep_access_restricted,
    lost_rules,
)
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import GrantRow
from quorepo.cluster.state.machine.schema.access import ID_BYTES
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.machine.schema.policy_kinds import (
    BINDING,
    CALLBACK,
    MIRROR,
    OPENPGP_CERTIFICATE,
    PAST,
    SIGN_OUT,
    WEBHOOK,
)
from quorepo.cluster.state.machine.schema.recovery import FIRST_TIMELINE, group_cut
from quorepo.cluster.state.machine.schema.special_values import NEVER_EXPIRES
from quorepo.cluster.state.role_changes import Place, gains
from quorepo.internal.v1 import access_pb2
from quorepo.storage.errors import Rejected
from quorepo.storage.git.signatures.signature_formats import with_revocations

# ruff: noqa: S608 - only constants are put into the queries

_Changes = Iterator[tuple[str, Message | None]]  # for people, and for the state machine


class Narrowing(NamedTuple):
    """Functions that restrict a restored token issuer or callback, so that permissions revoked
    after the restore point stay revoked.

    The caller supplies them, because only the edge's code can parse these records. Each function
    takes the restored record and the later record, and returns the record to keep. An empty record
    stands for a removal.
    """

    issuer: Callable[[bytes, bytes], bytes]
    callback: Callable[[bytes, bytes], bytes]


class ReappliedRevocations(NamedTuple):
    """The later revocations and restrictions that a restore reapplied, and the later rules that it
    lost.
    """

    revoked: list[str]
    restricted: list[Restriction]
    lost_rules: list[str]


def reapply_revocations(
    draft: Draft, ends: Sequence[tuple[Connection, Iterable[Connection]]], narrowing: Narrowing
) -> ReappliedRevocations:
    """Reapplies to the restored directory the revocations, and the moves into more restricted
    folders, made after the restore point.

    `ends` has newer scratch states of any timelines: each a directory and its storage groups.
    """
    revoked: list[str] = []
    moves: list[Move] = []
    rules: set[str] = set()
    for later, storage in ends:
        comparison = _Comparison(draft.directory, later, narrowing)
        moved = [*comparison.moves(storage), *comparison.undeletions(draft.storage.values())]
        moves += moved
        rules.update(lost_rules(draft.directory, later, moved))
        for text, body in comparison.changes():
            revoked.append(text)
            if body is not None:
                wrap(change := access_pb2.ChangeAccess(), body)
                draft.apply(GROUP_DIRECTORY, change)
    # Last, since a lowered role on a repository would outlast a revocation on its folder.
    return ReappliedRevocations(revoked, keep_access_restricted(draft, moves), sorted(rules))


class _Comparison:
    """Compares restored access settings with later ones, and yields the revocations to apply.

    The caller applies each change before it asks for the next.
    """

    def __init__(self, own: Connection, later: Connection, narrowing: Narrowing) -> None:
        self._own, self._later, self._narrowing = own, later, narrowing
        ours, theirs = _timeline_ends(own), _timeline_ends(later)
        del ours[max(ours)]  # the draft's own timeline
        common = max(ours.keys() & theirs.keys())
        self._descends = common == max(ours) and theirs[common] >= ours[common]
        parting = (min(ours[common], theirs[common]),)
        query = "SELECT EXISTS (SELECT 1 FROM access_history WHERE log_index < ?)"
        (self._is_history_whole,) = later.execute(query, parting).fetchone()
        self._is_cut = group_cut(later)[0] >= parting[0]
        self._history = later.execute(
            "SELECT action, subject, scope, detail, path FROM access_history WHERE log_index >= ?"
            " ORDER BY log_index",
            parting,
        ).fetchall()
        self._events = {row[:length] for row in self._history for length in (1, 2, 3, 4)}
        self._folders = LaterMoves(self._history)

    def changes(self) -> _Changes:
        if self._is_cut and not self._descends:
            yield "check users and grants: another timeline's revocation history is truncated", None
        yield from self._users()
        yield from self._openpgp_keys()
        yield from self._grants()
        yield from self._bindings()
        yield from self._issuers()
        yield from self._secrets()
        yield from self._sign_outs()
        yield from self._pasts()
        yield from self._webhooks_and_mirrors()

    def moves(self, storage: Iterable[Connection]) -> Iterator[Move]:
        """Yields the restored repositories that were last in another folder."""
        by_scope = defaultdict(list)
        for subject, roles in self._later_grants().items():
            for scope, role in roles.items():
                by_scope[scope].append(GrantRow(subject, scope, role))
        for path, key in self._own.execute("SELECT path, repository_id FROM paths").fetchall():
            if not any(self._happened(action, "", key) for action in ("rename", "release")):
                continue
            if not (last := last_path(self._later, key, ())):
                storage = list(storage)
                last = last_path(self._later, key, storage)
            # An import that the restore has completed may have got no further in that timeline.
            if last and folders_above(last) != folders_above(path) and not is_temporary(last):
                scopes = [key, *folders_above(last)]
                grants = [grant for scope in scopes for grant in by_scope[scope]]
                yield Move(key, path, last, place_of(self._later, scopes, grants))

    def undeletions(self, own_storage: Collection[Connection]) -> Iterator[Move]:
        """Yields the deleted repositories that came back later, and can be undeleted again."""
        query = "SELECT repository_id, tombstone FROM buried"
        for key, _ in sorted(set(self._later.execute(query)) - set(self._own.execute(query))):
            path, last = last_path(self._own, key, own_storage), last_path(self._later, key, ())
            if path and last and not self._path(key):
                yield Move(key, path, last, place_in(self._later, key, last))

    def _happened(self, *event: str) -> bool:
        """Returns whether a row that the later state lacks or has changed is due to `event`.

        A timeline that branched off before the moment lacks rows that nobody removed, so its
        history must name the event.
        """
        return self._descends or event in self._events

    def _lacking(self, query: str) -> list[Any]:
        return sorted(set(self._own.execute(query)) - set(self._later.execute(query)))

    def _users(self) -> _Changes:
        for user, _ in self._lacking("SELECT name, created_ms FROM users"):
            if self._happened("user remove", user):
                yield f"user {user} is removed", access_pb2.RemoveUser(user=user)
        for (user,) in self._lacking("SELECT name FROM users WHERE NOT disabled"):
            if self._happened("user disable", user):
                yield f"user {user} is disabled", access_pb2.DisableUser(user=user, disabled=True)
        query = "SELECT user, kind, digest, expires_ms FROM credentials"
        renewed = (
            f"{query} WHERE (user, kind, digest) = (?, ?, ?) AND expires_ms NOT BETWEEN 1 AND ?"
        )
        for row in self._lacking(query):
            user, kind, digest, expires_ms = row
            is_renewable = kind == "key" and expires_ms != NEVER_EXPIRES
            if is_renewable and self._later.execute(renewed, row).fetchone():
                continue  # it keeps its earlier expiry
            removal = access_pb2.RemoveCredential(user=user, kind=kind, id=digest[:ID_BYTES])
            if self._happened(f"{kind} remove", user, "", removal.id.hex()):
                yield f"{kind} {removal.id.hex()} of {user} is removed", removal
        for user, group in self._lacking("SELECT user, group_name FROM group_members"):
            if self._happened("group remove", user, "", group):
                yield f"{user} has left {group}", access_pb2.SetGroupMember(group=group, user=user)

    def _openpgp_keys(self) -> _Changes:
        """Gives each key its later revocations, but no later subkey or extension."""
        query, kind = "SELECT name, record FROM policies WHERE kind = ?", OPENPGP_CERTIFICATE
        later = dict(self._later.execute(query, (kind,)).fetchall())
        for name, then in self._own.execute(query, (kind,)).fetchall():
            if later.get(name, then) == then:
                continue
            try:
                kept = with_revocations(then, later[name])
            except (Rejected, RuntimeError) as error:  # Sequoia is missing, or cannot read it
                (user,) = access.owner_of(self._own, digest := bytes.fromhex(name))
                removal = access_pb2.RemoveCredential(user=user, kind="key", id=digest[:ID_BYTES])
                yield f"key {name} of {user} may be revoked, and is removed ({error})", removal
                continue
            if kept != then:
                update = "UPDATE policies SET record = ? WHERE kind = ? AND name = ?"
                self._own.execute(update, (kept, kind, name))
                yield f"key {name} has its later revocations", None

    def _grants(self) -> _Changes:
        """Gives each subject, in each scope, the lower of its two roles. A grant hides the grants
        above it, so removing a grant can widen a right, and adding a grant can narrow it."""
        own, later = _grants_in(self._own), self._later_grants()
        for subject, then in own.items():
            since, kept = self._folders.roles_before(subject, later[subject]), dict(then)
            paths = {scope: self._path(scope) for scope in {*then, *since}}
            for path, scope in sorted(
                ((path, scope) for scope, path in paths.items() if path),
                key=lambda place: (place[1] != "/", place),  # folders before their contents
            ):
                above = folders_above(path)
                scopes = [scope, *above]
                regained = gains(_place(subject, since, scopes), _place(subject, then, scopes))
                role = regained[0].old if regained else _role(then, scopes)
                if role == _role(kept, scopes):
                    continue
                kept[scope] = role
                is_removal = scope not in since and role == _role(kept, above)
                grant = access_pb2.SetGrant(subject=subject, scope=scope)
                grant.role = "" if is_removal else role
                yield f"{subject} has the role {role} on {path}", grant

    def _later_grants(self) -> defaultdict[str, dict[str, str]]:
        """Returns the roles by subject and scope as they were after the restored moment.

        Only a revocation removes a grant here; the deletion of its repository does not.
        """
        grants = _grants_in(self._own)
        if self._descends:  # the tables also know what was trimmed from the history
            grants = self._grants_by_tables(grants)
        paths: dict[str, str] = {}  # by scope, as the history last named it
        for action, subject, scope, role, path in self._history:
            paths[scope] = path or paths.get(scope, "")
            if action == "grant":
                grants[subject][scope] = role
            elif action == "revoke":
                grants[subject].pop(scope, None)
            elif action == "revoke below":
                for each in self._revoked_below(subject, scope, grants[subject], paths):
                    del grants[subject][each]
        return grants

    def _revoked_below(
        self, subject: str, top: str, roles: Mapping[str, str], paths: Mapping[str, str]
    ) -> list[str]:
        """Infers the scopes that a "revoke below" removed, since the history does not name them. A
        grant that the later state has was spared."""
        query = "SELECT scope FROM grants WHERE subject = ?1 UNION"
        query += " SELECT scope FROM ended_grants WHERE subject = ?1"
        spared = {scope for (scope,) in self._later.execute(query, (subject,))}
        return [
            scope
            for scope, role in roles.items()
            if role != "none"
            and scope not in spared
            and top in (scope, *folders_above(paths.get(scope) or self._path(scope)))
        ]

    def _grants_by_tables(
        self, own: Mapping[str, Mapping[str, str]]
    ) -> defaultdict[str, dict[str, str]]:
        grants, query = _grants_in(self._later), "SELECT * FROM ended_grants"
        for subject, scope, role in set(self._later.execute(query)) - set(self._own.execute(query)):
            grants[subject].setdefault(scope, role)
        for subject, then in own.items():
            for scope, role in then.items():
                if self._is_history_whole and not scope.endswith("/"):
                    grants[subject].setdefault(scope, role)
        return grants

    def _path(self, scope: str) -> str:
        is_folder = scope.endswith("/")
        return scope if is_folder else min(access.paths_of(self._own, scope), default="")

    def _bindings(self) -> _Changes:
        """Yields removals of the bindings removed or changed since: a change may narrow one."""
        query = f"SELECT name, record FROM policies WHERE kind = '{BINDING}'"
        later = dict(self._later.execute(query).fetchall())
        for name, then in self._lacking(query):
            if self._folders.is_same_binding(then, later.get(name, b"")):
                continue
            issuer = name.partition("/")[0]
            causes = (("binding set", name), ("binding remove", name), ("issuer remove", issuer))
            if any(self._happened(*cause) for cause in causes):
                removal = access_pb2.SetPolicy(kind=BINDING, scope="/", name=name)
                yield f"binding {name} is removed", removal

    def _issuers(self) -> _Changes:
        for name, then in self._lacking("SELECT name, record FROM issuers"):
            later = b"".join(access.issuer(self._later, name))
            kept = self._narrowing.issuer(then, later)
            causes = ("issuer add", "issuer keys") if later else ("issuer remove",)
            if kept != then and any(self._happened(cause, name) for cause in causes):
                change = access_pb2.SetIssuer(name=name, record=kept, replace=True)
                yield f"issuer {name} is {'narrowed' if kept else 'removed'}", change
        for issuer, sub, revoked_ms in self._later.execute("SELECT * FROM revocations").fetchall():
            # A command would also revoke the tokens that were minted since.
            if self._own.execute(
                "INSERT INTO revocations VALUES (?, ?, ?) ON CONFLICT DO UPDATE"
                " SET revoked_ms = excluded.revoked_ms WHERE excluded.revoked_ms > revoked_ms",
                (issuer, sub, revoked_ms),
            ).rowcount:
                yield f"the tokens of {issuer} for {sub or 'all'} are revoked", None

    def _secrets(self) -> _Changes:
        if self._lacking("SELECT key FROM signing_key") and self._happened("signing key rotate"):
            for key in access.signing_key(self._later):
                yield "the signing key is replaced", access_pb2.SetSigningKey(key=key, replace=True)
        query = f"SELECT scope, record FROM policies WHERE kind = '{CALLBACK}'"
        later = dict(self._later.execute(query).fetchall())
        for scope, then in sorted(self._own.execute(query)):
            last = self._folders.last_scope(scope)
            if later.get(last) == then:
                continue
            kept = self._narrowing.callback(then, later.get(last, b""))
            action = "callback set" if last in later else "callback remove"
            if kept != then and self._happened(action, "", last):
                # A command would refuse the callback of a deleted repository.
                self._own.execute(
                    f"UPDATE policies SET record = ? WHERE kind = '{CALLBACK}' AND scope = ?",
                    (kept, scope),
                )
                where = self._path(scope) or scope
                yield f"the callback on {where} has its later secret, or is stopped", None

    def _sign_outs(self) -> _Changes:
        rows = self._later.execute("SELECT * FROM policies WHERE kind = ?", (SIGN_OUT,)).fetchall()
        insert = "INSERT OR IGNORE INTO policies VALUES (?, ?, ?, ?)"
        if count := sum(self._own.execute(insert, row).rowcount for row in rows):
            yield f"{count} session(s) of the web pages are signed out", None

    def _pasts(self) -> _Changes:
        """Closes a repository's earlier moments to readers if its `past` policy changed later. It
        deletes the policy, because closed is the default."""
        query = f"SELECT scope, record FROM policies WHERE kind = '{PAST}'"
        later = dict(self._later.execute(query).fetchall())
        for scope, _ in self._lacking(query):
            if ("past set", "", scope) in self._events or (self._descends and scope in later):
                # A command would refuse a deleted repository.
                self._own.execute(
                    f"DELETE FROM policies WHERE kind = '{PAST}' AND scope = ?", (scope,)
                )
                yield f"the past of {self._path(scope) or scope} is closed to its readers", None

    def _webhooks_and_mirrors(self) -> _Changes:
        """Removes the webhooks and mirrors that were removed later, and updates changed webhooks,
        whose old URL or secret may have been retired. A changed mirror stays, because it waits for
        an admin, and its refs must stay shut."""
        query = (
            "SELECT kind, scope, name, record FROM policies"
            f" WHERE kind IN ('{WEBHOOK}', '{MIRROR}')"
        )
        there = {row[:3]: row[3] for row in self._later.execute(query)}
        for kind, scope, name, then in self._lacking(query):
            scopes = self._folders.scopes(scope) if kind == WEBHOOK else [scope]
            last = next((at for at in reversed(scopes) if (kind, at, name) in there), scope)
            later = there.get((kind, last, name))
            what = f"{kind} {name} on {self._path(scope) or scope}"
            is_removed = any((f"{kind} remove", name, at) in self._events for at in scopes)

            # A command would refuse a deleted repository.
            if is_removed or (self._descends and not later):
                self._own.execute(  # with its notes and skips
                    "DELETE FROM policies WHERE kind GLOB ?1 || '*' AND scope = ?2"
                    f" AND (name = ?3 OR (?1 = '{WEBHOOK}' AND name GLOB ?3 || '/*'))",
                    (kind, scope, name),
                )
                yield f"{what} is removed", None
            elif kind == WEBHOOK and later and self._happened("webhook set", name, last):
                if (later := self._folders.unmoved_webhook(then, later)) == then:
                    continue
                self._own.execute(
                    "UPDATE policies SET record = ? WHERE kind = ? AND scope = ? AND name = ?",
                    (later, kind, scope, name),
                )
                yield f"{what} has its later URL, secret and owner", None


def _timeline_ends(state: Connection) -> dict[int, int]:
    """For each timeline that led to the state, the index after its last entry."""
    rows = state.execute("SELECT number, log_index FROM timelines ORDER BY number").fetchall()
    numbers = [FIRST_TIMELINE, *(number for number, _ in rows)]
    ends = [*(index for _, index in rows), load_position(state).applied_index + 1]
    return dict(zip(numbers, ends, strict=True))


def _grants_in(state: Connection) -> defaultdict[str, dict[str, str]]:
    grants: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for subject, scope, role in state.execute("SELECT * FROM grants"):
        grants[subject][scope] = role
    return grants


def _place(subject: str, roles: Mapping[str, str], scopes: list[str]) -> Place:
    return Place.of(scopes, (GrantRow(subject, one, roles[one]) for one in scopes if one in roles))


def _role(grants: Mapping[str, str], scopes: list[str]) -> str:
    return next((grants[scope] for scope in scopes if scope in grants), "none")
