"""Checks that this program can use a data directory, before a start writes anything to it.

A start records itself, removes leftovers, and indexes the states. The release that has to use the
disk instead should find it as it was. Damage is left to the start, which may repair it.
"""

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path

from quorepo.cluster.disk.boots import last_boot
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.groups import GROUP_DIRECTORY, GROUPS
from quorepo.cluster.raft.recovery import check_headers
from quorepo.cluster.raft.votes import VoteFile
from quorepo.cluster.state.database import (
    begin_reading,
    check_format,
    connect_untouched,
    finding_damage,
)
from quorepo.cluster.state.generations import current_generation, refuse_out_of_service, state_path
from quorepo.cluster.state.levels import LEVEL, cluster_level
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.cluster.state.member_levels import refuse_held_level, refuse_other_level
from quorepo.cluster.state.sums.checks import check_head
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.presence import matching
from quorepo.storage.errors import DamagedState, FatalError


def refuse_unusable_disk(data_dir: Path, node: str, *, holds_level: bool) -> None:
    """Raises FatalError (EXIT_CONFIG) if the data directory belongs to another node, or has an
    incompatible format or feature level.

    That is a newer format or level, or a level that this program cannot hold or that others hold
    too low for it.
    """
    with _ignoring_damage():
        identity = NodeIdentity.open(data_dir, node, start=False)
        if identity.formed:
            last_boot(data_dir, identity.replica_id)

    for group in GROUPS:
        with _ignoring_damage():
            _check_state(GroupLayout(data_dir, group), node, holds_level=holds_level)

    with _ignoring_damage():
        check_headers(data_dir / "journal")
    for path in matching(data_dir / "votes", "*.vote", on_error=()):
        with _ignoring_damage():
            VoteFile(path)


def _check_state(layout: GroupLayout, node: str, *, holds_level: bool) -> None:
    """Checks the format and the level of a group's state, if there is one."""
    if (generation := current_generation(layout)) is None:
        return
    refuse_out_of_service(layout)

    path = state_path(layout, generation)
    if path.stat().st_size <= 1:  # SQLite would take it for a new database
        return
    with finding_damage(), contextlib.closing(connect_untouched(path)) as state:
        begin_reading(state)
        check_head(state)  # first, or a flipped bit could look like a newer format
        check_format(state, path, layout.group)
        check_rows(state, "cluster_level")
        if layout.group == GROUP_DIRECTORY:
            with _ignoring_damage():
                refuse_held_level(state, node)
        refuse_other_level(cluster_level(state), LEVEL, holds=holds_level)


@contextlib.contextmanager
def _ignoring_damage() -> Iterator[None]:
    """Suppresses errors of corruption, which startup will hit again and then report or repair."""
    try:
        with contextlib.suppress(DamagedState, sqlite3.Error, OSError):
            yield
    except FatalError as error:
        if error.exit_code == FatalError.EXIT_CONFIG:
            raise
