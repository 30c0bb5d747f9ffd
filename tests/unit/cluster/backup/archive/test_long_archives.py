"""The listings of a command grow no faster than the part of the archive that it needs."""

import collections
import shutil

import pytest
from support.backup.archived_cluster import id_of

from quorepo.cluster.backup.archive import archived_log
from quorepo.cluster.backup.archive.maintenance.archive_purge import plan_purge
from quorepo.cluster.backup.archive.maintenance.overview import overview


@pytest.fixture
def listed(archive, monkeypatch):
    """Counts how often the store lists each segment."""
    counts, listing = collections.Counter(), archive.bucket.listing

    def counting(*arguments, **options):
        found = list(listing(*arguments, **options))
        counts.update(one.name for one in found if "/segments/" in one.name)
        return iter(found)

    monkeypatch.setattr(archive.bucket, "listing", counting)
    return counts


@pytest.fixture
def moments(site, monkeypatch):
    """The moments of 100 pushes, in a log of several folders."""
    monkeypatch.setattr(archived_log, "_ENTRIES_PER_FOLDER", 10)
    return [site.push("app", b"%d" % number) for number in range(100)]


def test_no_command_lists_the_log_once_per_base_backup(site, archive, listed, tmp_path):
    for day in range(8):
        site.push("app", b"%d" % day)
        site.base()
    commands = {
        "list": lambda: overview(archive),
        "verify": site.verify,
        "purge": lambda: plan_purge(archive, id_of("app"), tmp_path),
    }
    for name, command in commands.items():
        listed.clear()
        command()
        assert max(listed.values()) <= 2, name


def test_restore_to_an_old_time_does_not_list_the_whole_log(site, moments, listed):
    assert site.restored("app", moments[1]) == {b"0", b"1"}
    assert 0 < len(listed) < 50
    assert len(site.restored("app")) == 100


def test_lost_folder_of_segments_is_reported_as_missing_entries(site, moments, root):
    log = site.storage.archived
    shutil.rmtree((root / log.segment_name(10)).parent)
    holes = [one.why for one in log.walk(0) if isinstance(one, archived_log.Hole)]
    assert holes == ["log/1/1 lacks the entries 10 to 19"]
