"""Decides whether readers may see a repository's earlier states. The setting is a stored policy."""

from quorepo.cluster.state.lookups.access_events import MOVES, last_move_ms
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.schema.policy_kinds import PAST
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.rpc.edge.access.access_times import granted_since_ms
from quorepo.rpc.edge.access.grants import granted_role, grants_on, is_public, may
from quorepo.rpc.edge.access.path_limits import bans_on
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import ANYONE, Identity, Resource

_CLOSED, _TO_READERS, _TO_ANYONE = "closed", "open to readers", "open to anyone"
# A grace lasts one to two of these. It ends in steps, so that one walk serves all reads of a step.
_GRACE_STEP_MS = 300_000
# The time of all readers whose access is older than the repository, so that they share a walk.
SINCE_CREATION_MS = 1


def is_past_open(directory: Directory, resource: Resource) -> bool:
    """Returns whether all readers of a repository may read its past.

    A past that was opened in private is closed while the repository is public, however it became
    so: nobody has decided to publish that past.
    """
    rows = directory.rows(access.policies_on, PAST, (resource.repository_id,))
    setting = rows[0].record.decode() if rows and not directory.is_stale else _CLOSED
    is_open = setting == _TO_ANYONE or (
        setting == _TO_READERS and not is_public(directory, resource)
    )
    return is_open and not bans_on(directory, resource, "close_past")


def readable_since_ms(
    directory: Directory, identity: Identity, resource: Resource, created_ms: int
) -> int:
    """Returns the time that limits which git objects a caller may read by id: it gets only objects
    that were reachable from a visible ref at or after that time.

    It is 0 if the caller may read the past. `created_ms` is the repository's.
    """
    if may(directory, identity, "write", resource):
        return 0
    grace_ms = (directory.now_ms() // _GRACE_STEP_MS - 1) * _GRACE_STEP_MS
    if not directory.is_in_use:
        return grace_ms if grace_ms >= created_ms else SINCE_CREATION_MS
    if is_past_open(directory, resource):
        return 0

    times = _own_access_times(directory, identity, resource, grace_ms)
    has_own_right = bool(times)
    if not has_own_right or is_public(directory, resource):
        # The grace is for running fetches. A reader who relies on public access began none while
        # the repository was private.
        publications = directory.rows(access.publications, resource.scopes, grace_ms)
        times.append(max([grace_ms, *publications]))

    since_ms = min(times)
    if not has_own_right or bans_on(directory, resource, "close_past"):
        return max(since_ms, grace_ms)
    return since_ms if since_ms >= created_ms else SINCE_CREATION_MS


def _own_access_times(
    directory: Directory, identity: Identity, resource: Resource, grace_ms: int
) -> list[int]:
    """Returns since when the caller has read by its role, and since when by its grants, as far as
    it does. `grace_ms` stands for a time that is unknown."""
    if not identity.is_within_limits("read", resource):
        return []

    # Whoever holds a signed token has had access at least since it was issued.
    holder_ms = grace_ms
    if 0 < identity.issued_ms < grace_ms:
        moved_ms = directory.rows(last_move_ms, resource.repository_id, MOVES)
        holder_ms = min(grace_ms, max([identity.issued_ms, *moved_ms]))
    times = [holder_ms] if identity.role != "none" else []

    grants = directory.remembered(grants_on, directory, identity.account, resource)
    if any(grant.subject != ANYONE and grant.role != "none" for grant in grants):
        since_ms = directory.remembered(granted_since_ms, directory, identity.account, resource)
        since_ms = since_ms or holder_ms
        # A writer's read-only token is for somebody else, such as a contractor or a job. So is any
        # token for a commit.
        is_delegated = granted_role(directory, identity, resource) != "read"
        is_delegated |= any(limit.is_for_commit for limit in identity.limits)
        times.append(max(since_ms, holder_ms) if is_delegated else since_ms)
    return times


def past_change(resource: Resource, *, is_open: bool, to_anyone: bool) -> ChangeAccess:
    """Builds the access change that allows or forbids reading a repository's past states."""
    setting = _CLOSED if not is_open else _TO_ANYONE if to_anyone else _TO_READERS
    policy = SetPolicy(
        kind=PAST, scope=resource.repository_id, record=setting.encode(), summary=setting
    )
    return ChangeAccess(set_policy=policy)
