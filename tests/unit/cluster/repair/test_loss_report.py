"""The list of losses tells the operator where to look, and is safe to print."""

import pytest

from quorepo.cluster.repair.consistency import Change
from quorepo.cluster.repair.loss_report import report_lines
from quorepo.cluster.repair.salvage import ANY_TABLE, Loss

PATHS = {"a": "team/a", "b": "team/b", "c": "team/c"}


@pytest.mark.parametrize(
    ("loss", "text"),
    [
        (Loss(ANY_TABLE), "any table, because the checksums cannot tell in which"),
        (Loss("users", ("b",)), "table users, from 'b' to its end"),
        (Loss("users", (), (), 100, 120), "table users, from its start to its end"),
        (
            Loss("users", (), (), 100, 75),
            "table users, from its start to its end; about 25 % of them are missing",
        ),
        (
            Loss("refs", ("b", b"refs/heads/x"), ("b", b"refs/tags/y")),
            "table refs, from 'b' 'refs/heads/x' to 'b' 'refs/tags/y'; repositories: 1 (team/b)",
        ),
        (Loss("packs", ("d", b"\x01\xff")), "table packs, from 'd' 01ff to its end"),
    ],
)
def test_report_of_lost_rows_names_their_key_range_and_repositories(loss, text):
    assert [*report_lines([loss], [], PATHS, None)] == [f"rows may be wrong or lost in {text}"]


@pytest.mark.parametrize(
    ("fix", "line"),
    [
        (Change("fixed", 1), "fixed: 1"),
        (Change("fixed", 2, ["a", "nameless"]), "fixed: 2 (nameless, team/a)"),
        (Change("fixed", 3, [*PATHS]), "fixed: 3 (team/a, team/b, and 1 more)"),
        (Change("fixed", 1, names=["a\x1b[2J"]), "fixed: 1 ('a\\x1b[2J')"),
    ],
)
def test_report_of_a_fix_lists_a_few_affected_names_without_control_characters(fix, line):
    assert [*report_lines([], [fix], PATHS, 2)] == ["its checks find no wrong or lost row", line]
