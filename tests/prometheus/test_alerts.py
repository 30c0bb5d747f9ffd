"""When single alerts fire and when they do not, in clusters that no drill has."""

import pytest

from prometheus.series import RULES
from prometheus.tools import check_alerts

MINUTE = 60
ALWAYS = "x100"


def node(name, job="quorepo", **values):
    """Series of one node that answers and is well, but for `values`."""
    labels = f'instance="{name}",job="{job}"'
    shown = {"up": 1, "quorepo_ready": 1, **values}
    return {f"{metric}{{{labels}}}": f"{value}{ALWAYS}" for metric, value in shown.items()}


def problem(name, kind, count=1):
    series = f'quorepo_health_problems{{instance="{name}",job="quorepo",kind="{kind}"}}'
    return {series: f"{count}{ALWAYS}"}


def member(name, cluster, job="quorepo"):
    labels = f'instance="{name}",job="{job}",cluster_id="{cluster}"'
    return {f"quorepo_cluster_info{{{labels}}}": f"1{ALWAYS}"}


def verdict(name, word):
    return {f'quorepo_health{{instance="{name}",job="quorepo",verdict="{word}"}}': f"1{ALWAYS}"}


def pushes(result, values):
    return {f'quorepo_pushes_total{{instance="n1",job="quorepo",result="{result}"}}': values}


def test_two_cluster_ids_in_one_scrape_job_raise_an_alert(tmp_path):
    series = {**node("n1"), **node("n2"), **member("n1", "a"), **member("n2", "b")}
    check_alerts(tmp_path, series, {"QuorepoTwoClusters": (MINUTE, None)})


def test_node_that_sees_another_cluster_raises_an_alert(tmp_path):
    series = {**node("n1"), **problem("n1", "second_cluster")}
    check_alerts(tmp_path, series, {"QuorepoTwoClusters": (MINUTE, None)})


def test_separate_scrape_jobs_raise_no_two_clusters_alert_and_a_down_job_alerts_once(tmp_path):
    series = {**node("n1"), **node("n1", "quorepo-berlin")}
    for name in ("n1", "n2"):
        series |= {f'up{{instance="{name}",job="quorepo-paris"}}': f"0{ALWAYS}"}
    series |= {**member("n1", "a"), **member("n1", "b", "quorepo-berlin")}
    check_alerts(tmp_path, series, {"QuorepoAllScrapesFail": (MINUTE, None)})


@pytest.mark.parametrize(("silent", "alert"), [(0, "QuorepoScrapeFails"), (1, "QuorepoNodeDown")])
def test_failed_scrape_raises_the_node_down_alert_only_if_a_peer_reports_a_silent_node(
    tmp_path, silent, alert
):
    series = node("n1") | problem("n1", "node_silent", silent)
    series['up{instance="n2",job="quorepo"}'] = f"0{ALWAYS}"
    check_alerts(tmp_path, series, {alert: (2 * MINUTE, None)})


def test_wrong_time_on_all_nodes_raises_an_alert(tmp_path):
    name = "quorepo_background_job_success_timestamp_seconds"
    name += '{instance="n1",job="quorepo",name="health"}'
    series = node("n1") | problem("n1", "log_time_ahead") | {name: f"90000{ALWAYS}"}
    expected = {"QuorepoClockJumped": (MINUTE, None), "QuorepoLogTimeAhead": (5 * MINUTE, None)}
    check_alerts(tmp_path, series, expected)


def test_superseded_cluster_and_expired_backup_lease_each_raise_an_alert(tmp_path):
    series = node("n1") | problem("n1", "superseded") | problem("n1", "no_lease")
    check_alerts(
        tmp_path, series, {"QuorepoSuperseded": (0, None), "QuorepoNoLease": (MINUTE, None)}
    )


def test_repeatedly_failing_pushes_raise_an_alert(tmp_path):
    series = {**node("n1"), **pushes("ok", "0+9x100"), **pushes("failed", "0+1x100")}
    check_alerts(tmp_path, series, {"QuorepoPushesFail": (3 * MINUTE + 15, None)})


