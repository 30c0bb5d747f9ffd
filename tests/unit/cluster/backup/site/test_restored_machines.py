"""A recovery takes the disks of machines from snapshots, and never joins two histories."""

import asyncio
import json

import pytest
from support.backup.stopped_cluster import History, StoppedCluster

from quorepo.cluster.backup.archive.timelines import timeline_numbers
from quorepo.cluster.backup.site.old_site import OldSite
from quorepo.cluster.backup.site.takeover import Takeover, TakeoverSettings
from quorepo.cluster.members.lost_majority import inspect_disk
from quorepo.cluster.wrong_disk import read_wrong_disk, record_wrong_disk

HOUR_MS = 3_600_000


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    return StoppedCluster(tmp_path, monkeypatch)


@pytest.fixture
def snapshot():
    return History().push("a")


def refuse(disk, reason="forgotten"):
    record_wrong_disk(disk, reason, "it is an older copy", "n3")


def relations(preview):
    return {(one["group"], one["relation"]) for one in preview["disagreements"]}


def assert_asks_for_exports(cluster, name, done):
    assert (done.exit_code, cluster.is_unchanged(name)) == (5, True)
    assert "quorepo node export for each disk" in " ".join(done.stderr.split())


@pytest.mark.parametrize(
    "reason", ["older-start", "other-history", "forgotten", "other-log", "reverted"]
)
def test_recovery_accepts_a_disk_refused_as_an_older_copy_with_a_warning(cluster, snapshot, reason):
    refuse(cluster.write("n2", snapshot), reason)
    refuse(disk := cluster.write("n1", snapshot.push("b")), reason)

    done = cluster.recover("n1", compare=["n2"])
    assert (done.exit_code, cluster.pushes("n1"), read_wrong_disk(disk)) == (0, "ab", None)
    assert done.stderr.count("was refused as an older copy") == 2
    assert "lost: only" not in done.stderr


@pytest.mark.parametrize("reason", ["runs-twice", "diverged", "unknown"])
def test_recovery_refuses_a_disk_that_was_refused_for_another_reason(cluster, snapshot, reason):
    cluster.write("n1", snapshot)
    refuse(cluster.write("n2", snapshot), reason)

    for done in (cluster.recover("n2"), cluster.recover("n1", "--exported", compare=["n2"])):
        assert (done.exit_code, "was refused" in done.stderr) == (5, True)


def test_recovery_from_an_older_copy_is_refused_while_the_cluster_still_works(
    cluster, snapshot, monkeypatch
):
    refuse(cluster.write("n1", snapshot))
    monkeypatch.setattr(OldSite, "leaders", ["n2"])

    assert "still works" in cluster.recover("n1").stderr
    assert "was refused" in cluster.run("n1", "cluster", "take-over", "--yes", "--force").stderr
    assert cluster.is_unchanged("n1")


def test_recovery_from_disk_snapshots_requires_the_longest_log_and_adds_archived_pushes(
    cluster, snapshot
):
    cluster.write("n1", snapshot)
    cluster.write("n3", snapshot.push("b"))
    cluster.archive(snapshot.push("c"))

    assert "goes further" in cluster.recover("n1", compare=["n3"]).stderr
    assert cluster.recover("n3", compare=["n1"]).exit_code == 0
    assert cluster.pushes("n3") == "abc"


@pytest.mark.parametrize(("term", "kept"), [(2, "n1"), (2, "n3"), (3, "n1"), (3, "n3")])
def test_diverged_disks_must_be_exported_before_either_is_recovered(cluster, snapshot, term, kept):
    """The restored majority may or may not have repeated the third machine's term."""
    cluster.write("n1", snapshot.copy(HOUR_MS).elect(term).push("xy"))
    cluster.write("n3", snapshot.copy().elect(2).push("b"))
    others = ["n3" if kept == "n1" else "n1"]

    preview = cluster.preview(kept, compare=others)
    assert relations(preview) == {(0, "different"), (1, "different")}
    assert {one["index"] for one in preview["disagreements"]} == {3}
    assert preview["access_as_of_ms"] == snapshot.logs[0].entries[-1].time_ms
    assert_asks_for_exports(cluster, kept, cluster.recover(kept, compare=others))

    done = cluster.recover(kept, "--exported", compare=others)
    assert "DIFFERENT HISTORIES" in done.stderr
    assert cluster.pushes(kept) == {"n1": "axy", "n3": "ab"}[kept]


