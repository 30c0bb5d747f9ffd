"""Finds the idle event streams and webhooks whose rights may have changed, so that only those are
checked again.

It only decides when an idle one is stopped. Every event is authorized again before it is sent.
"""

import math
from collections.abc import Iterable

from quorepo.rpc.edge.access.users_file import UsersFile
from quorepo.rpc.edge.key_index import KeyIndex
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.storage.errors import Unavailable

_HARMLESS = ("webhook ", "token add", "key add", "key renew", "sign-out ")
_GRANTS = ("grant", "revoke", "revoke below", "user add")


def action_key(action: str, subject: str) -> str:
    """Returns the key with which `Rechecks.hold` watches for one kind of access change (`action`)
    to one user, group or issuer (`subject`).
    """
    return f"/{subject} {action}"


class Rechecks[T]:
    """Tracks authorized idle event streams and webhooks, and reports those whose rights may have
    changed since their last check.
    """

    def __init__(self, directory: Directory, users_file: UsersFile, *ignored: str) -> None:
        """`ignored` has further actions of the access history that affect no item."""
        self._directory, self._users_file = directory, users_file
        self._ignored = _HARMLESS + ignored
        self.held = KeyIndex[T]()
        self._expiries: dict[T, int] = {}
        self._next_expiry_ms = math.inf
        self._index = 0
        self._local_facts: object = None

    def hold(self, item: T, subject: str, scopes: Iterable[str], expires_ms: int) -> None:
        """Watches an event stream or webhook for changes of its rights. It must have just been
        authorized, with no `await` in between. `subject` is a user or an issuer.
        """
        if not self.held.keys_of:
            self._local_facts = self._users_file.users, self._directory.is_stale
        self.held.put(item, ("/", f"/{subject}", *scopes))
        if expires_ms:
            self._expiries[item] = expires_ms
            self._next_expiry_ms = min(self._next_expiry_ms, expires_ms)

    def discard(self, item: T) -> None:
        """Stops watching an event stream or webhook for changes of its rights, if present."""
        self.held.discard(item)
        self._expiries.pop(item, None)

    def pop_due(self) -> set[T]:
        """Removes and returns the event streams or webhooks whose rights may have changed."""
        if not self.held.keys_of:
            return set()
        due = self._affected()
        if (now_ms := self._directory.now_ms()) >= self._next_expiry_ms:
            due.update(item for item, at_ms in self._expiries.items() if at_ms <= now_ms)
            later = (at_ms for at_ms in self._expiries.values() if at_ms > now_ms)
            self._next_expiry_ms = min(later, default=math.inf)
        for item in due:
            self.discard(item)
        return due

    def _affected(self) -> set[T]:
        try:
            self._index, changes = self._directory.changes_after(self._index)
        except Unavailable:  # each item's check reports it
            changes = None
        facts = self._users_file.users, self._directory.is_stale
        if changes is None or facts != self._local_facts:
            return set(self.held.keys_of)
        found = self.held.with_any({action_key(one.action, one.subject) for one in changes})
        for action, subject, scope in set(changes):
            if not action.startswith(self._ignored):
                is_personal = (not scope or action in _GRANTS) and not subject.startswith("@")
                found |= self.held.with_both(scope or "/", f"/{subject}" if is_personal else "/")
        return found
