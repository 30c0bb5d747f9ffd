"""A search finds the lines that `git grep` finds, and ends exactly at its limits."""

import pytest
from support.repositories.stored_histories import StoredHistory

from quorepo.storage.history import search
from quorepo.storage.history.text.patterns import compile_pattern
from quorepo.storage.workers.cpu_time import CpuBudget


@pytest.mark.parametrize("batch_bytes", [1, 500, 1 << 20])
def test_search_matches_git_grep_and_obeys_its_limits_at_any_batch_size(
    tmp_path, monkeypatch, batch_bytes
):
    monkeypatch.setattr(search, "_BATCH_BYTES", batch_bytes)
    stored = StoredHistory(tmp_path / "r", 5, 40)
    tree = stored.tree("b0")
    pattern = compile_pattern(b"two", regular_expression=False, ignore_case=False)

    def found(matches_max=10_000, bytes_max=1 << 20, paths=()):
        limits = matches_max, bytes_max, CpuBudget(60)
        matches, cut = search.search(stored.history, tree, pattern, paths, *limits)
        return [b"b0:%b:%d:%b" % (one.path, one.line_number, one.line) for one in matches], cut

    def grep(*paths):
        return stored.git("grep", "-nI", "two", "b0", "--", *paths).splitlines()

    expected = grep()
    assert found(len(expected)) == (expected, "")
    assert found(len(expected) - 1) == (expected[:-1], "matches")
    assert found(paths=[b"d"]) == (grep("d"), "")

    files = [line.split(None, 4) for line in stored.lines("ls-tree", "-rl", "b0", "d")]
    total = sum(int(file[3]) for file in files)
    assert found(bytes_max=total, paths=[b"d"]) == (grep("d"), "")
    all_but_last = grep(*(file[4] for file in files[:-1]))
    assert found(bytes_max=total - 1, paths=[b"d"]) == (all_but_last, "bytes")
