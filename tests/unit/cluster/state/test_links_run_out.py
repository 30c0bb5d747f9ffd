"""A pack that has no free links is copied once, and later forks share the copy."""

import hashlib
import shutil
from types import SimpleNamespace

import pytest
from support.links import limit_links
from support.state.state_log import REPOSITORY, Log, transaction, update
from support.state.swept_replica import stage_pack

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.backup.archive.unpacking import fetched_paths
from quorepo.cluster.backup.restore.installing import install_packs
from quorepo.cluster.state.database import connect_reader
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import (
    ROOTS_KIND,
    GroupLayout,
    derived_path,
)
from quorepo.storage.disk.links import sweep_copies
from quorepo.storage.disk.placing import RepositoryPacks, place_packs
from quorepo.storage.objectformat import ObjectFormat

PACK, INDEX = b"a pack" * 1000, b"an index" + hashlib.sha1(b"an index").digest()
DIGEST = hashlib.sha256(PACK).digest()
LINKS = 5
FORKS = [f"fork{number}" for number in range(12)]


class Replica:
    def __init__(self, layout, store):
        self.layout, self.store, self.log, self.lost = layout, store, Log(), []
        stage_pack(layout, DIGEST, PACK, INDEX)
        layout.quarantine_derived(DIGEST, ROOTS_KIND).write_bytes(b"roots")
        added = log_pb2.PackAddition(
            digest=DIGEST, index_digest=bytes(32), encoding=log_pb2.PACK_ENCODING_FILE
        )
        self.apply(transaction(update("refs/heads/main", 1), packs=[added]))

    def apply(self, body):
        """With new actions each time, as after a restart."""
        files = DiskActions(self.layout, on_lost=lambda digest: not self.lost.append(digest))
        (result,) = self.store.apply_batch([self.log.command(body)], files)
        assert not result.rejection.reason

    def fork(self, *names, source=REPOSITORY):
        for name in names:
            self.apply(log_pb2.ForkRepository(repository_id=name, source_id=source))


@pytest.fixture
def replica(layout, store, monkeypatch):
    limit_links(monkeypatch, LINKS)
    return Replica(layout, store)


def files_of(layout, names):
    """How many different files hold the pack, its index and its derived file."""
    inodes = [set(), set(), set()]
    for name in names:
        pack, index = layout.pack_paths(name, DIGEST)
        paths = pack, index, derived_path(pack, DIGEST, ROOTS_KIND)
        assert [path.read_bytes() for path in paths] == [PACK, INDEX, b"roots"]
        for found, path in zip(inodes, paths, strict=True):
            found.add(path.stat().st_ino)
    return [len(found) for found in inodes]


def test_forks_share_each_pack_copy_up_to_the_hard_link_limit(replica):
    replica.fork(*FORKS)
    assert files_of(replica.layout, [REPOSITORY, *FORKS]) == [3, 3, 3]
    assert replica.lost == []
    assert not list(replica.layout.copies.glob("*.tmp"))


def test_new_forks_of_different_forks_share_one_pack_copy_at_the_hard_link_limit(replica):
    replica.fork(*FORKS[:4])
    for old in FORKS[:4]:
        replica.fork(f"of{old}", source=old)
    assert files_of(replica.layout, [f"of{old}" for old in FORKS[:4]]) == [1, 1, 1]


def test_snapshot_installs_more_forks_than_the_hard_link_limit(replica):
    place_packs(
        replica.layout, [RepositoryPacks(key, ObjectFormat.SHA1, {DIGEST}) for key in FORKS]
    )
    assert all(b"bare" in (replica.layout.repository(key) / "config").read_bytes() for key in FORKS)
    assert files_of(replica.layout, FORKS) == [3, 3, 3]


def test_restore_installs_more_forks_than_the_hard_link_limit(replica, tmp_path):
    replica.fork(*FORKS)
    fetched, layout = tmp_path / "fetched", GroupLayout(tmp_path / "restored", 1)
    fetched.mkdir()
    for path, content in zip(fetched_paths(fetched, DIGEST), (PACK, INDEX), strict=True):
        path.write_bytes(content)
    (fetched / f"{DIGEST.hex()}.{ROOTS_KIND}").write_bytes(b"roots")
    state = connect_reader(replica.store.path, 5)
    rebuilt = SimpleNamespace(state=state, position=replica.store.position)
    for _run in range(2):
        install_packs(layout.data_dir, rebuilt, fetched)
    state.close()
    assert files_of(layout, FORKS) == [3, 3, 3]


@pytest.mark.parametrize("part", [0, 1], ids=["pack", "index"])
def test_fork_at_the_hard_link_limit_reports_a_damaged_pack_as_lost_instead_of_copying_it(
    replica, part
):
    replica.fork(*FORKS[:4])
    with replica.layout.pack_paths(REPOSITORY, DIGEST)[part].open("r+b") as file:
        file.write(b"X")
    replica.fork("next")
    assert replica.lost == [DIGEST]
    damaged = replica.layout.pack_paths("next", DIGEST)[part]
    assert not damaged.exists()
    assert not [path for path in replica.layout.copies.iterdir() if path.suffix == damaged.suffix]


def test_pack_copy_without_disk_space_is_reported_as_lost(replica, monkeypatch):
    replica.fork(*FORKS[:4])
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=len(PACK)))
    replica.fork("next")
    assert replica.lost == [DIGEST]
    assert not list(replica.layout.copies.iterdir())


def test_pack_copy_made_at_the_hard_link_limit_is_swept_only_after_its_last_fork_is_removed(
    replica,
):
    replica.fork(*FORKS[:6])
    for name, removed in ((FORKS[4], 0), (FORKS[5], 5)):  # with HEAD and config
        shutil.rmtree(replica.layout.repository(name))
        assert sweep_copies(replica.layout.copies) == removed
