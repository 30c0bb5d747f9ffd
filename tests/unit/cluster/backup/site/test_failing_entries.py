"""Offline commands name an entry that cannot be applied. Only a recovery on request drops it."""

import contextlib
import json

import pytest
from support.backup.stopped_cluster import BUG, NODES, History, StoppedCluster
from support.every_failpoint import at_every_failpoint
from support.state.state_log import START_MS

from quorepo.cluster.backup.archive.archived_log import Stamp
from quorepo.cluster.backup.archive.faults import ArchiveTooNew
from quorepo.cluster.backup.archive.replay import Moment, rebuild
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.wrong_disk import record_wrong_disk

DROP = "--drop-failing-entry"
NAMED = "entry 4 of group 1 (transaction) cannot be applied: KeyError at stopped_cluster.py"
BEHIND = {1: 2}  # the batch that failed began with the push of b


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    return StoppedCluster(tmp_path, monkeypatch)


@pytest.fixture
def history():
    return History().push(["a", "b", BUG, "c"])


def stop_at_the_bug(cluster, history, names=NODES):
    for name in names:
        cluster.write(name, history, applied=BEHIND)
    cluster.plant_bug()


def assert_refused(cluster, done, words):
    assert (done.exit_code, cluster.is_unchanged("n1")) == (5, True)
    assert words in " ".join(done.stderr.split())


def test_export_stops_before_the_failing_entry_and_lists_the_omitted_entries(
    cluster, history, tmp_path
):
    stop_at_the_bug(cluster, history, ["n1"])
    done = cluster.run("n1", "node", "export", tmp_path / "out")

    assert done.exit_code == 6
    refs = (tmp_path / "out/app.git/packed-refs").read_text().split()[1::2]
    assert refs == ["refs/heads/a", "refs/heads/b"]
    assert f"not whole: {NAMED}" in done.stdout
    assert [line for line in done.stdout.splitlines() if line.startswith("left out")] == [
        f"left out: entry 4 of group 1: transaction app refs/heads/{BUG}",
        "left out: entry 5 of group 1: transaction app refs/heads/c",
    ]


def test_export_keeps_the_paths_from_before_a_failing_entry_of_the_directory_group(
    cluster, tmp_path
):
    history = History().push("a").change_access(remove_user={"user": BUG})
    cluster.write("n1", history, applied={0: 1})
    cluster.plant_bug()

    told = json.loads(cluster.run("n1", "node", "export", tmp_path / "out", "-o", "json").stdout)
    assert [one["path"] for one in told["repositories"]] == ["app"]
    assert [(one["group"], one["index"]) for one in told["left_out"]] == [(0, 3)]


@pytest.mark.parametrize(
    "command",
    [
        "node clear-disk-error --accept-state --yes",
        "cluster recover --dry-run",
        "cluster recover --force --cluster-name=tested",
        "cluster take-over --yes",
    ],
)
def test_offline_commands_report_the_failing_entry_and_the_remedy(cluster, history, command):
    stop_at_the_bug(cluster, history, ["n1"])
    done = cluster.run("n1", *command.split())

    said = " ".join(done.stderr.split())
    assert done.exit_code != 0
    assert NAMED in said
    assert "run a release without this bug" in said
    assert "damaged" not in said
    assert cluster.is_unchanged("n1")


def test_restore_reports_the_failing_entry_and_works_up_to_the_entry_before(
    cluster, history, tmp_path
):
    log = cluster.archive(history)[1]
    cluster.plant_bug()

    with pytest.raises(ArchiveTooNew, match=r"entry 4 \(transaction\) fails.*--at") as caught:
        rebuild(log, tmp_path / "latest")
    before = Moment(index=caught.value.index - 1)
    with contextlib.closing(rebuild(log, tmp_path / "before", before)) as rebuilt:
        assert rebuilt.position.applied_index == 3


def test_recovery_drops_and_lists_the_failing_entry_and_later_ones_and_saves_the_journal(
    cluster, history
):
    cluster.archive(History().push("a"))
    # Each node has restarted in a loop, and n3 has a push that the others lack.
    cluster.write("n2", history.copy().elect(3, groups=[0]), applied=BEHIND)
    cluster.write("n3", history.copy().elect(2, groups=[1]).push("d"), applied=BEHIND)
    stop_at_the_bug(cluster, history, ["n1"])

    preview = cluster.preview("n1", DROP, compare=["n2", "n3"])
    assert [one["refs"] for one in preview["dropped"]] == [
        [f"refs/heads/{name}"] for name in (BUG, "c", "d")
    ]
    assert [one["index"] for one in preview["groups"][1]["not_certain"]] == [3]
    assert cluster.is_unchanged("n1")

    done = cluster.recover("n1", DROP, compare=["n2", "n3"])
    assert (done.exit_code, cluster.pushes("n1")) == (0, "ab")
    kept = cluster.folder / "n1/before-recover/tested"
    assert str(kept) in done.stdout
    assert len((kept / "dropped.txt").read_text().splitlines()) == 3
    with Journal.open(kept / "journal") as journal:
        assert BUG.encode() in journal.read(1, 4, 5, 1)[0][0]


