"""An archiver's node with a real state, disk and archive. The test plays the core."""

import hashlib
import os
from contextlib import closing

from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.replay import rebuild
from quorepo.cluster.backup.archive.unpacking import fetch_packs, plan_packs
from quorepo.cluster.backup.archiver.archiver_node import OwnNode
from quorepo.cluster.backup.archiver.led_group import GroupBackup
from quorepo.cluster.backup.archiver.own_timeline import OwnTimeline
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.state.database import connect_writer
from quorepo.cluster.state.generations import create_first, state_path
from quorepo.cluster.state.machine.export import export_lines
from quorepo.internal.v1 import archiver_pb2, core_pb2, log_pb2
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import lfs_name, store_lfs_files
from support.state.state_log import REPOSITORY, update


class Node(OwnNode):
    """The journal is the machine's log from `first_index` on."""

    def __init__(self, folder, machine, archive):
        super().__init__(folder / "no-core", folder, DiskReserve(folder, 0))
        self.layout = GroupLayout(folder, 1)
        self.layout.create()
        machine.connection.close()
        machine.connection = connect_writer(state_path(self.layout, create_first(self.layout, 1)))
        self.machine, self.archive, self.first_index = machine, archive, 1
        self.reported = core_pb2.CoreStatus()

    def status(self, *, with_peers=False):
        return self.reported

    def read_index(self, group):
        return len(self.machine.log.entries)

    def entries(self, group, first, last):
        return None if first < self.first_index else self.machine.log.entries[first - 1 : last]

    def push(self, size=20):
        """Returns the digest of the new pack, which lies in the quarantine."""
        data = os.urandom(size)
        digest = hashlib.sha256(data).digest()
        for path in self.layout.quarantine_paths(digest):
            path.write_bytes(data)
        pack = log_pb2.PackAddition(
            digest=digest, index_digest=digest, pack_bytes=size, index_bytes=size, object_count=1,
            encoding=log_pb2.PACK_ENCODING_FILE,
        )  # fmt: skip
        change = update("refs/heads/main", self.read_index(1) + 1, any_old=True)
        self.machine.push(change, packs=[pack])
        return digest

    def upload(self, size=20):
        """Returns the name of the new LFS file."""
        oid = hashlib.sha256(data := os.urandom(size)).digest()
        store_lfs_files(self.layout, {oid: data})
        added = log_pb2.AddLfsFiles(repository_id=REPOSITORY, files=[{"oid": oid, "size": size}])
        assert not self.machine.rejection(added)
        return lfs_name(oid)

    def lead(self, cluster_id="own", open_tier=None, **config):
        """As a new process, or the next leader."""
        timeline = OwnTimeline(self.archive, self, cluster_id, [1], allow_unencrypted=True)
        section = BackupSection(**{"segment_interval_s": 1e-9, **config})
        return GroupBackup(
            timeline, 1, archiver_pb2.CoreBackupGroup(), section, lambda: None, open_tier
        )

    def tick(self, led):
        led.view.applied_index = self.read_index(1)
        led.upload()
        led.keep_restorable([])

    def check_restores(self, timeline=1):
        folder = self.layout.data_dir / os.urandom(4).hex()
        with closing(rebuild(ArchivedLog(self.archive, timeline, 1), folder)) as rebuilt:
            assert not rebuilt.missing
            assert b"".join(export_lines(rebuilt.state)) == self.machine.export()
            assert not [p for p in fetch_packs(rebuilt.log, plan_packs(rebuilt), folder) if p.fault]


def back_up(led, *, base=False):
    request = archiver_pb2.BackupWish(id=os.urandom(8), archive=True, base=base)
    for _ in range(2):  # a step that meets a gap leaves the request to the next step
        led.keep_restorable([request])
    assert request.id in led.progress().granted
    assert not led.progress().broken_ms
    return led
