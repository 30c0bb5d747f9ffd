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
def test_an_edit_is_refused_whichever_side_moved_the_file(history, operation):
    sides = history.forked({"notes": TEXT}, {"ci/job": NEWER}, {"notes": EDITED})
    for ours, theirs in (sides, sides[::-1]):
        with refused():
            files_after(history, operation(ours, theirs))


def test_an_edit_that_the_protected_file_has_already_passes(history):
    sides = history.forked({"notes": TEXT}, {"ci/job": BOTH}, {"notes": EDITED})
    for ours, theirs in (sides, sides[::-1]):
        assert files_after(history, merge(ours, theirs)) == {"ci/job": BOTH}


def test_a_link_in_place_of_a_protected_folder_gets_no_new_target(history):
    old, new = (LINK, b"reviewed"), (LINK, b"elsewhere")
    sides = history.forked({"notes": old}, {"ci": old}, {"notes": new})
    with refused():
        files_after(history, merge(*sides))


def test_a_file_with_the_name_of_a_protected_folder_takes_an_edit(history):
    sides = history.forked({"notes": TEXT}, {"ci": TEXT}, {"notes": EDITED})
    assert files_after(history, merge(*sides)) == {"ci": EDITED}


def test_only_a_resolution_of_the_protected_file_settles_an_edit(history):
    sides = history.forked(
        {"notes": TEXT}, {"ci/job": NEWER, "other": b"o"}, {"notes": EDITED, "other": b"t"}
    )
    other = Resolution(b"other", "ours")
    with refused():
        files_after(history, merge(*sides, resolved=Resolved([other])))

    resolved = Resolved([other, Resolution(b"ci/job", "ours")])
    found = files_after(history, merge(*sides, resolved=resolved))
    assert found == {"ci/job": NEWER, "other": b"o"}


def crossed(history, ours, theirs):
    """The merge of the two bases has the newer text in `ci/job`, so the older one would win."""
    bases = {"ci/job": TEXT}, {"notes": NEWER}
    return merge(*history.crossed({"notes": TEXT}, bases, ours, theirs))


@pytest.mark.parametrize(
    ("path", "others"),
    [("ci/job", {}), ("ci/renamed", {}), ("ci/renamed", {"ci/job/helper": b"h\n"})],
    ids=["in place", "renamed on both sides", "renamed, and a folder has its name"],
)
def test_an_edit_in_a_merge_base_does_not_bring_an_older_version_back(history, path, others):
    with refused():
        files_after(history, crossed(history, {path: NEWER} | others, {path: TEXT} | others))


def test_an_edit_in_a_merge_base_is_no_obstacle_if_the_sides_agree(history):
    same = {"ci/job": NEWER}
    assert files_after(history, crossed(history, same, same | {"t": b"t"})) == same | {"t": b"t"}
