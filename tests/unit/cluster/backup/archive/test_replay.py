"""An archive gives any moment back, or says what it lacks."""

import os
import random
import shutil

import pytest
from support.backup.archives import ArchivedGroup, flip_byte
from support.state.state_log import REPOSITORY, replacement, transaction, update

from quorepo.cluster.backup.archive import blob_copies
from quorepo.cluster.backup.archive.blob_copies import Blob
from quorepo.cluster.backup.archive.chain import Chain
from quorepo.cluster.backup.archive.faults import ArchiveDamaged, ArchiveUnusable
from quorepo.cluster.backup.archive.replay import LATEST, Moment
from quorepo.cluster.backup.archive.unpacking import fetch_packs, fetched_paths, plan_packs
from quorepo.cluster.state.machine.export import export_lines
from quorepo.cluster.state.machine.lookups.pack_table import live_packs
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import NotFound


def push(group, data, *, inline=True):
    pack = group.pack(data, inline=inline)
    group.push(update("refs/heads/main", len(group.log.entries) + 1, any_old=True), packs=[pack])
    return pack


def merge(group):
    """Merges all packs. A pack's bytes stand for its objects: one word each."""
    parts = [one.digest for one in live_packs(group.connection)]
    command = replacement([], [])
    command.removed.extend(parts)
    command.added.append(group.pack(b" ".join(sorted(words(group.connection, group.folder)))))
    group.apply(command)


def words(state, folder):
    packs = (fetched_paths(folder, one.digest)[0] for one in live_packs(state))
    return {word for pack in packs for word in pack.read_bytes().split()}


def restored(group, moment=LATEST):
    """The state's dump and the objects; None if the restore says that something is missing."""
    folder = group.folder / "fetched"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    with group.rebuilt(moment) as rebuilt:
        dump = b"".join(export_lines(rebuilt.state))
        faults = [one.fault for one in fetch_packs(rebuilt.log, plan_packs(rebuilt), folder)]
        return None if rebuilt.missing or any(faults) else (dump, words(rebuilt.state, folder))


def now(group):
    return group.export(), words(group.connection, group.folder)


def files(folder):
    return sorted(path for path in folder.rglob("*") if path.is_file())


def work(group, rng, steps):
    """Mixed work with two writers; returns what the group had at each moment."""
    had, rival = {}, Chain(group.archived, group.places)
    for step in range(steps):
        if step and rng.random() < 0.25:
            merge(group)
        else:
            push(group, b"object%d" % rng.randrange(steps), inline=rng.random() < 0.7)
        had[Moment(group.log.entries[-1].time_ms)] = now(group)
        if rng.random() < 0.3:
            rival.append(group.log.entries[rival.last_index :][: rng.randint(1, 4)])
        if rng.random() < 0.3:
            group.write_segment()
            if rng.random() < 0.4:
                group.write_base(parts_max=rng.choice([3, 1000]))
    group.write_segment()
    group.write_receipt()
    return had


@pytest.mark.parametrize("seed", range(3))
def test_every_point_in_time_is_restored_exactly(group, seed):
    for moment, had in work(group, random.Random(seed), 25).items():
        assert restored(group, moment) == had


@pytest.mark.parametrize("harm", [flip_byte, os.unlink])
def test_damage_to_any_object_is_tolerated_or_reported(group, root, harm):
    work(group, random.Random(1), 16)
    outcomes = []
    for path in files(root):
        sound = path.read_bytes()
        if sound:
            harm(path)
            outcomes.append(restored(group))
            path.write_bytes(sound)
    assert None in outcomes
    assert now(group) in outcomes
    assert all(outcome in (None, now(group)) for outcome in outcomes)


