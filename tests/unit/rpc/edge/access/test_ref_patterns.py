"""Which ref patterns are accepted, and what a token's patterns can reach."""

import pytest

from quorepo.rpc.edge.access.ref_patterns import (
    checked_patterns,
    globs_of,
    is_all_hidden,
    may_overlap,
    meant_by,
)
from quorepo.storage.errors import InvalidArgument


def test_a_request_may_have_100_patterns_of_255_bytes():
    patterns = [f"{number:0255}" for number in range(100)]
    assert checked_patterns(patterns) == tuple(patterns)


@pytest.mark.parametrize(
    "patterns",
    [["a..b"], ["é" * 128], ["main\u200b"], ["v[z-a]"], ["main"] * 101],
    ids=["no ref name", "too long", "unprintable", "empty range", "too many"],
)
def test_invalid_patterns_are_refused(patterns):
    with pytest.raises(InvalidArgument):
        checked_patterns(patterns)


@pytest.mark.parametrize(
    ("pattern", "globs"),
    [
        ("*", ["*"]),
        ("HEAD", ["HEAD"]),
        ("refs/notes/*", ["refs/notes/*"]),
        ("tags/v1", ["refs/tags/v1"]),
        ("main", ["refs/heads/main"]),
    ],
)
def test_only_a_short_name_can_mean_both_a_branch_and_a_tag(pattern, globs):
    assert globs_of(pattern, with_tags=False) == globs

    tags = ["refs/tags/main"] if pattern == "main" else []
    assert globs_of(pattern, with_tags=True) == globs + tags


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ("agent/1", "agent/*", True),
        ("agent/*", "agent/1/*", True),
        ("agent/*-a", "agent/1-*", True),
        ("agent/1", "agent/10", False),
        ("agent/1", "agent/*-a", False),
        ("agent/*", "release/*", False),
        ("main", "tags/*", False),
    ],
)
def test_two_patterns_overlap_if_a_ref_can_match_both(one, other, expected):
    assert may_overlap(one, other) == may_overlap(other, one) == expected


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [("refs/pull", True), ("refs/pull/*", True), ("refs/pull*", False), ("refs/*", False)],
)
def test_ref_pattern_counts_as_hidden_only_if_every_ref_it_can_match_is_hidden(pattern, expected):
    assert is_all_hidden(pattern, (b"refs/pull",)) == expected


def test_advice_names_only_valid_patterns():
    assert meant_by("{main,dev}") == ["main", "dev"]
    assert meant_by("{main,a..b}") == []


def test_overlong_pattern_gets_no_suggestion():
    assert meant_by("main," * 52) == []
