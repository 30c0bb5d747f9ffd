"""The Prometheus metrics of the core process.

One class owns every metric, built on a registry that is passed in, so that two nodes in one test
process do not collide. The parts feed it; it asks nothing of them. Labels are bounded: groups, node
names of the configuration, and fixed words. Names end in their unit.
"""

import dataclasses
from collections.abc import Sequence

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from quorepo.cluster.raft.interface import GroupStatus, LogExtent
from quorepo.internal.v1 import log_pb2

_ROLES = ("leader", "candidate", "follower", "learner")
_LATENCY_BUCKETS_S = (
    0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064,
    0.128, 0.256, 0.512, 1.0, 2.5, 5.0, 10.0,
)  # fmt: skip
_PACK_BUCKETS_S = (*_LATENCY_BUCKETS_S, 30.0, 120.0, 600.0)
_SNAPSHOT_BUCKETS_S = (0.01, 0.1, 1.0, 10.0, 60.0, 600.0, 3600.0)


@dataclasses.dataclass(frozen=True, slots=True)
class PeerCounters:
    """The metrics of one peer, looked up once per connection instead of once per frame."""

    messages_sent: Counter
    messages_received: Counter
    bytes_sent: Counter
    bytes_received: Counter
    messages_dropped: Counter
    connected: Gauge
    direct: Gauge


