"""Each test has a suite, and CI takes a sample of each suite."""

import re

import pytest
from support import suites
from support.suites import PATTERNS, ROOT, SUITES

TESTS = [str(file.relative_to(ROOT / "tests")) for file in (ROOT / "tests").rglob("test_*.py")]


def test_each_test_file_has_a_suite_and_each_pattern_matches_a_file():
    assert len(TESTS) > 400
    used = {pattern for file in TESTS for _, pattern, _ in suites.rows_for(file)}
    assert used == {pattern for patterns in PATTERNS.values() for pattern in patterns}
    with pytest.raises(LookupError, match="tests/new/test_it"):
        suites.suites_in("new/test_it.py")


def test_new_test_file_in_unit_or_edge_gets_its_suite_automatically():
    for folder in ("unit", "edge"):
        assert list(suites.suites_of(f"{folder}/new/test_it.py", "test_it")) == [folder]


def test_wildcard_in_a_suite_pattern_selects_only_the_matching_test_ids():
    file = "released/test_stored_same_day.py"
    assert "sample" in suites.suites_of(file, "test_it[newest]")
    assert "sample" not in suites.suites_of(file, "test_it[0.1.0]")


def test_ci_sample_includes_every_suite_that_has_quick_tests():
    found = map(suites.suites_in, TESTS)
    sampled = {name for names in found if "sample" in names for name in names}
    assert SUITES.keys() - sampled == {"unit", "edge", "balancer", "hosts", "machines"}


def test_make_test_runs_a_test_for_each_documented_guarantee():
    page = (ROOT / "docs/guarantees.md").read_text()
    table = page.partition("## Guarantees")[2].partition("\n## ")[0]
    rows = [re.findall(r"`tests/(.*?)`", row) for row in re.findall(r"(?m)^\| [A-Z].*", table)]
    assert len(rows) >= 13
    assert [
        row for row in rows if not any(p.startswith(tuple(row)) for p in PATTERNS["first"])
    ] == []
