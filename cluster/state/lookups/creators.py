"""Decides whether the grant that a repository's creator received is in effect: only while that user
may write in its folder.

The grant is an ordinary row of `grants`, which a `CREATOR` record marks. It is never deleted for
that reason, so a change of a group, a grant or a path need not find the repositories it affects.
"""

from collections.abc import Sequence
from sqlite3 import Connection

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import GrantRow
from quorepo.cluster.state.machine.schema.policy_kinds import CREATOR


def creator_grants(directory: Connection, repository_id: str) -> list[GrantRow]:
    """Returns the admin grant that a repository's creator received, if any.

    It may have been revoked since.
    """
    rows = access.policies_on(directory, CREATOR, (repository_id,))
    return [GrantRow(row.record.decode(errors="replace"), repository_id, "admin") for row in rows]


def suspended_grants(directory: Connection, scopes: Sequence[str]) -> list[GrantRow]:
    """Returns the creator's grant if it is suspended, because that user may no longer write in the
    repository's folder.

    `scopes` are the repository's id and then its folders, the narrowest first. A folder has none.
    """
    repository_id, *folders = scopes
    if repository_id.endswith("/"):
        return []
    grants = creator_grants(directory, repository_id)
    return [grant for grant in grants if not _may_write(directory, grant.subject, tuple(folders))]


def _may_write(directory: Connection, user: str, folders: tuple[str, ...]) -> bool:
    subjects = (user, *access.groups_of(directory, user), "@anyone")
    grants = access.grants_on(directory, subjects, folders)
    widest_first = sorted(grants, key=lambda grant: -folders.index(grant.scope))
    roles = {grant.subject: grant.role for grant in widest_first}
    return any(role in ("write", "admin") for role in roles.values())