def test_dropped_log_lines_raise_an_alert(tmp_path):
    name = 'quorepo_log_lines_dropped_total{instance="n1",job="quorepo"}'
    check_alerts(tmp_path, {**node("n1"), name: "0+9x100"}, {"QuorepoLogLinesDropped": (15, None)})


def test_a_killed_hung_process_raises_an_alert(tmp_path):
    name = 'quorepo_hung_processes_killed_total{instance="n1",job="quorepo",kind="core"}'
    check_alerts(tmp_path, {**node("n1"), name: "0+1x100"}, {"QuorepoProcessHung": (15, None)})


def test_refusing_clients_as_busy_raises_an_alert_and_a_long_queue_does_not(tmp_path):
    name = 'quorepo_busy_refusals_total{instance="n1",job="quorepo",limit="push.wait_s"}'
    queues = node("n1", quorepo_workers_queue=62, quorepo_pushes_waiting=64)
    fires = {"QuorepoClientsRefusedAsBusy": (5 * MINUTE + 15, None)}
    check_alerts(tmp_path, {**queues, name: "0+1x100"}, fires)
    check_alerts(tmp_path, {**queues, name: "0x100"}, {})


def test_failing_callback_raises_an_alert_and_its_denials_do_not(tmp_path):
    name = 'quorepo_callbacks_total{instance="n1",job="quorepo",kind="push",result="%s"}'
    fires = {"QuorepoCallbacksFail": (3 * MINUTE + 15, None)}
    check_alerts(tmp_path, {**node("n1"), name % "failed": "0+1x100"}, fires)
    check_alerts(tmp_path, {**node("n1"), name % "no": "0+1x100"}, {})


def test_rejected_pushes_and_one_burst_of_failures_raise_no_alert(tmp_path):
    series = {
        **node("n1"),
        **pushes("ok", "0+9x100"),
        **pushes("rejected", "0+90x100"),
        **pushes("unknown", "0x8 5x100"),  # a node was killed under them
    }
    check_alerts(tmp_path, series, {})


def test_nodes_dropped_by_service_discovery_raise_an_alert(tmp_path):
    """No node is left, and so no `up` that could be 0."""
    series = dict.fromkeys((*node("n1"), *node("n2")), "1x4 stale")
    check_alerts(tmp_path, series, {"QuorepoNotScraped": (5 * MINUTE, None)}, begins_s=75)


def test_prometheus_that_scrapes_no_node_raises_an_alert(tmp_path):
    other = {'up{instance="n1",job="node"}': f"1{ALWAYS}"}
    check_alerts(tmp_path, other, {"QuorepoNotScraped": (5 * MINUTE, None)})


def test_one_partitioned_node_raises_no_outage_alert(tmp_path):
    series = {
        **node("n1"), **problem("n1", "node_silent"),
        **node("n2"), **problem("n2", "node_silent"),
        **node("n3", quorepo_ready=0), **problem("n3", "no_majority"),
        **verdict("n3", "unavailable"),
    }  # fmt: skip
    fires = {"QuorepoNodeDoesNotServe": (5 * MINUTE, None), "QuorepoNodeSilent": (5 * MINUTE, None)}
    check_alerts(tmp_path, series, fires)


def test_healthy_two_node_cluster_raises_no_alert(tmp_path):
    """Neither may fail, and whoever made them two knows that."""
    series = {**node("n1"), **node("n2")}
    for name in ("n1", "n2"):
        series |= {**problem(name, "next_failure"), **verdict(name, "healthy")}
    check_alerts(tmp_path, series, {})


def test_lost_peer_connection_alerts_only_if_the_peer_is_up(tmp_path):
    lost = {'quorepo_peer_connected{instance="n1",job="quorepo",peer="n2"}': f"0{ALWAYS}"}
    check_alerts(tmp_path, {**node("n1"), **lost}, {})
    series = {**node("n1"), **lost, **problem("n1", "disconnected")}
    check_alerts(tmp_path, series, {"QuorepoPeerDisconnected": (MINUTE, None)})


