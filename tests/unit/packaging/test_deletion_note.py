"""The table of deleters names only tests that exist."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]


def test_each_place_that_deletes_data_lists_tests_that_exist():
    named = set(re.findall(r"`(test_\w+)`", (ROOT / "cluster/DELETION.md").read_text()))
    text = "".join(file.read_text() for file in (ROOT / "tests").rglob("test_*.py"))
    assert named
    assert not named - set(re.findall(r"def (test_\w+)", text))
