"""Keeps this node's copy of all mirrors current, by reading only those that have changed."""

import functools
import itertools
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.lookups import mirrors
from quorepo.cluster.state.lookups.access_changes import changes_after
from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR
from quorepo.rpc.features.mirrors.authorizer import MirrorAuthorizer
from quorepo.rpc.features.mirrors.records import Mirror

Key = tuple[str, str]  # a mirror's scope and name
_BATCH = 50  # scopes that the event loop decodes and checks at once


class MirrorCatalog:
    """This node's in-memory list of all mirrors, and of those that need an admin's attention.

    A mirror's `state` may be old.
    """

    def __init__(
        self,
        authorizer: MirrorAuthorizer,
        surviving: Callable[[str, str], AbstractContextManager[None]],
    ) -> None:
        self._authorizer, self._surviving = authorizer, surviving
        self._states, self._many_rows = authorizer.states, authorizer.directory.many_rows
        self.mirrors: dict[str, list[Mirror]] = {}  # by scope, the least recently checked first
        self.resting: dict[str, list[str]] = {}  # names, by the id of a deleted repository
        self.waiting: dict[Key, None] = {}  # those that may not run, in the same order
        self.troubled: dict[Key, str] = {}  # with their paths
        self.stale: set[str] = set()  # the scopes that the next `update` reads
        self.changed: set[Key] = set()  # for the runner, which empties it
        self._reported: set[Key] = set()  # those whose stored state has a problem
        self._directory_index = self._storage_index = 0
        self._change_number: int | None = None

    def reset(self) -> None:
        """Makes the next `update` reload this node's whole list of mirrors, and not only the
        changes.
        """
        self._directory_index, self._change_number = 0, None

    async def update(self) -> None:
        """Reloads the mirrors that have changed into this node's in-memory list. Raises
        Unavailable.
        """
        number = self._states.change_number
        if number is None or number != self._change_number:
            await self._find_revised()
            await self._find_stale()
            self._change_number = number
        scopes = sorted(self.stale)
        for start in range(0, len(scopes), _BATCH):
            await self._read(scopes[start : start + _BATCH])

    async def review(self, running: Iterable[Key]) -> bool:
        """Rechecks that the owners of mirrors still have their permissions, for the `running`
        mirrors and a batch of the others.

        Returns whether the number of suspended mirrors has changed, which makes it likely that
        others are affected too.
        """
        keys, before = [*running, *itertools.islice(self.waiting, _BATCH)], len(self.waiting)
        self.stale.update(itertools.islice(self.mirrors, _BATCH), (scope for scope, _ in keys))
        await self.update()
        return len(self.waiting) != before

    async def _find_revised(self) -> None:
        lookup = functools.partial(mirrors.revised_after, index=self._storage_index)
        index, rows = await self._states.in_group(GROUP_STORAGE, lookup)
        undeleted = [scope for scope, kind in rows or () if kind == "undelete"]
        if (rows is None or undeleted) and (self.mirrors or self.resting):
            await self._states.confirm_directory()  # an undeletion's path has no history there
        if rows is None:
            self.reset()
        self.stale.update(undeleted)
        self.changed.update(m.key for scope, _ in rows or () for m in self.mirrors.get(scope, ()))
        self._storage_index = index

    async def _find_stale(self) -> None:
        after = self._directory_index
        lookup = functools.partial(changes_after, index=after)
        index, changes = await self._states.in_group(GROUP_DIRECTORY, lookup)
        if index == after:
            return
        if changes is None:
            stored = await self._many_rows(mirrors.scopes)
            self.stale.update(stored, self.mirrors, self.resting)
        edited = {one.scope for one in changes or () if one.action.startswith(MIRROR)}
        self.stale.update(edited, (one.scope for one in changes or () if one.scope in self.mirrors))
        if folders := tuple(scope.removeprefix("/") for scope in edited if scope.endswith("/")):
            self.stale.update(s for s, m in self.mirrors.items() if m[0].path.startswith(folders))
        if self.mirrors or self.stale:
            self.stale.update(await self._many_rows(mirrors.requested_after, after))
            reported = set(await self._many_rows(mirrors.mirrors_with_problems))
            self.stale.update(scope for scope, _ in reported ^ self._reported)
            self._reported = reported  # `_add` corrects it if a state changes meanwhile
        self._directory_index = index

    async def _read(self, scopes: list[str]) -> None:
        rows = await self._many_rows(mirrors.mirrors_in, scopes)
        for scope in scopes:
            self.resting.pop(scope, None)
            for mirror in self.mirrors.pop(scope, ()):
                self.waiting.pop(mirror.key, None)
                self.troubled.pop(mirror.key, None)
                self.changed.add(mirror.key)
        for row in rows:
            with self._surviving("could not read a mirror's record", row.path):
                mirror = Mirror.of(row)
                if row.path:
                    self._add(self._authorizer.with_inherited_settings(mirror))
                elif not mirror.is_sealed:  # a seal stays, to hide the repository's events
                    self.resting.setdefault(row.repository_id, []).append(row.name)
        self.stale.difference_update(scopes)

    def _add(self, mirror: Mirror) -> None:
        waits = True
        with self._surviving("could not check the rights of a mirror's owner", mirror.path):
            waits = bool(self._authorizer.suspension_reason(mirror))
        self.mirrors.setdefault(mirror.repository_id, []).append(mirror)
        self.changed.add(mirror.key)
        (self._reported.add if mirror.state.is_troubled else self._reported.discard)(mirror.key)
        if waits:
            self.waiting[mirror.key] = None
        # Without an owner its folder is gone, which an admin wanted.
        if mirror.record.owner and (waits or mirror.state.is_troubled):
            self.troubled[mirror.key] = mirror.path
