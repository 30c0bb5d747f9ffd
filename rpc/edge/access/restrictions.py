"""Keeps users who were denied access to a repository denied when it is forked, moved, undeleted or
pushed again.

`cluster/state/role_changes.py` finds who would gain a role. This module decides for each operation
which gains it refuses, prevents with a grant, or reports.
"""

import asyncio
import contextlib
import dataclasses
import itertools
from collections.abc import Sequence
from functools import partial

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups import restrictions as lookups
from quorepo.cluster.state.lookups.creators import creator_grants
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import GrantRow
from quorepo.cluster.state.role_changes import Gain, Place, gains
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetGrant
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.grants import grants_on, in_force
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.mirror_records import is_sealed
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.rights import ALLOWED, ANYONE, Identity, Resource, highest
from quorepo.storage.errors import NotFound, OutcomeUnknown, PermissionDenied, Unavailable
from quorepo.storage.names import last_argument

_COMPARED_MAX = 100  # grants that only a warning needs, so that a fork's cost is bounded
_NAMED_MAX = 20
_WRITE_BATCH = 50


@dataclasses.dataclass
class Transfer:
    """The change of who has access when the content of `source` is copied or moved to `target`."""

    restrictions: Restrictions
    source: Resource
    target: Resource  # with the source's id, unless it is a copy
    gains: Sequence[Gain] = ()  # if nothing were kept
    is_partial: bool = False  # there may be more gains, but none that would be prevented
    kept: dict[str, str] = dataclasses.field(default_factory=dict)  # the target's grants
    is_source_deleted: bool = False
    ended: Sequence[GrantRow] = ()  # the own grants of a deleted source
    excludes_creator: bool = False  # the caller can write only once it is the copy's admin

    async def restrict(self, repository_id: str, origin: Origin) -> None:
        """Copies the grants that deny users a repository to its fork or new location, before that
        becomes visible at its path.

        Raises Unavailable.
        """
        if self.kept:
            await self.restrictions.write(self, repository_id, origin)


