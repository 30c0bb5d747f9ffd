"""Archives for tests without a cluster: a real state machine and the real writers."""

import contextlib
import hashlib
import tempfile
from pathlib import Path
from unittest import mock

from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Stamp
from quorepo.cluster.backup.archive.bases import write_base
from quorepo.cluster.backup.archive.bucket import Bucket
from quorepo.cluster.backup.archive.chain import Chain
from quorepo.cluster.backup.archive.faults import ArchiveUnavailable
from quorepo.cluster.backup.archive.replay import LATEST, rebuild
from quorepo.cluster.backup.archive.timelines import claim, timeline_name
from quorepo.cluster.backup.archive.unpacking import fetched_paths
from quorepo.internal.v1 import archive_pb2, log_pb2
from quorepo.storage.disk.lfs_files import lfs_name
from support.state.state_log import START_MS, Machine


class ArchivedGroup(Machine):
    """A group whose log goes into `archive` when the test says so. `folder` is its disk."""

    def __init__(self, archive, folder, group=1, timeline=1):
        super().__init__(group)
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        record = archive_pb2.Timeline(number=timeline, cluster_id="tested", begun_ms=START_MS)
        claim(archive, record)
        self.archived = ArchivedLog(archive, timeline, group)
        self.chain = Chain(self.archived, self.places)

    def places(self, _repository_id, digest):
        return [fetched_paths(self.folder, digest)]

    def pack(self, data, index=b"index", *, inline=False, objects=1):
        """Puts a pack on the disk, and returns it as a command names it."""
        pack = log_pb2.PackAddition(
            digest=hashlib.sha256(data).digest(),
            index_digest=hashlib.sha256(index).digest(),
            pack_bytes=len(data),
            index_bytes=len(index),
            object_count=objects,
            encoding=log_pb2.PACK_ENCODING_FILE,
        )
        if inline:
            pack.encoding, pack.pack, pack.index = log_pb2.PACK_ENCODING_INLINE, data, index
        pack_path, index_path = fetched_paths(self.folder, pack.digest)
        pack_path.write_bytes(data)
        index_path.write_bytes(index)
        return pack

    def upload(self, repository_id, data):
        """Gives the repository an LFS file; returns its oid."""
        oid = hashlib.sha256(data).digest()
        fetched_paths(self.folder, lfs_name(oid))[0].write_bytes(data)
        files = [{"oid": oid, "size": len(data)}]
        assert not self.rejection(log_pb2.AddLfsFiles(repository_id=repository_id, files=files))
        return oid

    def write_segment(self):
        """Archives the new entries; returns the name of the last segment."""
        while new := self.log.entries[self.chain.last_index :]:
            self.chain.append(new)
        return self.archived.segment_name(self.chain.last_segment)

    def write_receipt(self):
        last = self.log.entries[-1]
        stamp = Stamp(last.index, last.time_ms, self.log.now_ms)
        self.archived.archive.create(self.archived.receipt_name(stamp))

    def write_base(self, parts_max=1000, safeguards=None):
        with tempfile.TemporaryDirectory(dir=self.folder) as scratch:
            state = Path(scratch) / "state.sqlite3"
            self.connection.execute("VACUUM INTO ?", (str(state),))
            return write_base(self.archived, state, self.places, parts_max, None, safeguards)

    def rebuilt(self, moment=LATEST):
        return contextlib.closing(rebuild(self.archived, self.folder / "rebuilt", moment))


def flip_byte(path, at=None):
    data = bytearray(path.read_bytes())
    data[len(data) // 2 if at is None else at] ^= 0x10
    path.write_bytes(data)


def failing_after_claim(request_name):
    """Once timeline 2 exists, the store loses its answers to this method of Bucket."""
    request = getattr(Bucket, request_name)

    def failing(bucket, *arguments):
        answer = request(bucket, *arguments)
        if bucket.exists(timeline_name(2)):
            raise ArchiveUnavailable("the store does not answer")
        return answer

    return mock.patch.object(Bucket, request_name, failing)


def unlisted(bucket, folder):
    """The listings of the bucket are out of date, and lack all objects in this folder."""
    listing = bucket.listing

    def outdated(*arguments, **options):
        return (one for one in listing(*arguments, **options) if not one.name.startswith(folder))

    return mock.patch.object(bucket, "listing", outdated)
