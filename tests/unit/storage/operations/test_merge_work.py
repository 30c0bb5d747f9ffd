"""Merges and rebases read only what they need, and read it once."""

import random
from collections import Counter

import pytest
from support.repositories.small_histories import SmallHistory, merge, pick, rebase, text

from quorepo.storage.operations import edited_tree, line_merges, new_objects
from quorepo.storage.operations.edited_tree import EditedTree, encode_tree
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT

TEXT = {".gitattributes": b"*.txt text\n"}


@pytest.fixture
def history(tmp_path):
    return SmallHistory(tmp_path)


def recorded(monkeypatch, owner, name):
    """Returns a list that gets the arguments and the result of each call."""
    calls, function = [], getattr(owner, name)

    def record(*arguments):
        calls.append((arguments, result := function(*arguments)))
        return result

    monkeypatch.setattr(owner, name, record)
    return calls


def test_a_rebase_compares_and_encodes_a_wide_folder_no_more_than_needed(history, monkeypatch):
    files = {f"wide/{number}": b"%d" % number for number in range(50)}
    tip = history.commit(files)
    onto = history.commit(files | {"wide/new": b"new"}, tip)
    for number in range(8):
        files[f"wide/{number}"] = b"edited %d" % number
        tip = history.commit(files, tip)
    assert history.packs

    diffs = recorded(monkeypatch, new_objects, "changed_paths")
    encodings = recorded(monkeypatch, edited_tree, "_rows_of")
    reads = recorded(monkeypatch, PackSet, "get_checked")
    sizes = recorded(monkeypatch, PackSet, "object_size")
    made, _ = history.combine(rebase(tip, onto))

    assert len(diffs) == 8 + 2  # each commit, the search for a squash, and the result
    assert len(encodings) == 2  # the root and the wide folder
    commits = Counter(arguments[1] for arguments, (kind, _) in reads if kind == COMMIT)
    assert max(commits.values()) <= 3  # for its tree and parents, its message, and its change id
    assert len(sizes) == 1  # of the file that the target adds
    assert history.files(made) == files | {"wide/new": b"new"}


def test_merge_check_without_conflict_texts_stops_at_a_files_first_conflict(history, monkeypatch):
    edits = [dict.fromkeys(("n1", "n9", "n18"), side) for side in ("ours", "theirs")]
    sides = history.forked({"a": text()}, *({"a": text(**edit)} for edit in edits))
    diffs = recorded(monkeypatch, line_merges, "line_changes")
    assert [conflict.path for conflict in history.check(merge(*sides)).first] == [b"a"]
    assert len(diffs) == 3  # each side, and the first conflict


def test_a_tree_stays_in_the_order_of_git_through_any_edits():
    chance, entries = random.Random(1), {}
    edited = EditedTree({})
    for _ in range(500):
        name = chance.choice([b"a", b"a.c", b"a0", b"a-", b"b"])
        mode = chance.choice([0, 0o40000, 0o100644, 0o120000])
        entries[name] = (mode, chance.randbytes(20)) if mode else None
        edited.put(name, entries[name])
        assert edited.content() == encode_tree({n: one for n, one in entries.items() if one})


@pytest.mark.parametrize("operation", [merge, lambda ours, theirs: rebase(theirs, ours)])
def test_files_that_come_unchanged_from_a_branch_are_not_read(history, monkeypatch, operation):
    sides = history.forked(TEXT, TEXT | {"other": b"o"}, TEXT | {"a.txt": b"dirty\r\n"})
    assert history.packs

    reads = recorded(monkeypatch, PackSet, "get_checked")
    _, answer = history.combine(operation(*sides))
    assert "warnings" not in answer
    assert (BLOB, b"dirty\r\n") not in [result for _, result in reads]


def test_merged_and_cherry_picked_files_still_get_line_ending_warnings(history):
    versions = text(), text(n1="ours\r"), text(n18="theirs")
    sides = history.forked(*(TEXT | {"a.txt": version} for version in versions))
    assert len(history.combine(merge(*sides))[1]["warnings"]) == 1

    sides = history.forked(TEXT, TEXT | {"other": b"o"}, TEXT | {"a.txt": b"dirty\r\n"})
    assert len(history.combine(pick(*sides))[1]["warnings"]) == 1
