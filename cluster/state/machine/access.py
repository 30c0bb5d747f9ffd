"""Applies the command that changes users and their rights. Pure, see apply.py.

The edge decides whether the caller may make a change. Apply checks only what could have changed
since: that the user or the repository still exists, and that a name is still free.
"""

import hashlib
from collections.abc import Callable, Mapping
from typing import Any

from quorepo.cluster.state.machine.commands import ROLES, rejection
from quorepo.cluster.state.machine.effects import Applied, Context
from quorepo.cluster.state.machine.history_details import (
    FORMER_PATH_PREFIX,
    RULE_VERSION_LEVEL,
    record_rule_version,
)
from quorepo.cluster.state.machine.level import level_reached
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.credentials import login_period
from quorepo.cluster.state.machine.lookups.folder_moves import why_precondition_fails
from quorepo.cluster.state.machine.schema.access import (
    ID_BYTES,
    RENEWAL_LEVEL,
    SIGN_OUT_LEVEL,
    UNRECORDED_LEVEL,
)
from quorepo.cluster.state.machine.schema.formats import ACCESS_FORMAT, has_format
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.machine.schema.policy_kinds import (
    BINDING,
    CREATOR,
    FOLDER_MOVE,
    MIRROR,
    MIRROR_ASKED,
    MIRROR_STATE,
    OPENPGP_CERTIFICATE,
    OPENPGP_KEY,
    RULE,
    SIGN_OUT,
    VALID_SINCE,
    WEBHOOK,
    WEBHOOK_CURSOR,
    WEBHOOK_SKIP,
    WEBHOOK_STATE,
)
from quorepo.cluster.state.machine.schema.row_checks import (
    check_each,
    check_indexed,
    check_rows,
    check_span,
)
from quorepo.cluster.state.machine.schema.special_values import NEVER_EXPIRES, NOT_YET
from quorepo.internal.v1 import access_pb2, log_pb2, webhook_pb2
from quorepo.storage.errors import FatalError

_UINT32_MAX = (1 << 32) - 1
_SIGN_OUTS_DROPPED_MAX = 100  # by one entry


def change_access(context: Context, command: access_pb2.ChangeAccess) -> Applied:
    """Applies one change of users, credentials, grants or policies, and records it in the
    history.
    """
    kind = command.WhichOneof("kind")
    if kind is None:
        raise FatalError("log entry has a change of access of no known kind")
    migrate(context.connection, ACCESS_FORMAT)
    check_rows(context.connection, "access_unused")
    _write(context, "DELETE FROM access_unused")
    if command.HasField("only_if") and (
        why := why_precondition_fails(context.connection, command.only_if)
    ):
        return _exists(why)
    policy = command.set_policy
    is_setting = policy.record and policy.kind != MIRROR_STATE
    scope = policy.scope if is_setting else command.set_grant.scope
    if scope and _is_being_evicted(context, scope):  # the setting would be lost
        return _missing("a cache is evicting the repository; fetch it, and try again")
    return _KINDS[kind](context, getattr(command, kind))


def _is_being_evicted(context: Context, repository_id: str) -> bool:
    """Whether a cache has marked the repository, and has not yet released its path."""
    check_rows(context.connection, "policies", MIRROR_STATE, repository_id)
    check_indexed(context.connection, "paths_by_repository", repository_id)

    # Unlike parsing, a search cannot fail on any record. A text in the state cannot match, because
    # JSON escapes its quotes.
    query = (
        "SELECT 1 FROM policies JOIN paths ON repository_id = scope"
        " WHERE kind = ? AND scope = ? AND instr(record, ?)"
    )
    values = MIRROR_STATE, repository_id, b'"is_evicted":true'
    return context.connection.execute(query, values).fetchone() is not None


def end_grants(context: Context, repository_id: str) -> None:
    """Removes the grants on a deleted repository. Its rules stay, in case it is undeleted."""
    check_indexed(context.connection, "grants_by_scope", repository_id)
    check_indexed(context.connection, "ended_grants_by_scope", repository_id)

    for statement in (
        # An undeletion that fails comes here too, and must not uncover the events.
        "DELETE FROM ended_grants WHERE scope = ? AND role != 'none'",
        "INSERT OR REPLACE INTO ended_grants SELECT * FROM grants WHERE scope = ?",
        "DELETE FROM grants WHERE scope = ?",
    ):
        _write(context, statement, repository_id)