@pytest.mark.parametrize("applied", [None, {1: 2}], ids=["applied", "tail"])
def test_archive_with_a_diverged_history_adds_no_entries_to_any_group(cluster, snapshot, applied):
    """Both have elected a leader for term 2, so indexes and terms agree."""
    cluster.write("n1", snapshot.copy(HOUR_MS).elect(2, groups=[1]).push("x"), applied=applied)
    snapshot.elect(2, groups=[1]).push("bcd").change_access(set_signing_key={"key": b"k" * 32})
    archive = cluster.archive(snapshot)[1].archive

    assert relations(cluster.preview("n1")) == {(1, "different")}
    assert_asks_for_exports(cluster, "n1", cluster.recover("n1"))
    assert_asks_for_exports(cluster, "n1", cluster.run("n1", "cluster", "take-over", "--yes"))
    assert timeline_numbers(archive) == [1]

    assert "the archive adds nothing" in cluster.recover("n1", "--exported").stderr
    assert cluster.pushes("n1") == "ax"
    assert cluster.rows("n1", 0, "SELECT length(key) FROM signing_key") == []
    assert timeline_numbers(archive) == [1, 2]


def test_recovery_skips_the_archived_log_of_a_group_whose_history_diverged(cluster, snapshot):
    """The archive was ahead of the restored n1 only in group 1, so n1 has continued group 0."""
    restored = snapshot.copy(HOUR_MS).elect(2).push("x")
    cluster.write("n1", restored.change_access(set_signing_key={"key": b"k" * 32}))
    cluster.write("n3", snapshot.push("b"))
    snapshot.push("c").logs[0] = restored.logs[0]
    cluster.archive(snapshot)

    assert cluster.preview("n3", compare=["n1"])["archived_groups"] == [1]
    assert cluster.recover("n3", "--exported", compare=["n1"]).exit_code == 0
    assert cluster.pushes("n3") == "abc"
    assert cluster.rows("n3", 0, "SELECT length(key) FROM signing_key") == []


def test_recovery_is_refused_if_the_archive_diverges_after_the_comparison(
    cluster, snapshot, monkeypatch
):
    cluster.write("n1", snapshot.copy(HOUR_MS).push("xy"), applied={1: 2})
    cluster.archive(snapshot.push("b"))
    monkeypatch.setattr(Takeover, "_compare", lambda takeover: [])

    assert "the archive has another entry 3" in cluster.recover("n1").stderr
    assert cluster.is_unchanged("n1")


def test_overwritten_log_tail_counts_as_divergence_only_on_a_restored_disk(cluster, snapshot):
    disk = cluster.write("n1", snapshot.copy(HOUR_MS).elect(2).push("x"))
    cluster.write("n3", snapshot.push("b"), applied={1: 2})  # a snapshot may lose the last batches

    assert relations(cluster.preview("n1", compare=["n3"])) == {(1, "replaced")}
    assert cluster.recover("n1", "--dry-run", compare=["n3"]).exit_code == 0
    assert "goes further" in cluster.recover("n3", compare=["n1"]).stderr

    refuse(disk)
    assert_asks_for_exports(cluster, "n1", cluster.recover("n1", compare=["n3"]))


