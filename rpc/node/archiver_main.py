"""Entry point of the archiver process, which a node has only with a backup.url or a tier.url.

A process of its own keeps a slow store, hashing and encryption away from pushes. It keeps no state,
so the supervisor may kill it at any moment.
"""

import argparse
import logging
import os
import sys
import threading
from pathlib import Path

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.storage.processes.heartbeat import beat_on_thread
from quorepo.storage.processes.process import run_child

log = logging.getLogger(__name__)

_NICENESS = 5  # pushes come first, but a busy node must still get its backup


def _end_process(ended: threading.ExceptHookArgs) -> None:
    """Ends the archiver when a thread dies, so that the supervisor starts all its work again."""
    log.critical("a thread of the archiver failed", exc_info=ended.exc_value)
    os._exit(1)


def _run() -> int:
    parser = argparse.ArgumentParser(prog="quorepo archiver")
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--runtime-dir", type=Path, required=True)
    arguments = parser.parse_args()

    from quorepo.cluster.backup.archiver.archiver_node import OwnNode
    from quorepo.cluster.backup.archiver.archiver_tasks import Archiver
    from quorepo.cluster.backup.archiver.trial_schedule import TrialProcess, TrialSchedule
    from quorepo.cluster.backup.fence_record import FenceRecord
    from quorepo.cluster.tier.stores import TierAndArchive
    from quorepo.cluster.tier.tier_tasks import TierTasks
    from quorepo.rpc.config.node_config import load_config
    from quorepo.rpc.config.sections import start_logging
    from quorepo.storage.disk.disk_space import DiskReserve
    from quorepo.storage.disk.layout import GroupLayout
    from quorepo.storage.processes.garbage import freeze_imports

    os.nice(_NICENESS)  # before the first thread, because each thread has its own value
    config = load_config(arguments.config)
    start_logging("archiver", config.node.name, config.log)
    freeze_imports()
    threading.excepthook = _end_process
    data_dir, storage = config.node.data_dir, config.storage
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)  # the core may not have made it yet
    space = DiskReserve(data_dir, storage.reserve_bytes, storage.reserve_inodes)
    node = OwnNode(arguments.runtime_dir / "core.sock", data_dir, space)
    stores = TierAndArchive(config.tier, config.backup)
    beat_on_thread()
    if config.tier.url:
        limit = config.tier.backlog_limit(space.total_bytes())
        tier = TierTasks(node, stores, GroupLayout(data_dir, GROUP_STORAGE), limit)
        if not config.backup.url:
            tier.run()
        threading.Thread(target=tier.run, name="tier", daemon=True).start()
    open_tier = (lambda: stores.tier) if config.tier.url else None
    was_unencrypted = FenceRecord.had_unencrypted_archive(data_dir)
    archiver = Archiver(config.backup, node, open_tier, was_unencrypted=was_unencrypted)
    trial = TrialProcess(arguments.config, data_dir)

    def run_trial() -> None:
        trial.run()
        archiver.refresh_survey()

    schedule = TrialSchedule(data_dir, config.backup.verify_interval_s, run_trial)

    def verify() -> None:
        if archiver.leads_directory():
            schedule.step(archiver.archive())

    archiver.threads.spawn("trial", verify)
    archiver.run()


def main() -> int:
    """Runs the archiver until it is killed; returns the exit code of a failed start."""
    return run_child("quorepo archiver", _run)


if __name__ == "__main__":
    sys.exit(main())