def note_rename(context: Context, command: log_pb2.RenamePath) -> None:
    """Records a repository's rename in the history of access changes, because other grants and
    rules hold at the new path.
    """
    if has_format(context.connection, ACCESS_FORMAT):
        _done(context, "rename", "", command.repository_id, FORMER_PATH_PREFIX + command.path)


def note_release(context: Context, command: log_pb2.ReleasePath) -> None:
    """Records in the access history which path a repository had when it was deleted, because an
    undelete may restore it at a different path.
    """
    if has_format(context.connection, ACCESS_FORMAT):
        _done(context, "release", "", command.repository_id, FORMER_PATH_PREFIX + command.path)


def _add_user(context: Context, command: access_pb2.AddUser) -> Applied:
    name = command.token.user
    if _has_user(context, name):
        return _exists(f"user {name!a} exists already")
    if _has_issuer(context, name):  # the actor `NAME:x` would stand for both
        return _exists(f"an issuer has the name {name!a}")
    if not _store(context, command.token):
        return _exists("this token is registered already")
    _write(context, "INSERT INTO users VALUES (?, 0, ?)", name, context.time_ms)
    if command.role:
        _write(context, "INSERT INTO grants VALUES (?, '/', ?)", name, command.role)
    scope = "/" if command.role else ""
    return _done(context, "user add", name, scope, command.role, command.token)


def _disable_user(context: Context, command: access_pb2.DisableUser) -> Applied:
    name = command.user
    check_rows(context.connection, "users", name)
    if not _write(context, "UPDATE users SET disabled = ? WHERE name = ?", command.disabled, name):
        return _no_user(name)
    return _done(context, "user disable" if command.disabled else "user enable", name)


def _remove_user(context: Context, command: access_pb2.RemoveUser) -> Applied:
    for table in ("users", "group_members", "grants", "ended_grants"):
        check_rows(context.connection, table, command.user)
    check_indexed(context.connection, "credentials_by_user", command.user)
    check_rows(context.connection, "policies", VALID_SINCE, "/", command.user)

    if not _write(context, "DELETE FROM users WHERE name = ?", command.user):
        return _no_user(command.user)
    _write(context, "DELETE FROM credentials WHERE user = ?", command.user)
    check_rows(context.connection, "policies", OPENPGP_KEY)
    _drop_unowned_certificates(context)
    _write(context, "DELETE FROM group_members WHERE user = ?", command.user)
    _write(context, "DELETE FROM grants WHERE subject = ?", command.user)
    _write(context, "DELETE FROM ended_grants WHERE subject = ?", command.user)
    query = "DELETE FROM policies WHERE kind = ? AND scope = '/' AND name = ?"
    _write(context, query, VALID_SINCE, command.user)
    return _done(context, "user remove", command.user)


def _add_credential(context: Context, command: access_pb2.AddCredential) -> Applied:
    """Adds a token or a key to a user, renews a key, or updates an OpenPGP certificate."""
    if not _has_user(context, command.user):
        return _no_user(command.user)

    # Read before the change, which would hide that the user had no valid credential.
    [period] = login_period(context.connection, command.user)

    verb = "update" if command.replaces else "add"
    if command.replaces:
        stored = access.certificate_of(context.connection, command.user, command.digest)
        if not stored or hashlib.sha256(stored[0][0]).digest() != command.replaces:
            return _exists("this key was changed or removed meanwhile; nothing was changed")
        if command.label:
            query = "UPDATE credentials SET label = ? WHERE digest = ?"
            _write(context, query, command.label, command.digest)
    elif command.renews and _renew(context, command):
        verb = "renew"
    elif not _store(context, command):
        return _exists(f"this {command.kind} is registered already")

    insert = "INSERT OR REPLACE INTO policies VALUES (?, '/', ?, ?)"
    if period.until_ms < context.time_ms and level_reached(context) >= RENEWAL_LEVEL:
        _write(context, insert, VALID_SINCE, command.user, b"%d" % context.time_ms)

    if command.certificate:
        fingerprint = command.digest.hex().upper()
        _write(context, insert, OPENPGP_CERTIFICATE, fingerprint, command.certificate)
        for key_id in command.key_ids:
            _write(context, insert, OPENPGP_KEY, f"{key_id}/{fingerprint}", command.digest)

    credential_id = command.digest[:ID_BYTES].hex()
    return _done(context, f"{command.kind} {verb}", command.user, "", credential_id, command)