def test_recovery_asks_for_exports_if_an_older_disk_copy_has_a_conflicting_log_entry(
    cluster, snapshot
):
    cluster.write("n1", snapshot.copy(HOUR_MS).elect(2).push("x"))
    refuse(cluster.write("n3", snapshot.push("b"), applied={1: 2}))

    assert_asks_for_exports(cluster, "n1", cluster.recover("n1", compare=["n3"]))


def test_recovery_from_disks_whose_logs_do_not_overlap_needs_the_archive_or_exports(
    cluster, snapshot
):
    cluster.write("n1", snapshot)
    cluster.write("n3", snapshot.push("bcd"), first=4)

    assert relations(cluster.preview("n3", compare=["n1"])) == {(1, "unknown")}
    done = cluster.recover("n3", compare=["n1"])
    assert_asks_for_exports(cluster, "n3", done)
    assert "NOT COMPARED" in done.stderr
    assert "goes further" in cluster.recover("n1", "--exported", compare=["n3"]).stderr

    cluster.archive(snapshot)
    assert cluster.recover("n3", compare=["n1"]).exit_code == 0


def test_archive_that_does_not_overlap_the_log_stops_a_recovery_but_not_a_takeover(
    cluster, snapshot
):
    cluster.archive(snapshot)
    cluster.write("n1", snapshot.push("bcd"), first=4)

    assert_asks_for_exports(cluster, "n1", cluster.recover("n1"))
    done = cluster.run("n1", "cluster", "take-over", "--yes")
    assert (done.exit_code, "NOT COMPARED" in done.stderr) == (0, True)
    assert cluster.pushes("n1") == "abcd"


def test_recovery_preview_with_the_exported_option_reports_an_overwritten_entry_as_diverged(
    cluster, snapshot
):
    cluster.write("n1", snapshot.copy(HOUR_MS).elect(2).push("x"))
    cluster.write("n3", snapshot.push("b"), applied={1: 2})

    assert relations(cluster.preview("n1", "--exported", compare=["n3"])) == {(1, "different")}


def complete_until(*disks, fresh_ms):
    """Returns by group until when the first disk is reported to have all acknowledged writes."""
    own, *others = (asyncio.run(inspect_disk(disk, (0, 1))) for disk in disks)
    settings = TakeoverSettings(cause="recover", peer_address="n1", fresh_ms=fresh_ms)
    report = Takeover(own, settings, others).preview({})
    return [one["not_known_after_ms"] for one in report["result"]]


def test_recovery_assumes_no_loss_before_the_last_quorum_contact_unless_disks_diverged(
    cluster, snapshot
):
    snapshot.change_access(note_use={})
    ends_ms = [log.entries[-1].time_ms for log in snapshot.logs.values()]
    fresh_ms = max(ends_ms) + 2 * HOUR_MS
    shorter = cluster.write("n1", snapshot)
    one = cluster.write("n2", snapshot.copy(HOUR_MS).push("x"))
    other = cluster.write("n3", snapshot.push("b"))

    assert complete_until(shorter, one, other, fresh_ms=fresh_ms) == [fresh_ms, fresh_ms]
    assert complete_until(one, other, fresh_ms=fresh_ms) == ends_ms, "until the logs diverge"

    refuse(shorter)
    assert complete_until(shorter, fresh_ms=fresh_ms) == ends_ms


def test_takeover_preview_includes_archived_logs_that_end_before_the_disks_log_begins(
    cluster, snapshot
):
    cluster.archive(snapshot)
    cluster.write("n1", snapshot.push("bcd"), first=4)

    done = cluster.run("n1", "cluster", "take-over", "--dry-run", "-o", "json")
    assert json.loads(done.stdout)["archived_groups"] == [0, 1]


def test_recovery_preview_lists_as_older_copies_only_disks_that_peers_refused(cluster, snapshot):
    cluster.write("n1", snapshot)
    refuse(cluster.write("n2", snapshot))

    assert [one["node"] for one in cluster.preview("n1", compare=["n2"])["older_copies"]] == ["n2"]
