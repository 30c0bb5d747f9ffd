"""Compacts a group's log, and restarts the log after a snapshot.

Owns how much of a log is dropped, and the switch to a state from another replica. `SnapshotClient`
fetches it, calls `begin_install`, puts the state into force, and calls `finish_install`.

A snapshot is the state after a committed entry (index, term), so it is valid under every leader. It
is installed only if it reaches beyond this replica's commit index. pysyncobj instead commits an
unverified tail and acknowledges a snapshot that failed to load (defects S2 and D5).
"""

import dataclasses
import logging

from quorepo.cluster.raft.appending import Appending
from quorepo.cluster.raft.elections import Elections
from quorepo.cluster.raft.engine import Engine, Node
from quorepo.cluster.raft.interface import LogExtent, SnapshotClient
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.raft.messages import SnapshotOffer
from quorepo.cluster.raft.proposing import Commands
from quorepo.cluster.raft.read_index import ReadIndex
from quorepo.cluster.raft.reconfiguration import Membership
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import FatalError

log = logging.getLogger(__name__)


@dataclasses.dataclass(eq=False, repr=False)
class Snapshots:
    """Drops old entries from a group's log, and resets the log when a snapshot is installed."""

    engine: Engine
    elections: Elections
    membership: Membership
    appending: Appending
    reads: ReadIndex
    commands: Commands
    client: SnapshotClient | None

    # ---- compaction

    def extent(self, journal: Journal) -> LogExtent:
        """Returns the size of this group's Raft log, and that of the journal that all
        groups share.
        """
        engine = self.engine
        journal_bytes, journal_segments = journal.extent()
        return LogExtent(
            journal_bytes=journal_bytes,
            journal_segments=journal_segments,
            first_index=engine.log.first_index,
            last_index=engine.log.last_index,
            applied_index=engine.applied_index,
            record_bytes=engine.log.record_bytes,
            needed_index=engine.needed_index if len(engine.history.current.replicas) > 1 else 0,
        )

    def compact(self, durable_index: int, keep_from: int | None, unwanted: int = 0) -> int:
        """Durably drops old, applied entries from the Raft log, and returns its new first index.

        Args:
            durable_index: the state holds everything up to here, even after a power cut.
            keep_from: the entries from this index on must stay.
            unwanted: the entries before this index go even if they are recent.

        Recent entries stay for followers that were briefly away. One applied entry always stays, so
        that the log knows the term of the state.
        """
        engine = self.engine
        config = engine.config
        kept = max(
            unwanted,
            engine.log.last_index - config.trailing_entries,
            engine.log.first_within(config.compaction_bytes_min // 2),
        )
        limits = [kept, durable_index, engine.applied_index, engine.log.durable_index]
        index = min(limits if keep_from is None else [*limits, keep_from])
        if not engine.installing and index > engine.log.first_index:
            engine.log.drop_prefix(index, engine.commit_index)
        return engine.log.first_index

    # ---- the follower's side

    def on_snapshot_offer(self, node: Node, message: SnapshotOffer) -> None:
        """Starts fetching the snapshot that the leader offers, unless this replica is installing
        one or has already committed its index.
        """
        engine = self.engine
        if message["term"] < engine.current_term:
            engine.send(node, {"type": "term_notice", "term": engine.current_term})
            return
        self.appending.follow(node, message["term"])
        if engine.installing:
            return
        if message["index"] <= engine.commit_index:
            # An answer was lost. What is committed is in every later leader's log (Raft 5.4.3).
            self.appending.acknowledge_to(node, engine.commit_index)
        elif self.client is not None:
            self.client.offered(engine.group, message["index"], message["configuration"], node.id)

    def begin_install(self, index: int, term: int) -> bool:
        """Pauses apply in order to install a downloaded snapshot; returns False if the snapshot is
        no longer needed.

        Until `finish_install`, no entry is taken or handed over. Heartbeats are answered.
        """
        engine = self.engine
        if engine.is_leader or engine.installing or index <= engine.commit_index:
            return False
        if engine.log.has(index) and engine.log.term_at(index) == term:
            # The log got there meanwhile, and the snapshot says that this much is committed.
            engine.commit_index = index
            engine.history.commit(index)
            return False
        if term > engine.current_term:
            # The state may be newer than the offer, from a term that was not heard of here. A log
            # that begins in a later term than the vote file knows is refused at the next start.
            self.elections.step_down(term)
        engine.installing = True
        return True

    def finish_install(self, index: int, term: int, configuration: log_pb2.Configuration) -> None:
        """Durably resets the log to the snapshot's index, after the snapshot has become the active
        state.
        """
        engine = self.engine
        if not engine.installing or engine.is_leader or index <= engine.commit_index:
            raise FatalError(
                f"group {engine.group}: the state was switched to entry {index} while the log had "
                f"{engine.commit_index} committed"
            )
        engine.log.restart_at(index, term, engine.commit_index)
        engine.installing = False
        engine.commit_index = index
        engine.history.restart(index, configuration)
        self.commands.note_installed(index, term)
        self.membership.adopt_configuration()
        self.reads.release_reads()
        log.info(
            "log restarted after a snapshot",
            extra={"fields": {"group": engine.group, "index": index, "term": term}},
        )
        if engine.leader is not None:
            self.appending.acknowledge_to(engine.leader, index)