def _renew(context: Context, key: access_pb2.AddCredential) -> bool:
    """Gives a user's key a later expiry, and returns whether it did."""
    return _write(
        context,
        "UPDATE credentials SET expires_ms = ?1, created_ms = ?2, label = ?3 WHERE digest = ?4"  # noqa: S608
        f" AND user = ?5 AND kind = 'key' AND expires_ms != {NEVER_EXPIRES}"
        f" AND (?1 = {NEVER_EXPIRES} OR ?1 > expires_ms)",
        *(key.expires_ms, context.time_ms, key.label, key.digest, key.user),
    )


def _store(context: Context, credential: access_pb2.AddCredential) -> bool:
    check_rows(context.connection, "credentials", credential.digest)
    return _write(
        context,
        f"INSERT OR IGNORE INTO credentials VALUES (?, ?, ?, ?, ?, ?, {NOT_YET})",  # noqa: S608
        *(credential.digest, credential.user, credential.kind, credential.label),
        *(context.time_ms, credential.expires_ms),
    )


def _remove_credential(context: Context, command: access_pb2.RemoveCredential) -> Applied:
    check_indexed(context.connection, "credentials_by_user", command.user)
    if not _write(
        context,
        "DELETE FROM credentials WHERE user = ? AND kind = ? AND substr(digest, 1, ?) = ?",
        *(command.user, command.kind, ID_BYTES, command.id),
    ):
        return _missing(f"user {command.user!a} has no {command.kind} {command.id.hex()}")

    if command.kind not in ("token", "key"):  # these have no certificate
        check_rows(context.connection, "policies", OPENPGP_KEY)
    _drop_unowned_certificates(context)
    return _done(context, f"{command.kind} remove", command.user, "", command.id.hex())


def _drop_unowned_certificates(context: Context) -> None:
    """Deletes the OpenPGP keys that have lost their credential, and checks only their rows."""
    unowned = "FROM policies WHERE kind = ? AND record NOT IN (SELECT digest FROM credentials)"
    keys = context.connection.execute(f"SELECT scope, name, record {unowned}", (OPENPGP_KEY,))
    for scope, name, digest in keys.fetchall():
        check_rows(context.connection, "policies", OPENPGP_KEY, scope, name)
        check_rows(context.connection, "credentials", digest)

    if _write(context, f"DELETE {unowned}", OPENPGP_KEY):
        _write(
            context,
            "DELETE FROM policies WHERE kind = ?"
            " AND name NOT IN (SELECT hex(record) FROM policies WHERE kind = ?)",
            *(OPENPGP_CERTIFICATE, OPENPGP_KEY),
        )


def _note_use(context: Context, command: access_pb2.NoteUse) -> Applied:
    check_each(context.connection, "credentials", command.digests)
    context.connection.executemany(
        "UPDATE credentials SET used_ms = ? WHERE digest = ?",
        [(context.time_ms, digest) for digest in command.digests],
    )
    return _result(context)


def _set_group_member(context: Context, command: access_pb2.SetGroupMember) -> Applied:
    user, group = command.user, command.group
    if not _has_user(context, user):
        return _no_user(user)
    check_rows(context.connection, "group_members", user, group)
    if command.is_member:
        _write(context, "INSERT OR IGNORE INTO group_members VALUES (?, ?)", user, group)
        return _done(context, "group add", user, "", group)
    if _write(context, "DELETE FROM group_members WHERE user = ? AND group_name = ?", user, group):
        return _done(context, "group remove", user, "", group)
    return _missing(f"user {user!a} is not in the group {group!a}")


