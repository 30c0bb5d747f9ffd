"""A trial restore finds every harm to an archive, and the next base heals the present."""

import dataclasses
import itertools
import os
import random

import pytest
from support.backup.archived_cluster import ALL, DAY_MS, id_of, now_ms
from support.backup.archives import flip_byte
from support.state.state_log import update

from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.maintenance import overview
from quorepo.cluster.backup.archive.maintenance.archive_expiry import expire, plan_expiry
from quorepo.cluster.backup.archive.maintenance.trial_restore import Scope, verify
from quorepo.cluster.backup.archive.replay import time_text
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import NotFound, StorageFull


def told(report):
    return "\n".join(finding.text for finding in report.findings)


def test_stray_files_are_not_reported_as_damage_and_do_not_stop_expiry(site):
    site.work()
    site.archive.note_purge(id_of("unknown"))
    site.archive.create("leases/1/30000")
    site.verify(record=True)

    def planned():
        return plan_expiry(site.archive, site.folder, now_ms=now_ms(), keep_ms=30 * DAY_MS)

    expire(site.archive, planned())
    assert site.archive.marks()
    spans = overview.overview(site.archive).timelines[0].spans

    forms = ("._{}", ".AppleDouble/{}", "Thumbs.db", "{}.bak", "{} (copy)")
    for own, form in itertools.product([*site.files(), site.root / "rivals/1"], forms):
        path = own.parent / form.format(own.name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"not ours")

    assert not site.verify().findings
    assert overview.overview(site.archive).timelines[0].spans == spans
    expire(site.archive, planned())
    assert b"last" in site.restored("app")


def test_scope_selects_which_repositories_are_verified(site):
    for path in ("a", "b", "c"):
        site.push(path, path.encode())
    reports = [site.verify(scope) for scope in (ALL, Scope(), Scope(2), Scope(path="b"))]
    assert [report.repositories for report in reports] == [3, 3, 2, 1]
    assert not any(report.findings for report in reports)
    with pytest.raises(NotFound, match="no repository 'd'"):
        site.verify(Scope(path="d"))


def test_flipped_byte_in_any_object_fails_verification_and_is_reported(site, root):
    site.work()
    site.archive.note_purge("f" * 32)
    assert not site.verify(record=True).findings
    alike = site.files("receipts/*")[1:] + site.files("0/segments/*/*")[2:]
    for path in site.files():
        if path not in alike and (sound := path.read_bytes()):
            flip_byte(path)
            report = site.verify()
            assert not report.passed, path
            assert str(path.relative_to(root)) in told(report)
            path.write_bytes(sound)


@pytest.mark.parametrize("harm", [flip_byte, os.unlink])
@pytest.mark.parametrize(
    "seed", [0, 3, *(pytest.param(n, marks=pytest.mark.slow) for n in range(4, 16))]
)
def test_new_base_backup_repairs_the_latest_state_and_older_losses_are_still_reported(
    site, harm, seed
):
    site.work()
    files = [path for path in site.files() if path.stat().st_size]
    for path in random.Random(seed).sample(files, len(files) // 2):
        harm(path)
    assert not site.verify(record=True).passed
    site.base()
    assert site.verify(Scope()).passed
    assert site.restored("app") == {b"small", b"large", b"last"}
    report = site.verify()
    assert (report.passed, report.present_is_sound) == (False, True)


@pytest.mark.parametrize("holder", ["1/segments/*/*", "packs/*/*", "lfs/*/*"])
def test_one_verify_also_finds_damaged_objects_referenced_only_by_damaged_records(site, holder):
    """Else the next base would still count on the object."""
    for content, inline in ((b"large", False), (b"small", True), (b"last", True)):
        site.push("app", content, inline=inline)
        site.flush()
    site.upload("app", b"file")
    site.base()
    log = ArchivedLog(site.archive, 1, 1)
    state = log.base(log.bases()[-1]).state.digest.hex()  # its catalog stays sound
    for path in {min(site.files("1/segments/*/*")), *site.files(f"{state}*"), *site.files(holder)}:
        flip_byte(path)
    assert not site.verify(record=True).passed
    site.base()
    assert site.verify(Scope()).passed
    assert site.restored("app") >= {b"small", b"large", b"last"}


@pytest.mark.parametrize("kind", ["packs", "lfs"])
def test_finding_lists_the_affected_repositories_and_time_range(site, kind):
    site.push("other", b"other")
    pushed = site.push("app", b"large", inline=False)
    if kind == "lfs":
        pushed = site.upload("app", b"file")
    site.fork("app", "fork")
    site.base()
    flip_byte(*site.files(f"{kind}/*/*"))
    (finding,) = site.verify(record=True).findings
    assert finding.repositories == {"app", "fork"}
    assert finding.moments == f"timeline 1 from {time_text(pushed.time_ms)} until its end"
    site.base()
    assert not site.verify().findings


def test_base_backup_that_differs_from_the_replayed_log_fails_verification(site):
    site.push("app", b"one")
    site.storage.connection.execute("DELETE FROM refs")
    site.base()
    report = site.verify(Scope())
    assert not report.passed
    assert "differs from the replayed log" in told(report)


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"verified_revision": 1, "verified_checksum": b"x" * 32}, "checksums that differ"),
        ({"ref_updates": [update("refs/heads/main", 7)]}, "07 is referred to and not stored"),
    ],
)
def test_objects_with_valid_checksums_but_wrong_content_fail_verification(site, fields, text):
    site.push("app", b"one")
    site.push("app", b"two", **fields)
    (finding,) = site.verify(Scope()).findings
    assert (finding.fails, finding.repositories) == (True, {"app"})
    assert text in finding.text


