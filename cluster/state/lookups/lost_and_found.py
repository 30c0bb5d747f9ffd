"""Chooses a lost-and-found path for a recovered repository whose path is unknown, and the users to
deny access there.
"""

import itertools
from collections.abc import Iterator
from sqlite3 import Connection

LOST_AND_FOUND = "lost-and-found/"


def spare_paths(repository_id: str) -> Iterator[str]:
    """Yields an endless series of candidate paths in the lost-and-found folder.

    The repository takes the first free one.
    """
    return (f"{LOST_AND_FOUND}{repository_id}{'-' * count}" for count in itertools.count())


def subjects_to_deny(directory: Connection) -> list[str]:
    """Returns the users and groups that would inherit a role in the lost-and-found folder, except
    the admins of `/`.

    The grants above the repository's real path may have hidden it from them.
    """
    query = "SELECT subject FROM grants WHERE scope = ? OR scope = '/' AND role != 'admin'"
    return [subject for (subject,) in directory.execute(query, (LOST_AND_FOUND,))]
