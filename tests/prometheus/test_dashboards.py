"""What the cluster's dashboard says in situations that the live test does not have."""

import json
from pathlib import Path

import pytest
import yaml

from prometheus.series import metrics_in
from prometheus.tools import promtool
from quorepo.rpc.metrics_reference import reference

DASHBOARD = Path(__file__).parents[2] / "deploy" / "grafana" / "quorepo-cluster.json"
PANELS = json.loads(DASHBOARD.read_text())["panels"]
UNKNOWN = "unknown: scrapes fail"
REFUSED = {'up{job="quorepo"}': 0}


def backup(enabled, gaps=0):
    return {
        'quorepo_backup_enabled{job="quorepo"}': enabled,
        'quorepo_health_problems{job="quorepo",kind="backup_gap"}': gaps,
    }


@pytest.mark.parametrize(
    ("series", "title", "text"),
    [
        (REFUSED, "Cluster health", UNKNOWN),
        (REFUSED, "The next failure", UNKNOWN),
        (REFUSED, "Backup state", UNKNOWN),
        (backup(0), "Backup state", "none"),
        (backup(1), "Backup state", "no problem"),
        (backup(1, gaps=2), "Backup state", "has a problem"),
    ],
)
def test_panels_show_the_backup_state_and_say_unknown_when_scrapes_fail(
    tmp_path, series, title, text
):
    (panel,) = (panel for panel in PANELS if panel["title"] == title)
    (mapping,) = panel["fieldConfig"]["defaults"]["mappings"]
    (value,) = (int(key) for key, shown in mapping["options"].items() if shown["text"] == text)
    query = {
        "expr": panel["targets"][0]["expr"].replace("$job", "quorepo"),
        "exp_samples": [{"labels": "{}", "value": value}],
    }
    inputs = [{"series": name, "values": str(number)} for name, number in series.items()]

    file = tmp_path / "panel.yml"
    test = {"interval": "15s", "input_series": inputs, "promql_expr_test": [query]}
    file.write_text(yaml.safe_dump({"tests": [test]}))
    promtool("test", "rules", file)


def test_the_backup_panels_name_metrics_that_exist():
    expressions = " ".join(one["expr"] for panel in PANELS for one in panel.get("targets", ()))
    names = {name for name in metrics_in(expressions) if name.startswith("quorepo_backup_")}
    declared = reference()
    assert len(names) >= 5
    assert [name for name in names if f"`{name}`" not in declared] == []
