"""Restored access settings are matched with their versions in folders that were moved later."""

import pytest

from quorepo.cluster.backup.restore.later_moves import LaterMoves
from quorepo.cluster.state.machine.schema.policy_kinds import FOLDER_MOVE
from quorepo.internal.v1.webhook_pb2 import StoredWebhook
from quorepo.v1.access_pb2 import Binding

BEGUN = (f"{FOLDER_MOVE} set", "old/", "new/", "copying")
EMPTIED = (f"{FOLDER_MOVE} set", "old/", "new/", "clearing")
ENDED = (f"{FOLDER_MOVE} remove", "old/", "new/", "")
OTHER_ENDED = (f"{FOLDER_MOVE} remove", "other/", "new/", "")
REVOKED = ("revoke", "bob", "old/sub/", "")


def test_moving_folder_maps_to_both_paths_and_the_new_one_is_final_once_the_old_is_empty():
    begun, emptied = LaterMoves([BEGUN]), LaterMoves([BEGUN, EMPTIED])

    assert begun.scopes("old/app") == emptied.scopes("old/app") == ["old/app", "new/app"]
    assert (begun.last_scope("old/"), emptied.last_scope("old/")) == ("old/", "new/")
    assert emptied.scopes("older/app") == ["older/app"]


@pytest.mark.parametrize(
    ("later", "is_kept"),
    [
        ([ENDED], True),
        ([REVOKED, ENDED], True),  # the move itself removes the old grants
        ([OTHER_ENDED, REVOKED], True),
        ([ENDED, ("revoke", "bob", "other/", "")], True),
        ([ENDED, ("grant", "bob", "old/", "read")], True),
        ([ENDED, ("revoke", "bob", "old/sub/kept/", "")], True),
        ([ENDED, REVOKED], False),
        ([ENDED, ("revoke below", "bob", "old/", "")], False),
    ],
)
def test_grant_moved_with_its_folder_is_restored_at_the_old_path_unless_revoked_there_later(
    later, is_kept
):
    roles = {"new/sub/": "write", "other/": "read"}
    moved = {"old/sub/": "write"} if is_kept else {}

    assert LaterMoves([BEGUN, EMPTIED, *later]).roles_before("bob", roles) == roles | moved


def test_role_lowered_after_a_move_overrides_the_grant_left_in_the_old_folder():
    roles = LaterMoves([BEGUN, EMPTIED, ENDED]).roles_before(
        "bob", {"old/": "read", "new/": "none"}
    )
    assert roles["old/"] == "none"


def test_oidc_binding_that_only_gained_the_paths_of_a_moved_folder_counts_as_unchanged():
    def binding(*paths):
        return Binding(repositories=paths).SerializeToString()

    moves = LaterMoves([BEGUN])
    assert moves.is_same_binding(binding("old/a"), binding("old/a", "new/a"))
    assert not moves.is_same_binding(binding("old/a"), binding("new/b"))
    assert not moves.is_same_binding(binding(), b""), "it was removed"


def test_undoing_a_folder_move_resets_a_webhooks_folders_but_keeps_its_new_secret():
    then = StoredWebhook(secret="old").SerializeToString()
    later = StoredWebhook(secret="new", spans=[{"scope": "old/"}]).SerializeToString()

    assert LaterMoves([]).unmoved_webhook(then, later) == later
    unmoved = LaterMoves([BEGUN]).unmoved_webhook(then, later)
    assert StoredWebhook.FromString(unmoved) == StoredWebhook(secret="new")
