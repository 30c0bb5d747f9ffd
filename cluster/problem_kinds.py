"""The kinds of problems that `quorepo cluster health` reports.

A value is the `kind` of `-o json` and the label of `quorepo_health_problems`, so it never changes.
The metric's series and docs/health.md come from this list.
"""

import dataclasses
import enum
from typing import Self


class Subject(enum.StrEnum):
    """The topic of a health problem, which is its section in docs/health.md."""

    CLUSTER = "The cluster"
    NODES = "Nodes"
    LINKS = "Links"
    DATA = "Disks and data"
    CERTIFICATES = "Certificates and URLs"
    SETTINGS = "Settings and integrations"
    BACKUP = "Backup"
    TIER = "Cold storage"


@dataclasses.dataclass(frozen=True, slots=True, order=True)
class Headline:
    """The summary line that a problem gives a degraded cluster's health report.

    It replaces "everything is served". Among several, the lowest rank wins.
    """

    rank: int
    text: str


@dataclasses.dataclass(frozen=True, slots=True)
class Properties:
    """The topic, description and effect of one kind of health problem. `meaning` is Markdown."""

    subject: Subject
    meaning: str
    stops_service: bool = False  # a critical problem of this kind makes the cluster `unavailable`
    headline: Headline | None = None


class Kind(enum.StrEnum):
    """The stable, machine-readable name of a health problem."""

    properties: Properties

    def __new__(cls, value: str, properties: Properties) -> Self:
        kind = str.__new__(cls, value)
        kind._value_ = value
        kind.properties = properties
        return kind

    # fmt: off
    NO_MAJORITY = "no_majority", Properties(
        Subject.CLUSTER,
        "Too few voters work, so pushes and up-to-date reads "
        "[fail](troubleshooting.md#the-cluster-is-down).",
        stops_service=True,
    )
    NO_LEADER = "no_leader", Properties(
        Subject.CLUSTER,
        "A majority works, but has not elected a leader.",
        stops_service=True,
    )
    MAJORITY_BEHIND = "majority_behind", Properties(
        Subject.CLUSTER,
        "The majority needs a voter that is behind, so [pushes "
        "wait](operations.md#slow-links). Start the missing voter.",
        stops_service=True,
        headline=Headline(4, "pushes wait for a voter that is behind"),
    )
    NOTHING_SERVED = "nothing_served", Properties(
        Subject.CLUSTER,
        "No node serves clients, as just after a start or an election.",
        stops_service=True,
    )
    NO_PUSHES = "no_pushes", Properties(
        Subject.CLUSTER,
        "No node accepts pushes, for example because [all disks are "
        "full](sizing.md#all-disks-are-full). Draining every node does not count.",
        stops_service=True,
    )
    ENTRY_FAILS = "entry_fails", Properties(
        Subject.CLUSTER,
        "A node's core exits because [a log entry cannot be "
        "applied](recovery.md#an-entry-cannot-be-applied).",
        headline=Headline(0, "a node cannot apply its log, and serves nothing"),
    )
    SLOW_ENTRY = "slow_entry", Properties(
        Subject.CLUSTER,
        "Several nodes, or all that run, have spent ten seconds on one log entry. Wait: a restart "
        "begins it again.",
        stops_service=True,
        headline=Headline(5, "nodes apply a slow entry, so requests there may wait or fail"),
    )
    NEXT_FAILURE = "next_failure", Properties(
        Subject.CLUSTER,
        "One more failure would stop pushes, or could because links are down.",
    )
    LEADER_MISPLACED = "leader_misplaced", Properties(
        Subject.CLUSTER,
        "The leader is not [preferred](operations.md#which-node-leads), or is much farther from a "
        "majority than another voter.",
    )
    SECOND_CLUSTER = "second_cluster", Properties(
        Subject.CLUSTER,
        "A node belongs to another cluster, so pushes to it never arrive in this one.",
    )
    SUPERSEDED = "superseded", Properties(
        Subject.CLUSTER,
        "Another cluster [has taken over](recovery.md#the-first-site-returns), and this one "
        "refuses reads and writes.",
        stops_service=True,
    )
    NO_LEASE = "no_lease", Properties(
        Subject.CLUSTER,
        "A node cannot renew [its lease](recovery.md#when-the-old-site-stops-writing) in the "
        "archive, and refuses writes.",
        stops_service=True,
    )
    TOO_OLD = "too_old", Properties(
        Subject.CLUSTER,
        "A member has [a release that this one refuses](older-clusters.md#from-an-older-release), "
        "so they do not replicate to each other.",
    )
    LEVEL_HELD = "level_held", Properties(
        Subject.CLUSTER,
        "Members hold [a level at which upgraded nodes cannot write]"
        "(upgrading.md#an-unfinished-upgrade).",
        headline=Headline(0, "upgraded nodes refuse every write"),
    )
    VERSIONS = "versions", Properties(
        Subject.CLUSTER,
        "Nodes run [different versions](upgrading.md#mixed-versions).",
    )
    LOG_TIME_AHEAD = "log_time_ahead", Properties(
        Subject.CLUSTER,
        "[Log time](troubleshooting.md#set-log-time-back) is ahead of all clocks, so tokens "
        "expire early.",
        stops_service=True,
    )
    DELETION_PAUSED = "deletion_paused", Properties(
        Subject.CLUSTER,
        "Time-based deletion [pauses](../cluster/state/DESIGN.md#wrong-clocks) after downtime "
        "or a clock jump.",
    )

    NODE_SILENT = "node_silent", Properties(
        Subject.NODES,
        "A node [does not answer](troubleshooting.md#a-node-is-down) at its gRPC address.",
    )
    NODE_NOT_READY = "node_not_ready", Properties(
        Subject.NODES,
        "A node answers, but does not serve clients.",
    )
    NO_GROUP = "no_group", Properties(
        Subject.NODES,
        "The asked node is in no Raft group, so it serves nothing.",
        stops_service=True,
    )
    OUT_OF_SERVICE = "out_of_service", Properties(
        Subject.NODES,
        "A node refuses to take part, for example with [a wrong disk](recovery.md#a-wrong-disk).",
        stops_service=True,
    )
    CORE_FAILED = "core_failed", Properties(
        Subject.NODES,
        "A node's core exited for lack of [threads](deployment.md), files or "
        "memory, or because of a bug, and has not run for a minute since.",
    )
    NODE_UNFIT = "node_unfit", Properties(
        Subject.NODES,
        "A node [is slow or hangs](monitoring.md#unfit-nodes).",
        headline=Headline(5, "a node is slow or hangs, so requests there may wait or fail"),
    )
    NODE_SLOW = "node_slow", Properties(
        Subject.NODES,
        "A node has not applied a commit after ten seconds. While its log lacks commits, it does "
        "not count toward fault tolerance.",
    )
    REPLICA_BEHIND = "replica_behind", Properties(
        Subject.NODES,
        "A replica has over 1,000 entries left to apply.",
    )
    LEARNER_BEHIND = "learner_behind", Properties(
        Subject.NODES,
        "A learner may lack the writes of more than a minute.",
    )
    LEARNER = "learner", Properties(
        Subject.NODES,
        "A node is a [learner](operations.md#learners), and does not count toward the majority.",
    )
    DRAINED = "drained", Properties(
        Subject.NODES,
        "A node is [drained](operations.md#drain-a-node).",
    )
    REMOVED_MEMBER = "removed_member", Properties(
        Subject.NODES,
        "A node was [removed](operations.md#remove-a-node), but is still listed, or is the asked "
        "node.",
        stops_service=True,
    )
    CLOCK_OFF = "clock_off", Properties(
        Subject.NODES,
        "A node's [clock](troubleshooting.md#wrong-clocks) is a minute or more off.",
    )
    JOB_FAILING = "job_failing", Properties(
        Subject.NODES,
        "A [background job](monitoring.md#background-jobs) keeps failing.",
    )
    JOB_OVERDUE = "job_overdue", Properties(
        Subject.NODES,
        "A [periodic job](monitoring.md#background-jobs) has not finished within its interval.",
    )
    FILE_STALLED = "file_stalled", Properties(
        Subject.NODES,
        "Reading a file outside the data directory [hangs](monitoring.md#hung-mounts-and-dns). "
        "**A removed token still works on that node.**",
    )
    DNS_STALLED = "dns_stalled", Properties(
        Subject.NODES,
        "DNS lookups [hang](monitoring.md#hung-mounts-and-dns) on a node.",
    )

    DISCONNECTED = "disconnected", Properties(
        Subject.LINKS,
        "The link between two running nodes is [down](monitoring.md#broken-links), in one or both "
        "directions.",
    )
    LINK_UNSTABLE = "link_unstable", Properties(
        Subject.LINKS,
        "Raft's connection between two nodes broke five times within a minute, without a restart. "
        "Both log the cause. Do not stop another node until the warning ends, after a calm "
        "minute. The link avoids `listen.raft` for up to five minutes, and then reconnects once "
        "with `cause=retry`.",
    )
    LINK_SLOW = "link_slow", Properties(
        Subject.LINKS,
        "A round trip exceeds `raft.election_timeout_s_min`, or a recent transfer ran below 8 "
        "Mbit/s.",
    )
    LINK_LONG = "link_long", Properties(
        Subject.LINKS,
        "A round trip exceeds half a second, but the timeouts allow that. The cluster stays "
        "`healthy`.",
    )
    NAME_UNRESOLVED = "name_unresolved", Properties(
        Subject.LINKS,
        "A running node's [name](deployment.md#names-and-addresses) does not resolve. Check DNS, "
        "or set `advertise.host` there.",
    )

    DISK_FULL = "disk_full", Properties(
        Subject.DATA,
        "A node's free space is [below its reserve](sizing.md#the-disk-is-filling-up), so it "
        "refuses pushes.",
    )
    DISK_STALLED = "disk_stalled", Properties(
        Subject.DATA,
        "A write to a node's disk has not finished for three seconds.",
    )
    PACKS_MISSING = "packs_missing", Properties(
        Subject.DATA,
        "A node's disk has lost packs, and the node is fetching them from the others.",
    )
    PACKS_DAMAGED = "packs_damaged", Properties(
        Subject.DATA,
        "A node has found no good copy of [a pack or LFS file](recovery.md#damaged-packs).",
    )
    STATE_DAMAGED = "state_damaged", Properties(
        Subject.DATA,
        "A node's [state is damaged](recovery.md#a-damaged-state).",
        headline=Headline(3, "a node refuses the requests that need its damaged rows"),
    )
    STATE_DIFFERS = "state_differs", Properties(
        Subject.DATA,
        "Nodes' states [differ](recovery.md#a-replica-that-diverged), and no majority shows which "
        "is right.",
        headline=Headline(2, "nodes may give different answers"),
    )
    SNAPSHOT_FAILING = "snapshot_failing", Properties(
        Subject.DATA,
        "A node cannot join or catch up, because its attempts to copy another node's state keep "
        "failing.",
    )
    STATE_UNCHECKED = "state_unchecked", Properties(
        Subject.DATA,
        "A node's state has no checksums, so damage would go unnoticed.",
    )
    STATE_REPAIRED = "state_repaired", Properties(
        Subject.DATA,
        "A node's state was repaired, or passed its checks again, within the last week. Check its "
        "disk and memory.",
    )

    CERTIFICATE_EXPIRES = "certificate_expires", Properties(
        Subject.CERTIFICATES,
        "A certificate or the signing key [expires](network.md#manage-certificates) soon, or has "
        "expired.",
    )
    CA_EXPIRES = "ca_expires", Properties(
        Subject.CERTIFICATES,
        "The cluster's CA expires within a year. [Extend it](network.md#extend-the-ca).",
    )
    CERTIFICATE_UNUSABLE = "certificate_unusable", Properties(
        Subject.CERTIFICATES,
        "A certificate's files are faulty, or its automatic renewal fails.",
    )
    HANDSHAKE_FAILED = "handshake_failed", Properties(
        Subject.CERTIFICATES,
        "The TLS handshake between two nodes fails.",
    )
    URL_DOWN = "url_down", Properties(
        Subject.CERTIFICATES,
        "A node's `advertise.http_url` has [stopped working](network.md#a-proxy-is-down).",
        headline=Headline(
            6, "an advertised URL does not work, so clients may be unable to connect"
        ),
    )
    URL_UNCONFIRMED = "url_unconfirmed", Properties(
        Subject.CERTIFICATES,
        "A node's `advertise.http_url` does not work from the node itself. Clients may still "
        "reach it.",
    )

    SETTINGS_DIFFER = "settings_differ", Properties(
        Subject.SETTINGS,
        "A setting that [must agree](operations.md#settings-that-must-agree) differs between "
        "nodes.",
    )
    RESTART_PENDING = "restart_pending", Properties(
        Subject.SETTINGS,
        "A setting has changed in a node's file, and takes effect only after "
        "[a restart](operations.md#restarting-all-nodes).",
    )
    SSH_ALGORITHMS_DIFFER = "ssh_algorithms_differ", Properties(
        Subject.SETTINGS,
        "Nodes offer different [SSH algorithms](network.md#algorithms).",
    )
    USERS_FILES_DIFFER = "users_files_differ", Properties(
        Subject.SETTINGS,
        "[The users file](access.md#the-users-file) differs between nodes.",
    )
    USERS_FILE_UNUSABLE = "users_file_unusable", Properties(
        Subject.SETTINGS,
        "A node cannot use its users file. It keeps the previous users, and a restart would fail.",
    )
    FILE_USERS_ONLY = "file_users_only", Properties(
        Subject.SETTINGS,
        "A node has been [without a majority](access.md#a-node-without-a-majority) for so long "
        "that it admits only the users of its file.",
    )
    ISSUER_KEYS_OLD = "issuer_keys_old", Properties(
        Subject.SETTINGS,
        "A node has failed to fetch an issuer's keys for an hour.",
    )
    CALLBACK_STOPPED = "callback_stopped", Properties(
        Subject.SETTINGS,
        "A callback has stopped, so pushes to its path are refused, or go unchecked with "
        "`--fail-open`.",
        headline=Headline(12, "a stopped callback may refuse the pushes to its path"),
    )
    WEBHOOK_STUCK = "webhook_stuck", Properties(
        Subject.SETTINGS,
        "A [webhook](mirrors.md#a-stuck-webhook) needs an admin, or is five minutes behind.",
    )
    MIRROR_STUCK = "mirror_stuck", Properties(
        Subject.SETTINGS,
        "A [mirror](mirrors.md#check-a-mirror) needs an admin, is failing, or is incomplete.",
    )
    MOVE_STALLED = "move_stalled", Properties(
        Subject.SETTINGS,
        "A [folder's move](git.md#move-a-folder) has stood still for five minutes.",
    )

    BACKUP_BEHIND = "backup_behind", Properties(
        Subject.BACKUP,
        "The backup is more than `backup.behind_s_max` behind.",
    )
    BACKUP_FAILING = "backup_failing", Properties(
        Subject.BACKUP,
        "A node's archiver hangs, or [cannot use the archive](backup.md#when-health-warns).",
    )
    BACKUP_BACKLOG = "backup_backlog", Properties(
        Subject.BACKUP,
        "The backup makes a node keep its journal or old files, so a gap or a full disk may "
        "follow.",
    )
    BACKUP_GAP = "backup_gap", Properties(
        Subject.BACKUP,
        "The archive lacks some entries, or did so within the last day.",
    )
    BACKUP_DIFFERS = "backup_differs", Properties(
        Subject.BACKUP,
        "A node has no `backup.url`, or another one than the others.",
    )
    BACKUP_UNSOUND = "backup_unsound", Properties(
        Subject.BACKUP,
        "The last [verification](backup.md#verify-expire-purge) failed.",
    )
    BACKUP_UNVERIFIED = "backup_unverified", Properties(
        Subject.BACKUP,
        "The backup's verification is overdue.",
    )

    TIER_LOST = "tier_lost", Properties(
        Subject.TIER,
        "Stored [files are lost](tier.md#when-files-are-lost).",
        headline=Headline(1, "stored files are lost, and their repositories cannot be read"),
    )
    TIER_FULL = "tier_full", Properties(
        Subject.TIER,
        "The backlog is above `tier.backlog_bytes_max`, so pushes are refused.",
        stops_service=True,
        headline=Headline(7, "some nodes refuse pushes"),
    )
    TIER_BACKLOG = "tier_backlog", Properties(
        Subject.TIER,
        "The backlog is above three quarters of that limit.",
    )
    TIER_BEHIND = "tier_behind", Properties(
        Subject.TIER,
        "A file has waited two hours for the store, and uploads make no progress.",
    )
    TIER_LOADS_FAIL = "tier_loads_fail", Properties(
        Subject.TIER,
        "A load of cold files failed within the last five minutes.",
        headline=Headline(8, "reads of cold repositories have failed"),
    )
    TIER_FAILING = "tier_failing", Properties(
        Subject.TIER,
        "A node's archiver hangs, or cannot use the store.",
        headline=Headline(9, "the tier fails, so cold repositories may not be served"),
    )
    TIER_DIFFERS = "tier_differs", Properties(
        Subject.TIER,
        "A node has no `tier.url`, or another one than the others.",
        headline=Headline(
            10, "a node without the cluster's tier.url cannot read cold repositories"
        ),
    )
    TIER_NO_ROOM = "tier_no_room", Properties(
        Subject.TIER,
        "A node is low on disk space, and cannot evict anything.",
        headline=Headline(11, "a node has no disk space to load cold repositories"),
    )
    TIER_SHARED = "tier_shared", Properties(
        Subject.TIER,
        "A [copy of the cluster](tier.md#copies-of-the-cluster) has used the store, so expiry "
        "deletes nothing.",
    )
    TIER_ONE_COPY = "tier_one_copy", Properties(
        Subject.TIER,
        "There is no backup, so cold data has one copy.",
    )
    # fmt: on
