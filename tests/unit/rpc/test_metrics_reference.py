"""docs/metrics.md. tests/system/rpc/edge/test_profiles.py compares the page with a real node."""

from pathlib import Path

from quorepo.rpc.metrics_reference import reference


def test_the_page_of_metrics_is_current():
    page = Path(__file__).resolve().parents[3] / "docs" / "metrics.md"
    assert page.read_text() == reference(), "run `make generate`"


def test_a_metric_without_series_is_listed_with_its_labels():
    assert "| `quorepo_proposals_total` | counter | `group`, `outcome` | Commands" in reference()
