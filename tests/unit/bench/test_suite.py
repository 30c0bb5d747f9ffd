"""The benchmark fails on wrong answers, judges limits, and keeps the rows of other parts."""

import itertools

import pytest
from bench.raw_fetch import WrongAnswer
from bench.suite import packs, report
from bench.suite.costs import Side
from bench.suite.limits import is_over
from bench.suite.results import Results
from bench.suite.rows import RATE, Recorder, Row, api_means
from support.git import WorkTree


def side(work, step_s=1):
    """Returns a side whose clock advances by one step for each measurement."""
    return Side("peer", work, itertools.count(0, step_s).__next__)


def test_first_input_is_a_warm_up_and_is_not_measured():
    recorder = Recorder("reads", "large")
    costs = recorder.compare("row", "abc", side(str.upper), side(str.upper, step_s=4))
    assert costs[0].answers == ["B", "C"]
    assert recorder.rows == [Row("reads", "large", "row", 500, "peer", 2000)]


@pytest.mark.parametrize(
    ("inputs", "ours", "failure"),
    [("abc", str.lower, "WrongAnswer"), ("abc", int, "ValueError"), ("", str.upper, "LookupError")],
)
def test_wrong_result_error_or_empty_input_fails_only_that_benchmark(inputs, ours, failure):
    recorder = Recorder("reads", "large")
    recorder.compare("API: first", inputs, side(ours), side(str.upper))
    recorder.compare("second", "a", side(str.upper), side(str.upper))

    first, second = recorder.rows
    assert first.failure.startswith(failure)
    assert first.ours is None
    assert not second.failure
    assert api_means(recorder.rows)[0].failure


def test_api_mean_is_geometric_and_relative_to_the_old_git_version():
    rows = [
        Row("reads", "large", "API: one", 8, "new", 1, old_git="old", old_gits=1),
        Row("writes", "large", "API: two", 10, "new", 1, old_git="old", old_gits=20),
        Row("pages", "large", "page: file", 100, "Gitea", 1),
    ]
    (mean,) = api_means(rows)
    assert (mean.peer, mean.ratio) == ("old", pytest.approx(2))


def test_taking_twice_as_long_as_git_misses_the_goal_on_the_large_but_not_the_small_repo():
    assert is_over(Row("writes", "large", "API: merge", 20, "git", 10))
    assert not is_over(Row("writes", "small", "API: merge", 20, "git", 10))


def test_quarter_of_gits_throughput_is_reported_as_four_times_the_cost():
    assert Row("cluster", "", "three nodes: pushes", 10, "git", 40, RATE).ratio == 4


def test_partial_benchmark_rerun_replaces_only_the_matching_saved_results(tmp_path):
    a, b = Row("reads", "large", "a", 1.0), Row("reads", "large", "b", 1.0)
    other = Row("reads", "small", "a", 1.0)
    results = Results({}, [], [a, b, Row("reads", "large", "the rest", failure="error"), other])

    new_a = Row("reads", "large", "a", 2.0)
    results.replace("reads", "large", "^a", [new_a])
    assert results.rows[:2] == [new_a, b]

    results.replace("reads", "large", "", [a])
    results.save(tmp_path / "figures.json")
    assert Results.load(tmp_path / "figures.json").rows == [a, other]


def test_report_shows_missing_results_as_failed():
    pages = report.render(Results(Results.load().conditions))
    assert "| failed |" in pages["README.md"]


def test_benchmark_result_check_rejects_a_truncated_pack(tmp_path):
    work = WorkTree(tmp_path)
    work.commit("one")
    work.git("repack", "-adq")
    (pack,) = tmp_path.glob(".git/objects/pack/*.pack")

    assert packs.count_objects(pack.read_bytes()) == 3
    with pytest.raises(WrongAnswer):
        packs.count_objects(pack.read_bytes()[:-1])
