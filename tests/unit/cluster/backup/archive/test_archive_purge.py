"""A purge leaves no byte of a repository's own packs, and harms no other repository."""

import pytest
from support.backup.archived_cluster import DAY_MS, id_of
from support.backup.archives import flip_byte, unlisted
from support.backup.expiries import run_twice
from support.state.state_log import update

from quorepo.cluster.backup.archive.archive import TIER_ID
from quorepo.cluster.backup.archive.faults import ArchiveUnavailable, ArchiveUnusable
from quorepo.cluster.backup.archive.maintenance.archive_purge import (
    KnownRepositories,
    known_repositories,
    purge,
)
from quorepo.cluster.backup.archive.rivals import record_rival
from quorepo.internal.v1 import log_pb2
from quorepo.storage import failpoints
from quorepo.storage.errors import InvalidArgument, NotFound, Rejected


def purged(site, path):
    repository_id = known_repositories(site.archive, site.folder).deleted(path)
    return purge(site.archive, repository_id, site.folder)


def test_purge_deletes_the_packs_of_all_restore_points_and_timelines(site):
    secrets = [b"secret %d" % number for number in range(5)] + [b"together", b"stale"]
    site.push("app", b"stays")
    site.push("leak", secrets[0])
    site.push("leak", secrets[1], inline=False)
    site.push("leak", secrets[2], prune_epoch=9)  # refused
    site.push("leak", secrets[3], prune_epoch=9, inline=False)
    site.merge("leak")
    site.base(parts_max=1)
    site.next_timeline()
    site.base()
    site.push("leak", secrets[4])
    site.push_together("leak", *secrets[5:], refused=[b"stale"])
    site.delete("leak", retention_ms=DAY_MS)
    assert all(map(site.holds, secrets))
    with (
        failpoints.enabled("archive.create.before", "error", first_hit=3),
        pytest.raises(ArchiveUnavailable),
    ):
        purged(site, "leak")
    assert site.archive.purged() == {id_of("leak")}
    assert not purged(site, "leak").sharing
    site.base()  # of a cluster that still has the packs
    assert not any(map(site.holds, secrets))
    assert not site.verify().findings
    assert site.restored("app") == {b"stays"}
    assert not purged(site, "leak").names()


@pytest.mark.parametrize("inline", [True, False])
def test_shared_packs_stay_until_their_last_repository_is_purged(site, inline):
    site.push("leak", b"shared", inline=inline)
    site.push("leak", b"common", inline=inline)
    site.merge("leak")
    forked = site.fork("leak", "fork")
    site.delete("fork")
    site.push("twin", b"common", inline=inline)
    site.push("leak", b"secret", inline=inline)
    site.delete("leak")
    site.base()
    assert purged(site, "leak").sharing == {id_of("fork"), id_of("twin")}
    assert not site.holds(b"secret")
    assert site.restored("fork", forked) == {b"shared", b"common"}
    assert purged(site, "fork").sharing == {id_of("twin")}
    assert not site.holds(b"shared")
    site.push("twin", b"secret", inline=inline)
    assert site.restored("twin") == {b"common", b"secret"}
    assert not site.verify().findings


def test_shared_lfs_files_are_deleted_when_their_last_repository_is_purged(site):
    site.push("leak", b"pointers")
    site.upload("leak", b"shared")
    forked = site.fork("leak", "fork")  # it lives between two bases
    site.delete("fork")
    site.upload("leak", b"secret")
    site.delete("leak")
    site.base()
    assert purged(site, "leak").sharing == {id_of("fork")}
    assert not site.holds(b"secret")
    assert site.restored("fork", forked) == {b"pointers", b"shared"}
    purged(site, "fork")
    assert not site.holds(b"shared")
    assert not site.verify().findings


def test_purging_a_pack_keeps_an_lfs_file_with_the_same_bytes(site):
    site.push("leak", b"secret", inline=False)
    (pack,) = site.folder.glob("*.pack")
    site.push("app", b"pointers")
    site.storage.upload(id_of("app"), pack.read_bytes())
    site.delete("leak")
    site.base()
    assert [path.name for path in site.files("packs/*/*")] == [f"{pack.stem}.0.0"]
    assert not purged(site, "leak").sharing
    assert [path.parts[-3] for path in site.files(f"{pack.stem}.0.0")] == ["lfs"]
    assert not site.verify().findings


def test_segment_that_cannot_be_rewritten_is_reported(site):
    site.push("leak", b"secret")
    site.delete("leak")
    site.base()
    flip_byte(segment := site.files("1/segments/*/*")[0])
    (fault,) = purged(site, "leak").unreadable
    assert segment.name in fault


