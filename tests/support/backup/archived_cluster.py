"""A directory and a storage group with real Git packs in an archive, without any node."""

import hashlib
import io
import os
import tempfile
import time
import zlib
from pathlib import Path

from dulwich.pack import write_pack_index_v2

from quorepo.cluster.backup.archive.maintenance.trial_report import record_report
from quorepo.cluster.backup.archive.maintenance.trial_restore import Scope, verify
from quorepo.cluster.backup.archive.replay import LATEST, Moment
from quorepo.cluster.backup.archive.unpacking import fetch_packs, plan_packs
from quorepo.cluster.state.machine.lookups.pack_table import live_additions
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.lfs_files import lfs_name
from quorepo.storage.packs.packfile import BLOB
from support.backup.archives import ArchivedGroup
from support.repositories.packing import PackWriter, object_id
from support.state.state_log import replacement, transaction

DAY_MS = 86_400_000
ALL = Scope(everything=True)


def id_of(path):
    return hashlib.sha256(path.encode()).hexdigest()[:32]


def now_ms():
    return time.time_ns() // 1_000_000


class ArchivedCluster:
    """Its clock begins 100 days ago. `root` is the folder in which the store has its objects."""

    def __init__(self, archive, root, folder):
        self.archive, self.root, self.folder = archive, root, folder
        self.groups = [ArchivedGroup(archive, folder, group) for group in (0, 1)]
        self._contents = {}
        start_ms = now_ms() - 100 * DAY_MS
        for group in self.groups:
            group.log.now_ms = start_ms
            group.apply_entry(group.log.noop())

    def close(self):
        for group in self.groups:
            group.connection.close()

    @property
    def storage(self):
        return self.groups[1]

    def pack(self, *contents, inline=False):
        writer = PackWriter()
        entries = sorted((object_id(BLOB, one), writer.whole(BLOB, one), 0) for one in contents)
        data, index = writer.finish(), io.BytesIO()
        write_pack_index_v2(index, entries, data[-20:])
        pack = self.storage.pack(data, index.getvalue(), inline=inline, objects=len(contents))
        self._contents[pack.digest] = contents
        return pack

    def push(self, path, content, *, inline=True, **fields):
        """Tags a new blob. `fields` go into the transaction."""
        self._reserve(path)
        tag = log_pb2.RefUpdate(name=b"refs/tags/%d" % len(self.storage.log.entries))
        tag.new_oid = object_id(BLOB, content)
        packs = [self.pack(content, inline=inline)]
        command = transaction(tag, repository_id=id_of(path), packs=packs)
        command.MergeFrom(log_pb2.Transaction(**fields))
        self.storage.apply(command)
        return self.flush()

    def push_together(self, path, *contents, refused=()):
        """Tags a new blob for each content, in one entry with one pack."""
        self._reserve(path)
        members = []
        for content in contents:
            tag = log_pb2.RefUpdate(name=b"refs/tags/" + content, new_oid=object_id(BLOB, content))
            tag.expected_old_oid = tag.new_oid if content in refused else b""
            members.append(transaction(tag, repository_id=id_of(path)))
        packs = [self.pack(*contents, inline=True)]
        self.storage.apply_entry(self.storage.log.shared(*members, packs=packs))
        return self.flush()

    def upload(self, path, content):
        """An LFS file, compressed like a blob, so that `holds` and `restored` know it."""
        oid = self.storage.upload(id_of(path), zlib.compress(content))
        self._contents[lfs_name(oid)] = (content,)
        return self.flush()

    def merge(self, path):
        parts = [one.digest for _, one in live_additions(self.storage.connection, id_of(path))]
        command = replacement([], [], repository_id=id_of(path))
        command.removed.extend(parts)
        command.added.append(self.pack(*sorted({c for p in parts for c in self._contents[p]})))
        return self._accept(command)

    def fork(self, source, path):
        self._reserve(path)
        ids = {"repository_id": id_of(path), "source_id": id_of(source)}
        return self._accept(log_pb2.ForkRepository(**ids))

    def delete(self, path, retention_ms=0):
        names = {"path": path, "repository_id": id_of(path)}
        self.groups[0].apply(log_pb2.ReleasePath(**names))
        return self._accept(log_pb2.DeleteRepository(retention_ms=retention_ms, **names))

    def _reserve(self, path):
        self.groups[0].apply(log_pb2.ReservePath(path=path, repository_id=id_of(path), group=1))

    def _accept(self, command):
        assert not self.storage.rejection(command)
        return self.flush()

    def flush(self):
        """Archives the new entries, and returns this moment."""
        for group in self.groups:
            group.write_segment()
        self.storage.write_receipt()
        return Moment(self.storage.log.entries[-1].time_ms)

    def base(self, parts_max=1000):
        self.flush()
        for group in self.groups:
            group.write_base(parts_max)

    def pass_days(self, days):
        """Also dates the new objects by this cluster's clock."""
        then_s = self.storage.log.now_ms / 1000
        for path in self.files():
            if path.stat().st_mtime > then_s:
                os.utime(path, (then_s, then_s))
        for group in self.groups:
            group.log.now_ms += days * DAY_MS

    def next_timeline(self):
        """The timeline has no base yet."""
        for number, old in enumerate(self.groups):
            new = ArchivedGroup(self.archive, self.folder, number, old.archived.timeline + 1)
            with old:
                old.connection.backup(new.connection)
            new.log, self.groups[number] = old.log, new
            new.apply(log_pb2.BeginTimeline(number=new.archived.timeline))
            new.chain.skip_to(len(new.log.entries))

    def files(self, pattern="*"):
        return sorted(path for path in self.root.rglob(pattern) if path.is_file())

    def holds(self, content):
        """Whether any opened object has the blob."""
        names = (str(path.relative_to(self.root)) for path in self.files() if path.stat().st_size)
        return any(zlib.compress(content) in self.archive.read(name) for name in names)

    def restored(self, path, moment=LATEST):
        """The repository's blobs. Fails if anything is missing."""
        with (
            self.storage.rebuilt(moment) as rebuilt,
            tempfile.TemporaryDirectory(dir=self.folder) as folder,
        ):
            fetched = list(fetch_packs(rebuilt.log, plan_packs(rebuilt, id_of(path)), Path(folder)))
        assert not rebuilt.missing
        assert not [one.fault for one in fetched if one.fault]
        return {c for one in fetched for c in self._contents[one.source.pack.digest]}

    def verify(self, scope=ALL, *, record=False):
        with tempfile.TemporaryDirectory(dir=self.folder) as scratch:
            report = verify(self.archive, scope, Path(scratch))
        if record:
            record_report(self.archive, report)
        return report

    def work(self):
        """Three bases, on the days 0, 40 and 80. Returns a moment of day 60."""
        self.push("gone", b"old and large", inline=False)
        self.push("app", b"small")
        self.push("gone", b"old and small")
        self.upload("gone", b"old LFS file")
        self.base()
        self.delete("gone")
        self.pass_days(40)
        self.push("app", b"large", inline=False)
        self.merge("app")
        self.upload("app", b"large")
        self.base()
        self.pass_days(20)
        moment = self.push("brief", b"brief", inline=False)
        self.pass_days(20)
        self.delete("brief")
        self.base()
        self.push("app", b"last")
        self.pass_days(0)
        return moment
