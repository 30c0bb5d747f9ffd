"""An expiry frees what is old, and every moment that the archive offers stays whole."""

import itertools
import os

import pytest
from support.backup.archived_cluster import id_of
from support.backup.archives import flip_byte
from support.backup.expiries import plan, run, run_twice

from quorepo.cluster.backup.archive.bucket import Bucket
from quorepo.cluster.backup.archive.faults import ArchiveDamaged, ArchiveUnavailable
from quorepo.cluster.backup.archive.maintenance.archive_expiry import expire
from quorepo.cluster.backup.archive.maintenance.archive_purge import known_repositories, purge
from quorepo.cluster.backup.archive.maintenance.marked_objects import COPY
from quorepo.cluster.backup.archive.replay import EMPTY, starts
from quorepo.storage.errors import NotFound


def test_expiry_marks_old_objects_and_deletes_them_a_day_later(site, root):
    first = site.push("app", b"in the first segment")
    kept = site.work()
    (foreign := root / "packs" / "notes.txt").touch()
    run(site)
    run(site)
    assert site.restored("app", first)
    assert site.holds(b"old and large")
    assert site.holds(b"old LFS file")
    run(site, in_days=2)
    assert not site.holds(b"old LFS file")
    assert not site.holds(b"old and large")
    assert not site.holds(b"old and small")
    assert site.restored("brief", kept) == {b"brief"}
    assert site.restored("app", kept) == {b"in the first segment", b"small", b"large"}
    with pytest.raises(NotFound, match="begins at"):
        site.restored("app", first)
    assert not site.verify().findings
    assert all(map(COPY.fullmatch, site.archive.marks()))
    run(site, in_days=2)
    assert not site.archive.marks()
    assert foreign.exists()


def test_latest_state_and_newest_records_never_expire(site, root):
    site.work()
    site.base(parts_max=1)
    for name in ("1-passed", "2-passed", "3-failed", "4-failed"):
        site.archive.create(f"verifications/{name}")
    (root / "incoming" / "left").touch()
    site.pass_days(0)
    run_twice(site, keep_days=1)
    assert len(site.files("bases/*")) == 2
    assert len(site.files("receipts/*")) == len(site.files("0/segments/*/*")) == 1
    assert [path.name for path in site.files("verifications/*")] == ["2-passed", "4-failed"]
    assert not site.files("incoming/*")
    site.push("app", b"later")
    assert site.restored("app") == {b"small", b"large", b"last", b"later"}
    assert not site.verify().findings


def test_lost_oldest_base_backup_is_reported_until_its_restore_points_expire(site):
    site.work()
    run_twice(site)
    (base := site.files("1/bases/*")[0]).unlink()
    run_twice(site)
    (finding,) = site.verify().findings
    assert finding.fails
    assert base.name in finding.text
    run(site, keep_days=1)
    assert not site.verify().findings


def test_marked_object_that_is_needed_again_is_not_deleted(site):
    kept = site.work()
    run(site, keep_days=1)
    site.push("new", b"old and large", inline=False)
    run(site, in_days=2)
    assert site.restored("brief", kept) == {b"brief"}
    run(site, keep_days=1, in_days=2)  # the pack's mark is old, but its base gets a new mark
    assert site.restored("brief", kept) == {b"brief"}
    assert site.restored("new") == {b"old and large"}


def test_recent_object_is_not_marked_even_if_no_record_references_it_yet(site):
    site.push("app", b"first")
    site.base()
    site.pass_days(0)
    before = set(site.files("segments/*/*") + site.files("receipts/*"))
    site.push("app", b"young", inline=False)
    for record in set(site.files("segments/*/*") + site.files("receipts/*")) - before:
        record.unlink()  # the archiver has come only as far as the pack

    assert not [name for name in plan(site).to_mark if name.startswith("packs/")]
    assert [name for name in plan(site, in_days=51).to_mark if name.startswith("packs/")]


