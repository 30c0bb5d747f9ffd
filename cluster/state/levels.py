"""Levels: which commands of the log the members know. Pure; see DESIGN.md, "Two versions".

A release that adds a kind of command, or a field that apply reads, has a higher level. Such a
command is proposed only once the cluster has reached that level.
"""

from __future__ import annotations

import enum
import sqlite3
from collections.abc import Mapping
from typing import NamedTuple

from quorepo.internal.v1 import log_pb2

LEVEL_MIN = 1  # of a new cluster, until all its members have registered
LEVEL = 16  # of this program
LABEL_LEVEL = 14  # of `Command.actor_label`
TURN_LEVEL = 16  # of `Command.after_large_entry`
UNDECIDED_LEVEL = 16  # of a `CreateRepository` without an object format

# The level that each kind of command needs. A member with a lower level exits on such an entry.
# The kinds of levels 1 to 4 are not listed, because every release knows them. Nor are the fields
# `RefUpdate.refused` and `ForkRepository.judged_counter`: only a `change_access` leads to them.
# The proposer of any later field sets `Command.level`.
SINCE: Mapping[str, int] = {
    "change_access": 5,
    "begin_timeline": 6,
    "purge_repository": 6,
    "cut_history": 6,
    "shared_entry": 8,
    "add_lfs_files": 8,
    "lock_lfs_path": 8,
    "unlock_lfs_path": 8,
    "set_end": 9,
    "enable_tier": 10,
    "stored": 10,
    "release": 10,
    "end_retention": 13,
    "empty_tombstones": 14,
    "rewind_time": 14,
}

FINISH_UPGRADE = (
    "upgrade all nodes; if `quorepo status` shows a hold: quorepo cluster finish-upgrade"
)

_MARK = "+level."


def level_of(command: log_pb2.Command) -> int:
    """The level that the cluster must have reached before `command` may be proposed."""
    kind = command.WhichOneof("kind") or ""
    members = (level_of(member.command) for member in command.shared_entry.members)
    label = LABEL_LEVEL if command.actor_label else LEVEL_MIN
    turn = TURN_LEVEL if command.HasField("after_large_entry") else LEVEL_MIN
    return max(command.level, label, turn, SINCE.get(kind, LEVEL_MIN), *members)


class Wait(enum.StrEnum):
    """Why a member keeps the cluster from rising to its level. The values are stored."""

    NONE = ""
    HELD = "held"  # an operator must finish the upgrade
    STARTING = "starting"  # it has not served since it started


class Registration(NamedTuple):
    """A member's release, level and wait, which share the `version` column of its row.

    They cannot have their own columns: they matter while older releases still apply the log.
    """

    version: str
    level: int
    wait: Wait = Wait.NONE

    def encode(self) -> str:
        """Returns the stored form: `0.1.0+level.2`, or `0.8.0+held+level.13`."""
        wait = f"+{self.wait}" if self.wait else ""
        return f"{self.version}{wait}{_MARK}{self.level}"

    @classmethod
    def decode(cls, stored: str) -> Registration:
        """Reads the stored form. A missing level counts as the lowest."""
        version, mark, level = stored.partition(_MARK)
        if not mark or not (level.isascii() and level.isdigit()):
            return cls(stored, LEVEL_MIN)
        release, _, wait = version.rpartition("+")
        if wait in (Wait.HELD, Wait.STARTING):
            return cls(release, int(level), Wait(wait))
        return cls(version, int(level))


def cluster_level(connection: sqlite3.Connection) -> int:
    """The level that was reached, in the directory's state."""
    row = connection.execute("SELECT level FROM cluster_level").fetchone()
    return LEVEL_MIN if row is None else int(row[0])
