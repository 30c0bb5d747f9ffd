"""The commits that merges, cherry-picks, reverts and rebases make, and when they make none."""

import asyncssh
import pytest
from support.repositories.packing import IDENT
from support.repositories.small_histories import SmallHistory, merge, pick, rebase

from quorepo.storage.errors import InvalidArgument, LimitExceeded, Rejected
from quorepo.storage.git.signatures.commit_signatures import with_signature
from quorepo.storage.git.signatures.signature_formats import sign, ssh_key_id
from quorepo.storage.history.rules.signed_commits import Signer
from quorepo.storage.history.text.commit_text import commit_text
from quorepo.storage.operations.conflicts import Resolution, Resolved

A, B, C, D = ({name: name.encode() * 9} for name in "abcd")
ADA = b"Ada <ada@example.com> 1600000000 +0100"
NO_RESOLUTIONS, THEIR_A = Resolved([]), Resolved([Resolution(b"a", "theirs")])


@pytest.fixture
def history(tmp_path):
    return SmallHistory(tmp_path)


def made_by(history, operation, **options):
    """The parts of the new tip."""
    tip, _ = history.combine(operation, **options)
    return commit_text(history.objects.get(tip)[1], len(tip))


# Merges


@pytest.mark.parametrize("mode", ["any", "ff", "commit", "squash"])
def test_a_merge_of_an_ancestor_changes_nothing(history, mode):
    new = history.commit(A | B, old := history.commit(A))
    answer = {"outcome": "up_to_date", "commit": new.hex()}
    assert history.combine(merge(new, old, mode)) == (new, answer)


@pytest.mark.parametrize("mode", ["any", "ff"])
def test_a_fast_forward_needs_no_commit_and_no_author(history, mode):
    new = history.commit(A | B, old := history.commit(A))
    answer = {"outcome": "fast_forward", "commit": new.hex()}
    assert history.combine(merge(old, new, mode, author=b"")) == (new, answer)


@pytest.mark.parametrize(("mode", "parents"), [("commit", 2), ("squash", 1)])
def test_commit_and_squash_modes_create_a_commit_even_if_fast_forward_is_possible(
    history, mode, parents
):
    new = history.commit(A | B, old := history.commit(A))
    tip, answer = history.combine(merge(old, new, mode))
    assert answer == {"outcome": "commit", "commit": tip.hex()}
    assert history.objects.parents_of(tip) == [old, new][:parents]
    assert history.files(tip) == A | B


def test_diverged_branches_need_a_commit_and_its_author(history):
    sides = history.forked(A, A | B, A | C)
    with pytest.raises(Rejected, match="can't be fast-forwarded"):
        history.combine(merge(*sides, "ff"))
    with pytest.raises(InvalidArgument) as refusal:
        history.combine(merge(*sides, author=b""))
    assert refusal.value.metadata["needs_field"] == "author"


def test_unrelated_histories_are_merged_only_on_request(history):
    sides = history.commit(A), history.commit(B)
    with pytest.raises(Rejected) as refusal:
        history.combine(merge(*sides))
    assert refusal.value.metadata["needs_field"] == "allow_unrelated_histories"

    tip, _ = history.combine(merge(*sides, allow_unrelated=True))
    assert history.files(tip) == A | B
    assert history.objects.tree_of(tip) == history.merge_of_git(*sides)


def test_conflict_resolution_is_refused_if_one_side_is_an_ancestor_of_the_other(history):
    new = history.commit(A | B, old := history.commit(A))
    for sides in ((old, new), (new, old)):
        with pytest.raises(InvalidArgument, match="no conflict for 'a'"):
            history.combine(merge(*sides, resolved=THEIR_A))


@pytest.mark.parametrize("mode", ["commit", "squash"])
def test_only_a_squash_warns_that_it_changes_nothing(history, mode):
    _, answer = history.combine(merge(*history.forked(A, A | B | C, A | B), mode))
    assert ("warnings" in answer) == (mode == "squash")


def test_merge_check_lists_merge_bases_but_cherry_pick_check_does_not(history):
    root = history.commit(A)
    ours = history.commit({"a": b"ours"}, root)
    for files in (A | B, {"a": b"theirs"}):
        theirs = history.commit(files, root)
        assert history.check(merge(ours, theirs)).bases == [root]
        assert history.check(pick(ours, theirs)).bases == []


# Cherry-picks and reverts


