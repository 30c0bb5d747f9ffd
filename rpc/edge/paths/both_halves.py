"""Repeats a change that takes access away, or adds a rule, in the other half of an unfinished move.

The history has one row for each log entry, so the other half gets its own entry. That entry never
raises a role or weakens a rule, and never touches a folder above that half.
"""

from collections.abc import Iterable, Iterator

from quorepo.cluster.state.machine.commands import ROLES
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.folder_moves import unfinished_moves
from quorepo.cluster.state.machine.schema.policy_kinds import RULE
from quorepo.cluster.state.role_changes import Place
from quorepo.internal.v1.access_pb2 import (
    AccessResult,
    ChangeAccess,
    FolderMove,
    RevokeBelow,
    SetGrant,
)
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.paths.settings import PathChange, Setting
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.errors import NotFound, OutcomeUnknown, QuorepoError
from quorepo.storage.names import PATH_BYTES_MAX


async def propose_in_both_halves(
    access_changes: AccessChanges,
    directory: Directory,
    change: ChangeAccess,
    origin: Origin,
    timeout_s: float,
) -> AccessResult:
    """Commits a caller's change, and repeats it where a folder's move is unfinished.

    Raises as `AccessChanges.propose`, but NotFound only if neither half has what it removes.
    """
    is_rule = change.set_policy.kind == RULE and change.set_policy.record
    scope = change.set_policy.scope if is_rule else change.set_grant.scope
    scope = scope or change.revoke_below.scope
    if scope == "/" or not scope.endswith("/"):
        return await access_changes.propose(change, origin, timeout_s)

    moves = await directory.many_rows(unfinished_moves)
    results, missing = [], None
    try:
        results.append(await access_changes.propose(change, origin, timeout_s))
    except NotFound as error:
        missing = error

    try:
        later = await directory.many_rows(unfinished_moves)  # one may have begun or ended meanwhile
        for halves in dict.fromkeys(_directions(moves + later)):
            if twin := _twin(directory, change, scope, halves):
                step = origin.step(f"{halves} {twin.SerializeToString().hex()}")
                try:
                    results.append(await access_changes.propose(twin, step, timeout_s))
                except NotFound:
                    continue
    except QuorepoError as error:
        raise OutcomeUnknown(
            f"the change may have missed a half of a folder that is moving ({error.message})",
            next_step="repeat the command",
        ) from error

    if missing and not results:
        raise missing
    revoked = sum(result.revoked for result in results)
    return AccessResult(log_index=max(result.log_index for result in results), revoked=revoked)


def _directions(moves: Iterable[FolderMove]) -> Iterator[PathChange]:
    """Yields from which half to which a change is repeated. The target comes last, because the move
    may bring it a repository or a copy until the source has the change.
    """
    for move in moves:
        yield PathChange(move.target, move.source)
        yield PathChange(move.source, move.target)
        yield PathChange(move.target, move.target)


def _twin(
    directory: Directory, change: ChangeAccess, scope: str, halves: PathChange
) -> ChangeAccess | None:
    """Returns what a change of `scope` needs in `halves.target`, if it concerns `halves.source`."""
    if change.HasField("revoke_below") and halves.source.startswith(scope):
        scope = halves.source
    other = halves.moved(scope)
    if not halves.contains(scope) or len(other[:-1].encode()) > PATH_BYTES_MAX:
        return None

    if change.HasField("revoke_below"):
        removal = RevokeBelow(subject=change.revoke_below.subject, scope=other)
        return ChangeAccess(revoke_below=removal)
    if change.HasField("set_grant"):
        return _lowering(directory, change.set_grant, other)
    rule = Setting(RULE, scope, change.set_policy.name, change.set_policy.record)
    return halves.tightening(rule, directory.rows(access.policies_on, RULE, (other,)))


def _lowering(directory: Directory, grant: SetGrant, other: str) -> ChangeAccess | None:
    """Returns the change of a subject's grant on the folder `other` that follows `grant`, if that
    only takes access away.
    """

    def rank(scopes: tuple[str, ...]) -> int:
        rows = directory.rows(access.grants_on, (grant.subject,), scopes)
        deciding = Place.of(scopes, rows).deciding.get(grant.subject)
        return ROLES.index(deciding.role) if deciding else 0

    def setting(role: str) -> ChangeAccess:
        return ChangeAccess(set_grant=SetGrant(subject=grant.subject, scope=other, role=role))

    scopes = Resource(other).scopes
    stored = [row.role for row in directory.rows(access.grants_on, (grant.subject,), (other,))]
    if grant.role:
        is_lower = grant.role == "none" or ROLES.index(grant.role) < rank(scopes)
        return setting(grant.role) if is_lower and stored != [grant.role] else None

    # The removal of a grant uncovers the grants above it, which differ between the halves.
    held, uncovered = rank(scopes), rank(Resource(grant.scope).scopes[1:])
    if stored in ([], ["none"]) or uncovered > held:
        return None
    if rank(scopes[1:]) <= held:
        return setting("")
    return setting(ROLES[uncovered]) if uncovered < held else None
