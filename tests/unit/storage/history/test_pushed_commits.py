"""A push event lists all changed files or none, because Argo CD skips what a list lacks."""

import pytest
from support.repositories.small_histories import SmallHistory

from quorepo.storage.history.history_source import History
from quorepo.storage.history.outbound import pushed_commits
from quorepo.storage.history.outbound.pushed_commits import DescribePush, Pushed
from quorepo.storage.packs.packfile import BLOB
from quorepo.storage.workers.jobs import JobContext


@pytest.mark.parametrize(
    ("merged", "listed"),
    [
        ({"ours": b"2", "theirs": b"2"}, [["theirs"], ["ours"]]),
        ({"ours": b"1", "theirs": b"2"}, []),  # no commit's diff shows that `ours` is reverted
    ],
)
def test_push_event_lists_commits_only_if_their_file_lists_cover_every_changed_file(
    tmp_path, merged, listed
):
    small, base = SmallHistory(tmp_path), {"ours": b"1", "theirs": b"1"}
    old, side = small.forked(base, base | {"ours": b"2"}, base | {"theirs": b"2"})
    new = small.commit(merged, side, old)

    pushed = DescribePush(old=old, new=new).answer(History(small.packs))

    assert [commit["modified"] for commit in pushed.commits] == listed
    assert (pushed.forced, pushed.head_commit["id"]) == (False, new.hex())


def describe(small, old, new, **more):
    """Returns a push's description, which must be the same in a worker and outside."""
    query = DescribePush(old=old, new=new, **more)
    pushed = query.answer(History(small.packs))
    assert query.run(JobContext(small.description())) == pushed
    return pushed


def test_only_a_fast_forward_lists_commits_and_any_other_update_is_forced(tmp_path):
    small = SmallHistory(tmp_path)
    root = small.commit({"a": b"1"})
    child, other = small.commit({"a": b"2"}, root), small.commit({"a": b"3"}, root)
    blob, pruned = small.objects.add(BLOB, b"1"), b"\x01" * 20

    def outcome(old, new, **more):
        pushed = describe(small, old, new, **more)
        assert pushed.head_commit["id"] == new.hex()
        return pushed.forced, [commit["id"] for commit in pushed.commits]

    assert outcome(root, child) == (False, [child.hex()])
    assert outcome(root, child, lists_commits=False) == (False, [])
    assert outcome(b"", child) == outcome(child, child) == (False, [])
    assert outcome(other, child) == outcome(blob, child) == outcome(pruned, child) == (True, [])
    assert describe(small, root, blob) == describe(small, root, pruned) == Pushed()


def test_a_merged_root_commit_lists_its_files_as_added(tmp_path):
    small = SmallHistory(tmp_path)
    old = small.commit({"a": b"1"})
    new = small.commit({"a": b"1", "b": b"1"}, old, small.commit({"b": b"1"}))

    assert [commit["added"] for commit in describe(small, old, new).commits] == [["b"], ["b"]]


@pytest.mark.parametrize("limit", ["_COMMITS_MAX", "_PATH_BYTES_MAX"])
def test_push_event_lists_no_commits_if_the_push_exceeds_a_listing_limit(
    tmp_path, monkeypatch, limit
):
    small = SmallHistory(tmp_path)
    old = small.commit({"a": b"1"})
    first = small.commit({"a": b"2"}, old)
    second = small.commit({"a": b"3"}, first)
    monkeypatch.setattr(pushed_commits, limit, 1)

    assert len(describe(small, old, first).commits) == 1
    assert describe(small, old, second).commits == []


@pytest.mark.parametrize(
    ("date", "timestamp"),
    [
        (b"1700000000 -0330", "2023-11-14T18:43:20-03:30"),
        (b"1700000000 +9900", "2023-11-14T22:13:20+00:00"),
        (b"1700000000 +10000", "2023-11-14T22:13:20+00:00"),
        (b"1700000000000 +0000", "1970-01-01T00:00:00+00:00"),
    ],
)
def test_a_commit_date_becomes_a_timestamp_of_rfc_3339(tmp_path, date, timestamp):
    small = SmallHistory(tmp_path)
    new = small.commit({}, sign=lambda text: text.replace(b"1700000000 +0000", date))

    assert describe(small, b"", new).head_commit["timestamp"] == timestamp
