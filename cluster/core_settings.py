"""The settings that the core process needs."""

import dataclasses
from collections.abc import Iterable, Mapping
from pathlib import Path

from quorepo.cluster.backup.archive.core_feed import FeedSettings
from quorepo.cluster.backup.site.fence import FenceSettings
from quorepo.cluster.members.admission import AuthorityFiles
from quorepo.cluster.members.enrolment import TlsFiles
from quorepo.cluster.members.formation import FormationPlan
from quorepo.cluster.packs.sweep import Retention
from quorepo.cluster.peer.certificates import Credentials
from quorepo.cluster.raft.interface import RaftConfig
from quorepo.cluster.state.changes import Changes
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.tier.cached_disk import Stores
from quorepo.internal.v1.archive_pb2 import Safeguards
from quorepo.storage.limits import StorageLimits


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CoreSettings:
    """The part of a node's configuration that the core process needs, as plain values."""

    node: str
    data_dir: Path
    socket_path: Path
    peers: Mapping[str, str]  # of the configuration; members are those of the groups
    formation: FormationPlan
    credentials: Credentials  # at the start
    tls_files: TlsFiles
    authority: AuthorityFiles
    peer_listen: str
    raft_listen: tuple[str, int]
    http_url: str
    grpc_address: str
    metrics_url: str
    ssh_address: str
    version: str
    raft: RaftConfig
    backup: FeedSettings | None = None
    tier_stores: Stores | None = None  # only with a tier.url
    tier_url: str = ""  # without options
    free_bytes_min: int | None = None  # tier.free_bytes_min
    reserve_bytes: int
    reserve_inodes: int
    retention: Retention
    safeguards: Safeguards
    limits: StorageLimits
    serve_without_majority: bool  # git.serve_without_majority
    preferred_leaders: tuple[str, ...] = ()
    holds_level: bool = False  # QUOREPO_HOLD_LEVEL
    fence: FenceSettings = dataclasses.field(default_factory=FenceSettings)
    changes: Changes | None = None  # shared with the edge

    def on_change(self, stores: Iterable[StateStore] = ()) -> None:
        """Notifies the edge process that a state has changed, and publishes the applied log index
        of each database in `stores`.
        """
        if self.changes is None:
            return
        for store in stores:
            self.changes.note_applied(store.group, store.generation, store.applied_index)
        self.changes.increment()