def test_log_that_grows_during_verification_passes(site, monkeypatch):
    site.push("app", b"one")
    listing = site.archive.bucket.listing

    def growing(folder="", after=None):
        if folder.endswith("1/receipts"):
            site.push("app", b"more")
        return listing(folder, after)

    monkeypatch.setattr(site.archive.bucket, "listing", growing)
    assert not site.verify().findings


def test_full_scratch_disk_raises_an_error_instead_of_failing_verification(site, tmp_path):
    site.push("app", b"one")
    with pytest.raises(StorageFull):
        verify(site.archive, ALL, tmp_path, DiskReserve(tmp_path, 1 << 60).check_new)


@pytest.mark.parametrize("read_max", [0, 500])
def test_gap_closed_by_a_base_backup_is_listed_and_passes_verification(site, monkeypatch, read_max):
    monkeypatch.setattr(overview, "_READ_SEGMENTS_MAX", read_max)
    before = site.push("app", b"one")
    site.pass_days(1)
    site.storage.chain.skip_to(3)
    after = site.push("app", b"two")
    assert not site.verify(Scope()).passed
    site.base()
    report = site.verify()
    assert report.passed
    (view,) = overview.overview(site.archive).timelines
    assert view.gaps == [told(report)] == ["the entries 3 to 3 of log/1/1 were never archived"]
    assert view.spans[-1] == (after.time_ms, view.last_ms)
    assert [last for _, last in view.spans[:-1]] == [before.time_ms + 1]  # by its receipt


def test_verification_fails_if_a_repository_recorded_as_purged_an_hour_ago_still_exists(site, root):
    site.push("app", b"content")
    site.archive.note_purge(id_of("app"))
    note, now_s = root / "purges" / id_of("app"), site.groups[1].log.now_ms / 1000
    os.utime(note, (now_s, now_s))
    assert site.verify().passed  # its deletion may be on the way
    os.utime(note, (now_s - 3600, now_s - 3600))
    assert not (report := site.verify(Scope(1))).passed
    assert "app is in use" in told(report)


def test_verifying_a_timeline_with_nothing_archived_raises_not_found(site):
    site.push("app", b"content")
    site.next_timeline()
    with pytest.raises(NotFound, match="archived nothing yet"):
        site.verify()


def test_first_entry_without_a_timestamp_does_not_set_the_oldest_restorable_time(group, archive):
    for name in ("a", "b"):
        group.push(update(f"refs/heads/{name}", 1))
    entries = group.log.entries
    group.chain.append([dataclasses.replace(entries[0], time_ms=0), *entries[1:]])
    assert overview.overview(archive).timelines[0].spans[0][0] == entries[1].time_ms
