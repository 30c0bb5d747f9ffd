"""Entry point of the core process, which runs Raft and the state machine.

`python -m quorepo.rpc.node.core_main --config F --runtime-dir R` reads the configuration, and
passes plain values to `quorepo.cluster`.
"""

import gc
import os
import sys
from typing import TYPE_CHECKING

from quorepo.storage.processes.process import run_child

if TYPE_CHECKING:
    from quorepo.cluster.backup.site.fence import FenceSettings
    from quorepo.cluster.members.formation import FormationPlan
    from quorepo.cluster.tier.cached_disk import Stores
    from quorepo.rpc.config.node_config import NodeConfig


def _run() -> int:
    import argparse
    from pathlib import Path

    parser = argparse.ArgumentParser(prog="quorepo core")
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--runtime-dir", type=Path, required=True)
    parser.add_argument("--changes-fd", type=int, help="cluster/state/changes.py")
    arguments = parser.parse_args()

    gc.disable()  # until `freeze_imports`: the imports leave almost no garbage
    from quorepo import __version__
    from quorepo.cluster import core
    from quorepo.cluster.backup.archive.core_feed import FeedSettings
    from quorepo.cluster.backup.archive.store_url import StoreUrl
    from quorepo.cluster.backup.fence_record import FenceRecord
    from quorepo.cluster.core_settings import CoreSettings
    from quorepo.cluster.members.admission import AuthorityFiles
    from quorepo.cluster.packs.sweep import Retention
    from quorepo.cluster.state.changes import Changes
    from quorepo.rpc.config.node_config import load_config, load_peer_credentials
    from quorepo.rpc.config.sections import start_logging
    from quorepo.rpc.config.shared_keys import safeguards_of
    from quorepo.rpc.node.enrol import tls_files
    from quorepo.storage.processes.garbage import freeze_imports

    config = load_config(arguments.config)
    start_logging("core", config.node.name, config.log)
    freeze_imports()
    changes = None if arguments.changes_fd is None else Changes(arguments.changes_fd)
    url = config.backup.url and StoreUrl.parse(config.backup.url).location
    had_archive = url in FenceRecord.archive_locations(config.node.data_dir)
    files = tls_files(config)
    return core.run(
        CoreSettings(
            node=config.node.name,
            data_dir=config.node.data_dir,
            socket_path=arguments.runtime_dir / "core.sock",
            peers=config.cluster.peers,
            credentials=load_peer_credentials(config),
            tls_files=files,
            authority=AuthorityFiles(files.ca, files.ca_key, config.auth.tokens_file),
            formation=_formation_plan(config),
            peer_listen=config.listen.peer,
            raft_listen=config.listen.raft_address(),
            http_url=config.advertise.http_url,
            grpc_address=config.advertise.grpc_address,
            metrics_url=config.advertise.metrics_url,
            ssh_address=config.advertise.ssh_address,
            version=__version__,
            raft=config.raft,
            backup=FeedSettings(url, config.backup.journal_bytes_max, had_archive) if url else None,
            tier_stores=_tier_stores(config),
            tier_url=config.tier.url and StoreUrl.parse(config.tier.url).location,
            free_bytes_min=config.tier.free_bytes_min,
            reserve_bytes=config.storage.reserve_bytes,
            reserve_inodes=config.storage.reserve_inodes,
            retention=Retention(
                sweep=config.storage.sweep,
                retired_s=config.storage.retired_retention_s,
                quarantine_s=config.storage.quarantine_retention_s,
                interval_s=config.storage.sweep_interval_s,
                scrub_interval_s=config.storage.scrub_interval_s,
                scrub_bytes_per_s=config.storage.scrub_bytes_per_s,
            ),
            safeguards=safeguards_of(config),
            limits=config.limits,
            preferred_leaders=config.cluster.preferred_leaders,
            serve_without_majority=config.git.serve_without_majority,
            holds_level=holds_level(),
            fence=_fence_settings(config),
            changes=changes,
        )
    )


def holds_level() -> bool:
    """Returns whether QUOREPO_HOLD_LEVEL keeps the cluster's feature level from rising.

    It is no configuration key, because after a rollback the older release would refuse the key. An
    unclear value counts as true, since only a rise cannot be undone.
    """
    return os.environ.get("QUOREPO_HOLD_LEVEL", "").lower() not in ("", "0", "false", "no", "off")


def _tier_stores(config: NodeConfig) -> Stores | None:
    if not config.tier.url:
        return None
    from quorepo.cluster.tier.stores import TierAndArchive  # loads the store's library

    return TierAndArchive(config.tier, config.backup)


def _fence_settings(config: NodeConfig) -> FenceSettings:
    from quorepo.cluster.backup.site.fence import FenceSettings

    backup = config.backup
    if not backup.url:
        return FenceSettings()
    from quorepo.cluster.backup.site.inquiry import TakeoverCheck  # loads the store's library

    return FenceSettings(TakeoverCheck(backup.url, backup.key_file, backup.lease_s), backup.lease_s)


def _formation_plan(config: NodeConfig) -> FormationPlan:
    from quorepo.cluster.members.formation import FormationPlan
    from quorepo.rpc.node.kubernetes_record import KubernetesRecord

    cluster, record = config.cluster, config.cluster.kubernetes_record
    return FormationPlan(
        peer_address=config.advertise.peer_address,
        peers=cluster.peers,
        bootstrap=cluster.bootstrap,
        expect=cluster.bootstrap_expect or 0,
        contacts=tuple(cluster.join),
        rejoin_empty=cluster.rejoin_empty,
        marker=cluster.marker,
        secret_file=cluster.bootstrap_secret_file,
        record=KubernetesRecord(record, cluster.tls.ca_file) if record else None,
    )


def main() -> int:
    """Runs the core until it is told to stop; returns the process's exit code."""
    return run_child("quorepo core", _run)


if __name__ == "__main__":
    sys.exit(main())
