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


def test_folder_move_maps_paths_at_once_but_the_final_scope_only_once_the_folder_is_empty():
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
def test_a_moved_grant_counts_in_its_old_folder_unless_it_was_revoked_after_the_move(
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


def test_differing_oidc_bindings_count_as_equal_only_if_a_folder_move_explains_it():
    def binding(*paths):
        return Binding(repositories=paths).SerializeToString()

    moves = LaterMoves([BEGUN])
    assert moves.is_same_binding(binding("old/a"), binding("old/a", "new/a"))
    assert not moves.is_same_binding(binding("old/a"), binding("new/b"))
    assert not moves.is_same_binding(binding(), b""), "it was removed"


def test_webhooks_folder_changes_are_undone_only_if_a_folder_was_moved():
    then = StoredWebhook(secret="old").SerializeToString()
    later = StoredWebhook(secret="new", spans=[{"scope": "old/"}]).SerializeToString()

    assert LaterMoves([]).unmoved_webhook(then, later) == later
    unmoved = LaterMoves([BEGUN]).unmoved_webhook(then, later)
    assert StoredWebhook.FromString(unmoved) == StoredWebhook(secret="new")