@pytest.mark.parametrize("seed", range(3))
def test_new_base_backup_repairs_a_half_deleted_archive(group, root, seed):
    rng = random.Random(seed)
    work(group, rng, 20)
    for path in rng.sample(found := files(root), len(found) // 2):
        path.unlink()
    assert not group.write_base().lost
    assert restored(group) == now(group)


def test_restore_and_archiving_work_when_the_store_returns_empty_listings(group, monkeypatch):
    work(group, random.Random(0), 12)
    monkeypatch.setattr(group.archived.archive.bucket, "listing", lambda *_: iter(()))
    assert restored(group) == now(group)
    newcomer = Chain(group.archived, group.places)
    newcomer.find_end()
    assert newcomer.last_index == len(group.log.entries)


def test_base_backup_uploads_a_merged_pack_only_if_it_replaces_more_than_parts_max_packs(
    group, root
):
    for number in range(4):
        push(group, b"object%d" % number)
        merge(group)
        group.write_segment()
        group.write_base(parts_max=4)
    assert not files(root / "packs")
    group.write_base(parts_max=3)
    assert len(files(root / "packs")) == 1


def test_gap_is_reported_until_a_base_backup_closes_it(group):
    push(group, b"a")
    group.write_segment()
    push(group, b"b")
    in_gap = Moment(group.log.entries[-1].time_ms)
    merge(group)
    group.chain.skip_to(3)
    push(group, b"c")
    group.write_segment()
    assert restored(group) is None
    group.write_base()
    assert restored(group) == now(group)
    with group.rebuilt(in_gap) as rebuilt:
        assert rebuilt.missing == "the entries 2 to 3 of log/1/1 were never archived"


def test_restore_to_a_time_before_the_first_base_backup_is_refused(group, root):
    push(group, b"a")
    group.chain.skip_to(1)
    stamp = group.write_base().stamp
    with pytest.raises(NotFound, match="begins at 20"):
        group.rebuilt(Moment(stamp.time_ms - 1))
    flip_byte(root / group.archived.base_name(stamp))
    with pytest.raises(ArchiveDamaged, match="no intact base"):
        group.rebuilt()


def test_pack_marked_as_expired_is_uploaded_again_in_pieces(group, archive, root, monkeypatch):
    monkeypatch.setattr(blob_copies, "PIECE_BYTES", 4)
    blob = Blob.of_pack(push(group, b"many pieces", inline=False))
    group.write_segment()
    archive.mark(f"{blob.name}.0", "expired")
    push(group, b"many pieces", inline=False)
    group.write_segment()
    for name in blob.pieces(f"{blob.name}.0"):
        (root / name).unlink()
    assert restored(group) == now(group)


def test_a_pack_that_the_disk_damaged_is_not_archived(group, root):
    digest = push(group, b"object", inline=False).digest
    flip_byte(fetched_paths(group.folder, digest)[0])
    assert group.chain.append(group.log.entries) == [digest]
    assert group.write_base().lost == [(REPOSITORY, digest)]
    assert not files(root / "packs")


def test_refused_push_is_not_applied_when_the_archived_log_is_replayed(group):
    pack = group.pack(b"object", inline=True)
    pack.pack = b"others"
    assert group.rejection(transaction(update("refs/heads/main", 1), packs=[pack]))
    group.write_segment()
    assert restored(group) == now(group)


def test_a_new_timeline_uploads_no_pack_again(group, archive, root):
    work(group, random.Random(2), 12)
    before = files(root / "packs")
    with ArchivedGroup(archive, group.folder, timeline=2) as successor:
        successor.log = group.log
        group.connection.backup(successor.connection)
        successor.apply(log_pb2.BeginTimeline(number=2))
        successor.chain.skip_to(len(group.log.entries))
        successor.write_base()
        assert restored(successor) == now(successor)
    assert files(root / "packs") == before


def test_replay_reports_a_log_segment_that_does_not_continue_the_previous_one(group):
    push(group, b"a")
    name = group.write_segment()
    push(group, b"b")
    group.write_segment()
    other, archive = group.archived.segment(1), group.archived.archive
    other.entries[0].time_ms -= 1
    archive.bucket.delete(name)
    archive.create(name, other.SerializeToString())
    with group.rebuilt() as rebuilt:
        assert "continues another log" in rebuilt.missing


def test_replaying_a_log_with_a_newer_feature_level_is_refused(archive, tmp_path):
    with ArchivedGroup(archive, tmp_path / "disk", group=0) as directory:
        directory.apply(log_pb2.RaiseLevel(level=99))
        directory.write_segment()
        with pytest.raises(ArchiveUnusable, match=r"level 99.*a newer one"):
            directory.rebuilt()
