"""Two Raft logs of one group: whether one continues the other, and which is newer."""

import itertools

import pytest

from quorepo.cluster.members.histories import EntryStamp, LogSummary, Relation, compare


def trail(text, certain=0, first=1):
    """`text` has a term and a time for each entry; `-` after them marks a no-op."""
    marks = (EntryStamp(int(one[0]), int(one[1]), not one.endswith("-")) for one in text.split())
    return LogSummary(dict(enumerate(marks, first)), certain)


SAME, REPLACED, DIFFERENT, UNKNOWN, _ = Relation
AFTER_SNAPSHOT = LogSummary({2: EntryStamp(1, 2, is_exact=False)}, 2)


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        (trail("11 12"), trail("11 12 13"), SAME),
        (trail("11 12"), trail("12 13", first=2), SAME),
        (trail("11 12"), trail("13", first=3), UNKNOWN),
        (trail("11 12"), trail("11 13"), DIFFERENT),
        (trail("11 12"), trail("13", first=2), DIFFERENT),
        (trail("11 12"), trail("11 13 24"), DIFFERENT),  # a term has only one leader
        (trail("11 12"), trail("11 23"), REPLACED),
        (trail("11 12", certain=2), trail("11 23"), DIFFERENT),
        (trail("11 12-"), trail("11 23"), SAME),
        (trail("11 12 34"), trail("11 23 35"), DIFFERENT),
        (trail("11 12"), trail("23", first=2), UNKNOWN),
        (trail("11 12 13"), trail("11 14 13"), DIFFERENT),  # Raft has spliced two histories
        (AFTER_SNAPSHOT, trail("11 12 13"), SAME),
        (AFTER_SNAPSHOT, trail("11 15 16"), UNKNOWN),
        (AFTER_SNAPSHOT, trail("11 22"), DIFFERENT),
    ],
)
def test_entry_terms_and_times_show_if_two_logs_match_diverge_or_have_an_overwritten_tail(
    one, other, expected
):
    restored = DIFFERENT if expected == REPLACED else expected
    for pair in itertools.permutations((one, other)):
        assert compare(*pair, may_be_restored=False).relation == expected
        if expected != UNKNOWN:
            assert compare(*pair, may_be_restored=True).relation == restored


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (trail("11 12 23"), True),
        (trail("11 12 23- 34-"), False),
        (trail("11 23-"), True),  # the no-op has replaced a change
        (trail("25- 36-", first=5), True),  # the compacted entries may be changes
    ],
)
def test_log_counts_as_behind_a_longer_log_unless_the_extra_entries_are_all_noops(other, expected):
    own = trail("11 12", certain=1)
    assert own.is_behind(other) == expected
    assert not other.is_behind(own)


@pytest.mark.parametrize(
    ("own", "other"),
    [
        (trail("11 32"), trail("11 23 24")),
        (trail("13 14", certain=4, first=3), trail("11 12 13 14 25-")),
        (trail("11 12-", certain=1), trail("11 23-")),
    ],
    ids=["later term", "compacted", "replaced no-op"],
)
def test_log_is_not_behind_a_peer_whose_extra_entries_are_superseded_compacted_or_noops(own, other):
    assert not own.is_behind(other)


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        (EntryStamp(None, 5, is_exact=False), EntryStamp(1, 5), SAME),
        (EntryStamp(None, 6, is_exact=False), EntryStamp(1, 5), UNKNOWN),
        (EntryStamp(1, 0), EntryStamp(1, 0), SAME),
        (EntryStamp(1, 0, is_exact=False), EntryStamp(1, 0), UNKNOWN),
        (EntryStamp(1, 5), EntryStamp(2, 5), DIFFERENT),
    ],
)
def test_entries_match_only_if_their_times_are_equal_and_their_terms_do_not_differ(
    one, other, expected
):
    for pair in itertools.permutations(LogSummary({1: stamp}, 1) for stamp in (one, other)):
        assert compare(*pair, may_be_restored=False).relation == expected


def test_a_truncated_log_keeps_only_the_entries_before_the_index():
    assert trail("11 12 13", certain=3).before(3) == trail("11 12", certain=2)