def test_recovery_truncates_both_groups_and_lists_dropped_revocations_first(cluster, history):
    history.change_access(add_user={"token": {"user": "bob", "kind": "token", "digest": bytes(32)}})
    history.change_access(set_signing_key={"key": BUG.encode()})
    history.change_access(note_use={})
    history.change_access(disable_user={"user": "bob", "disabled": True})
    cluster.write("n1", history, applied={0: 1, 1: 2})
    cluster.plant_bug()
    options = DROP, "--lost=n2", "--lost=n3"

    preview = cluster.preview("n1", *options)
    assert [(one["group"], one["index"]) for one in preview["dropped"]] == [
        (0, 4), (0, 6), (0, 5), (1, 4), (1, 5),
    ]  # fmt: skip
    assert preview["access_as_of_ms"] == history.logs[0].entries[2].time_ms

    done = cluster.recover("n1", *options)
    revocations = [line for line in done.stderr.splitlines() if "may revoke access" in line]
    assert "disable user user=bob" in revocations[1]
    assert BUG not in revocations[0], "a key is a secret"
    assert cluster.rows("n1", 0, "SELECT name FROM users WHERE NOT disabled") == ["bob"]
    assert cluster.pushes("n1") == "ab"


def test_dropping_a_failing_entry_needs_every_members_disk_compared_or_declared_lost(
    cluster, history
):
    stop_at_the_bug(cluster, history)

    assert_refused(cluster, cluster.recover("n1", DROP), "disk of n2, n3 was not compared")
    twice = cluster.recover("n1", DROP, compare=["n2", "n2"])
    assert_refused(cluster, twice, "disk of n3 was not compared")
    assert_refused(cluster, cluster.recover("n1", DROP, "--lost=n4"), "names no member")
    assert cluster.recover("n1", "--lost=n3").exit_code == 2

    record_wrong_disk(cluster.folder / "n3", "older-start", "it is an older copy", "n2")
    older = cluster.recover("n1", DROP, compare=["n2", "n3"])
    assert_refused(cluster, older, "disk of n3 was not compared")
    assert cluster.recover("n1", DROP, "--lost=n3", compare=["n2"]).exit_code == 0


def test_dropping_a_failing_entry_is_refused_if_another_node_has_applied_it(cluster, history):
    cluster.write("n2", history, applied={1: 4})  # it runs another release
    stop_at_the_bug(cluster, history, ["n1", "n3"])

    for options in ([], ["--lost=n2"], ["--exported"]):
        done = cluster.recover("n1", DROP, *options, compare=["n2", "n3"])
        assert_refused(cluster, done, "has applied entry 4 of group 1")

    assert cluster.recover("n2", compare=["n1", "n3"]).exit_code == 0, "as the refusal advises"
    assert cluster.pushes("n2") == f"{BUG}abc"


@pytest.mark.parametrize("sign", ["segment", "receipt", "later segment", "damage", "other history"])
def test_dropping_a_failing_entry_is_refused_if_the_archive_may_have_it(cluster, history, sign):
    archived = history
    if sign == "other history":  # only after the entry, so the archive's log is not replayed
        archived = History().push(["a", "b", BUG]).elect(2).push("x")
    log = cluster.archive(archived)[1]
    segments = [cluster.folder / "archive" / log.segment_name(index) for index in (4, 5)]
    if sign == "receipt":
        log.archive.create(log.receipt_name(Stamp(4, START_MS + 3, START_MS + 9)))
    if sign in ("receipt", "later segment", "damage"):
        segments[0].unlink()
    if sign in ("receipt", "damage"):
        segments[1].unlink()
    if sign == "damage":
        segments[0].write_bytes(b"damaged")
    stop_at_the_bug(cluster, history)

    done = cluster.recover("n1", DROP, "--exported", compare=["n2", "n3"])
    assert_refused(cluster, done, "so it may have been acknowledged")


def test_dropping_a_failing_entry_is_refused_if_a_peer_has_a_longer_log_in_the_other_group(
    cluster, history
):
    revoked = history.copy().change_access(remove_user={"user": "bob"})
    cluster.write("n2", revoked, applied=BEHIND)
    stop_at_the_bug(cluster, history, ["n1", "n3"])

    assert_refused(cluster, cluster.recover("n1", DROP, compare=["n2", "n3"]), "goes further")


def test_recovery_that_should_drop_a_failing_entry_is_refused_if_no_entry_fails(cluster, history):
    cluster.write("n1", history, applied=BEHIND)
    assert_refused(cluster, cluster.recover("n1", DROP, "--lost=n2", "--lost=n3"), "none to drop")


class Killed(BaseException):
    pass


def test_old_journal_is_kept_although_recovery_is_killed_at_each_step(cluster, history):
    stop_at_the_bug(cluster, history)
    broken, done = set(), None

    def hit(name):
        if name.startswith(("recover.", "restore.")) and name not in broken:
            broken.add(name)
            raise Killed

    while done is None:
        with at_every_failpoint(hit), contextlib.suppress(Killed):
            done = cluster.recover("n1", DROP, compare=["n2", "n3"])
    assert {"recover.before_prepared", "recover.after_group"} < broken
    assert (done.exit_code, cluster.pushes("n1")) == (0, "ab")
    with Journal.open(cluster.folder / "n1/before-recover/tested/journal") as journal:
        assert (journal.first_index(1), journal.last_index(1)) == (1, 5)


def test_recovery_ignores_log_divergence_and_archive_receipts_after_the_dropped_entry(
    cluster, history
):
    kept_ms = history.logs[1].entries[2].time_ms
    log = cluster.archive(History().push("ab"))[1]
    log.archive.create(log.receipt_name(Stamp(3, kept_ms, kept_ms + 1000)))
    cluster.write("n2", History().push(["a", "b", BUG]).copy(1000).push("x"), applied=BEHIND)
    stop_at_the_bug(cluster, history, ["n1"])

    preview = cluster.preview("n1", DROP, "--lost=n3", compare=["n2"])
    assert preview["disagreements"] == []
    assert preview["result"][1]["not_known_after_ms"] == kept_ms
