"""Which commits a rebase skips, and which it refuses, after the target has taken some of them."""

import pytest
from support.repositories.small_histories import SUBMODULE, SmallHistory, rebase, text

from quorepo.storage.errors import Rejected
from quorepo.storage.operations import replays

OTHER = b"Other <other@example.com> 1600000000 +0000"  # whose commits are no copies of the topic's
BASE, Z = {"f": text()}, {"z": b"z"}
EDITED, NEW = {"f": text(n2="edited")}, b"new\n" * 30


@pytest.fixture
def history(tmp_path):
    return SmallHistory(tmp_path)


def chain(history, tip, *trees, **options):
    """Adds a commit for each tree, and returns the last."""
    for files in trees:
        tip = history.commit(files, tip, **options)
    return tip


def forked(history, base, target, topic):
    """Returns the tips of the topic and of the target, which have different authors."""
    root = history.commit(base)
    return chain(history, root, *topic), chain(history, root, *target, author=OTHER)


def checking_reverts(history, topic, target):
    operation = rebase(topic, target)
    operation.checks_reverts = True
    return history.combine(operation)


def conflicting(made):
    return [conflict.path for conflict in made.first]


def test_rebase_keeps_a_commit_that_was_empty_from_the_start(history):
    _, answer = history.combine(rebase(*forked(history, BASE, [BASE | Z], [BASE])))
    assert (answer["replayed"], answer["dropped"]) == (1, 0)


def test_three_commits_that_the_target_squashed_are_skipped_with_one_warning(history):
    topic = [{"f": text(n2=word)} for word in ("one", "two", "three")]
    _, answer = history.combine(rebase(*forked(history, BASE, topic[-1:], topic)))
    assert (answer["dropped"], len(answer["warnings"])) == (3, 1)


def test_squashed_commits_are_skipped_although_the_target_moved_one_of_their_files(history):
    topic, target = [EDITED | {"v": b"1"}, EDITED | {"v": b"2"}], [{"g": EDITED["f"], "v": b"2"}]
    _, answer = history.combine(rebase(*forked(history, BASE, target, topic)))
    assert (answer["replayed"], answer["dropped"]) == (0, 2)


def test_commit_is_replayed_if_the_target_has_only_the_next_edit_of_its_file(history):
    both = {"f": text(n2="edited", n17="next")}
    sides = forked(history, BASE, [{"f": text(n17="next")}], [EDITED, both])
    assert history.files(history.combine(rebase(*sides))[0]) == both


@pytest.mark.parametrize("taken", [0, 1])
def test_commit_is_replayed_if_the_target_has_only_its_sibling(history, taken):
    edits, both = [EDITED, {"f": text(n17="next")}], {"f": text(n2="edited", n17="next")}
    root = history.commit(BASE)
    topic = history.commit(both, *(history.commit(edit, root) for edit in edits))
    target = history.commit(edits[taken], root, author=OTHER)
    assert history.files(history.combine(rebase(topic, target))[0]) == both


def test_two_equal_commits_are_both_skipped_if_the_target_has_a_copy_of_each(history):
    root, trees = history.commit(BASE), [EDITED, BASE, EDITED]
    topic, target = chain(history, root, *trees), chain(history, root, *trees, {"f": text(n2="x")})
    _, answer = history.combine(rebase(topic, target))
    assert (answer["replayed"], answer["dropped"]) == (0, 3)


def test_another_change_by_the_same_author_at_the_same_time_is_no_copy(history):
    topic, target = forked(history, BASE, [EDITED], [EDITED])
    target = chain(history, target, EDITED | Z, {"f": text(n2="again")} | Z)
    assert conflicting(history.combine(rebase(topic, target))) == [b"f"]


def test_copy_that_takes_back_a_replayed_edit_of_a_renamed_file_is_not_skipped(history):
    old, copied = {"b": b"0"}, [{"g": EDITED["f"], "b": b"0"}, {"g": text(), "b": b"1"}]
    topic, target = forked(history, BASE | old, [EDITED | old], [EDITED | old, *copied])
    target = chain(history, target, *copied, {"g": text(n17="later"), "b": b"2"})
    assert conflicting(history.combine(rebase(topic, target))) == [b"b"]


