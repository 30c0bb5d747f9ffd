"""Computes a caller's role on a resource from the grants, and what that role allows."""

from collections.abc import Iterable

from quorepo.cluster.state.lookups import callers
from quorepo.cluster.state.lookups.creators import suspended_grants
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import GrantRow
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.rpc.edge.access.mirror_records import is_sealed
from quorepo.rpc.edge.callbacks.previews import PreviewReader
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.rights import (
    ALLOWED,
    ANONYMOUS,
    ANYONE,
    EVERYTHING,
    Action,
    Identity,
    Resource,
    Role,
    deciding_grants,
    highest,
)
from quorepo.storage.errors import DamagedState


def subjects_of(directory: Directory, account: str) -> tuple[str, ...]:
    """Returns the names whose grants apply to a user: its own (unless anonymous), its groups' and
    `@anyone`.
    """
    if not account:
        return (ANYONE,)
    return (account, *directory.rows(access.groups_of, account), ANYONE)


def grants_on(directory: Directory, account: str, resource: Resource) -> list[GrantRow]:
    """Returns the most specific grant on a resource for the user, each of its groups and
    `@anyone`.
    """
    found = directory.rows(access.grants_on, subjects_of(directory, account), resource.scopes)
    return deciding_grants(in_force(directory, found, resource), resource)


def in_force(
    directory: Directory, grants: Iterable[GrantRow], resource: Resource
) -> list[GrantRow]:
    """Filters out the `admin` grant of a repository's creator while that user may not write in its
    folder, and returns the other grants.
    """
    return [
        grant
        for grant in grants
        if (grant.scope, grant.role) != (resource.repository_id, "admin")
        or grant not in directory.rows(suspended_grants, resource.scopes)
    ]


def role_on(directory: Directory, account: str, resource: Resource) -> Role:
    """Returns the highest role among a user's grants on a resource."""
    return highest(grant.role for grant in grants_on(directory, account, resource))


def former_role_on(directory: Directory, account: str, resource: Resource) -> Role:
    """Returns a user's role on a deleted repository, counting the grants that ended with it."""
    subjects = subjects_of(directory, account)
    ended = directory.rows(callers.ended_grants, subjects, resource.repository_id)
    ended = in_force(directory, ended, resource)
    grants = deciding_grants([*ended, *grants_on(directory, account, resource)], resource)
    return highest(grant.role for grant in grants)


def granted_role(directory: Directory, identity: Identity, resource: Resource) -> Role:
    """Returns the role that a caller has by grants.

    A stale directory grants a user of the file none.
    """
    if not identity.is_replicated and (directory.is_stale or not directory.is_in_use):
        return "none"
    return directory.remembered(_effective_role, directory, identity.account, resource)


def _effective_role(directory: Directory, account: str, resource: Resource) -> Role:
    """Hides an unfinished copy from all but its admins: its target's grants do not apply yet."""
    role = role_on(directory, account, resource)
    is_unfinished = resource.repository_id and is_temporary(resource.path)
    return "none" if is_unfinished and role != "admin" else role


def is_public(directory: Directory, resource: Resource) -> bool:
    """Returns whether the resource is a repository that `@anyone` may read, and so every caller."""
    return (
        not (resource.path.endswith("/") or is_sealed(directory, resource))
        and granted_role(directory, ANONYMOUS, resource) != "none"
    )


def may(
    directory: Directory, identity: Identity, action: Action, resource: Resource = EVERYTHING
) -> bool:
    """Returns whether the caller may do `action` on a resource, by this node's state."""
    if action == "create":  # a grant on a former repository at this path does not count
        resource = Resource(resource.path)
    # Such a credential must never open another repository.
    is_for_one = identity.by_forge or isinstance(identity.revalidator, PreviewReader)
    if not identity.is_within_limits(action, resource):
        return action == "read" and not is_for_one and is_public(directory, resource)
    if (
        action != "admin"
        and not (is_for_one or identity.reads_all)
        and _is_sealed_for(directory, identity, action, resource)
    ):
        return may(directory, identity, "admin", resource)
    return (
        action in ALLOWED[identity.role]
        or action in ALLOWED[granted_role(directory, identity, resource)]
    )


def widest_administered(
    directory: Directory, identity: Identity, resource: Resource
) -> Resource | None:
    """Returns the widest of the resource and its parent folders that the caller administers."""
    above = [Resource(scope) for scope in reversed(Resource(resource.path).scopes)]
    return next(
        (each for each in (*above, resource) if may(directory, identity, "admin", each)), None
    )


def administers(directory: Directory, identity: Identity, resource: Resource) -> bool:
    """Returns whether the caller is an admin of the resource or above it.

    A narrower grant does not take that away, or an admin of a path could shut out the admins of
    `/`.
    """
    return widest_administered(directory, identity, resource) is not None


def _is_sealed_for(
    directory: Directory, identity: Identity, action: Action, resource: Resource
) -> bool:
    try:
        return is_sealed(directory, resource)
    except DamagedState:
        if identity.meets_seals and action == "read" and resource == EVERYTHING:
            return False  # a user of the file still gets the status
        raise
