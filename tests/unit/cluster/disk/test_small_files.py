"""No flipped bit in a small file is believed, and the files of older releases still open."""

import contextlib
import hashlib
import json

import pytest

from quorepo.cluster.backup.fence_record import FenceRecord
from quorepo.cluster.disk import boots
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.rpc.edge.reads import saved_totals
from quorepo.rpc.edge.reads.timestamp_file import TimestampFile
from quorepo.storage.disk.schedules import Schedule, ScheduleState
from quorepo.storage.errors import FatalError
from quorepo.storage.git.protocol import peeled_file


def each_flip(file):
    sound = file.read_bytes()
    with file.open("r+b", buffering=0) as opened:
        for bit in range(8 * len(sound)):
            opened.seek(0)
            opened.write((int.from_bytes(sound) ^ 1 << bit).to_bytes(len(sound)))
            yield


@pytest.mark.parametrize("name", ["node.json", "boots.json", "standing.json"])
def test_bit_flip_in_an_identity_boot_or_fence_file_is_fatal_or_leaves_the_values_intact(
    tmp_path, name
):
    replica_id = NodeIdentity.open(tmp_path, "n1").replica_id
    FenceRecord("cluster", "file:///archive", 1).save(tmp_path)
    read = {
        "node.json": lambda: NodeIdentity.open(tmp_path, "n1", start=False),
        "boots.json": lambda: boots.last_boot(tmp_path, replica_id),
        "standing.json": lambda: FenceRecord.read(tmp_path, "cluster"),
    }[name]
    right = read()
    for _ in each_flip(tmp_path / name):
        with contextlib.suppress(FatalError):
            assert read() == right


def test_a_start_adds_the_checksums_that_an_older_release_has_dropped(tmp_path):
    first = NodeIdentity.open(tmp_path, "n1")
    files = tmp_path / "node.json", tmp_path / "boots.json"
    for file in files:
        document = json.loads(file.read_bytes())
        del document["crc32"]
        file.write_text(json.dumps(document))

    second = NodeIdentity.open(tmp_path, "n1")
    assert (second.replica_id, second.boot.former) == (first.replica_id, (first.boot.nonce,))
    assert all("crc32" in file.read_text() for file in files)


def test_bit_flip_in_a_schedule_file_is_harmless_or_resets_the_schedule(tmp_path):
    right = Schedule(tmp_path, "job", 3600).start()
    for _ in each_flip(tmp_path / "schedules/job.json"):
        assert Schedule(tmp_path, "job", 3600).record in (right, ScheduleState())


async def test_bit_flip_in_a_timestamp_file_never_gives_a_later_time(tmp_path):
    path, time_ms = tmp_path / "seen", 1_800_000_000_123
    file = TimestampFile(path)
    path.write_bytes(b"%016d\n" % time_ms)  # as older releases write it
    assert file.read() == time_ms

    await file.write(time_ms)
    assert time_ms - 20 < file.read() == int(path.read_bytes())  # as they read it
    for _ in each_flip(path):
        assert file.read() <= time_ms


def test_damaged_quota_totals_are_not_loaded(tmp_path, monkeypatch):
    monkeypatch.setattr(saved_totals, "Totals", dict)
    file = tmp_path / "quota-totals"
    saved_totals.save_totals(file, {"team/": 5})
    assert saved_totals.load_totals(file) == {"team/": 5}
    assert not any(saved_totals.load_totals(file) for _ in each_flip(file))


def test_damaged_peeled_tags_are_not_loaded(tmp_path):
    file, tag, commit = tmp_path / "peeled", b"t" * 20, b"c" * 20
    file.write_bytes(hashlib.sha256(tag + commit).digest() + tag + commit)
    assert peeled_file._read(file, 20) == {tag: commit}
    assert not any(peeled_file._read(file, 20) for _ in each_flip(file))
