"""The chart and the tables of the benchmarks show the saved figures."""

from bench.suite import report
from bench.suite.results import Results
from support.other_clients import ROOT


def test_the_chart_and_the_tables_are_current():
    for name, text in report.render(Results.load()).items():
        assert (ROOT / name).read_text("utf-8") == text, "run make bench BENCH_ARGS=--render"


def test_every_saved_row_has_a_table():
    page = (ROOT / "tests/bench/README.md").read_text("utf-8")
    assert [row.name for row in Results.load().rows if f"| {row.name} |" not in page] == []