def test_each_backup_problem_raises_its_alert(tmp_path):
    for kind, alert, minutes in (
        ("backup_behind", "QuorepoBackupOld", 2),
        ("backup_failing", "QuorepoBackupFails", 10),
        ("backup_differs", "QuorepoBackupFails", 10),
        ("backup_backlog", "QuorepoBackupBacklog", 2),
        ("backup_gap", "QuorepoBackupGap", 0),
        ("backup_unsound", "QuorepoBackupVerificationFailed", 0),
        ("backup_unverified", "QuorepoBackupNotVerified", 30),
    ):
        check_alerts(tmp_path, node("n1") | problem("n1", kind), {alert: (minutes * MINUTE, None)})


def test_repeated_config_reload_failures_raise_an_alert_and_a_single_one_does_not(tmp_path):
    series = 'quorepo_config_reloads_total{instance="n1",job="quorepo",result="failed"}'
    check_alerts(tmp_path, {**node("n1"), series: "0x4 1x100"}, {})
    fires = {"QuorepoConfigurationWrong": (2 * MINUTE + 15, None)}
    check_alerts(tmp_path, {**node("n1"), series: "0+3x100"}, fires)


def test_settings_that_differ_between_nodes_for_15_minutes_raise_an_alert(tmp_path):
    series = node("n1") | problem("n1", "settings_differ")
    check_alerts(tmp_path, series, {"QuorepoSettingsDiffer": (15 * MINUTE, None)})


def test_problems_of_certificates_raise_alerts(tmp_path):
    for kind, alert, minutes in (
        ("ca_expires", "QuorepoCaExpires", 15),
        ("handshake_failed", "QuorepoTlsFails", 5),
    ):
        check_alerts(tmp_path, node("n1") | problem("n1", kind), {alert: (minutes * MINUTE, None)})


def test_lasting_link_dns_file_or_node_performance_problems_raise_their_alerts(tmp_path):
    for kind, alert, minutes in (
        ("link_slow", "QuorepoLinkSlow", 10),
        ("link_unstable", "QuorepoLinkUnstable", 10),
        ("file_stalled", "QuorepoFileOrDnsStalled", 5),
        ("dns_stalled", "QuorepoFileOrDnsStalled", 5),
        ("name_unresolved", "QuorepoNameUnresolved", 10),
        ("node_slow", "QuorepoNodeSlow", 10),
        ("node_unfit", "QuorepoNodeUnfit", 5),
        ("slow_entry", "QuorepoNodeUnfit", 5),
        ("no_pushes", "QuorepoNoPushes", 2),
        ("leader_misplaced", "QuorepoLeaderMisplaced", 30),
    ):
        check_alerts(tmp_path, node("n1") | problem("n1", kind), {alert: (minutes * MINUTE, None)})


def test_lagging_learner_raises_an_alert(tmp_path):
    series = node("n1") | problem("n1", "learner_behind")
    check_alerts(tmp_path, series, {"QuorepoLearnerBehind": (MINUTE, None)})


def test_bad_users_file_or_outdated_access_data_alerts_but_an_election_does_not(tmp_path):
    check_alerts(tmp_path, node("n1", quorepo_access_age_seconds=10), {})
    series = node("n1", quorepo_users_file_unusable=1, quorepo_access_age_seconds=301)
    fires = {
        "QuorepoUsersFileWrong": (MINUTE, None),
        "QuorepoUsersFilesDiffer": (10 * MINUTE, None),
        "QuorepoAccessOutdated": (0, None),
    }
    check_alerts(tmp_path, series | problem("n1", "users_files_differ"), fires)


@pytest.mark.parametrize(
    ("kind", "alert", "minutes"),
    [
        ("tier_differs", "QuorepoTierFails", 10),
        ("tier_backlog", "QuorepoTierBacklog", 5),
        ("tier_full", "QuorepoTierRefusesPushes", 2),
        ("tier_no_room", "QuorepoTierNoRoom", 5),
        ("tier_loads_fail", "QuorepoTierLoadsFail", 6),
        ("tier_lost", "QuorepoTierLostFiles", 0),
    ],
)
def test_each_storage_tier_problem_raises_its_alert(tmp_path, kind, alert, minutes):
    series = node("n1") | problem("n1", kind) | problem("n1", "tier_one_copy")
    check_alerts(tmp_path, series, {alert: (minutes * MINUTE, None)})


