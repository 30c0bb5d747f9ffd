"""A push event lists all changed files or none, because Argo CD skips what a list lacks."""

import pytest
from support.repositories.small_histories import SmallHistory

from quorepo.storage.history.history_source import History
from quorepo.storage.history.outbound.pushed_commits import DescribePush


@pytest.mark.parametrize(
    ("merged", "listed"),
    [
        ({"ours": b"2", "theirs": b"2"}, [["theirs"], ["ours"]]),
        ({"ours": b"1", "theirs": b"2"}, []),  # no commit's diff shows that `ours` is reverted
    ],
)
def test_commits_are_listed_only_if_they_name_every_changed_file(tmp_path, merged, listed):
    small, base = SmallHistory(tmp_path), {"ours": b"1", "theirs": b"1"}
    old, side = small.forked(base, base | {"ours": b"2"}, base | {"theirs": b"2"})
    new = small.commit(merged, side, old)

    pushed = DescribePush(old=old, new=new).answer(History(small.packs))

    assert [commit["modified"] for commit in pushed.commits] == listed
    assert (pushed.forced, pushed.head_commit["id"]) == (False, new.hex())
