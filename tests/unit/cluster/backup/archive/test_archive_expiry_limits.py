"""What exactly an expiry keeps, marks and deletes, each case on the shortest history that shows it.

Every history begins 100 days ago, and an expiry keeps 50 days.
"""

import pytest
from support.backup.archived_cluster import DAY_MS, id_of, now_ms
from support.backup.archives import flip_byte, unlisted
from support.backup.expiries import plan, run, run_twice

from quorepo.cluster.backup.archive.archive import TIER_ID
from quorepo.cluster.backup.archive.faults import ArchiveUnusable
from quorepo.cluster.backup.archive.maintenance.archive_purge import purge
from quorepo.cluster.backup.archive.replay import EMPTY, starts
from quorepo.cluster.backup.archive.rivals import record_rival
from quorepo.cluster.backup.archive.timelines import claim
from quorepo.internal.v1 import archive_pb2


def push_and_delete(site):
    """Makes a pack that only the log names. Returns the moment at which it is needed."""
    moment = site.push("gone", b"old", inline=False)
    site.delete("gone")
    return moment


@pytest.fixture
def expiring(site):
    """A moment before the only base. The base needs the first segment and one large pack."""
    site.push("app", b"small")
    moment = push_and_delete(site)
    site.push("app", b"large", inline=False)
    site.base()
    site.pass_days(0)
    return moment


def copy_name(site, piece):
    return str(piece.relative_to(site.root).with_suffix(""))


@pytest.mark.parametrize(
    ("spoil", "cause"),
    [(record_rival, "two clusters"), (lambda archive: archive.create(TIER_ID), "cluster's tier")],
)
def test_expiry_is_refused_if_the_store_is_shared_with_another_cluster_or_a_storage_tier(
    site, spoil, cause
):
    site.push("app", b"small")
    spoil(site.archive)
    with pytest.raises(ArchiveUnusable, match=cause):
        plan(site)


def test_only_objects_that_no_retained_restore_point_needs_are_marked_and_deleted(site, expiring):
    log = site.storage.archived
    first, *_, last = log.segment_indexes()
    run(site)
    assert site.restored("gone", expiring) == {b"old"}

    run(site, in_days=2)
    assert log.segment_indexes() == [first, last]
    assert starts(log) == log.bases()
    assert not site.holds(b"old")
    assert site.restored("app") == {b"small", b"large"}

    run(site, in_days=2)  # a deleted copy's mark stays for a day
    assert not site.archive.marks()


@pytest.mark.usefixtures("expiring")
def test_second_expiry_on_the_same_day_deletes_nothing_and_lists_marked_objects_as_waiting(site):
    marked = plan(site).to_mark
    run(site)

    again = plan(site)
    assert (sorted(again.waiting), again.to_mark, again.to_delete) == (sorted(marked), [], [])


def test_raising_and_lowering_retention_restarts_the_grace_period_before_deletion(site, expiring):
    run(site)
    run(site, keep_days=1000)
    run(site, in_days=2)  # the marks of its pack and segment are old enough
    assert site.restored("gone", expiring) == {b"old"}


def test_base_backup_newer_than_the_cutoff_does_not_expire_the_log_before_it(site):
    moment = push_and_delete(site)
    site.pass_days(60)
    site.push("app", b"young")
    site.base()

    run_twice(site)
    assert site.restored("gone", moment) == {b"old"}


@pytest.mark.usefixtures("expiring")
def test_whole_log_is_kept_if_the_only_base_backup_is_damaged(site):
    flip_byte(base := site.files("1/bases/*")[0])
    run_twice(site)
    assert not base.exists()
    assert starts(site.storage.archived) == [EMPTY]
    assert site.restored("app") == {b"small", b"large"}


def test_expiry_keeps_the_segments_around_a_gap_within_the_retention(site):
    site.push("app", b"small")
    site.storage.apply_entry(site.storage.log.noop())
    site.storage.chain.skip_to(len(site.storage.log.entries))
    site.pass_days(60)
    site.push("app", b"young")
    site.base()
    segments = site.files("1/segments/*/*")

    run_twice(site)
    assert site.files("1/segments/*/*") == segments