def test_stuck_mirror_raises_an_alert(tmp_path):
    series = node("n1") | problem("n1", "mirror_stuck")
    check_alerts(tmp_path, series, {"QuorepoMirrorStuck": (15 * MINUTE, None)})


def test_unfinished_move_of_a_repository_folder_raises_an_alert(tmp_path):
    series = node("n1") | problem("n1", "move_stalled")
    check_alerts(tmp_path, series, {"QuorepoMoveStalled": (15 * MINUTE, None)})


def test_advertised_url_that_stopped_working_alerts_and_an_unconfirmed_one_does_not(tmp_path):
    series = node("n1") | problem("n1", "url_down")
    check_alerts(tmp_path, series, {"QuorepoUrlDown": (2 * MINUTE, None)})
    check_alerts(tmp_path, node("n1") | problem("n1", "url_unconfirmed"), {})


def test_outdated_keys_of_a_token_issuer_raise_an_alert(tmp_path):
    series = node("n1") | problem("n1", "issuer_keys_old")
    check_alerts(tmp_path, series, {"QuorepoIssuerKeysOld": (0, None)})


def test_repeatedly_failing_background_job_raises_an_alert(tmp_path):
    series = node("n1") | problem("n1", "job_failing")
    check_alerts(tmp_path, series, {"QuorepoBackgroundJobFails": (5 * MINUTE, None)})


def test_repeatedly_failing_health_job_raises_an_alert_from_its_failure_counter(tmp_path):
    name = 'quorepo_background_job_failures_total{instance="n1",job="quorepo",name="health"}'
    check_alerts(tmp_path, node("n1") | {name: "0 1x100"}, {})
    series = node("n1") | {name: "0+3x100"}
    check_alerts(tmp_path, series, {"QuorepoBackgroundJobFails": (5 * MINUTE + 15, None)})


def test_lasting_event_loop_lag_raises_an_alert_and_one_pause_does_not(tmp_path):
    name = 'quorepo_event_loop_lag_seconds_sum{instance="n1",job="quorepo"}'
    check_alerts(tmp_path, node("n1") | {name: "0 60+1x100"}, {})
    fires = {"QuorepoEventLoopBlocked": (5 * MINUTE + 30, None)}
    check_alerts(tmp_path, node("n1") | {name: "0+14x100"}, fires)


def test_sustained_edge_process_cpu_load_alerts_but_a_burst_or_another_scrape_job_does_not(
    tmp_path,
):
    name = 'process_cpu_seconds_total{instance="n1",job="%s",process="edge"}'
    fires = {"QuorepoEdgeSaturated": (11 * MINUTE + 45, None)}
    check_alerts(tmp_path, node("n1") | {name % "quorepo": "0+14x100"}, fires)
    quiet = {name % "quorepo": "0+15x20 300+9x80", name % "other": "0+15x100"}
    check_alerts(tmp_path, node("n1") | quiet, {})


def test_crash_looping_front_process_raises_an_alert_and_one_restart_does_not(tmp_path):
    name = 'quorepo_fronts{instance="n1",job="quorepo",state="%s"}'
    series = node("n1") | {name % "configured": "4x100"}
    fires = {"QuorepoFrontsDown": (10 * MINUTE, None)}
    check_alerts(tmp_path, series | {name % "up": "3 4 4 " * 33 + "3"}, fires)
    check_alerts(tmp_path, series | {name % "up": "3 4x100"}, {})


def test_repeatedly_failing_forge_requests_raise_an_alert(tmp_path):
    name = 'quorepo_forge_requests_total{instance="n1",job="quorepo",result="%s"}'
    series = node("n1") | {name % "failed": "0+3x100"}
    check_alerts(tmp_path, series | {name % "ok": "0+100x100"}, {})
    check_alerts(tmp_path, series, {"QuorepoForgeFails": (10 * MINUTE + 15, None)})


