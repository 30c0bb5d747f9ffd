"""The alerts as they are written: they name what is there, and tell an operator what to do."""

import re

import pytest
import yaml
from prometheus_client import CollectorRegistry, generate_latest
from support.cli import all_commands

from prometheus.series import RULES, metrics_in
from prometheus.tools import promtool
from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.problem_kinds import Kind
from quorepo.rpc.edge.health.process_metrics import ProcessMetrics
from quorepo.rpc.edge.metrics import EdgeMetrics

ALERTS = [r for group in yaml.safe_load(RULES.read_text())["groups"] for r in group["rules"]]
# An operator chose it, and nobody has to act. A learner that ought to vote and does not is a change
# of the members that stands still, which has an alert.
INTENDED = {"deletion_paused", "learner", "link_long", "removed_member", "tier_one_copy"}
INTENDED |= {"ssh_algorithms_differ", "url_unconfirmed"}


@pytest.fixture(scope="module")
def metrics():
    """What a node shows before anything has happened."""
    registry = CollectorRegistry()
    core = ClusterMetrics(registry)
    core.peer("n2")
    for group in (0, 1):
        for kind in ("missing", "damaged"):
            core.scrub_faults.labels(group, kind)  # as the core does when it starts
    return (generate_latest(registry) + EdgeMetrics().text() + ProcessMetrics().text()).decode()


def test_prometheus_accepts_the_rules():
    assert f"{len(ALERTS)} rules found" in promtool("check", "rules", RULES)


def test_alerts_name_metrics_that_exist(metrics):
    """Also where Prometheus is not installed; test_live.py looks at the labels too."""
    declared = set(re.findall(r"^# TYPE (\S+)", metrics, re.MULTILINE))
    used = set().union(*(metrics_in(alert["expr"]) for alert in ALERTS))
    assert len(used) > 20
    assert {re.sub("_(bucket|sum)$", "", name) for name in used} <= declared


def test_counters_used_with_increase_are_exported_from_zero(metrics):
    """`increase` of a series that begins at 1 is 0."""
    counted = re.findall(r"increase\((quorepo_\w+)(?:\{(.*?)\})?", str(ALERTS))
    assert len(counted) >= 7
    for name, label in counted:
        labels = rf"\{{.*{label}.*\}}" if label else r"(\{.*\})?"
        assert re.search(rf"^{name}{labels} 0\.0$", metrics, re.MULTILINE), (name, label)


def test_every_problem_that_a_node_can_see_has_an_alert():
    """So that `cluster health` never says degraded for days while nobody is told."""
    own = {  # a node tells these of itself, so that the alert can name it
        "out_of_service": "quorepo_wrong_disk == 1",
        "state_damaged": "quorepo_state_damaged == 1",
        "state_repaired": "quorepo_state_repaired_timestamp_seconds > 0",
        "disk_full": "quorepo_disk_low == 1",
        "disk_stalled": "quorepo_disk_stalled_seconds > 0",
        "packs_damaged": "quorepo_scrub_faults_left > 0",
        "packs_missing": "quorepo_packs_missing > 0",
        "certificate_expires": "quorepo_peer_certificate_expiry_seconds < ",
        "drained": "quorepo_node_draining == 1",
        "users_file_unusable": "quorepo_users_file_unusable == 1",
        "file_users_only": "quorepo_access_age_seconds > ",
        "learner_behind": "quorepo_learner_behind_seconds > ",
        "node_not_ready": "quorepo_ready == 0",
        "link_unstable": 'max by (job) (max_over_time(quorepo_health_problems{kind="link_unstable"',
    }
    expressions = [" ".join(alert["expr"].split()) for alert in ALERTS]
    for kind in set(Kind) - INTENDED:
        named = re.compile(
            rf'quorepo_health_problems\{{kind=~?"([a-z_]+\|)*{kind}(\|[a-z_]+)*"\}}\)? > 0'
        )
        begins = [e for e in expressions if e.startswith(own.get(kind, "\0"))]
        assert begins or any(named.search(e.partition(" unless ")[0]) for e in expressions), kind


@pytest.mark.parametrize("alert", ALERTS, ids=lambda alert: alert["alert"])
def test_an_alert_says_what_is_wrong_and_what_to_do(alert):
    assert re.fullmatch(r"Quorepo[A-Za-z]+", alert["alert"])
    assert alert["annotations"].keys() == {"summary", "action"}
    assert alert["labels"]["severity"] in {"critical", "warning", "info"}
    # What the words tell an operator to type is there.
    commands = {name for name, _ in all_commands()}
    told = re.findall(r"quorepo ((?:node|cluster|certificate) [a-z-]+)", str(alert["annotations"]))
    assert set(told) <= commands


def test_alert_names_are_unique():
    assert len({alert["alert"] for alert in ALERTS}) == len(ALERTS)
