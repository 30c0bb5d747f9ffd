"""An archive whose log was dated in the future for a while."""

import pytest
from support.backup.archived_cluster import DAY_MS, now_ms

from quorepo.cluster.backup.archive.maintenance.archive_expiry import expire, plan_expiry
from quorepo.cluster.backup.archive.maintenance.overview import overview
from quorepo.cluster.backup.archive.maintenance.trial_report import last_verification
from quorepo.cluster.backup.archive.replay import Moment
from quorepo.cluster.state.machine.rewind_records import last_rewind
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import NotFound


@pytest.fixture
def before(site):
    """The moment before a jump of a year, which was corrected a day later."""
    moment = site.push("app", b"before")
    site.pass_days(365)
    site.push("app", b"during")
    site.base()
    site.pass_days(-364)
    return moment


def rewind(site, before):
    to_ms = site.storage.log.now_ms
    for group in site.groups:
        group.apply(log_pb2.RewindTime(number=1, to_ms=to_ms, trusted_ms=before.time_ms))
        group.archived.note_rewind(last_rewind(group.connection))
    return to_ms


def test_restore_after_a_time_rewind_is_exact_or_refused(site, before):
    to_ms = rewind(site, before)
    after = site.push("app", b"after")
    site.push("app", b"last")
    assert site.restored("app", before) == {b"before"}
    assert site.restored("app", Moment(to_ms)) == {b"before", b"during"}
    assert site.restored("app", after) == {b"before", b"during", b"after"}
    with pytest.raises(NotFound, match="no reliable date"):
        site.restored("app", Moment(to_ms - 1))
    first, second = overview(site.archive).timelines[0].spans
    assert (first[1], second[0]) == (before.time_ms, to_ms)
    assert after.time_ms < second[1] < now_ms()
    assert not site.verify().findings


def test_restore_warns_about_future_dated_entries_until_time_is_rewound(site, before):
    with site.storage.rebuilt(Moment(now_ms())) as rebuilt:
        assert "dates them in the future" in rebuilt.time_warning


def test_future_dated_base_backup_expires_once_a_later_base_backup_supersedes_it(site, before):
    rewind(site, before)
    site.base()
    site.pass_days(0)
    for days in (0, 2):
        at_ms = now_ms() + days * DAY_MS
        expire(site.archive, plan_expiry(site.archive, site.folder, now_ms=at_ms, keep_ms=DAY_MS))
    assert [one.time_ms < now_ms() for one in site.storage.archived.bases()] == [True]
    assert site.restored("app") == {b"before", b"during"}


def test_future_dated_verification_does_not_hide_a_failed_one(archive):
    archive.create(f"verifications/{now_ms() + 30 * DAY_MS}-passed")
    archive.create("verifications/7-failed")
    assert last_verification(archive) == (7, False)


def test_future_dated_upload_receipt_does_not_extend_the_latest_restorable_time(site):
    moment = site.push("app", b"last")
    site.pass_days(365)
    site.flush()
    with site.storage.rebuilt(Moment(moment.time_ms + DAY_MS)) as rebuilt:
        assert rebuilt.known_until_ms == moment.time_ms + 1
