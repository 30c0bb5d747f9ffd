"""Estimates how long apply needs for a fork, which copies a row for each ref, pack and LFS file."""

from collections.abc import Sequence
from sqlite3 import Connection
from typing import Final

from quorepo.cluster.state.machine.chosen_refs import name_ranges
from quorepo.cluster.state.machine.lookups.lfs import lfs_totals
from quorepo.rpc.edge.access.ref_patterns import globs_of
from quorepo.rpc.edge.reads.repository_view import RepositoryView

_REF_US: Final = 4
_CHOSEN_REF_US: Final = 7
_LFS_FILE_US: Final = 20
_PACK_US: Final = 40  # with its hard links


def fork_cost_us(connection: Connection, source: RepositoryView, patterns: Sequence[str]) -> int:
    """Estimates the CPU time to apply a fork, in microseconds.

    With patterns, it counts the refs that apply reads.
    """
    globs = [glob for pattern in patterns for glob in globs_of(pattern, with_tags=True)]
    query = "SELECT count(*) FROM refs WHERE repository_id = ? AND name >= ? AND name < ?"
    refs: int = sum(
        connection.execute(query, (source.repository_id, *names)).fetchone()[0]
        for names in name_ranges(globs if patterns else ["*"])
    )
    return (
        refs * (_CHOSEN_REF_US if patterns else _REF_US)
        + lfs_totals(connection, source.repository_id).files * _LFS_FILE_US
        + len(source.pack_rows) * _PACK_US
    )
