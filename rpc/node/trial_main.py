"""Entry point of the process that tests the backup with one scheduled restore.

Its arguments are the configuration file and a scratch folder.

It exits with 0 when a verdict is recorded. Otherwise its standard output has the cause.
"""

import logging
import os
import sys
from pathlib import Path

from quorepo.storage.errors import QuorepoError
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.process import raise_oom_score, run_child

log = logging.getLogger("quorepo.rpc.node.trial_main")

_LOGGED_FINDINGS_MAX = 20


def _run() -> int:
    os.nice(19)  # before the imports, and before the first thread
    raise_oom_score()

    from quorepo.cluster.backup.archive.archive import Archive
    from quorepo.cluster.backup.archive.maintenance.trial_report import record_report
    from quorepo.cluster.backup.archive.maintenance.trial_restore import Scope, verify
    from quorepo.rpc.config.node_config import load_config
    from quorepo.rpc.config.sections import start_logging
    from quorepo.storage.disk.disk_space import DiskReserve

    config_file, scratch = map(Path, sys.argv[1:])
    config = load_config(config_file)
    start_logging("archiver", config.node.name, config.log)
    backup, storage = config.backup, config.storage
    space = DiskReserve(scratch, storage.reserve_bytes, storage.reserve_inodes)

    def check_space(size_bytes: int) -> None:
        space.check_new(size_bytes + storage.reserve_bytes // 2)  # pushes continue meanwhile

    try:
        scratch.mkdir(mode=0o700)
        archive = Archive.open(backup.url, backup.key_file)
        report = verify(archive, Scope(backup.verify_repositories), scratch, check_space)
        for finding in report.findings[:_LOGGED_FINDINGS_MAX]:
            details = fields(fault=finding.text, moments=finding.moments)
            log.warning("a trial restore found a fault", extra=details)
        record_report(archive, report)
    except (QuorepoError, OSError) as error:
        sys.stdout.buffer.write(str(error).encode(errors="backslashreplace"))
        return 1
    details = fields(passed=report.passed, repositories=report.repositories)
    log.info("a trial restore has ended", extra=details)
    return 0


if __name__ == "__main__":
    sys.exit(run_child("quorepo trial restore", _run))
