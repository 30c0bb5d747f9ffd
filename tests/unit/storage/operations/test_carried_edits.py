"""A rename carries no edit from an unprotected path into a protected one."""

import pytest
from support.repositories.small_histories import LINK, SmallHistory, merge, pick, rebase, text

from quorepo.storage.errors import PermissionDenied
from quorepo.storage.operations.carried_edits import FileRule
from quorepo.storage.operations.conflicts import Resolution, Resolved

RULES = [FileRule("rule '*'", ("/ci/",))]
TEXT, NEWER, EDITED = text(), text(n2="by an editor"), text(n17="by anybody")
BOTH = text(n2="by an editor", n17="by anybody")


@pytest.fixture
def history(tmp_path):
    return SmallHistory(tmp_path)


def files_after(history, operation):
    return history.files(history.combine(operation, file_rules=RULES)[0])


def refused():
    return pytest.raises(PermissionDenied, match="an edit of 'notes' into 'ci")


@pytest.mark.parametrize("operation", [merge, pick, rebase])
def test_edit_merged_into_a_protected_path_is_refused_whichever_side_moved_the_file(
    history, operation
):
    sides = history.forked({"notes": TEXT}, {"ci/job": NEWER}, {"notes": EDITED})
    for ours, theirs in (sides, sides[::-1]):
        with refused():
            files_after(history, operation(ours, theirs))


def test_edit_already_present_in_the_protected_file_is_accepted(history):
    sides = history.forked({"notes": TEXT}, {"ci/job": BOTH}, {"notes": EDITED})
    for ours, theirs in (sides, sides[::-1]):
        assert files_after(history, merge(ours, theirs)) == {"ci/job": BOTH}


def test_retargeting_a_symlink_moved_to_a_protected_folders_path_is_refused(history):
    old, new = (LINK, b"reviewed"), (LINK, b"elsewhere")
    sides = history.forked({"notes": old}, {"ci": old}, {"notes": new})
    with refused():
        files_after(history, merge(*sides))


def test_edit_of_a_regular_file_named_like_a_protected_folder_is_accepted(history):
    sides = history.forked({"notes": TEXT}, {"ci": TEXT}, {"notes": EDITED})
    assert files_after(history, merge(*sides)) == {"ci": EDITED}


def test_edit_moved_into_a_protected_file_needs_a_resolution_for_that_file(history):
    sides = history.forked(
        {"notes": TEXT}, {"ci/job": NEWER, "other": b"o"}, {"notes": EDITED, "other": b"t"}
    )
    other = Resolution(b"other", "ours")
    with refused():
        files_after(history, merge(*sides, resolved=Resolved([other])))

    resolved = Resolved([other, Resolution(b"ci/job", "ours")])
    found = files_after(history, merge(*sides, resolved=resolved))
    assert found == {"ci/job": NEWER, "other": b"o"}


def test_rebase_reports_a_commits_conflicts_before_its_edit_of_a_protected_file(history):
    sides = history.forked(
        {"notes": TEXT}, {"notes": EDITED, "other": b"t"}, {"ci/job": NEWER, "other": b"o"}
    )
    made = history.combine(rebase(*sides), file_rules=RULES)
    assert [conflict.path for conflict in made.first] == [b"other"]


def crossed(history, ours, theirs):
    """The merge of the two bases has the newer text in `ci/job`, so the older one would win."""
    bases = {"ci/job": TEXT}, {"notes": NEWER}
    return merge(*history.crossed({"notes": TEXT}, bases, ours, theirs))


@pytest.mark.parametrize(
    ("path", "others"),
    [("ci/job", {}), ("ci/renamed", {}), ("ci/renamed", {"ci/job/helper": b"h\n"})],
    ids=["in place", "renamed on both sides", "renamed, and a folder has its name"],
)
def test_criss_cross_merge_cannot_restore_an_older_protected_file(history, path, others):
    with refused():
        files_after(history, crossed(history, {path: NEWER} | others, {path: TEXT} | others))


def test_criss_cross_merge_is_accepted_if_both_sides_agree_on_the_protected_file(history):
    same = {"ci/job": NEWER}
    assert files_after(history, crossed(history, same, same | {"t": b"t"})) == same | {"t": b"t"}
