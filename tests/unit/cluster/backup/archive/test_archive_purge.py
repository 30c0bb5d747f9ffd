"""A purge leaves no byte of a repository's own packs, and harms no other repository."""

import pytest
from support.backup.archived_cluster import DAY_MS, id_of
from support.backup.archives import flip_byte

from quorepo.cluster.backup.archive.faults import ArchiveUnavailable
from quorepo.cluster.backup.archive.maintenance.archive_purge import (
    Known,
    known_repositories,
    purge,
)
from quorepo.storage import failpoints
from quorepo.storage.errors import InvalidArgument, NotFound, Rejected


def purged(site, path):
    repository_id = known_repositories(site.archive, site.folder).deleted(path)
    return purge(site.archive, repository_id, site.folder)


def test_the_packs_of_all_moments_and_timelines_go(site):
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


def test_lfs_files_go_with_their_last_repository(site):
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


def test_an_lfs_file_with_the_bytes_of_a_pack_is_another_object(site):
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


def test_a_segment_that_cannot_be_rewritten_is_named(site):
    site.push("leak", b"secret")
    site.delete("leak")
    site.base()
    flip_byte(segment := site.files("1/segments/*/*")[0])
    (fault,) = purged(site, "leak").unreadable
    assert segment.name in fault


def test_a_name_must_mean_one_deleted_repository():
    known = Known({"1": "a", "2": "a", "3": "b", "4": "b", "5": "c"}, {"2", "5"}, set())
    assert (known.deleted("a"), known.deleted("4")) == ("1", "4")
    with pytest.raises(InvalidArgument, match="3, 4"):
        known.deleted("b")
    with pytest.raises(Rejected, match="not deleted"):
        known.deleted("c")
    with pytest.raises(NotFound):
        known.deleted("d")