class _Declarations:
    """Declares metrics in one registry, with the prefix `quorepo_`."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._registry = registry

    def gauge(self, name: str, text: str, *labels: str) -> Gauge:
        return Gauge(name, text, labels, "quorepo", registry=self._registry)

    def counter(self, name: str, text: str, *labels: str) -> Counter:
        return Counter(name, text, labels, "quorepo", registry=self._registry)

    def histogram(
        self, name: str, text: str, *labels: str, buckets: Sequence[float] = _LATENCY_BUCKETS_S
    ) -> Histogram:
        return Histogram(name, text, labels, "quorepo", registry=self._registry, buckets=buckets)


class ClusterMetrics:
    """All metrics of the core. Safe to use from every thread."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.registry = registry
        self._lagging: dict[int, set[str]] = {}
        new = _Declarations(registry)
        self._declare_raft(new)
        self._declare_log(new)
        self._declare_peers(new)
        self._declare_packs(new)
        self._declare_members(new)
        self._declare_disk(new)

    # fmt: off
    def _declare_raft(self, new: _Declarations) -> None:
        self.raft_role = new.gauge("raft_role", "1 for the role this replica has.", "group", "role")
        self.raft_has_leader = new.gauge("raft_has_leader", "1 while a leader is known.", "group")
        self.raft_term = new.gauge("raft_term", "Current Raft term.", "group")
        self.raft_last_index = new.gauge("raft_last_index", "Last index of the local log.", "group")
        self.raft_commit_index = new.gauge(
            "raft_commit_index", "Commit index known to this replica.", "group")
        self.raft_applied_index = new.gauge(
            "raft_applied_index", "Last index applied to the state.", "group")
        self.raft_replica_lag = new.gauge(
            "raft_replica_lag_entries", "Entries a replica lacks; on the leader only.",
            "group", "replica_node")
        self.apply_lag = new.gauge(
            "apply_lag_seconds", "For how long this node has known of a commit that it lacks.")
        self.proposals = new.counter(
            "proposals_total", "Commands proposed here, by outcome.", "group", "outcome")
        self.proposal_seconds = new.histogram(
            "proposal_seconds", "From a request to its verdict, all attempts together.", "group")
        self.apply_seconds = new.histogram(
            "apply_seconds", "One batch applied to the state.", "group")
        self.applied_entries = new.counter(
            "applied_entries_total", "Log entries applied to the state.", "group")
        self.entry_transactions = new.histogram(
            "entry_transactions", "Transactions that share one applied log entry.",
            buckets=(1, 2, 4, 8, 16, 32, 64))
        self.state_differences = new.counter(
            "state_differences_total",
            "Changes of a repository whose checksum here was not that of the proposer's node.",
            "group")
        self.state_damaged = new.gauge(
            "state_damaged", "1 while this node's state is damaged, and waits for its repair.",
            "group")
        self.state_repaired = new.gauge(
            "state_repaired_timestamp_seconds",
            "When this node last replaced its damaged state with another node's; 0: never.",
            "group")
        self.journal_fsync_seconds = new.histogram(
            "journal_fsync_seconds", "One sync of the journal, all groups together.")
        new.counter(
            "request_errors_total", "Has no samples; use `quorepo_edge_errors_total`.", "kind")

    def _declare_log(self, new: _Declarations) -> None:
        self.raft_first_index = new.gauge(
            "raft_first_index", "Where the local log begins.", "group")
        self.raft_log_bytes = new.gauge(
            "raft_log_bytes", "The group's log in the journal.", "group")
        self.raft_catch_up_entries = new.gauge(
            "raft_catch_up_entries", "Entries kept for the member that is furthest behind.",
            "group")
        self.journal_bytes = new.gauge("journal_bytes", "All segments of the journal.")
        self.journal_segments = new.gauge("journal_segments", "Files of the journal.")
        self.compactions = new.counter("raft_compactions_total", "Log compactions.", "group")
        self.snapshots = new.counter(
            "snapshots_total", "Snapshots made and received, by outcome.",
            "group", "action", "outcome")
        self.snapshot_bytes = new.counter(
            "snapshot_bytes_total", "Bytes of states made, sent and received.", "group", "action")
        self.snapshot_seconds = new.histogram(
            "snapshot_seconds", "One snapshot made, or received and installed.",
            "action", buckets=_SNAPSHOT_BUCKETS_S)
        self.snapshot_installing = new.gauge(
            "snapshot_installing", "1 while a replica lacks more than the log has; on the leader.",
            "group", "replica_node")

    def _declare_peers(self, new: _Declarations) -> None:
        self.peer_messages = new.counter(
            "peer_messages_total", "Raft messages exchanged.", "peer", "direction")
        self.peer_bytes = new.counter(
            "peer_bytes_total", "Bytes of Raft messages exchanged.", "peer", "direction")
        self.peer_dropped = new.counter(
            "peer_dropped_messages_total", "Raft messages given up with a connection.", "peer")
        self.peer_disconnects = new.counter(
            "peer_disconnects_total", "Connections lost or refused.", "peer", "cause")
        self.peer_certificate_expiry = new.gauge(
            "peer_certificate_expiry_seconds",
            "Seconds until the certificate of this node, or its CA, expires.")
        self.peer_certificate_lifetime = new.gauge(
            "peer_certificate_lifetime_seconds",
            "Seconds from the start of this node's certificate to its expiry.")
        self.join_tokens = new.counter(
            "join_tokens_total", "Join tokens: created, used, refused.", "outcome")
        self.join_tokens.labels("refused")  # an alert cannot see a new series increase
        self.wrong_disks_refused = new.counter(
            "wrong_disk_refusals_total",
            "Streams refused because the caller's disk is an old or a second copy.", "peer")
        self.wrong_disk = new.gauge(
            "wrong_disk", "1 while this node is out of service: its disk is the wrong one.")
        self.peer_connected = new.gauge(
            "peer_connected", "1 while Raft messages flow both ways.", "peer")
        self.peer_round_trip = new.gauge(
            "peer_round_trip_seconds", "The least of the last five round trips to a peer.", "peer")
        self.peer_direct = new.gauge(
            "peer_direct", "1 while Raft messages go to the peer's listen.raft.", "peer")

    def _declare_packs(self, new: _Declarations) -> None:
        self.replacement_checks = new.counter(
            "replacement_checks_total", "Checks of packs that are to replace others, by outcome.",
            "outcome")
        self.replacement_check_seconds = new.counter(
            "replacement_check_seconds_total", "Time that those checks took.")
        # An action is stage_out, stage_in, fetch_out, fetch_in or log.
        self.packs = new.counter(
            "packs_total", "Packs copied between nodes, by outcome.", "action", "outcome")
        self.pack_bytes = new.counter(
            "pack_bytes_total", "Bytes of packs and indexes copied between nodes.", "action")
        self.pack_seconds = new.histogram(
            "pack_seconds", "One pack copied, until it is durable.",
            "action", buckets=_PACK_BUCKETS_S)
        self.packs_missing = new.gauge(
            "packs_missing", "Packs that this node should hold and does not.", "group")
        self.scrubbed_bytes = new.counter(
            "scrub_bytes_total", "Bytes of packs re-read against their digests.")
        self.scrub_faults = new.counter(
            "scrub_faults_total", "Packs found damaged or missing by a scrub.", "group", "kind")
        self.scrub_faults_left = new.gauge(
            "scrub_faults_left", "Packs that the last scrub found and could not heal.")
        self.scrub_finished = new.gauge(
            "scrub_finished_timestamp_seconds", "When the last scrub ended; 0: none did.")
        self.packs_repaired = new.counter(
            "packs_repaired_total", "Missing packs looked for on other nodes, by outcome.",
            "group", "outcome")

    def _declare_members(self, new: _Declarations) -> None:
        self.membership_steps = new.counter(
            "membership_steps_total",
            "Configurations that this node proposed as a leader, by what they change.", "group",
            "step", "outcome")
        self.membership_change_running = new.gauge(
            "membership_change_running", "1 while a change of the members is under way.")
        self.level_known = new.gauge(
            "level_known", "Level of the log's commands that this node's program knows.")
        self.level_cluster = new.gauge(
            "level_cluster", "Level that every member has, as this node knows it.")
        self.node_draining = new.gauge(
            "node_draining", "1 while this node is to lead nothing and takes no pushes.")
        self.replicas = new.gauge(
            "raft_replicas", "Replicas of the group by role, as this node knows it.",
            "group", "role")

    def _declare_disk(self, new: _Declarations) -> None:
        self.swept_files = new.counter(
            "swept_files_total", "Files that the sweep removed, by what they were.", "kind")
        self.tier_loads = new.counter(
            "tier_loads_total", "Loads of a repository or of LFS files, by outcome.", "outcome")
        for outcome in ("loaded", "failed"):
            self.tier_loads.labels(outcome)
        self.tier_load_seconds = new.counter("tier_load_seconds_total", "Seconds that loads took.")
        self.tier_loaded_bytes = new.counter(
            "tier_loaded_bytes_total", "Bytes that loads brought, by their source.", "source")
        self.tier_evictions = new.counter(
            "tier_evictions_total", "Repositories and LFS files that this node evicted.")
        self.tier_evicted_bytes = new.counter(
            "tier_evicted_bytes_total", "Their bytes. A fork may keep the same file.")
        self.repositories = new.gauge("repositories", "Repositories that are not deleted.")
        self.stored_pack_bytes = new.gauge(
            "stored_pack_bytes", "Packs of all repositories, and their indexes.")
        self.retired_pack_bytes = new.gauge(
            "retired_pack_bytes",
            "Disk space that packs take until their retention ends: those that maintenance has "
            "replaced, and those of deleted repositories.", "kind")
        self.stored_lfs_bytes = new.gauge(
            "stored_lfs_bytes", "LFS files of all repositories; a shared file counts once.")
        self.state_bytes = new.gauge(
            "state_bytes", "The files of a group's state: refs, history, names of packs.", "group")
        self.disk_free_bytes = new.gauge("disk_free_bytes", "Free below the data directory.")
        self.disk_free_inodes = new.gauge(
            "disk_free_inodes", "Files that may still be made there, where their number is fixed.")
        self.disk_stalled = new.gauge(
            "disk_stalled_seconds", "How long a write has waited for the disk; 0: none is overdue.")
        self.unfit = new.gauge(
            "unfit", "1 while this node has a sign that makes it unfit to lead.", "sign")
        self.unfit_handovers = new.counter(
            "unfit_handovers",
            "Leaderships that this node gave up because it was unfit, or had broken links.")
        self.disk_low = new.gauge("disk_low", "1 below the reserve: nothing new is begun here.")
        self.disk_full = new.gauge("disk_full", "1 below half of it: nothing is taken over either.")
    # fmt: on

    def snapshot_made(self, group: int, size_bytes: int, seconds: float) -> None:
        """Counts a snapshot that this node made for a peer."""
        self.snapshots.labels(group, "made", "ok").inc()
        self.snapshot_bytes.labels(group, "made").inc(size_bytes)
        self.snapshot_seconds.labels("made").observe(seconds)

    def snapshot_received(self, group: int, outcome: str, seconds: float) -> None:
        """Counts an attempt to receive a snapshot, by outcome."""
        self.snapshots.labels(group, "received", outcome).inc()
        if outcome == "installed":
            self.snapshot_seconds.labels("received").observe(seconds)

    def observe_log(self, group: int, extent: LogExtent) -> None:
        """Sets the gauges for the size of a group's Raft log, and of the journal."""
        self.raft_first_index.labels(group).set(extent.first_index)
        self.raft_log_bytes.labels(group).set(extent.record_bytes)
        self.journal_bytes.set(extent.journal_bytes)
        self.journal_segments.set(extent.journal_segments)

    def peer(self, node: str) -> PeerCounters:
        """Returns the counters of one peer; `node` is its name, which survives a new disk."""
        self.wrong_disks_refused.labels(node)  # an alert cannot see a new series increase
        return PeerCounters(
            messages_sent=self.peer_messages.labels(node, "sent"),
            messages_received=self.peer_messages.labels(node, "received"),
            bytes_sent=self.peer_bytes.labels(node, "sent"),
            bytes_received=self.peer_bytes.labels(node, "received"),
            messages_dropped=self.peer_dropped.labels(node),
            connected=self.peer_connected.labels(node),
            direct=self.peer_direct.labels(node),
        )

    def peer_left(self, node: str) -> None:
        """Stops reporting `node` as disconnected, because it is no longer a peer."""
        self.peer_connected.remove(node)
        self.peer_direct.remove(node)

    def proposed(self, group: int, outcome: str, seconds: float) -> None:
        """Counts and times a finished proposal; `outcome` is `Outcome.value`."""
        self.proposals.labels(group, outcome).inc()
        self.proposal_seconds.labels(group).observe(seconds)

    def applied(self, group: int, results: Sequence[log_pb2.Result | None], seconds: float) -> None:
        """Counts and times an applied batch; `results` has one item for each entry."""
        self.applied_entries.labels(group).inc(len(results))
        self.apply_seconds.labels(group).observe(seconds)
        for result in results:
            if result is not None and result.WhichOneof("kind") in ("transaction", "shared_entry"):
                self.entry_transactions.observe(len(result.shared_entry.results) or 1)

    def pack_stored(self, size_bytes: int) -> None:
        """Counts a pack that came inline in a log entry, and was written to disk."""
        self.packs.labels("log", "ok").inc()
        self.pack_bytes.labels("log").inc(size_bytes)

    def replacement_checked(self, outcome: str, seconds: float) -> None:
        """Counts the verification of a merged or pruned pack.

        `outcome` is passed, refused, stale, too-early, evicted or failed.
        """
        self.replacement_checks.labels(outcome).inc()
        self.replacement_check_seconds.inc(seconds)

    def observe_group(self, status: GroupStatus) -> None:
        """Sets the gauges for one group's Raft status; called before each scrape."""
        group = status.group
        for role in _ROLES:
            self.raft_role.labels(group, role).set(role == status.role)
        self.raft_has_leader.labels(group).set(status.leader is not None)
        self.raft_term.labels(group).set(status.term)
        self.raft_last_index.labels(group).set(status.last_index)
        self.raft_commit_index.labels(group).set(status.commit_index)
        self.raft_applied_index.labels(group).set(status.applied_index)
        for role, votes in (("voter", True), ("learner", False)):
            count = sum(replica.votes is votes for replica in status.replicas)
            self.replicas.labels(group, role).set(count)
        # Only the leader knows the lag, so a former leader must drop its values.
        known = status.replicas if status.role == "leader" else ()
        for node in self._lagging.pop(group, set()) - {replica.node for replica in known}:
            self.raft_replica_lag.remove(group, node)
            self.snapshot_installing.remove(group, node)
        for replica in known:
            lag = max(0, status.last_index - replica.match_index)
            self.raft_replica_lag.labels(group, replica.node).set(lag)
            self.snapshot_installing.labels(group, replica.node).set(replica.installs_snapshot)
            self._lagging.setdefault(group, set()).add(replica.node)