def test_commit_is_refused_if_the_target_reverted_a_squash_that_contained_it(history):
    sides = forked(history, BASE, [EDITED | Z, BASE], [EDITED, EDITED | Z])
    with pytest.raises(Rejected, match="undoes a revert") as refused:
        checking_reverts(history, *sides)
    assert history.objects.parents_of(sides[0])[0].hex()[:12] in refused.value.message


def test_commit_is_refused_if_a_merged_branch_of_the_target_took_and_reverted_it(history):
    root = history.commit(BASE)
    side = chain(history, root, EDITED, BASE, author=OTHER)
    target = history.commit(BASE | Z, history.commit(BASE | Z, root), side)
    with pytest.raises(Rejected, match="undoes a revert"):
        checking_reverts(history, history.commit(EDITED, root), target)


@pytest.mark.parametrize(
    ("target", "topic"),
    [
        pytest.param([BASE | Z], [EDITED], id="the target changed another file"),
        pytest.param([BASE | {"s": (SUBMODULE, b"s" * 20)}], [EDITED], id="it added a submodule"),
        pytest.param([{"f": text(n2="EDITED")}, BASE], [EDITED], id="it reverted another edit"),
        pytest.param([EDITED], [EDITED, BASE, EDITED], id="only the topic reverted"),
    ],
)
def test_commit_that_undoes_no_revert_of_the_target_is_replayed(history, target, topic):
    tip, _ = checking_reverts(history, *forked(history, BASE, target, topic))
    assert history.files(tip) == target[-1] | EDITED


def test_only_an_empty_commit_is_replayed_if_the_search_for_reverts_is_too_long(
    history, monkeypatch
):
    monkeypatch.setattr(replays, "_FULL_SEARCH_STEPS_MAX", 0)
    assert checking_reverts(history, *forked(history, BASE, [BASE | Z], [BASE]))[1]["replayed"] == 1
    with pytest.raises(Rejected, match="too far behind"):
        checking_reverts(history, *forked(history, BASE, [BASE | Z], [EDITED]))


def test_later_edits_of_other_sizes_do_not_hide_a_revert(history, monkeypatch):
    monkeypatch.setattr(replays, "_SEARCH_MERGES_MAX", 1)
    target = [{"f": text(n2="x")}, BASE, {"f": text(n17="a longer line")}]
    _, answer = history.combine(rebase(*forked(history, BASE, target, target[:1])))
    assert "undoes a revert" in answer["warnings"][0]


N, M = {"n": NEW}, {"m": NEW}
TAKEN = {  # the topic, the result, and how many of its commits do not add `n` again
    "with another new file": ([N | Z], M | Z, 1),
    "edited later": ([N, {"n": NEW + b"more\n"}], {"m": NEW + b"more\n"}, 1),
    "added at both paths": ([N | M], N | M, 0),
    "moved the other way": ([M, N], N, 0),
}


@pytest.mark.parametrize("case", TAKEN)
def test_file_that_the_target_took_and_moved_is_added_again_only_if_the_topic_uses_the_new_path(
    history, case
):
    topic, result, count = TAKEN[case]
    tip, answer = history.combine(rebase(*forked(history, {}, [N, M], topic)))
    assert history.files(tip) == result
    assert sum("does not add" in one for one in answer.get("warnings", ())) == count


def test_taken_file_conflicts_at_its_old_path_if_a_sibling_commit_has_put_a_file_there(history):
    root = history.commit({})
    siblings = history.commit(N | M, root), history.commit({"n": b"other"}, root)
    topic, target = history.commit(N | M, *siblings), chain(history, root, N, M, author=OTHER)
    assert conflicting(history.combine(rebase(topic, target))) == [b"n"]


def test_new_file_conflicts_with_the_folder_into_which_the_target_moved_a_taken_file(history):
    sides = forked(history, {}, [N, {"d/n": NEW}], [N | {"d": b"a file"}])
    assert conflicting(history.combine(rebase(*sides))) == [b"d"]


def test_taken_file_is_added_again_if_the_target_has_reused_its_path(history):
    folder = {"n/z": b"z"}
    sides = forked(history, {}, [N, M, M | folder], [folder, {}, N])
    assert history.files(history.combine(rebase(*sides))[0]) == M | N


def test_edit_conflicts_if_the_target_rewrote_the_file_and_then_moved_it(history):
    sides = forked(history, {"n": text()}, [N, M], [N])
    assert conflicting(history.combine(rebase(*sides))) == [b"n"]