def _set_grant(context: Context, command: access_pb2.SetGrant) -> Applied:
    subject, scope = command.subject, command.scope
    path = _path(context, scope)
    if not path:
        return _missing("the repository was deleted")
    check_rows(context.connection, "grants", subject, scope)
    if not command.role:
        if _write(context, "DELETE FROM grants WHERE subject = ? AND scope = ?", subject, scope):
            _mark_creator(context, command)
            return _done(context, "revoke", subject, scope)
        return _missing(f"{subject!a} has no grant on exactly {path!a}")
    if not subject.startswith("@") and not _has_user(context, subject):
        return _no_user(subject)
    if level_reached(context) >= UNRECORDED_LEVEL and _is_stored(context, command):
        return _unrecorded(context)
    _write(context, "INSERT OR REPLACE INTO grants VALUES (?, ?, ?)", subject, scope, command.role)
    _mark_creator(context, command)
    return _done(context, "grant", subject, scope, command.role)


def _is_stored(context: Context, grant: access_pb2.SetGrant) -> bool:
    """Whether a grant exists with this role, and is a creator's just if the command says so."""
    stored = access.grants_on(context.connection, (grant.subject,), (grant.scope,))
    is_creator = _record(context, CREATOR, grant.scope, "") == grant.subject.encode()
    return [row.role for row in stored] == [grant.role] and is_creator == grant.of_creator


def _mark_creator(context: Context, command: access_pb2.SetGrant) -> None:
    """Marks a creator's grant, or removes the mark of one that the command has replaced."""
    key, user = (CREATOR, command.scope, ""), command.subject.encode()
    if command.of_creator:
        _write(context, "INSERT OR REPLACE INTO policies VALUES (?, ?, ?, ?)", *key, user)
    elif _record(context, *key) == user:
        _write(context, "DELETE FROM policies WHERE kind = ? AND scope = ? AND name = ?", *key)


def _revoke_below(context: Context, command: access_pb2.RevokeBelow) -> Applied:
    subject, top = command.subject, _path(context, command.scope)
    if not top:
        return _missing("the repository was deleted")

    seen = revoked = 0
    for path, scope, role in _grants_to_revoke(context, command):
        check_indexed(context.connection, "paths_by_repository", scope)
        if not (top == "/" or (path.startswith(top) if top.endswith("/") else path == top)):
            continue
        seen += 1
        # A grant hides the grants above it, so its removal can widen a right.
        if role != "none" and _inherited(context, subject, path) <= ROLES.index(role):
            query = "DELETE FROM grants WHERE subject = ? AND scope = ?"
            revoked += _write(context, query, subject, scope)
    if not (seen or command.revoked_before):
        return _missing(f"{subject!a} has no grant on {top!a} or below it")

    applied = _done(context, "revoke below", subject, command.scope, f"{revoked} of {seen} grants")
    assert applied.result is not None
    applied.result.access.revoked = min(command.revoked_before + revoked, _UINT32_MAX)
    return applied


def _grants_to_revoke(
    context: Context, command: access_pb2.RevokeBelow
) -> list[tuple[str, str, str]]:
    """Returns (path, scope, role) of the subject's grants that the command must check."""
    connection, subject = context.connection, command.subject
    query = (
        "SELECT coalesce(path, scope) AS shown, scope, role"
        " FROM grants LEFT JOIN paths ON repository_id = scope WHERE subject = ?"
    )
    if command.only:
        check_each(connection, "grants", command.only, subject)
        query += " AND scope = ? ORDER BY shown"
        return [row for one in command.only for row in connection.execute(query, (subject, one))]

    check_rows(connection, "grants", subject)
    query += " ORDER BY scope != '/', shown"  # folders before their contents
    return connection.execute(query, (subject,)).fetchall()


def _inherited(context: Context, subject: str, path: str) -> int:
    """The rank of the role that the nearest folder gives a path."""
    query = "SELECT role FROM grants WHERE subject = ? AND scope = ?"
    while path != "/":
        path = path[: path.rfind("/", 0, -1) + 1] or "/"
        check_rows(context.connection, "grants", subject, path)
        if row := context.connection.execute(query, (subject, path)).fetchone():
            return ROLES.index(row[0])
    return 0