def test_outdated_expiry_plan_keeps_objects_that_were_uploaded_again(site):
    site.work()
    run(site)
    outdated = plan(site, in_days=2)
    run(site, in_days=2)
    site.push("new", b"old and large", inline=False)
    expire(site.archive, outdated)
    assert site.restored("new") == {b"old and large"}


@pytest.mark.parametrize("command", ["expire", "purge"])
def test_late_duplicate_delete_request_does_not_remove_a_new_upload(site, monkeypatch, command):
    site.work()
    run(site)
    site.pass_days(0)  # the marks are now old
    bucket, repeated = site.archive.bucket, []

    def delete(name):
        Bucket.delete(bucket, name)
        if name.startswith("packs/"):
            repeated.append(name)

    with monkeypatch.context() as patch:
        patch.setattr(bucket, "delete", delete)
        if command == "purge":
            purge(site.archive, id_of("gone"), site.folder)
        else:
            run(site)
    assert not site.holds(b"old and large")

    run(site)
    site.push("new", b"old and large", inline=False)
    for name in repeated:
        bucket.delete(name)
    assert site.restored("new") == {b"old and large"}


def test_timeline_is_kept_until_the_next_one_has_a_base_backup(site):
    site.work()
    first = site.storage.archived
    site.next_timeline()
    run_twice(site, keep_days=1)
    assert starts(first)
    site.base()
    site.push("new", b"behind the first segment, which is a gap")
    site.pass_days(0)
    run_twice(site, keep_days=1)
    assert not starts(first)
    run_twice(site, keep_days=1000)
    assert site.restored("app") == {b"small", b"large", b"last"}
    assert not site.verify().findings


def test_previous_base_backup_is_kept_if_the_newest_is_damaged(site):
    site.work()
    flip_byte(site.files("1/bases/*")[-1])
    run_twice(site, keep_days=1)
    assert site.restored("app") == {b"small", b"large", b"last"}
    assert not site.holds(b"old and large")


@pytest.mark.parametrize(
    ("pattern", "position", "harm"),
    [
        ("1/bases/*", -1, flip_byte),
        ("1/segments/*/*", -3, flip_byte),
        ("1/segments/*/*", -1, os.unlink),
        ("1/segments/*/*", 1, os.unlink),  # has a small pack of the newest base
    ],
)
def test_nothing_expires_if_a_retained_restore_point_cannot_be_read(site, pattern, position, harm):
    site.work()
    harm(site.files(pattern)[position])
    with pytest.raises(ArchiveDamaged, match="nothing expires"):
        plan(site)


def test_interrupted_expiry_leaves_every_listed_restore_point_intact(site, monkeypatch):
    site.work()
    run(site)
    delete = site.archive.bucket.delete

    def three_times(name):
        if next(calls) >= 3:
            raise ArchiveUnavailable("interrupted")
        delete(name)

    monkeypatch.setattr(site.archive.bucket, "delete", three_times)
    for _ in range(3):
        calls = itertools.count()
        with pytest.raises(ArchiveUnavailable):
            run(site, in_days=2)
        assert not site.verify().findings
    monkeypatch.undo()
    for _ in range(2):
        run(site, in_days=2)
    assert EMPTY not in starts(site.storage.archived)
    assert not site.archive.marks()
    assert not site.holds(b"old and large")


def test_nothing_expires_while_a_needed_pack_is_marked_as_damaged(site, root):
    site.work()
    for piece in root.glob("packs/*/*"):
        site.archive.mark(str(piece.relative_to(root).with_suffix("")), "damaged")
    with pytest.raises(ArchiveDamaged, match="lacks the"):
        plan(site)


def test_nothing_expires_if_no_timeline_has_a_base_backup(site):
    site.work()
    run_twice(site)
    for base in site.files("1/bases/*"):
        base.unlink()
    with pytest.raises(ArchiveDamaged, match="no timeline has a base"):
        plan(site)


def test_purge_fails_if_the_newest_timeline_is_damaged(site):
    site.work()
    run_twice(site)
    for base in site.files("1/bases/*"):
        flip_byte(base)
    with pytest.raises(ArchiveDamaged):
        known_repositories(site.archive, site.folder)
