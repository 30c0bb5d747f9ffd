"""Reads a repository's last path, grants and rules from states that were rebuilt from a backup."""

from collections.abc import Iterable, Sequence
from sqlite3 import Connection

from quorepo.cluster.state.lookups.creators import suspended_grants
from quorepo.cluster.state.lookups.history import former_paths
from quorepo.cluster.state.machine.lookups.access import GrantRow, paths_of
from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK, RULE
from quorepo.cluster.state.role_changes import Place


def folders_above(path: str) -> list[str]:
    """Returns the folders that contain a path, the innermost first."""
    folders = [path[: at + 1] for at, character in enumerate(path[:-1]) if character == "/"]
    return [] if path == "/" else [*reversed(folders), "/"]


def last_path(directory: Connection, key: str, storage: Iterable[Connection]) -> str:
    """Returns the path of the repository with the id `key`, or its last path if it was deleted;
    empty if these states do not know it.

    `storage` is iterated only if the directory's history lacks the deletion.
    """
    if paths := paths_of(directory, key):
        return paths[0]
    if former := former_paths(directory, key):
        return former[-1][1]
    query = "SELECT deleted_path FROM repositories WHERE repository_id = ? AND deleted_path != ''"
    return next((path for state in storage for (path,) in state.execute(query, (key,))), "")


def grants_in(directory: Connection, scopes: Sequence[str]) -> list[GrantRow]:
    """Returns the grants on these scopes. A deleted repository has those that ended with it."""
    rows: list[GrantRow] = []
    for scope in scopes:
        query = "SELECT * FROM grants WHERE scope = ?"
        if not (scope.endswith("/") or paths_of(directory, scope)):
            query = "SELECT * FROM ended_grants WHERE scope = ?"
        rows += map(GrantRow._make, directory.execute(query, (scope,)))
    return rows


def place_in(directory: Connection, key: str, path: str) -> Place:
    """Returns the effective role of each user and group on the repository with the id `key`, if it
    were at `path`.
    """
    scopes = [key, *folders_above(path)]
    return place_of(directory, scopes, grants_in(directory, scopes))


def place_of(directory: Connection, scopes: Sequence[str], grants: Iterable[GrantRow]) -> Place:
    """Returns the effective roles that these grants give on `scopes`, ignoring a suspended grant of
    the repository's creator.
    """
    suspended = suspended_grants(directory, scopes)
    return Place.of(scopes, (grant for grant in grants if grant not in suspended))


def rules_in(directory: Connection, scopes: Iterable[str]) -> set[tuple[str, str, bytes]]:
    """Returns (scope, description, record) for the rules and callbacks on these scopes.

    A callback's record is left out, since a new secret makes no other callback.
    """
    query = (
        f"SELECT scope, trim(kind || ' ' || name), iif(kind = '{RULE}', record, x'') FROM policies"  # noqa: S608
        f" WHERE kind IN ('{RULE}', '{CALLBACK}') AND scope = ?"
    )
    return {row for scope in scopes for row in directory.execute(query, (scope,))}