def _set_policy(context: Context, command: access_pb2.SetPolicy) -> Applied:
    """Stores a row of `policies`, or removes it if the command has no record."""
    path = _path(context, command.scope)
    # A mirror or a webhook outlasts the deletion of its repository, which may be undone.
    is_removal = command.kind in (MIRROR, WEBHOOK) and not command.record
    if not (path or is_removal or command.kind == WEBHOOK_SKIP):
        return _missing("the repository was deleted")

    if command.kind == BINDING:
        issuer = command.name.split("/")[0]
        if not _has_issuer(context, issuer):
            return _missing(f"issuer {issuer!a} does not exist")

    if command.kind in (MIRROR, MIRROR_STATE, MIRROR_ASKED):
        settled = _of_mirror(context, command, path)
        if settled is not None:
            return settled

    if command.unique_url:
        other = _other_webhook_with_url(context, command)
        if other is not None:
            return _exists(f"webhook {other} on {path!a} already has this URL")

    key = (command.kind, command.moved_from or command.scope, command.name)
    if command.expected_digest not in (b"", hashlib.sha256(_record(context, *key)).digest()):
        return _exists(f"the {command.kind} on {path!a} was changed meanwhile; try again")

    if command.moved_from:
        if _record(context, WEBHOOK, command.scope, command.name):
            return _exists(f"webhook {command.name!a} on {path!a} already exists")
        _move_webhook(context, command)

    if command.record:
        return _store_policy(context, command)
    return _remove_policy(context, command, path)


def _move_webhook(context: Context, command: access_pb2.SetPolicy) -> None:
    """Takes a webhook's rows to another scope, so that its deliveries continue there."""
    rows = "FROM policies WHERE kind = ? AND scope = ? AND name GLOB ?"
    for kind in (WEBHOOK, WEBHOOK_CURSOR, WEBHOOK_SKIP, WEBHOOK_STATE):
        check_rows(context.connection, "policies", kind, command.moved_from)
        key = kind, command.moved_from, f"{command.name}*"
        copy = f"INSERT OR REPLACE INTO policies SELECT kind, ?, name, record {rows}"
        _write(context, copy, command.scope, *key)
        _write(context, f"DELETE {rows}", *key)


def _other_webhook_with_url(context: Context, command: access_pb2.SetPolicy) -> str | None:
    """Returns the id of another webhook on the scope whose URL, without query, is `unique_url`."""
    for row in access.policies_on(context.connection, WEBHOOK, (command.scope,)):
        url = webhook_pb2.StoredWebhook.FromString(row.record).url.partition("?")[0]
        if url == command.unique_url and row.name != command.name:
            return row.name
    return None


def _store_policy(context: Context, command: access_pb2.SetPolicy) -> Applied:
    key = (command.kind, command.scope, command.name)
    _write(context, "INSERT OR REPLACE INTO policies VALUES (?, ?, ?, ?)", *key, command.record)
    if command.kind == FOLDER_MOVE and _record(context, FOLDER_MOVE, command.name, command.scope):
        # The move is turned around. Only from level 18 does an entry expect its reverse.
        query = "DELETE FROM policies WHERE kind = ? AND scope = ? AND name = ?"
        _write(context, query, FOLDER_MOVE, command.name, command.scope)
    if command.kind == RULE and level_reached(context) >= RULE_VERSION_LEVEL:
        record_rule_version(context, command.record)
    if command.kind == SIGN_OUT and level_reached(context) >= SIGN_OUT_LEVEL:
        _drop_expired_sign_outs(context)
        if level_reached(context) >= UNRECORDED_LEVEL:  # any user could fill the history
            return _unrecorded(context)
    return _done(context, f"{command.kind} set", command.name, command.scope, command.summary)


def _drop_expired_sign_outs(context: Context) -> None:
    rows = "FROM policies WHERE kind = ? AND scope = '/' AND name < ?"
    query = f"SELECT name {rows} ORDER BY name LIMIT 1 OFFSET {_SIGN_OUTS_DROPPED_MAX}"
    now = f"{context.time_ms:020}"
    (end,) = context.connection.execute(query, (SIGN_OUT, now)).fetchone() or (now,)
    check_span(context.connection, "policies", (SIGN_OUT, "/", ""), (SIGN_OUT, "/", end))
    _write(context, f"DELETE {rows}", SIGN_OUT, end)


