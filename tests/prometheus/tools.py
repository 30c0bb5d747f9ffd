"""Prometheus' own programs, or why a test is skipped without them."""

import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest
import yaml

from prometheus.series import INTERVAL_S, RULES

_WATCHED_S = 20 * 60
_FIRING = 'group by (alertname) (ALERTS{alertstate="firing"})'


def required(program: str) -> str:
    """The path of `prometheus` or `promtool`; without it the test is skipped."""
    found = shutil.which(program)
    if found is None:
        pytest.skip(f"no `{program}` here; `make promtool` gets it")
    return found


def promtool(*arguments: str | Path) -> str:
    """Its output, once it is content."""
    run = subprocess.run(
        [required("promtool"), *arguments], capture_output=True, text=True, timeout=60, check=False
    )
    assert run.returncode == 0, run.stdout + run.stderr
    return run.stdout


def check_alerts(
    folder: Path,
    series: Mapping[str, str],
    fires: Mapping[str, tuple[int, int | None]],
    begins_s: int = 0,
) -> None:
    """Plays back `series`, and looks at every scrape of twenty minutes: exactly these alerts fire,
    exactly then.

    Args:
        folder: for the file that promtool reads.
        fires: seconds after `begins_s`, of the first and the last scrape at which an alert fires;
            None: it goes on.
    """

    def at(after_s: int) -> list[dict[str, object]]:
        return [
            {"labels": f'{{alertname="{alert}"}}', "value": 1}
            for alert, (first_s, last_s) in fires.items()
            if first_s <= after_s and (last_s is None or after_s <= last_s)
        ]

    test = {
        "interval": f"{INTERVAL_S}s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {
                "expr": _FIRING,
                "eval_time": f"{begins_s + after_s}s",
                "exp_samples": at(after_s),
            }
            for after_s in range(0, _WATCHED_S, INTERVAL_S)
        ],
    }
    file = folder / "alerts.yml"
    every = {"rule_files": [str(RULES)], "evaluation_interval": f"{INTERVAL_S}s"}
    file.write_text(yaml.safe_dump({**every, "tests": [test]}))
    promtool("test", "rules", file)
