"""A node's audit files stay bounded and readable through floods, crashes and a full disk."""

import errno
import io
from pathlib import Path

import pytest

from quorepo.rpc.edge.audit import trail_files
from quorepo.rpc.edge.audit.audit_entries import Entry, Key, Query
from quorepo.rpc.edge.audit.trail import AuditTrail
from quorepo.rpc.edge.audit.trail_files import FileSet
from quorepo.storage.disk.disk_space import DiskReserve


def kept(file_set, since_ms=0):
    scan = file_set.scan("n1", Query(Key(since_ms), 10_000)).page
    return [entry for _key, entry in scan.found]


def at(*times):
    return [Entry(time_ms=time_ms, action="fetch", user="é\n") for time_ms in times]


def trail_in(folder, bytes_max=200_000, reserve_bytes=0):
    return AuditTrail(folder / "audit", bytes_max, DiskReserve(folder, reserve_bytes), lambda: 1)


def test_torn_write_loses_only_the_torn_line(tmp_path):
    FileSet(tmp_path, "a", 10_000).append(at(1, 2))
    (file,) = tmp_path.iterdir()
    whole = file.read_bytes()
    for size in range(whole.rindex(b"\n"), len(whole)):
        file.write_bytes(whole[:size])
        restarted = FileSet(tmp_path, "a", 10_000)
        restarted.append(at(3))
        assert (kept(restarted), kept(restarted, 2)) == (at(1, 3), at(3))


def test_flipped_bit_never_changes_or_hides_a_record_silently(tmp_path):
    file_set = FileSet(tmp_path, "a", 10_000)
    file_set.append(at(1, 2, 3))
    (file,) = tmp_path.iterdir()
    sound = file.read_bytes()
    for place, byte in enumerate(sound):
        file.write_bytes(sound[:place] + bytes([byte ^ 1]) + sound[place + 1 :])
        found = set(kept(file_set))
        assert found <= set(at(1, 2, 3))
        assert file_set.scan("n1", Query(Key(0), 10)).unreadable == [file.name] * (len(found) < 3)


def test_missing_audit_file_is_reported_as_unreadable(tmp_path):
    file_set = FileSet(tmp_path, "a", 10_000)
    file_set.append(at(*range(500)))
    assert not file_set.scan("n1", Query(Key(0), 1000)).unreadable
    lost = sorted(tmp_path.iterdir())[2]
    lost.unlink()
    assert file_set.scan("n1", Query(Key(0), 1000)).unreadable == [lost.name]


def test_lines_of_an_older_release_need_no_checksum(tmp_path):
    (tmp_path / "a-00000001.jsonl").write_text('\n{"time_ms":1,"action":"fetch"}')
    file_set = FileSet(tmp_path, "a", 10_000)
    file_set.append(at(2))
    assert kept(file_set) == [Entry(time_ms=1, action="fetch"), *at(2)]


def test_entries_come_in_order_after_the_clock_went_back(tmp_path):
    FileSet(tmp_path, "a", 10_000).append(at(5, 9, 2, 7))
    restarted = FileSet(tmp_path, "a", 10_000)
    restarted.append(at(3, 8))
    assert kept(restarted, 3) == at(3, 5, 7, 8, 9)


def test_the_newest_entries_are_kept_and_found_without_reading_the_others(tmp_path, monkeypatch):
    file_set = FileSet(tmp_path, "a", 200_000)
    for start in range(0, 10_000, 1000):
        file_set.append(at(*range(start, start + 1000)))
    assert 170_000 < sum(file.stat().st_size for file in tmp_path.iterdir()) <= 200_000
    oldest_ms = file_set.scan("n1", Query(Key(0), 1)).oldest_ms
    assert kept(file_set) == at(*range(oldest_ms, 10_000))
    lines, decode = [], trail_files._decode
    monkeypatch.setattr(trail_files, "_decode", lambda line: lines.append(line) or decode(line))
    assert kept(file_set, 9998) == at(9998, 9999)
    assert len(lines) < 200


def test_a_clock_that_keeps_going_back_makes_a_bounded_number_of_files(tmp_path):
    file_set = FileSet(tmp_path, "a", 10**9)
    file_set.append(at(*range(100, 0, -1)))
    assert len(list(tmp_path.iterdir())) == 64
    assert kept(file_set) == at(*range(1, 65))


def test_only_the_first_append_reads_the_existing_audit_file(tmp_path, monkeypatch):
    file_set = FileSet(tmp_path, "a", 10_000)
    file_set.append(at(1))
    with monkeypatch.context() as patch:
        patch.setattr(trail_files, "_decode", lambda line: pytest.fail("a line was read"))
        file_set.append(at(2))
    assert kept(file_set) == at(1, 2)


def test_nothing_is_appended_to_a_file_that_ends_in_a_bad_block(tmp_path, monkeypatch):
    class Unreadable(io.FileIO):
        def readline(self):
            raise OSError(errno.EIO, "Input/output error")

    FileSet(tmp_path, "a", 10_000).append(at(1))
    (file,) = tmp_path.iterdir()
    before = file.read_bytes()

    restarted = FileSet(tmp_path, "a", 10_000)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", lambda path, mode: Unreadable(path))
        restarted.append(at(2))
    assert file.read_bytes() == before
    assert kept(restarted) == at(1, 2)


async def test_flood_of_refusals_does_not_evict_those_of_other_users(tmp_path):
    trail = trail_in(tmp_path)
    trail.refusals.count(Entry(user="ada", action="before"), "ada")
    for counter in trail.counters.values():
        for number in range(5000):
            counter.count(Entry(user=f"flood:{number}", action="fetch"), "flood")
        await trail.write()
    first, *flood = kept(trail.refusals.files)
    assert (first.user, flood[-1].action, sum(e.count for e in flood)) == ("ada", "left out", 5000)
    assert sum(file.stat().st_size for file in (tmp_path / "audit").iterdir()) <= 200_000


async def test_unwritten_entries_are_counted_and_the_error_is_logged_once(tmp_path, caplog):
    trail = trail_in(tmp_path)
    (tmp_path / "audit").touch()
    for _ in range(3):
        trail.reads.count(Entry(action="fetch"))
        await trail.write()
    assert trail.problem
    assert caplog.text.count("cannot write the audit trail") == 1
    (tmp_path / "audit").unlink()
    await trail.write()
    assert [(entry.action, entry.count) for entry in kept(trail.reads.files)] == [("left out", 3)]
    assert not trail.problem


@pytest.mark.parametrize("setting", [{"bytes_max": 0}, {"reserve_bytes": 2**60}])
async def test_nothing_is_written_when_auditing_is_off_or_the_disk_is_full(tmp_path, setting):
    trail = trail_in(tmp_path, **setting)
    trail.reads.count(Entry(action="fetch"))
    await trail.write()
    assert trail.problem
    assert list(tmp_path.iterdir()) == kept(trail.reads.files) == []
