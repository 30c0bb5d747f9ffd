"""Tracks folder moves made after the restore point, to match restored access settings with their
later versions.

A move removes grants from the old folder, but revokes nothing. So a restored setting is compared
with its successor in the new folder. Knows only the moves that the history still has.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from quorepo.cluster.state.machine.commands import ROLES
from quorepo.cluster.state.machine.schema.policy_kinds import FOLDER_MOVE
from quorepo.internal.v1.webhook_pb2 import StoredWebhook
from quorepo.v1.access_pb2 import Binding


class _Move(NamedTuple):
    source: str
    target: str
    revoked: set[tuple[str, str, str]]  # action, subject and scope, after the move had ended


class LaterMoves:
    """The folder moves that happened after the restore point, in order."""

    def __init__(self, history: Iterable[Sequence[str]]) -> None:
        """Each row of `history` begins with action, subject, scope and detail."""
        self._begun: list[_Move] = []  # once for each stage
        self._emptied: list[_Move] = []  # all their repositories have left the source
        ended: list[_Move] = []

        for action, subject, scope, detail, *_ in history:
            if action == f"{FOLDER_MOVE} set":
                self._begun.append(move := _Move(subject, scope, set()))
                if detail == "clearing":
                    self._emptied.append(move)
            elif action == f"{FOLDER_MOVE} remove":
                ended += [one for one in self._emptied if one[:2] == (subject, scope)][-1:]
            elif action in ("revoke", "revoke below"):
                for move in ended:
                    if scope.startswith(move.source):
                        move.revoked.add((action, subject, scope))

    def last_scope(self, scope: str) -> str:
        """Returns the folder to which the repositories of `scope` were last moved after the restore
        point; that folder's callback applies to them.
        """
        return _followed(scope, self._emptied)[-1]

    def scopes(self, scope: str) -> list[str]:
        """Returns a folder or repository path as of the restore point, followed by the paths to
        which it was moved afterwards.
        """
        return _followed(scope, self._begun)

    def roles_before(self, subject: str, roles: dict[str, str]) -> dict[str, str]:
        """Translates the later roles of a user or group, by path, to the folder names of the
        restore point, by undoing the folder moves since then.
        """
        for source, target, revoked in reversed(self._emptied):
            roles = dict(roles)
            for scope, role in [one for one in roles.items() if one[0].startswith(target)]:
                old = source + scope.removeprefix(target)
                if not any(
                    who == subject and (old == at if action == "revoke" else old.startswith(at))
                    for action, who, at in revoked
                ):  # the old folder keeps the grants that lower a role
                    roles[old] = min(role, roles.get(old, role), key=ROLES.index)
        return roles

    def is_same_binding(self, then: bytes, later: bytes) -> bool:
        """Returns whether two versions of a binding, which gives an issuer's tokens access to
        repositories, differ only by the folder moves after the restore point.
        """

        def moved(record: bytes) -> Binding:
            binding = Binding.FromString(record)
            binding.repositories[:] = sorted({self.scopes(at)[-1] for at in binding.repositories})
            return binding

        return bool(self._begun and later) and moved(then) == moved(later)

    def unmoved_webhook(self, then: bytes, later: bytes) -> bytes:
        """Returns a webhook's latest serialized record (`later`), but with the folders that its
        record at the restore point (`then`) covers.
        """
        if not self._begun:
            return later
        stored = StoredWebhook.FromString(later)
        del stored.spans[:]
        stored.spans.extend(StoredWebhook.FromString(then).spans)
        return stored.SerializeToString()


def _followed(path: str, moves: Iterable[_Move]) -> list[str]:
    paths = [path]
    for source, target, _ in moves:
        if paths[-1].startswith(source):
            paths.append(target + paths[-1].removeprefix(source))
    return paths