@pytest.mark.usefixtures("expiring")
def test_damage_older_than_the_retention_does_not_stop_expiry(site):
    flip_byte(segment := site.files("1/segments/*/*")[2])
    site.pass_days(0)
    run_twice(site)
    assert not segment.exists()


@pytest.mark.usefixtures("expiring")
def test_record_of_the_oldest_retained_base_backup_survives_later_expiries(site):
    run_twice(site)
    run(site, in_days=2)
    assert site.storage.archived.recorded_oldest_bases() == site.storage.archived.bases()


def test_expiry_deletes_only_old_receipts_verification_results_and_temporary_uploads(site, root):
    site.push("app", b"old")
    (receipt,) = site.files("receipts/*")
    old = [str(receipt.relative_to(root)), "verifications/1-passed", "incoming/old"]
    for name in old:
        site.archive.create(name)
    site.archive.mark(old[0], "damaged")
    site.pass_days(60)

    site.push("app", b"young")
    site.push("app", b"last")
    site.archive.create("incoming/young")
    for age_ms in (DAY_MS, 0):
        site.archive.create(f"verifications/{now_ms() - age_ms}-passed")
    assert sorted(plan(site).records_to_delete) == sorted([*old, f"marks/{old[0]}"])


def test_expiry_deletes_neither_a_purge_record_marked_as_damaged_nor_an_unrelated_file(site):
    site.push("app", b"small")
    site.archive.note_purge(id_of("leak"))
    site.archive.mark(record := f"purges/{id_of('leak')}", "damaged")
    (foreign := site.files("1/segments/*/*")[0].with_name("notes")).touch()
    site.pass_days(0)

    run_twice(site)
    assert site.archive.purged() == {id_of("leak")}
    assert list(site.archive.marks()) == [record]
    assert foreign.exists()


def test_orphaned_marks_of_a_killed_expiry_are_deleted(site):
    site.push("app", b"small")
    for name in (f"packs/00/{'0' * 64}.0", site.storage.archived.segment_name(99)):
        site.archive.mark(name, "expired")

    run(site, in_days=2)
    assert not site.archive.marks()


@pytest.mark.usefixtures("expiring")
def test_expiry_proceeds_if_a_needed_pack_exists_but_is_unlisted_or_marked_as_expired(site):
    with unlisted(site.archive.bucket, "packs/"):
        assert plan(site).to_mark

    for piece in site.files("packs/*/*"):
        site.archive.mark(copy_name(site, piece), "expired")
    assert plan(site).to_mark


@pytest.mark.usefixtures("expiring")
def test_missing_packs_of_a_purged_repository_do_not_stop_expiry(site):
    purge(site.archive, id_of("app"), site.folder)
    assert plan(site).to_mark


def test_planning_makes_no_per_pack_requests(site, monkeypatch):
    site.push("app", b"large", inline=False)
    site.base()
    asked = []
    for request in ("exists", "get"):
        real = getattr(site.archive.bucket, request)
        monkeypatch.setattr(
            site.archive.bucket, request, lambda name, real=real: asked.append(name) or real(name)
        )

    plan(site)
    assert asked
    assert not [name for name in asked if "packs/" in name or name.endswith("/" + "0" * 20)]


def test_idle_timeline_is_kept_if_it_was_current_at_the_retention_cutoff(site):
    site.push("app", b"small")
    first = site.storage.archived
    site.pass_days(60)
    begun_ms = site.storage.log.now_ms
    claim(site.archive, archive_pb2.Timeline(number=2, cluster_id="tested", begun_ms=begun_ms))
    site.next_timeline()
    site.base()

    run_twice(site)
    assert starts(first) == [EMPTY]


def test_superseded_timeline_is_kept_while_its_writes_are_within_the_retention(site):
    """The second timeline's record dates its beginning long before these writes."""
    site.pass_days(60)
    site.push("app", b"after the takeover")
    first = site.storage.archived
    site.next_timeline()
    site.base()

    run_twice(site)
    assert starts(first) == [EMPTY]


def test_deleted_repositorys_packs_expire_only_once_the_new_timeline_has_a_base_backup(site):
    site.push("app", b"small")
    site.next_timeline()
    push_and_delete(site)
    site.pass_days(0)
    run_twice(site)
    assert site.holds(b"old")

    site.storage.write_base()
    run_twice(site)
    assert not site.holds(b"old")
