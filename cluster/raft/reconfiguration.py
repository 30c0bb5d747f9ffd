"""Applies changes to a group's Raft configuration, and refuses unsafe changes.

Owns pysyncobj's sets of nodes, and fills them from the newest configuration in the log. pysyncobj
itself uses applied entries and allows concurrent changes (defect S3).
"""

import dataclasses

from google.protobuf.message import DecodeError

from quorepo.cluster.raft.configuration import voters_of, why_change_is_unsafe
from quorepo.cluster.raft.engine import Engine, Node
from quorepo.cluster.raft.entries import decode_configuration, is_configuration
from quorepo.cluster.raft.replication import Replication
from quorepo.internal.v1 import log_pb2
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import FatalError

_SCAN_BYTES = 1024 * 1024  # of the log read at a time when a group starts

# A removed replica gets the log for at most this long, until it has the entry that removes it.
# Without that entry it would ask for votes forever.
_LEAVING_TIMEOUT_S = 5.0

# A learner may become a voter when it lacks no more entries than this: it is counted from then on.
PROMOTION_LAG_ENTRIES_MAX = 256


@dataclasses.dataclass(frozen=True, slots=True)
class LeavingReplica:
    """A removed replica that does not know of its removal yet."""

    replica: log_pb2.Replica
    index: int  # of the entry that removed it
    until: float


class Membership:
    """Tracks a Raft group's voters and learners, and refuses unsafe configuration changes."""

    def __init__(self, engine: Engine, replication: Replication) -> None:
        self._engine = engine
        self._replication = replication
        self._leaving: dict[Node, LeavingReplica] = {}
        self._replicas: dict[Node, log_pb2.Replica] = {}  # of the active configuration
        self.configuration_version = 0  # counts changes of what is in effect
        self._read_unapplied()
        self.adopt_configuration()

    def _read_unapplied(self) -> None:
        """Finds the configurations that the log has and the state does not have yet."""
        engine = self._engine
        if engine.log.first_index > engine.applied_index + 1:
            raise FatalError(
                f"group {engine.group}: the journal begins at entry {engine.log.first_index}, the "
                f"state ends at {engine.applied_index}, and what lies between is lost; "
                f"{advice_to_empty(is_damaged=True)}, and let it rejoin",
                exit_code=FatalError.EXIT_IO_ERROR,
            )
        index = max(engine.applied_index + 1, engine.log.first_index)
        while index <= engine.log.last_index:
            for data, at, _ in engine.log.read(index, engine.log.last_index + 1, _SCAN_BYTES):
                if is_configuration(data):
                    engine.history.append(at, self._parse(at, data))
                index = at + 1

    def _parse(self, index: int, data: bytes) -> log_pb2.Configuration:
        try:
            return decode_configuration(data)
        except ValueError as error:
            raise FatalError(f"group {self._engine.group}, entry {index}: {error}") from error

    def adopt_configuration(self) -> None:
        """Puts the newest configuration of the log into force (dissertation, 4.1)."""
        engine = self._engine
        removed = self._replicas
        self._replicas = {Node(r.replica_id): r for r in engine.history.current.replicas}
        voters = {node for node, replica in self._replicas.items() if replica.votes}
        learners = self._replicas.keys() - voters
        engine.set_peers(voters - {engine.me}, learners - {engine.me})
        if engine.is_leader:
            for node in removed.keys() - self._replicas.keys():
                if node in engine.connected:
                    until = engine.now + _LEAVING_TIMEOUT_S
                    self._leaving[node] = LeavingReplica(
                        removed[node], engine.history.current_index, until
                    )
        self._set_followers()

    def _set_followers(self) -> None:
        """Makes the current replicas, and those being removed, the targets of replication."""
        for node in self._replicas:
            self._leaving.pop(node, None)
        self._replication.set_followers(
            (self._replicas.keys() | self._leaving.keys()) - {self._engine.me}
        )
        self.configuration_version += 1

    def has_leaving_replicas(self) -> bool:
        """Returns whether a removed replica still has to learn of its removal."""
        return bool(self._leaving)

    def forget_removed(self) -> None:
        """Forgets removed replicas that know of their removal or cannot be reached."""
        engine = self._engine
        gone = [
            node
            for node, leaving in self._leaving.items()
            if not engine.is_leader
            or node not in engine.connected
            or engine.now >= leaving.until
            or engine.match_index.get(node, 0) >= leaving.index
        ]
        for node in gone:
            del self._leaving[node]
        if gone:
            self._set_followers()

    def contacts(self) -> list[log_pb2.Replica]:
        """Returns the replicas to stay connected to: the members, and removed ones that do not know
        it yet.
        """
        return [*self._replicas.values(), *(leaving.replica for leaving in self._leaving.values())]

    def append_configuration(self, index: int, payload: bytes) -> None:
        """Activates a Raft configuration that the leader has just validated and appended to its
        log.
        """
        self._engine.history.append(index, log_pb2.Configuration.FromString(payload))
        self.adopt_configuration()

    def why_denied(self, payload: bytes) -> str:
        """Returns why this leader must not append the configuration change, or "" if it may."""
        engine = self._engine
        try:
            proposed = log_pb2.Configuration.FromString(payload)
        except DecodeError as error:
            return f"it does not parse: {error}"
        # Until its no-op is committed, a leader's change could compete with an uncommitted change
        # of an earlier leader (the bug of the single-server change algorithm, raft-dev 2015).
        if engine.no_op_index is None or engine.commit_index < engine.no_op_index:
            return "the leader is new and does not know yet what is committed"
        if engine.history.current_index > engine.commit_index:
            return "the previous change is not committed yet"
        current = engine.history.current
        if why := why_change_is_unsafe(current, proposed, engine.me.id):
            return why
        return self._why_not_ready(current, proposed)

    def _why_not_ready(
        self, current: log_pb2.Configuration, proposed: log_pb2.Configuration
    ) -> str:
        engine = self._engine
        voting = voters_of(current)
        for replica in proposed.replicas:
            if not replica.votes or replica.replica_id in voting:
                continue
            node = Node(replica.replica_id)
            match_index = engine.match_index.get(node, 0)
            if match_index < engine.log.first_index:
                # The snapshot may take hours even if few entries are missing, and the majority
                # could depend on this replica all that time.
                return f"replica {replica.replica_id!r} still needs a snapshot"
            behind = engine.log.last_index - match_index
            if node not in engine.connected or behind > PROMOTION_LAG_ENTRIES_MAX:
                return f"replica {replica.replica_id!r} is {behind} entries behind"
        return ""
