"""What the core, the status and the doctor make of the backup's facts."""

import re
import subprocess
import sys
from types import SimpleNamespace

import pytest
from support.core_parts import archive_feed
from support.edge import edge_config

from quorepo.cluster.backup.archive import core_feed
from quorepo.cluster.backup.archive.core_feed import FeedSettings
from quorepo.cluster.backup.archiver.backup_status import backup_status
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.backup.fence_record import FenceRecord
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.problem_kinds import Kind
from quorepo.cluster.raft.interface import LogExtent
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.cli.backup.status import _print, backup_document
from quorepo.rpc.cli.doctor.archive_checks import check_archive
from quorepo.rpc.cli.doctor.findings import Machine
from quorepo.rpc.client.backup_types import BackupStatus
from quorepo.rpc.client.by_name import from_message
from quorepo.rpc.edge.metrics import BackupMetrics

URL, DAY_MS = "file:///hidden", 86_400_000
NOW_MS = 100 * DAY_MS
CONFIG = BackupSection(url=URL, key_file="/hidden.key")


def cluster(**leader):
    """n1 leads, and has the report `leader`. n2 has heard nothing for a day."""
    reports = {
        "n1": {"url": URL, "groups": {0: {"leading_term": 1}}, **leader},
        "n2": {"url": URL, "groups": {0: {"behind_ms": DAY_MS}}},
    }
    views = [{"node": node, "groups": [{}], "backup": one} for node, one in reports.items()]
    return core_pb2.CoreStatus(groups=[{}], views=views, condition={"clock_ms": NOW_MS})


def led(**values):
    return {"groups": {0: {"leading_term": 1, **values}}}


@pytest.mark.parametrize(
    ("leader", "kinds"),
    [
        ({}, ""),
        ({"url": ""}, "differs behind"),
        ({"url": "file:///other"}, "differs"),
        ({"silent_ms": 60_000}, "failing"),
        ({"journal_used": 0.6}, ""),
        ({"journal_used": 0.6, **led(behind_ms=301_000)}, "behind backlog"),
        (led(progress={"gap": "x", "gap_ms": NOW_MS}), "gap"),
        (led(progress={"gap": "x", "gap_ms": NOW_MS - DAY_MS}), ""),
        (led(progress={"index": 7}, first_index=7), ""),
        (led(progress={"index": 7}, first_index=8), "gap"),
        (led(progress={"index": 7}, first_index=8, leading_term=0), ""),  # n2 may have entry 8
        ({"survey": {"verified_ms": NOW_MS}}, "unsound"),
        ({"survey": {"size_bytes": 1}, **led(progress={"begun_ms": NOW_MS - DAY_MS})}, ""),
        ({"survey": {"size_bytes": 1}, **led(progress={"begun_ms": DAY_MS})}, "unverified"),
    ],
)
def test_backup_status_reports_a_lagging_failing_mismatched_gapped_or_unverified_archive(
    leader, kinds
):
    found = [one.kind for one in backup_status(cluster(**leader), CONFIG).problems]
    assert found == [f"backup_{kind}" for kind in kinds.split()]
    assert set(found) <= set(Kind)


def test_failed_verification_advises_cluster_verify_and_then_a_new_base_backup():
    [problem] = backup_status(cluster(survey={"verified_ms": NOW_MS}), CONFIG).problems

    step = problem.next_step
    assert step.index("cluster verify") < step.index("now --base") < step.index("backup verify")


@pytest.mark.parametrize(
    ("held_s", "is_short", "is_told"),
    [(0, True, False), (600, False, False), (600, True, True), (4000, False, True)],
)
def test_base_backup_that_delays_the_sweep_is_reported_as_a_backup_backlog_problem(
    held_s, is_short, is_told
):
    space = SimpleNamespace(low=lambda: is_short)
    feed = archive_feed(FeedSettings(URL, 1000), None, [], space, "", sweep_held_s=lambda: held_s)
    status = backup_status(cluster(sweep_held_ms=feed.describe().sweep_held_ms), CONFIG)
    assert [one.kind for one in status.problems] == ["backup_backlog"] * is_told


def test_backup_lag_is_unset_when_backup_is_disabled():
    status = backup_status(core_pb2.CoreStatus(), BackupSection())
    assert not status.enabled
    assert not status.HasField("behind_s")


