"""Decides whether readers may see a repository's earlier states. The setting is a stored policy."""

from __future__ import annotations

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.schema.policy_kinds import PAST
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.rpc.edge.access.grants import grants_on, is_public, may
from quorepo.rpc.edge.access.path_limits import bans_on
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import ANYONE, Identity, Resource

_CLOSED, _TO_READERS, _TO_ANYONE = "closed", "open to readers", "open to anyone"
# A grace lasts one to two of these. It ends in steps, so that one walk serves all reads of a step.
_GRACE_STEP_MS = 300_000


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


def readable_since_ms(directory: Directory, identity: Identity, resource: Resource) -> int:
    """The time after which a ref must have reached a commit for this reader to get it by its id.
    0: any time counts."""
    if may(directory, identity, "write", resource) or not directory.is_in_use:
        return 0
    lacks_own_right = not _reads_by_own_right(directory, identity, resource)
    if not (lacks_own_right or bans_on(directory, resource, "close_past")):
        return 0
    if is_past_open(directory, resource):
        return 0
    since_ms = (directory.now_ms() // _GRACE_STEP_MS - 1) * _GRACE_STEP_MS
    if not lacks_own_right:
        return since_ms
    # The grace is for running fetches. A reader who relies on public access began none while the
    # repository was private.
    return max([since_ms, *directory.rows(access.publications, resource.scopes, since_ms)])


def _reads_by_own_right(directory: Directory, identity: Identity, resource: Resource) -> bool:
    if not identity.is_within_limits("read", resource):
        return False
    return identity.role != "none" or any(
        grant.subject != ANYONE and grant.role != "none"
        for grant in directory.remembered(grants_on, directory, identity.account, resource)
    )


def past_change(resource: Resource, *, is_open: bool, to_anyone: bool) -> ChangeAccess:
    """The change that opens or closes a repository's past."""
    setting = _CLOSED if not is_open else _TO_ANYONE if to_anyone else _TO_READERS
    policy = SetPolicy(
        kind=PAST, scope=resource.repository_id, record=setting.encode(), summary=setting
    )
    return ChangeAccess(set_policy=policy)