def _remove_policy(context: Context, command: access_pb2.SetPolicy, path: str) -> Applied:
    """Removes a policy, and with a webhook also its progress. Rejects a missing policy."""
    key = (command.kind, command.scope, command.name)
    if _write(context, "DELETE FROM policies WHERE kind = ? AND scope = ? AND name = ?", *key):
        if command.kind == WEBHOOK:
            _write(
                context,
                "DELETE FROM policies WHERE kind IN (?, ?, ?) AND scope = ? AND name GLOB ?",
                *(WEBHOOK_CURSOR, WEBHOOK_SKIP, WEBHOOK_STATE, command.scope, f"{command.name}*"),
            )
        return _done(context, f"{command.kind} remove", command.name, command.scope)

    if command.kind == BINDING:
        return _missing(f"binding {command.name!a} does not exist")
    named = f" for {command.name!a}" if command.name else ""
    return _missing(f"there is no {command.kind}{named} on exactly {path!a}")


def _note_deliveries(context: Context, command: access_pb2.NoteDeliveries) -> Applied:
    statement = (
        "INSERT OR REPLACE INTO policies SELECT ?, scope, name, ? FROM policies"
        " WHERE kind = ? AND scope = ? AND name = ?"
    )
    for note in command.notes:
        check_rows(context.connection, "policies", WEBHOOK, note.scope, note.name)
        _write(context, statement, WEBHOOK_CURSOR, note.cursor, WEBHOOK, note.scope, note.name)
        if note.HasField("state"):
            _write(context, statement, WEBHOOK_STATE, note.state, WEBHOOK, note.scope, note.name)
    return _result(context)


def _of_mirror(context: Context, command: access_pb2.SetPolicy, path: str) -> Applied | None:
    """Checks a command against the stored mirror, and updates the mirror's status rows. Returns
    None if the caller is to continue as with any policy."""
    key = (command.scope, command.name)
    stored = _record(context, MIRROR, *key)
    if command.kind == MIRROR and stored and command.record and not command.mirror_digest:
        message = f"{path!a} has a pull mirror, or a mirror with this URL, already"
        return _exists(f"{message}; `quorepo mirror resume` changes its credential or --overwrite")
    if command.kind == MIRROR and not command.mirror_digest:  # it begins or ends
        query = "DELETE FROM policies WHERE kind IN (?, ?) AND scope = ? AND name = ?"
        _write(context, query, MIRROR_STATE, MIRROR_ASKED, *key)
        return None
    if not stored or hashlib.sha256(stored).digest() != command.mirror_digest:
        return _missing(f"the mirror of {path!a} was changed or removed meanwhile")
    if command.kind == MIRROR:
        return None
    before = hashlib.sha256(_record(context, command.kind, *key)).digest()
    if command.expected_digest not in (b"", before):
        return _exists(f"the state of the mirror of {path!a} was changed meanwhile")
    note = b"%d" % context.log_index if command.kind == MIRROR_ASKED else command.record
    _write(context, "INSERT OR REPLACE INTO policies VALUES (?, ?, ?, ?)", command.kind, *key, note)
    return _result(context)


def _set_issuer(context: Context, command: access_pb2.SetIssuer) -> Applied:
    name = command.name
    check_rows(context.connection, "issuers", name)
    if command.refreshes:
        stored = b"".join(access.issuer(context.connection, name))
        if hashlib.sha256(stored).digest() != command.refreshes:
            return _missing(f"issuer {name!a} was changed or removed meanwhile")
        _write(context, "UPDATE issuers SET record = ? WHERE name = ?", command.record, name)
        return _done(context, "issuer keys", name, "", command.summary)
    if not command.record:
        if _write(context, "DELETE FROM issuers WHERE name = ?", name):
            check_rows(context.connection, "policies", BINDING)
            _write(
                context, "DELETE FROM policies WHERE kind = ? AND name GLOB ?", BINDING, f"{name}/*"
            )
            return _done(context, "issuer remove", name)
        return _missing(f"issuer {name!a} does not exist")
    if _has_user(context, name):
        return _exists(f"a user has the name {name!a}")
    if _has_issuer(context, name) and not command.replace:
        return _exists(f"issuer {name!a} exists already")
    _write(context, "INSERT OR REPLACE INTO issuers VALUES (?, ?)", name, command.record)
    return _done(context, "issuer add", name, "", command.summary)


