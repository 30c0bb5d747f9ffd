"""What health, the doctor and the configuration make of the tier's facts."""

from unittest import mock

import pytest
from click.testing import CliRunner
from support.edge import edge_config

from quorepo import errors
from quorepo.cluster.backup.archive.tier_store import TierStore
from quorepo.cluster.backup.archiver.archiver_tasks import _problem_of
from quorepo.cluster.backup.archiver.backup_status import backup_status
from quorepo.cluster.backup.archiver.led_group import StoredFilesLost
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.problem_kinds import Kind
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.cli.backup import now
from quorepo.rpc.cli.common.failures import EXIT_FOUND
from quorepo.rpc.cli.doctor.archive_checks import check_tier
from quorepo.rpc.cli.doctor.findings import Machine
from quorepo.rpc.client.attempts import Attempts
from quorepo.rpc.edge.health.assessment import assess
from quorepo.rpc.edge.health.procedures import add_new_node
from quorepo.rpc.edge.health.tier_status import add_reports
from quorepo.v1 import cluster_pb2

URL, NOW_MS = "file:///hidden", 10**12
WELL = {"url": URL, "report": {"backlog_bytes_max": 1000}}


def judged(second=WELL, **figures):
    """n1 is well, and n2 reports `second`."""
    views = [
        {"node": node, "groups": [{}], "tier": told, "condition": {"clock_ms": NOW_MS}}
        for node, told in (("n1", WELL), ("n2", second))
    ]
    status = cluster_pb2.GetStatusResponse(
        nodes=[{"name": name, "reachable": True, "ready": True} for name in ("n1", "n2")],
        groups=[{"leader": "n1"}],
        tier={"enabled": True, "has_backup": True, **figures},
    )
    add_reports(status.tier, core_pb2.CoreStatus(views=views))
    return assess(status)


def reporting(**report):
    return {**WELL, "report": report}


@pytest.mark.parametrize(
    ("second", "figures", "kind"),
    [
        (WELL, {"backlog_bytes": 10**9, "new_backlog_bytes": 750, "backlog_age_s": 7000}, ""),
        (WELL, {"new_backlog_bytes": 1000}, "tier_backlog"),
        (WELL, {"new_backlog_bytes": 1001}, "tier_full"),
        (WELL, {"backlog_age_s": 8000}, "tier_behind"),
        (reporting(stored_ms=NOW_MS - 60_000), {"backlog_age_s": 10**6}, ""),
        (None, {}, "tier_differs"),
        ({**WELL, "url": "file:///hidden2"}, {}, "tier_differs"),
        ({**WELL, "silent_ms": 31_000}, {}, "tier_failing"),
        (reporting(problems=[{"what": "down", "next_step": "mend"}]), {}, "tier_failing"),
        (reporting(check={"lost_files": 1}), {}, "tier_lost"),
        (reporting(has_copied_cluster=True), {}, "tier_shared"),
        ({**WELL, "eviction_problem": "down"}, {}, "tier_no_room"),
        ({**WELL, "load_failed_ms": NOW_MS - 1000}, {}, "tier_loads_fail"),
        ({**WELL, "load_failed_ms": NOW_MS - 400_000}, {}, ""),
        (None, {"enabled": False, "has_backup": False}, ""),
    ],
)
def test_each_tier_fault_gives_exactly_one_health_problem(second, figures, kind):
    assessment = judged(second, **figures)
    assert [one.kind for one in assessment.problems] == ([kind] if kind else [])
    assert (assessment.verdict == "healthy") == (not kind)
    assert all(one.next_step and one.kind in set(Kind) for one in assessment.problems)
    assert "hidden" not in str(assessment)
    if kind in ("tier_lost", "tier_failing", "tier_loads_fail", "tier_full"):
        assert "everything is served" not in assessment.meaning


def test_tier_without_a_backup_is_healthy_with_a_single_copy_warning():
    assessment = judged(has_backup=False)
    assert (assessment.verdict, assessment.problems[0].kind) == ("healthy", "tier_one_copy")


@pytest.mark.parametrize(
    ("new", "pushes", "verdict"),
    [(1001, [False, True], "degraded"), (2001, [False, False], "unavailable")],
)
def test_node_above_its_backlog_limit_is_reported_as_refusing_pushes(new, pushes, verdict):
    assessment = judged(reporting(backlog_bytes_max=2000), new_backlog_bytes=new)
    assert ([one.pushes for one in assessment.services], assessment.verdict) == (pushes, verdict)


def test_client_tries_each_node_once_after_a_failed_load_and_reports_that_cause():
    failed = errors.Unavailable(
        "down", reason="UNAVAILABLE", code="UNAVAILABLE", metadata={"load": "failed"}
    )
    silent = errors.Unavailable("no answer", reason="TRANSPORT", code="DEADLINE_EXCEEDED")
    attempts = Attempts(60, 60, nodes=2)
    for error in (failed, silent):
        attempts.failed(error)
    assert attempts.final_error(silent) is failed
    with pytest.raises(errors.Unavailable, match="down"):
        attempts.failed(failed)


def test_backup_now_reports_lost_files_and_exits_nonzero(monkeypatch):
    problem = _problem_of(StoredFilesLost("it lacks files", next_step="mend"), URL)
    backup = {"url": URL, "problems": [problem]}
    told = core_pb2.CoreStatus(groups=[{}], views=[{"groups": [{}], "backup": backup}])
    opened = mock.MagicMock()
    answer = opened.return_value.__enter__.return_value.backup.now
    answer.return_value = backup_status(told, BackupSection(url=URL))
    monkeypatch.setattr(now, "api_client", opened)
    monkeypatch.setattr(now, "backup_document", lambda status: {})
    result = CliRunner().invoke(now.command, standalone_mode=False)
    assert "except lost files" in result.output
    assert result.exception.exit_code == EXIT_FOUND


def test_doctor_reports_a_missing_or_valid_tier_and_an_unreadable_key(tmp_path):
    def findings(**tier):
        machine = Machine(edge_config(tmp_path / "data", tier=tier), tmp_path, None)
        return str([(one.severity, one.what) for one in check_tier(machine)])

    url, key = (tmp_path / "tier").as_uri(), tmp_path / "key"
    assert "'ok', 'no tier.url" in findings()
    assert "'warning'" in findings(url=url)
    store = TierStore.open(url, None, create=True)
    assert "has no tier" in findings(url=url)
    tier_id = store.claim("cluster")
    assert f"'ok', '{url} is tier {tier_id.hex()}" in findings(url=url)
    assert "'error', 'cannot read the key" in findings(url=url, key_file=key)


def test_tier_url_that_overlaps_the_backup_url_is_refused(tmp_path):
    def configure(tier):
        edge_config(tmp_path, tier={"url": tier}, backup={"url": "s3://bucket/git"})

    for tier in ("s3://bucket/git/", "s3://bucket", "s3://bucket/git/cold?region=eu"):
        with pytest.raises(ValueError, match="the same place"):
            configure(tier)
    configure("s3://bucket/git-cold")
    configure("s3://bucket/git?endpoint=https://other.example")


@pytest.mark.parametrize("has_backup", [False, True])
def test_instructions_for_a_new_node_mention_the_tier_config_section(has_backup):
    status = cluster_pb2.GetStatusResponse(
        answered_by="n1",
        nodes=[{"name": "n1"}],
        tier={"enabled": True},
        backup={"enabled": has_backup},
    )
    steps = add_new_node(status)
    assert ("[tier] section" in steps, "[backup] section" in steps) == (True, has_backup)
