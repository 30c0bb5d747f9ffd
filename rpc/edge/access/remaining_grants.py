"""Finds the access that a user keeps after losing a grant or a group membership."""

from collections.abc import Sequence
from sqlite3 import Connection

from quorepo.cluster.state.lookups.creators import suspended_grants
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import GrantRow
from quorepo.rpc.edge.request.rights import ANYONE, ROLES, Resource, deciding_grants


def reaching(
    connection: Connection,
    subject: str,
    resources: Sequence[Resource],
    roles: Sequence[str] = ROLES[1:],
) -> list[tuple[GrantRow, str]]:
    """Returns the grants that give a subject one of `roles` on or below these resources, with their
    paths.

    The subject's own grants come first, and those of `@anyone` last.
    """
    names = (subject, *access.groups_of(connection, subject), ANYONE)
    found: dict[GrantRow, str] = {}
    for resource in resources:
        above = access.grants_on(connection, names, resource.scopes)
        above = [grant for grant in above if _counts(connection, grant, resource.path)]
        for grant in deciding_grants(above, resource):
            found[grant] = grant.scope if grant.scope.endswith("/") else resource.path
    if folders := {resource.path for resource in resources if resource.path.endswith("/")}:
        top = next(iter(folders)) if len(folders) == 1 else "/"
        for name in names:
            for grant, path in _grants_of(connection, name, top):
                if not folders.isdisjoint(Resource(path).scopes):
                    found[grant] = path
    giving = [(grant, path) for grant, path in found.items() if grant.role in roles]
    return sorted(giving, key=lambda row: (names.index(row[0].subject), row[1]))


def reaching_as_group(connection: Connection, user: str, group: str) -> list[tuple[GrantRow, str]]:
    """Returns the grants, with their paths, that give `user` access to the repositories and folders
    on which the user group `group` has a role.
    """
    resources = [
        Resource(path, "" if grant.scope.endswith("/") else grant.scope)
        for grant, path in _grants_of(connection, group, "/")
        if grant.role != "none"
    ]
    return reaching(connection, user, resources)


def page_in_force(
    connection: Connection, path: str, subject: str, after: tuple[str, str], limit: int
) -> list[tuple[GrantRow, str]]:
    """Returns a page of the grants below a path, without the `admin` grants of creators who may no
    longer write in the folder.
    """
    page: list[tuple[GrantRow, str]] = []
    while len(page) < limit:
        rows = access.grants_below(connection, path, subject, after, limit)
        page += [row for row in rows if _counts(connection, *row)]
        if len(rows) < limit:
            break
        last, _ = rows[-1]
        after = (last.subject, last.scope)
    return page[:limit]


def _grants_of(connection: Connection, subject: str, folder: str) -> list[tuple[GrantRow, str]]:
    rows = access.grants_below(connection, folder, subject, ("", ""), -1)  # -1: no limit
    return [(grant, path) for grant, path in rows if _counts(connection, grant, path)]


def _counts(connection: Connection, grant: GrantRow, path: str) -> bool:
    if grant.role != "admin" or grant.scope.endswith("/"):
        return True
    return grant not in suspended_grants(connection, Resource(path, grant.scope).scopes)