def _revoke_issued(context: Context, command: access_pb2.RevokeIssued) -> Applied:
    if not _has_issuer(context, command.issuer):
        return _missing(f"issuer {command.issuer!a} does not exist")
    if not command.sub:  # this row covers them all
        _write(context, "DELETE FROM revocations WHERE issuer = ?", command.issuer)
    _write(
        context,
        "INSERT OR REPLACE INTO revocations VALUES (?, ?, ?)",
        *(command.issuer, command.sub, context.time_ms),
    )
    return _done(context, "issuer revoke", command.issuer, "", command.sub)


def _set_signing_key(context: Context, command: access_pb2.SetSigningKey) -> Applied:
    check_rows(context.connection, "signing_key")
    if command.replace:
        _write(context, "INSERT OR REPLACE INTO signing_key VALUES (1, ?)", command.key)
        return _done(context, "signing key rotate", "")
    _write(context, "INSERT OR IGNORE INTO signing_key VALUES (1, ?)", command.key)
    return _result(context)


_KINDS: Mapping[str, Callable[[Context, Any], Applied]] = {
    "add_user": _add_user,
    "disable_user": _disable_user,
    "remove_user": _remove_user,
    "add_credential": _add_credential,
    "remove_credential": _remove_credential,
    "note_use": _note_use,
    "set_group_member": _set_group_member,
    "set_grant": _set_grant,
    "revoke_below": _revoke_below,
    "set_policy": _set_policy,
    "note_deliveries": _note_deliveries,
    "set_issuer": _set_issuer,
    "revoke_issued": _revoke_issued,
    "set_signing_key": _set_signing_key,
}


def _write(context: Context, statement: str, *values: object) -> bool:
    """Runs an SQL statement, and returns whether it changed a row."""
    return context.connection.execute(statement, values).rowcount > 0


def _record(context: Context, kind: str, scope: str, name: str) -> bytes:
    """The record of a policy; empty if there is none."""
    check_rows(context.connection, "policies", kind, scope, name)
    query = "SELECT record FROM policies WHERE kind = ? AND scope = ? AND name = ?"
    row = context.connection.execute(query, (kind, scope, name)).fetchone()
    return bytes(row[0]) if row else b""


def _has_user(context: Context, name: str) -> bool:
    check_rows(context.connection, "users", name)
    query = "SELECT 1 FROM users WHERE name = ?"
    return context.connection.execute(query, (name,)).fetchone() is not None


def _has_issuer(context: Context, name: str) -> bool:
    check_rows(context.connection, "issuers", name)
    query = "SELECT 1 FROM issuers WHERE name = ?"
    return context.connection.execute(query, (name,)).fetchone() is not None


def _path(context: Context, scope: str) -> str:
    """Returns the path of a scope's folder or repository; empty if the repository has none."""
    if scope.endswith("/"):
        return scope
    return min(access.paths_of(context.connection, scope), default="")


def _done(
    context: Context,
    action: str,
    subject: str,
    scope: str = "",
    detail: str = "",
    added: access_pb2.AddCredential | None = None,
) -> Applied:
    _write(
        context,
        "INSERT INTO access_history VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
        *(context.log_index, context.time_ms, context.actor, context.request_id),
        *(action, subject, scope, _path(context, scope), detail),
    )
    return _result(context, added)


def _result(context: Context, added: access_pb2.AddCredential | None = None) -> Applied:
    result = access_pb2.AccessResult(log_index=context.log_index)
    if added is not None:
        result.digest, result.expires_ms = added.digest, added.expires_ms
    return Applied(log_pb2.Result(access=result))


def _unrecorded(context: Context) -> Applied:
    result = access_pb2.AccessResult(log_index=context.log_index, is_unrecorded=True)
    return Applied(log_pb2.Result(access=result))


def _no_user(name: str) -> Applied:
    return _missing(f"user {name!a} does not exist")


def _missing(message: str) -> Applied:
    return Applied(rejection(log_pb2.REJECTION_REASON_ACCESS_NOT_FOUND, message))


def _exists(message: str) -> Applied:
    return Applied(rejection(log_pb2.REJECTION_REASON_ACCESS_EXISTS, message))
