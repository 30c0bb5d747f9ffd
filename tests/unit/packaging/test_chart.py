"""The chart and the tables of the benchmarks show the saved figures."""

from bench.suite import report
from bench.suite.results import Results
from support.other_clients import ROOT


def test_benchmark_chart_and_tables_match_the_saved_results():
    for name, text in report.render(Results.load()).items():
        assert (ROOT / name).read_text("utf-8") == text, "run make bench BENCH_ARGS=--render"


def test_every_saved_benchmark_result_appears_in_a_table():
    page = (ROOT / "tests/bench/README.md").read_text("utf-8")
    assert [row.name for row in Results.load().rows if f"| {row.name} |" not in page] == []
