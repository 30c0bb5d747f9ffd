"""The chart of the benchmarks shows the figures of their page."""

import pytest
from bench.chart import CHART, PAGE, Bar, Table, draw, figures


def test_the_chart_is_current():
    assert CHART.read_text("utf-8") == draw(PAGE.read_text("utf-8")), "run tests/bench/chart.py"


def test_a_bar_names_exactly_one_row_of_its_section():
    head = "| repository | job | s | git |\n|---|---|---|---|\n"
    page = (
        f"## one: a\n{head}| app | push | 1 | 2 |\n| | clone | 3 / 9 | 4 |\n"
        f"## two: b\n{head}| app | clone | 5 | 6 |\n"
    )
    table = Table("one", "s", "git", "s")
    assert figures(page, Bar("", table, "app | clone")) == ("3", "4")
    for row in ("app", "app | fetch"):
        with pytest.raises(LookupError, match="rows of 'one' begin with"):
            figures(page, Bar("", table, row))
