"""Tracks a Raft group's configuration (its voters and learners), and validates changes to it.

Owns: the active configuration (the newest in the log, committed or not: Ongaro's dissertation,
4.1), reverting when the log is truncated, and the rule that one change differs in one replica. It
does no I/O.

Defect S3 of pysyncobj: its guard "one change at a time" never fires, and after a restart it knows
the configuration from applied entries only. Both gave two leaders in one term.
"""

from typing import NamedTuple

from quorepo.internal.v1 import log_pb2


class _Logged(NamedTuple):
    """A configuration, and the index from which it is in effect."""

    log_index: int
    configuration: log_pb2.Configuration


class ConfigurationHistory:
    """A group's Raft configurations by log index, starting with the newest committed one."""

    def __init__(self, base_index: int, base: log_pb2.Configuration) -> None:
        """Starts with `base`, the configuration at the committed `base_index`; 0 at founding."""
        self._known = [_Logged(base_index, base)]

    @property
    def current(self) -> log_pb2.Configuration:
        """The active configuration: the newest in the log, committed or not."""
        return self._known[-1].configuration

    @property
    def current_index(self) -> int:
        """The index of the entry that holds the current configuration."""
        return self._known[-1].log_index

    def append(self, index: int, configuration: log_pb2.Configuration) -> None:
        """Records a configuration entry that was appended to the log, and is now in effect."""
        assert index > self.current_index, (index, self.current_index)
        self._known.append(_Logged(index, configuration))

    def truncate_from(self, index: int) -> bool:
        """Drops the configurations from `index` on; returns whether the current one changed."""
        before = len(self._known)
        # The first is committed, so it is never truncated (GroupLog.truncate_from checks that).
        while len(self._known) > 1 and self._known[-1].log_index >= index:
            del self._known[-1]
        return len(self._known) != before

    def restart(self, index: int, configuration: log_pb2.Configuration) -> None:
        """Resets to the configuration of a snapshot at entry `index`."""
        self._known = [_Logged(index, configuration)]

    def commit(self, index: int) -> None:
        """Drops the configurations older than the newest one committed up to `index`."""
        while len(self._known) > 1 and self._known[1].log_index <= index:
            del self._known[0]


def voters_of(configuration: log_pb2.Configuration) -> frozenset[str]:
    """Returns the ids of the configuration's voters, without its learners."""
    return frozenset(r.replica_id for r in configuration.replicas if r.votes)


def why_change_is_unsafe(
    current: log_pb2.Configuration, proposed: log_pb2.Configuration, leader: str
) -> str:
    """Returns why changing the configuration to `proposed` is unsafe, or "" if it is safe.

    Two configurations whose voters differ in one replica have no two disjoint majorities, so any
    majority of one sees what a majority of the other decided (dissertation, 4.1). A new replica
    comes as a learner: a voter with an empty log would be counted while it cannot help to commit.
    """
    before = {replica.replica_id: replica for replica in current.replicas}
    after = {replica.replica_id: replica for replica in proposed.replicas}
    if len(after) != len(proposed.replicas) or "" in after:
        return "replica ids must be unique and not empty"
    changed = sorted(
        replica_id
        for replica_id in before.keys() | after.keys()
        if before.get(replica_id) != after.get(replica_id)
    )
    if len(changed) != 1:
        return f"a change must differ in exactly one replica, this one differs in {len(changed)}"
    (replica_id,) = changed
    removed = set(current.removed_replica_ids)
    if replica_id in removed and replica_id in after:
        return f"replica {replica_id!r} was removed: its id is never used again"
    if not removed <= set(proposed.removed_replica_ids):
        return "the record of removed replicas must not shrink"
    own = after.get(leader)
    if own is None or not own.votes or not own.may_lead:
        return f"replica {leader!r} leads: transfer the leadership first"
    if replica_id not in before and after[replica_id].votes:
        return f"replica {replica_id!r} is new: it has to catch up as a learner before it votes"
    return ""
