"""One replica with a tier and a backup in folders, and the product's apply, evictor and loader."""

import asyncio
import contextlib
import hashlib
import queue
import shutil
from types import SimpleNamespace

from prometheus_client import CollectorRegistry

from quorepo.cluster.apply import ApplyThread
from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.tier_store import TierStore
from quorepo.cluster.backup.archive.timelines import claim
from quorepo.cluster.backup.backup_config import StoreSection
from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.durable_packs import DurablePacks, PackLost
from quorepo.cluster.packs.sweep import Retention, Sweeper
from quorepo.cluster.tier.cached_disk import CachedDisk
from quorepo.cluster.tier.eviction import Evictor
from quorepo.cluster.tier.loading import Loader
from quorepo.cluster.tier.stores import TierAndArchive
from quorepo.cluster.tier.storing import Storer
from quorepo.internal.v1 import archive_pb2, core_pb2, log_pb2
from quorepo.storage.disk.lfs_files import install_lfs_files
from support.state.state_log import transaction, update
from support.state.swept_replica import GROUP, SweptReplica, stage_pack
from support.waiting import PATIENCE_S

FILE_BYTES = 1000  # of each LFS file, and of each pack with its index


class CachedReplica(SweptReplica):
    """Also stands in for the peers, and for the disk's measure: it counts packs and LFS files."""

    reserve_bytes = 0

    def __init__(self, folder, key_file=None):
        super().__init__(folder / "node")
        self.tier, self.backup = folder / "tier", folder / "backup"
        self.disk_bytes = 1000 * FILE_BYTES
        self.contents, self.sent, self.peers_have = {}, frozenset(), False
        self.key_file = key_file
        tier_id = TierStore.open(self.tier.as_uri(), key_file, create=True).claim("own")
        archive = Archive.open(self.backup.as_uri(), create=True)
        claim(archive, archive_pb2.Timeline(number=1, cluster_id="own"))
        self.wire()
        self.apply(log_pb2.EnableTier(tier_id=tier_id))

    def wire(self):
        """As the core does."""
        layouts, stores, lock = {GROUP: self.layout}, {GROUP: self.store}, asyncio.Lock()
        self.held, self._results = DurablePacks.scan(layouts), queue.Queue()
        self.metrics = metrics = ClusterMetrics(CollectorRegistry())
        observer = SimpleNamespace(applied=lambda *_: None)
        self._apply = ApplyThread(
            stores,
            layouts,
            self._results.put,
            observer,
            self.held,
            on_change=lambda: None,
            on_difference=lambda *_: None,
        )
        self._apply.start(lambda group, index, results: self._results.put(results[index]))
        self.stores = TierAndArchive(
            StoreSection(url=self.tier.as_uri(), key_file=self.key_file),
            StoreSection(url=self.backup.as_uri()),
        )
        self.disk = CachedDisk(
            group=GROUP,
            disk=SimpleNamespace(layouts=layouts, held=self.held, space=self, stores=stores),
            apply=self._apply,
            stores=self.stores,
            free_bytes_min=0,
            metrics=metrics,
            on_fatal=lambda error: None,  # the error is raised too
        )
        sweeper = Sweeper(
            host=self,
            layouts=layouts,
            stores=stores,
            locks={GROUP: lock},
            held=self.held,
            wanted=lambda group: self.wanted,
            sent=lambda group: self.sent,
            retention=Retention(sweep=True, retired_s=1e6, quarantine_s=1e6),
            metrics=metrics,
            cut_log=self._cut_log,
            pause_left_s=lambda: 0,
            writes_base=lambda group: False,
        )
        self.evictor = Evictor(self.disk, sweeper, lock, "own")
        self.loader = Loader(self.disk, self.evictor, self, lambda group, leader: ())

    async def stop(self):
        await self.loader.close()
        await self.disk.store_threads.close()
        await self.disk.check_threads.close()
        await self.disk.disk_threads.close()
        self._apply.stop()
        self.disk.close()
        self.close()

    async def restart(self):
        await self.stop()
        self.start()
        self.wire()

    # ---- the log

    def apply(self, body):
        entry = self.log.command(body)
        if entry.index == 2:
            self._apply.submit(GROUP, self.log.entries[:1])
            self._results.get(timeout=PATIENCE_S)
        self.write(0, entry)
        self._apply.submit(GROUP, [entry])
        result = self._results.get(timeout=PATIENCE_S)
        assert not result.HasField("rejection"), result
        return result

    def pack(self, text):
        """Stages a pack unless the node holds it."""
        data, index = text.encode().ljust(FILE_BYTES - 100), text.encode().ljust(100)
        digest, index_digest = (hashlib.sha256(one).digest() for one in (data, index))
        self.contents[digest] = data, index
        if not self.held.has(GROUP, digest):
            self._stage(digest)
        return log_pb2.PackAddition(
            digest=digest,
            index_digest=index_digest,
            pack_bytes=len(data),
            index_bytes=len(index),
            object_count=1,
            encoding=log_pb2.PACK_ENCODING_FILE,
        )

    def push(self, key, text):
        pack, change = (
            self.pack(text),
            update("refs/heads/main", len(self.log.entries), any_old=True),
        )
        self.apply(transaction(change, repository_id=key, packs=[pack]))
        return pack.digest

    def add_lfs_file(self, key, text):
        data = text.encode().ljust(FILE_BYTES)
        oid, upload = hashlib.sha256(data).digest(), self.layout.new_upload()
        upload.write_bytes(data)
        install_lfs_files(self.layout, {oid: upload})
        self.apply(log_pb2.AddLfsFiles(repository_id=key, files=[{"oid": oid, "size": len(data)}]))
        return oid

    def delete(self, key):
        self.apply(log_pb2.DeleteRepository(repository_id=key, path=key, retention_ms=10**9))

    def undelete(self, key):
        buried = self.apply(log_pb2.BuryRepository(repository_id=key)).repository.revision.counter
        self.apply(log_pb2.UndeleteRepository(repository_id=key, tombstone=buried))

    # ---- the tier

    async def store_all(self, key):
        self.apply(await Storer(self.disk, "own").store(key))

    async def stored(self, key, text=""):
        digest = self.push(key, text or key)
        await self.store_all(key)
        return digest

    async def cold(self, key, text=""):
        digest = await self.stored(key, text)
        assert not (await self.evictor.evict_now(key)).kept_bytes
        return digest

    async def load(self, key, **more):
        """Asks again until the load has ended, as the edge does."""
        while True:
            answer = await self.loader.answer(core_pb2.LoadRequest(repository_id=key, **more))
            if answer.lease_ms or answer.problem:
                return answer

    def has(self, key, digest):
        paths = self.layout.pack_paths(key, digest)
        try:
            return tuple(path.read_bytes() for path in paths) == self.contents[digest]
        except FileNotFoundError:
            return False

    def loaded_from(self, source):
        """How many files."""
        return self.metrics.tier_loaded_bytes.labels(source)._value.get() / FILE_BYTES

    def copies(self):
        return sorted(self.tier.glob("packs/*/*"))

    @contextlib.contextmanager
    def unmounted(self, store):
        store.rename(aside := store.with_suffix(".aside"))
        store.mkdir()
        yield
        shutil.rmtree(store)
        aside.rename(store)

    @contextlib.asynccontextmanager
    async def evicting(self):
        task = asyncio.create_task(self.evictor.run())
        try:
            yield
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task

    # ---- the disk's measure, and the peers

    def total_bytes(self):
        return self.disk_bytes

    def drop_measurement(self):
        """Does nothing, because each call measures anew."""

    def free_bytes(self):
        files = set()
        with contextlib.suppress(FileNotFoundError):  # an eviction goes on
            for pattern in ("re*/*.git/objects/pack/*.pack", "lfs/*/*"):
                files.update(path.name for path in self.layout.state_dir.glob(pattern))
        return self.disk_bytes - FILE_BYTES * len(files)

    def low(self):
        return self.free_bytes() < 0

    async def fetch(self, peers, header):
        if not self.peers_have:
            raise PackLost("no peer has it")
        self._stage(header.digest)

    def _stage(self, digest):
        stage_pack(self.layout, digest, *self.contents[digest])
        self.held.add(GROUP, digest)