@pytest.mark.parametrize(
    ("group", "line", "kinds"),
    [
        ({"behind_ms": DAY_MS}, "not known: no leader archives it", []),
        ({"behind_ms": DAY_MS, "progress": {"index": 7}}, "entry 7; the rest is not known", []),
        ({"progress": {"index": 7}}, "entry 7; the rest is not known", []),
        ({"leading_term": 1, "behind_ms": DAY_MS, "unknown_ms": 9}, "n1 has not read", []),
        ({"leading_term": 1, "unknown_ms": DAY_MS}, "n1 has not read", ["backup_behind"]),
    ],
)
def test_unavailable_backup_figures_are_shown_as_not_known(group, line, kinds, capsys):
    status = backup_status(cluster(groups={0: group}), CONFIG)
    assert [one.kind for one in status.problems] == kinds
    document = backup_document(from_message(BackupStatus, status))
    assert document["behind_s"] is document["groups"][0]["behind_entries"] is None
    _print(document)
    told = capsys.readouterr().out
    assert line in told
    for figure in ("behind", "size", "timeline", "oldest moment", "last verification"):
        assert re.search(f"^{figure} +not known", told, re.MULTILINE)
    (metrics := BackupMetrics()).status = status
    assert [one.name for one in metrics.collect()] == [
        "quorepo_backup_enabled",
        "quorepo_backup_written_bytes",
    ]


def test_follower_keeps_unarchived_entries_only_within_its_journal_and_disk_limits():
    def pinned(*heard, journal_bytes=1000, free_bytes=2 << 30, is_low=False):
        host = SimpleNamespace(status=lambda _: SimpleNamespace(term=2))
        space = SimpleNamespace(
            free_bytes=lambda: free_bytes, reserve_bytes=1 << 30, low=lambda: is_low
        )
        feed = archive_feed(FeedSettings(URL, 1000), host, [0], space, "")
        for url, term, index in heard:
            told = {"url": url, **led(leading_term=term, progress={"index": index})}
            feed.update_from_peers([core_pb2.CoreStatus(backup=told)])
        return feed.pinned_index(0, LogExtent(10, 99, 99, 0, journal_bytes, 1))

    assert pinned() == pinned(("file:///other", 2, 50)) == 1
    assert pinned((URL, 0, 20), (URL, 2, 50), (URL, 1, 70)) == 49
    assert pinned((URL, 2, 5)) is None
    assert pinned(journal_bytes=1001) is None
    assert pinned(free_bytes=(1 << 30) + 1000) is None
    assert pinned(is_low=True) is None, "the disk lacks inodes"


def test_low_disk_with_a_tier_keeps_unarchived_entries_unless_the_archiver_lags_far(monkeypatch):
    space = SimpleNamespace(free_bytes=lambda: 0, reserve_bytes=1000, low=lambda: True)
    feed = archive_feed(FeedSettings(URL, 1000), None, [0], space, "", has_tier=True)
    extent = (1, 9, 9, 0, 10, 1)
    assert feed.pinned_index(0, LogExtent(*extent)) == 1
    later_ms = core_feed.now_ms() + 60_000
    monkeypatch.setattr(core_feed, "now_ms", lambda: later_ms)
    assert feed.pinned_index(0, LogExtent(*extent)) is None


def test_doctor_reports_archive_access_key_and_ownership_problems(tmp_path, root, group):
    def findings(**backup):
        config = edge_config(tmp_path / "data", backup={"url": root.as_uri(), **backup})
        return str([(one.severity, one.what) for one in check_archive(Machine(config, root, None))])

    key = tmp_path / "key"
    (data := tmp_path / "data").mkdir()
    assert "'ok', 'timeline 1" in findings()
    assert "'warning', \"cannot open" in findings(url=f"{root.as_uri()}-absent")
    (empty := tmp_path / "empty").mkdir()
    assert "needs a key" in findings(url=empty.as_uri())
    assert "has no timeline yet" in findings(url=empty.as_uri(), allow_unencrypted=True)
    FenceRecord("own", empty.as_uri(), 1).save(data)
    assert "not mounted" in findings(url=empty.as_uri())
    assert "'error', 'cannot read the key" in findings(key_file=key)
    key.touch(0o600)
    key.write_text("ab" * 32)
    assert "is not encrypted" in findings(key_file=key)
    NodeIdentity.open(data, "n1").joined("own", log_pb2.Configuration()).save(data)
    assert "cluster tested, and this node to own" in findings()


def test_core_and_edge_do_not_import_the_object_store_library():
    server = "quorepo.rpc.edge.grpc.transport.grpc_server"
    modules = f"quorepo.cluster.core, {server}, quorepo.rpc.node.edge_wiring"
    code = f"import sys, {modules}; sys.exit('obstore' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