def test_cherry_pick_of_a_merge_applies_its_diff_against_the_mainline_parent(history):
    both = history.commit(A | B | C, *history.forked(A, A | B, A | C))
    ours = history.commit(D)
    with pytest.raises(InvalidArgument, match="mainline is needed"):
        history.combine(pick(ours, both))
    for mainline, brought in ((1, C), (2, B)):
        tip, _ = history.combine(pick(ours, both, mainline=mainline))
        assert history.files(tip) == D | brought


def test_a_cherry_pick_that_changes_nothing_is_made_only_on_request(history):
    ours, theirs = history.forked(A, A | B | C, A | B)
    with pytest.raises(Rejected) as refusal:
        history.combine(pick(ours, theirs))
    assert refusal.value.metadata["needs_field"] == "allow_empty"

    tip, _ = history.combine(pick(ours, theirs, allow_empty=True))
    assert history.objects.parents_of(tip) == [ours]


def test_a_cherry_pick_keeps_author_and_message_and_a_revert_has_its_own(history):
    change = history.commit(A | B, root := history.commit(A), author=ADA)
    picked = made_by(history, pick(root, change))
    assert (picked.author, picked.message) == (ADA, b"subject\n\nbody\n")

    reverted = made_by(history, pick(change, change, revert=True))
    message = b'Revert "subject"\n\nThis reverts commit %b.\n' % change.hex().encode()
    assert (reverted.author, reverted.message) == (IDENT, message)
    assert reverted.tree.decode() == history.objects.tree_of(root).hex()


def test_commit_without_an_author_can_be_reverted_but_not_cherry_picked_or_rebased(history):
    root = history.commit(A)
    ours, change = history.commit(A | C, root), history.commit(A | B, root, author=b"")
    for operation in (pick(ours, change), rebase(change, ours)):
        with pytest.raises(Rejected, match="has no author"):
            history.combine(operation)
    assert made_by(history, pick(change, change, revert=True)).author == IDENT


SHIFT = b"\x1b.F\x1bN"  # in ISO-2022-JP-2, the next byte loses its highest bit


@pytest.mark.parametrize(
    ("encoding", "name", "message"),
    [
        pytest.param(b"UTF-16LE", b"Ada", b"even", id="UTF-16"),
        pytest.param(b"US-ASCII", b"Ada", b"\xff", id="not in that encoding"),
        pytest.param(b"ISO-2022-JP-2", b"A" + SHIFT + b"\x8ada", b"m", id="a new header line"),
        pytest.param(b"ISO-2022-JP-2", b"Ada", SHIFT + b"\x80", id="a NUL"),
    ],
)
def test_cherry_pick_keeps_the_commits_encoding_if_conversion_to_utf8_would_corrupt_it(
    history, encoding, name, message
):
    author = ADA.replace(b"Ada", name)
    change = history.commit(B, author=author, header=b"encoding " + encoding, message=message)
    copy = made_by(history, pick(history.commit(A), change))
    assert (copy.author, copy.message, copy.encoding) == (author, message, encoding)


# Rebases


def test_a_rebase_replays_no_more_commits_than_its_limit(history):
    onto, first = history.forked(A, A | B, A | C)
    second = history.commit(A | C | D, first)
    assert history.combine(rebase(second, onto, commits_max=2))[1]["replayed"] == 2
    with pytest.raises(LimitExceeded) as refusal:
        history.combine(rebase(second, onto, commits_max=1))
    assert refusal.value.metadata["limit"] == "api.rebase_commits_max"


def test_rebase_of_a_branch_already_on_top_of_the_target_changes_nothing_and_does_not_warn(history):
    ours = history.commit(A | {"aux": b"Windows refuses this name"}, onto := history.commit(A))
    answer = {"commit": ours.hex(), "replayed": 0, "dropped": 0}
    assert history.combine(rebase(ours, onto)) == (ours, answer)


def test_a_rebase_leaves_out_the_commits_of_its_upstream(history):
    upstream = history.commit(A | B, onto := history.commit(A))
    tip, _ = history.combine(rebase(history.commit(A | B | C, upstream), onto, upstream))
    assert (history.objects.parents_of(tip), history.files(tip)) == ([onto], A | C)


def test_rebase_drops_a_merge_commit_even_if_the_branch_already_contains_the_target(history):
    onto, topic = history.forked(A, A | B, A | C)
    tip, answer = history.combine(rebase(history.commit(A | B | C, topic, onto), onto))
    assert (answer["replayed"], answer["dropped"]) == (1, 0)
    assert (history.objects.parents_of(tip), history.files(tip)) == ([onto], A | B | C)