@dataclasses.dataclass(eq=False, repr=False)
class Restrictions:
    """Finds who would gain access when content is copied or moved, and prevents or reports that.

    Lives in the edge's event loop.
    """

    access_changes: AccessChanges
    directory: Directory
    guard: Guard
    states: States

    def of_fork(self, identity: Identity, source: Resource, path: str) -> Transfer:
        """Works out who would gain access by forking `source` to `path`, and which denied users
        must stay denied.

        Raises PermissionDenied.
        """
        transfer = self._compare(source, Resource(path))
        opened = [gain for gain in transfer.gains if gain.old == "none"]
        self._check_public(identity, opened, f"fork {source.path!r} to {path!r}")
        self._keep_exclusions(transfer)
        self._check_creator(identity, transfer)
        return transfer

    def of_move(self, identity: Identity, source: Resource, path: str) -> Transfer:
        """Works out who would gain access by renaming `source` to `path`, and which denied users
        must stay denied.

        Raises PermissionDenied.
        """
        transfer = self._compare(source, source._replace(path=path))
        self._check_public(identity, transfer.gains, f"move {source.path!r} to {path!r}")
        if transfer.gains:
            # Compare as for a copy, because a creator's grant may hide what a `none` overrode.
            for gain in self._compare(source, Resource(path)).gains:
                if gain.lifts_exclusion and gain.old_scope != source.repository_id:
                    transfer.kept[gain.subject] = "none"
        return transfer

    async def of_undeletion(self, source: Resource, path: str) -> Transfer:
        """Works out who would gain access by undeleting `source` at `path`, and which denied users
        must stay denied.

        Call `check_undeletion` before carrying it out.
        """
        key = source.repository_id
        own = await self._last_grants(key)
        transfer = self._compare(source, source._replace(path=path), is_deleted=True, ended=own)
        self._keep_exclusions(transfer)
        transfer.kept |= {one.subject: one.old for one in transfer.gains if one.old_scope == key}
        transfer.kept |= {one.subject: "none" for one in own if one.role == "none"}
        return transfer

    def check_undeletion(self, identity: Identity, transfer: Transfer) -> None:
        """Raises PermissionDenied if undeleting a repository at the target path would give the
        public (`@anyone`) a higher role, and the caller may not grant that.
        """
        what = f"restore {transfer.source.path!r} as {transfer.target.path!r}"
        self._check_public(identity, transfer.gains, what)

    async def of_push(self, identity: Identity, path: str) -> Transfer | None:
        """Works out which users must stay denied when a push creates a repository at the path of a
        deleted one, whose history the push may bring back.

        Returns None if that repository is gone. Raises PermissionDenied, Unavailable.
        """
        if not self.directory.is_in_use:
            return None
        lookup = partial(lookups.last_restorable_at_path, path=path)
        released = self.directory.rows(lookups.last_released, path)
        deleted = await self.states.lookup(GROUP_STORAGE, lookup)
        if released and released != deleted:  # this node may not have the deletion yet
            await self.states.confirm()
            deleted = await self.states.lookup(GROUP_STORAGE, lookup)
            is_retained = partial(lookups.is_retained, repository_id=released[0])
            if not deleted and await self.states.lookup(GROUP_STORAGE, is_retained):
                deleted = released  # it was deleted after a move, or undeleted elsewhere
        if not deleted:
            return None
        own = await self._last_grants(deleted[0])
        transfer = self._compare(
            Resource(path, deleted[0]), Resource(path), is_deleted=True, ended=own
        )
        self._keep_exclusions(transfer)
        self._check_creator(identity, transfer)
        return transfer

    async def write(self, transfer: Transfer, repository_id: str, origin: Origin) -> None:
        """Proposes the grants that keep denied users out of a forked, moved, undeleted or recreated
        repository.
        """

        async def grant(subject: str, role: str) -> int:
            entry = SetGrant(subject=subject, scope=repository_id, role=role)
            # Either the user was removed, or the id has lost its path and will not come to life.
            with contextlib.suppress(NotFound):
                change = ChangeAccess(set_grant=entry)
                return (await self.access_changes.propose(change, origin.another())).log_index
            return 0

        if not transfer.target.repository_id:
            await self.states.confirm()
            storage = self.states.reader(GROUP_STORAGE)
            if await self.states.in_thread(lambda: storage.repository(repository_id)):
                return  # the path is taken, or this is a retry and a grant may have been lifted
        rows, indexes = sorted(transfer.kept.items()), [0]
        try:
            for batch in itertools.batched(rows, _WRITE_BATCH, strict=False):
                indexes += await asyncio.gather(*(grant(*row) for row in batch))
            # The repository is in another Raft group, which a node may apply first.
            await self.access_changes.nodes_behind(max(indexes))
        except OutcomeUnknown as error:
            raise Unavailable(
                f"could not restrict {transfer.target.path!r} ({error.message}), so it was not "
                "created or moved",
                next_step="try again",
            ) from error

    def warnings(self, identity: Identity, transfer: Transfer, repository_id: str) -> list[str]:
        """Returns warnings after a fork, move or undeletion on who stays denied, and on who has
        gained access to a copy, as far as the caller may know.
        """
        others_gain = any(gain.subject != identity.account for gain in transfer.gains)
        if not (transfer.kept or others_gain or transfer.is_partial):
            return []
        target = Resource(transfer.target.path, repository_id)
        try:
            if self.directory.resource(target.path) != target:  # a retry, after a rename
                return []
            kept = self._kept_warnings(identity, transfer, target)
            if transfer.target.repository_id:  # no copy, so the review of its path names the gains
                return kept
            return kept + self._gain_warnings(identity, transfer, target)
        except Unavailable as error:  # the change itself is done
            return [f"could not check who has access to {target.path!r} ({error.message})"]

    def first_push_warnings(self, identity: Identity, resource: Resource) -> list[str]:
        """Returns warnings for the first push to an empty repository, about the users who cannot
        access it because a deleted repository at the same path denied them.

        Such a repository is created ahead of the push by git-lfs, which shows no message.

        Raises Unavailable.
        """
        if not self.directory.rows(lookups.last_released, resource.path):
            return []
        rows = self.directory.rows(lookups.exclusions_on, resource.scopes[:1])
        transfer = Transfer(self, resource, resource, kept={row.subject: row.role for row in rows})
        return self._kept_warnings(identity, transfer, resource)

    async def _last_grants(self, key: str) -> list[GrantRow]:
        undeleted_by = 0
        for tombstone in self.directory.rows(lookups.last_undeletion, key):
            lookup = partial(lookups.was_undeleted, repository_id=key, tombstone=tombstone)
            if await self.states.lookup(GROUP_STORAGE, lookup):
                undeleted_by = tombstone
        return await self.directory.many_rows(lookups.last_grants, key, undeleted_by)

    def _compare(
        self,
        source: Resource,
        target: Resource,
        *,
        is_deleted: bool = False,
        ended: Sequence[GrantRow] = (),
    ) -> Transfer:
        """Finds the gains. Only a subject with a grant on just one of the two sides can have one.

        `ended` has the own grants of a deleted source, which its id has lost.
        """
        transfer = Transfer(self, source, target, is_source_deleted=is_deleted, ended=ended)
        rows, old = self.directory.rows, source.scopes
        new = Resource(target.path).scopes if is_deleted else target.scopes
        left = tuple(scope for scope in old if scope not in new)
        entered = tuple(scope for scope in new if scope not in old)
        differing = rows(lookups.all_grants_on, entered + left, _COMPARED_MAX)
        is_partial = len(differing) == _COMPARED_MAX
        if is_partial:
            differing = differing + rows(lookups.exclusions_on, left)
        is_unsealed = not is_deleted and not target.repository_id
        is_unsealed = is_unsealed and is_sealed(self.directory, source)
        if not (differing or ended or is_unsealed):
            return transfer
        subjects = {ANYONE, *(grant.subject for grant in (*differing, *ended))}
        if target.repository_id:  # a creator's grant may count in only one of the folders
            subjects.update(grant.subject for grant in rows(creator_grants, target.repository_id))
        grants = rows(access.grants_on, tuple(sorted(subjects)), old + entered)
        before = Place.of(old, in_force(self.directory, [*grants, *ended], source))
        if is_unsealed:  # on the source, these roles gave nothing
            deciding = before.deciding.values()
            before = Place.of(old, (one for one in deciding if one.role not in ("read", "write")))
        transfer.gains = gains(before, Place.of(new, in_force(self.directory, grants, target)))
        transfer.is_partial = is_partial or is_unsealed
        return transfer

    @staticmethod
    def _keep_exclusions(transfer: Transfer) -> None:
        """Keeps each `none` that overrides a grant which decides at the target too."""
        for gain in transfer.gains:
            if gain.lifts_exclusion:
                transfer.kept[gain.subject] = "none"

    def _check_public(self, identity: Identity, found: Sequence[Gain], what: str) -> None:
        for gain in found:
            if gain.subject == ANYONE:
                where = f"{what} below {gain.new_scope!r}"
                self.guard.require_may_publish(identity, gain.old, gain.new, where)

    def _check_creator(self, identity: Identity, transfer: Transfer) -> None:
        """Raises PermissionDenied if the kept grants would lock the caller out of its copy."""
        if not transfer.kept:
            return
        if identity.becomes_admin:
            transfer.kept.pop(identity.account, None)
        own = grants_on(self.directory, identity.account, transfer.target)
        roles = [grant.role for grant in own if grant.subject not in transfer.kept]
        transfer.excludes_creator = "write" not in ALLOWED[highest([identity.role, *roles])]
        if transfer.excludes_creator and not identity.becomes_admin:
            raise PermissionDenied(
                f"{transfer.target.path!r} would keep the restrictions of {_source(transfer)}, "
                f"so {identity.user!r} could not write to it",
                unchanged=True,
                next_step="use a user's own token or key, which becomes its admin, or another path",
            )

    def _kept_warnings(self, identity: Identity, transfer: Transfer, target: Resource) -> list[str]:
        if not transfer.kept:
            return []
        rows = self.directory.rows(
            access.grants_on, tuple(sorted(transfer.kept)), (target.repository_id,)
        )
        rows = [row for row in rows if transfer.kept[row.subject] == row.role]
        path = last_argument(target.path)
        how = f"an admin can see them with `quorepo access list {path}`, and revoke them"
        if rows and not self.guard.administers(identity, target):
            return [f"{target.path!r} keeps the restrictions of {_source(transfer)}; {how}"]
        warnings = []
        for row in rows[:_NAMED_MAX]:
            lift = "an admin of '/' can lift it" if row.subject == ANYONE else "lift it"
            warnings.append(
                f"{target.path!r} keeps the role {row.role} for {row.subject}; "
                f"{lift} with `quorepo access revoke {row.subject} {path}`"
            )
        if more := rows[_NAMED_MAX:]:
            warnings.append(f"{target.path!r} keeps {len(more)} more restrictions; {how}")
        return warnings

    def _gain_warnings(self, identity: Identity, transfer: Transfer, target: Resource) -> list[str]:
        found = [
            gain
            for gain in transfer.gains
            if gain.subject != identity.account and gain.subject not in transfer.kept
        ]
        if not (found or transfer.is_partial):
            return []
        administers = partial(self.guard.administers, identity)
        sees_both = administers(transfer.source) and administers(target)
        names = [
            f"{gain.subject} ({gain.new})"
            for gain in sorted(found, key=lambda gain: gain.subject != ANYONE)
            if sees_both or (gain.is_from_target and administers(Resource(gain.new_scope)))
        ][:_NAMED_MAX]
        who = ", ".join(names) or "others"
        if names and (transfer.is_partial or len(names) < len(found)):
            who += " and maybe others"
        return [
            f"{target.path!r} {'gives' if found else 'may give'} {who} a higher role than "
            f"{_source(transfer)} did; an admin can check with "
            f"`quorepo access who {last_argument(target.path)}`"
        ]


def _source(transfer: Transfer) -> str:
    is_same = transfer.source.path == transfer.target.path
    return "the deleted repository" if is_same else repr(transfer.source.path)