def test_stuck_webhook_raises_an_alert(tmp_path):
    series = node("n1") | problem("n1", "webhook_stuck")
    check_alerts(tmp_path, series, {"QuorepoWebhookStuck": (0, None)})


def test_expiring_credentials_raise_an_alert(tmp_path):
    series = node("n1", quorepo_credentials_expiring=2)
    check_alerts(tmp_path, series, {"QuorepoCredentialsExpire": (15 * MINUTE, None)})


def test_push_callback_that_is_banned_or_lost_its_owner_raises_an_alert(tmp_path):
    series = node("n1") | problem("n1", "callback_stopped")
    check_alerts(tmp_path, series, {"QuorepoCallbackStopped": (0, None)})


def test_overdue_deletion_of_an_expired_repository_alerts_only_if_all_nodes_report_it(tmp_path):
    late = node("n1", quorepo_end_overdue_seconds=700)
    check_alerts(tmp_path, late, {"QuorepoEndOverdue": (5 * MINUTE, None)})
    check_alerts(tmp_path, late | node("n2", quorepo_end_overdue_seconds=0), {})


@pytest.mark.parametrize(("level", "fires"), [(12, {"QuorepoLevelHeld": (MINUTE, None)}), (13, {})])
def test_feature_level_held_back_for_too_long_raises_an_alert(tmp_path, monkeypatch, level, fires):
    sooner = tmp_path / "rules.yml"
    sooner.write_text(RULES.read_text().replace("for: 14d", "for: 1m"))
    monkeypatch.setattr("prometheus.tools.RULES", sooner)
    check_alerts(tmp_path, node("n1", quorepo_level_known=13, quorepo_level_cluster=level), fires)


def test_an_overdue_job_fires_an_alert(tmp_path):
    series = node("n1") | problem("n1", "job_overdue")
    check_alerts(tmp_path, series, {"QuorepoJobOverdue": (15 * MINUTE, None)})


@pytest.mark.parametrize(
    ("values", "alerts"),
    [  # a day has 5,760 scrapes
        ({"disk_free_bytes": "17000-1"}, ["QuorepoDiskFillsUp"]),
        ({"disk_free_inodes": "17000-1"}, ["QuorepoDiskFillsUp"]),
        ({"disk_free_bytes": "30000-1", "disk_free_inodes": "0", "state_bytes": "9000"}, []),
        ({"disk_free_bytes": "17000-1", "tier_stored_bytes": "1"}, []),
        ({"disk_free_bytes": "26000", "state_bytes": "9000"}, ["QuorepoStateOutgrowsDisk"]),
    ],
)
def test_data_growth_raises_an_alert_before_the_disk_is_full(tmp_path, values, alerts):
    series = dict.fromkeys(node("n1"), "1x400")
    for name, value in values.items():
        group = ',group="1"' * (name == "state_bytes")
        series[f'quorepo_{name}{{instance="n1",job="quorepo"{group}}}'] = f"{value}x400"
    check_alerts(tmp_path, series, dict.fromkeys(alerts, (0, None)), begins_s=61 * MINUTE)


@pytest.mark.parametrize(
    ("left_h", "lifetime_h", "fires"), [(159, 160, False), (20, 160, True), (300, None, True)]
)
def test_certificate_expiry_alert_threshold_scales_with_the_certificates_lifetime(
    tmp_path, left_h, lifetime_h, fires
):
    """An older node, and a signing key, report no lifetime."""
    values = {}
    for kind in ("peer", "listener"):
        values[f"quorepo_{kind}_certificate_expiry_seconds"] = left_h * 3600
        if lifetime_h:
            values[f"quorepo_{kind}_certificate_lifetime_seconds"] = lifetime_h * 3600

    alerts = ("QuorepoCertificateExpires", "QuorepoListenerCertificateExpires") if fires else ()
    check_alerts(tmp_path, node("n1", **values), dict.fromkeys(alerts, (0, None)))


def test_failing_core_process_raises_an_alert_within_30_seconds(tmp_path):
    for kind in ("entry_fails", "core_failed"):
        check_alerts(tmp_path, node("n1") | problem("n1", kind), {"QuorepoCoreFails": (30, None)})