def test_a_rebase_keeps_the_change_id_of_jujutsu(history):
    ours = history.commit(B, header=b"change-id zyxw")
    tip, _ = history.combine(rebase(ours, history.commit(A)))
    assert b"\nchange-id zyxw\n\n" in history.objects.get(tip)[1]


@pytest.mark.parametrize("operation", [merge, pick, rebase])
def test_merging_in_an_overlong_file_name_is_refused_unless_the_target_already_has_it(
    history, operation
):
    def into(target, source):
        sides = (source, target) if operation is rebase else (target, source)
        return history.files(history.combine(operation(*sides))[0])

    too_long = {"n" * 256: b"n"}
    sound, broken = history.forked(A, A | B, A | too_long)
    with pytest.raises(Rejected, match="would break every clone"):
        into(sound, broken)
    assert into(broken, sound) == A | B | too_long


# What the server's signature vouches for; see storage/history/rules/signed_commits.py

KEY = asyncssh.generate_private_key("ssh-ed25519")
SIGNER = Signer(
    KEY.export_private_key(),
    "q@example.com",
    1_800_000_000,
    "ada",
    {ssh_key_id(KEY.public_data): []},
)


def by_user(commit):
    return with_signature(commit, sign(SIGNER.private_key, commit), 20)


def by_server(commit):
    return by_user(commit.replace(b"\ncommitter C ", b"\ncommitter quorepo "))


def committer(history, operation):
    return made_by(history, operation, signer=SIGNER).committer.partition(b" <")[0].decode()


def unverified(commit):
    return f"quorepo from unverified {commit.hex()[:12]}"


def test_squash_of_an_unsigned_commit_marks_the_committer_unverified_but_a_merge_does_not(history):
    ours, unsigned = history.forked(A, A | B, A | C)
    theirs = history.commit(A | C | D, unsigned, sign=by_user)
    assert committer(history, merge(ours, theirs, "squash")) == unverified(unsigned)
    assert committer(history, merge(ours, theirs, "commit")) == "quorepo"


@pytest.mark.parametrize("operation", [merge, pick])
def test_conflict_resolution_is_signed_on_behalf_of_the_caller(history, operation):
    root = history.commit(A)
    ours = history.commit({"a": b"ours"}, root)
    clean, rival = (history.commit(one, root, sign=by_user) for one in (A | B, {"a": b"theirs"}))
    assert committer(history, operation(ours, clean)) == "quorepo"
    assert committer(history, operation(ours, clean, resolved=NO_RESOLUTIONS)) == "quorepo"
    assert committer(history, operation(ours, rival, resolved=THEIR_A)) == "quorepo for ada"


def test_cherry_pick_of_a_signed_merge_of_an_unsigned_commit_marks_the_committer_unverified(
    history,
):
    mainline, unsigned = history.forked(A, A | B, A | C)
    both = history.commit(A | B | C, mainline, unsigned, sign=by_user)
    assert committer(history, pick(mainline, both, mainline=1)) == unverified(unsigned)


def test_revert_is_signed_on_behalf_of_the_caller(history):
    both = history.commit(A | B | C, *history.forked(A, A | B, A | C))
    assert committer(history, pick(both, both, mainline=1, revert=True)) == "quorepo for ada"


def test_cherry_pick_of_an_unsigned_root_commit_marks_the_committer_unverified(history):
    root = history.commit(B)
    assert committer(history, pick(history.commit(A), root)) == unverified(root)


def test_replayed_child_of_an_unsigned_commit_is_verified_if_user_signed_not_server_signed(history):
    ours, unsigned = history.forked(A, A | B, A | C)
    for signed, name in ((by_user, "quorepo"), (by_server, unverified(unsigned))):
        change = history.commit(A | C | D, unsigned, sign=signed)
        assert committer(history, pick(ours, change)) == name
        assert committer(history, rebase(change, ours, unsigned)) == name


def test_only_the_first_rebased_commit_names_an_unsigned_ancestor_as_unverified(history):
    onto, unsigned = history.forked({}, A, B)
    first = history.commit(B | C, unsigned, sign=by_server)
    second = history.commit(B | C | D, first, sign=by_server)
    tip, _ = history.combine(rebase(second, onto, unsigned), signer=SIGNER)
    [parent] = history.objects.parents_of(tip)
    assert unverified(unsigned).encode() in history.objects.get(parent)[1]
    assert b"\ncommitter quorepo <" in history.objects.get(tip)[1]