def test_another_repository_keeps_its_pack_in_a_rewritten_segment(site):
    pack = site.pack(b"stays", inline=True)
    site.storage.push(update("refs/tags/1", 1), repository_id=id_of("app"), packs=[pack])
    site.push("leak", b"secret")
    site.delete("leak")

    assert len(purged(site, "leak").segments) == 1
    assert not site.holds(b"secret")
    assert site.restored("app") == {b"stays"}


def test_pack_is_purged_although_another_repository_refused_a_push_of_it(site):
    site.push("app", b"stays")
    site.push("app", b"secret", prune_epoch=9)
    site.push("leak", b"secret")
    site.delete("leak")

    assert not purged(site, "leak").sharing
    assert not site.holds(b"secret")


def test_large_pack_is_purged_although_the_store_listing_omits_it(site):
    site.push("leak", b"secret", inline=False)
    site.delete("leak")

    with unlisted(site.archive.bucket, "packs/"):
        assert not purged(site, "leak").segments
    assert not site.holds(b"secret")


def test_pack_pieces_after_a_missing_piece_are_purged_too(site):
    site.push("leak", b"secret", inline=False)
    site.delete("leak")
    (first,) = site.files("packs/*/*")
    (third := first.with_suffix(".2")).write_bytes(b"secret")

    purged(site, "leak")
    assert not third.exists()


def test_a_segment_that_expires_during_the_purge_is_not_written_again(site, root, monkeypatch):
    site.push("leak", b"secret")
    site.delete("leak")
    segment = site.files("1/segments/*/*")[0]
    create = site.archive.bucket.create

    def expire_when_marked(name, data):
        if name == f"marks/{segment.relative_to(root)}":
            segment.unlink()
        return create(name, data)

    monkeypatch.setattr(site.archive.bucket, "create", expire_when_marked)
    assert purged(site, "leak").segments
    assert not segment.exists()


def test_purge_does_not_report_expired_log_segments_as_unreadable(site):
    site.push("leak", b"secret", inline=False)
    site.delete("leak", retention_ms=1000 * DAY_MS)
    site.base()
    site.pass_days(0)
    run_twice(site)
    assert site.storage.archived.segment(1) is None

    assert not purged(site, "leak").unreadable
    assert not site.holds(b"secret")


def test_damaged_older_timeline_is_reported_and_does_not_stop_the_purge(site):
    site.push("leak", b"secret", inline=False)
    site.delete("leak", retention_ms=DAY_MS)
    site.base()
    site.archive.create(site.storage.archived.truncation_marker)
    (base,) = site.files("1/bases/*")
    site.next_timeline()
    site.base()
    flip_byte(base)

    (fault,) = purged(site, "leak").unreadable
    assert base.name in fault
    assert not site.files("packs/*/*.0.0")


@pytest.mark.parametrize(
    ("spoil", "cause"),
    [(record_rival, "two clusters"), (lambda archive: archive.create(TIER_ID), "cluster's tier")],
)
def test_purge_is_refused_if_the_store_is_shared_with_another_cluster_or_a_storage_tier(
    site, spoil, cause
):
    site.push("leak", b"secret")
    site.delete("leak")
    spoil(site.archive)

    with pytest.raises(ArchiveUnusable, match=cause):
        purged(site, "leak")


@pytest.mark.parametrize("has_start", [True, False])
def test_purge_of_an_undeleted_repository_is_refused_even_if_its_base_backups_are_missing(
    site, has_start
):
    site.push("app", b"stays")
    if not has_start:  # the bases of the storage group are lost, or the first is under way
        site.archive.create(site.storage.archived.truncation_marker)

    with pytest.raises(Rejected, match="not deleted"):
        purged(site, "app")


def test_a_deleted_repository_is_purged_although_its_path_is_not_released_yet(site):
    site.push("leak", b"secret")
    site.storage.apply(log_pb2.DeleteRepository(repository_id=id_of("leak"), path="leak"))
    site.flush()

    purged(site, "leak")
    assert not site.holds(b"secret")


def test_id_of_an_already_purged_repository_is_still_accepted_as_a_purge_argument():
    assert KnownRepositories({}, set(), {"1"}).deleted("1") == "1"


def test_purge_argument_must_identify_exactly_one_deleted_repository():
    known = KnownRepositories({"1": "a", "2": "a", "3": "b", "4": "b", "5": "c"}, {"2", "5"}, set())
    assert (known.deleted("a"), known.deleted("4")) == ("1", "4")
    with pytest.raises(InvalidArgument, match="3, 4"):
        known.deleted("b")
    with pytest.raises(Rejected, match="not deleted"):
        known.deleted("c")
    with pytest.raises(NotFound):
        known.deleted("d")
