"""A webhook or a mirror has no right that its admin lacks, and a copy of a cluster is silent."""

import pytest
from support.access import add_user, create, grant, mint, revoke_token
from support.bad_inodes import make_unreadable
from support.edge import TOKEN

from quorepo.cluster.backup.fence_record import REHEARSAL_FILE
from quorepo.internal.v1.core_pb2 import CoreCondition
from quorepo.rpc.edge.access.outbound_policy import OutboundPolicy
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.errors import PermissionDenied
from quorepo.v1 import user_pb2


def record(api, token):
    async def ask(edge):
        identity = await edge.access.logins.by_header(f"Bearer {token}")
        return edge.external.owners.record(identity, "webhook", Resource("/"))

    return api.under_test.do(ask(api.under_test.edge))


def acts_as(api, owner, path):
    """The user, or why its right has ended."""

    async def ask(edge):
        await edge.replica.directory.confirm()
        try:
            return edge.external.owners.admin_of(owner, "webhook", Resource(path)).user
        except PermissionDenied as error:
            return error.message

    return api.under_test.do(ask(api.under_test.edge))


def test_webhook_owner_loses_authority_when_demoted_disabled_or_removed(api, team):
    folder = f"{team}/"
    made = add_user(api, "admin", folder)
    owner, user = record(api, made.token), made.user
    revoke_token(api, made)
    assert acts_as(api, owner, folder) == user
    grant(api, user, "write", folder)
    assert "is no longer an admin of" in acts_as(api, owner, folder)
    api.call(api.users.DisableUser, user_pb2.DisableUserRequest(user=user))
    assert acts_as(api, owner, folder).endswith("is disabled")
    api.call(api.users.RemoveUser, user_pb2.RemoveUserRequest(user=user))
    assert acts_as(api, owner, folder).endswith("was removed")
    api.call(api.users.AddUser, user_pb2.AddUserRequest(user=user))
    grant(api, user, "admin", folder)
    assert "another user has that name" in acts_as(api, owner, folder)


def test_only_a_root_admin_stays_a_valid_owner_after_token_expiry(api, team, monkeypatch):
    users = [add_user(api, "admin", path) for path in (f"{team}/", "/")]
    narrow, wide = (record(api, made.token) for made in users)
    monkeypatch.setattr(api.under_test.edge.replica.directory, "now_ms", lambda: 2**60)
    assert "has expired" in acts_as(api, narrow, f"{team}/")
    assert acts_as(api, wide, f"{team}/") == users[1].user


def test_owner_from_the_users_file_is_valid_until_removed_from_the_file(api, monkeypatch):
    owner = record(api, TOKEN)
    assert acts_as(api, owner, "/") == "admin"
    monkeypatch.delitem(api.under_test.edge.base.users_file.users.roles, "admin")
    assert "auth.tokens_file" in acts_as(api, owner, "/")


def test_signed_token_cannot_own_a_webhook(api, team):
    create(api, f"{team}/app")
    with pytest.raises(PermissionDenied, match="signed token"):
        record(api, mint(api, f"{team}/app"))


@pytest.mark.parametrize(
    ("condition", "reason"),
    [
        ({"superseded_by": 2}, "was superseded"),
        ({"awaits_archive": True}, "still asking"),
        ({"lease_problem": "late"}, "no lease"),
    ],
)
def test_possibly_superseded_cluster_may_make_no_outbound_calls(
    api, monkeypatch, condition, reason
):
    node = api.under_test
    outbound_policy = OutboundPolicy(node.edge.base.core, node.edge.config.node)
    with monkeypatch.context() as patch:
        patch.setattr(node.core, "condition", CoreCondition(**condition))
        assert reason in node.do(outbound_policy.reason())
    assert node.do(outbound_policy.reason()) == ""


def test_rehearsal_cluster_may_make_no_outbound_calls(api, tmp_path):
    node = api.under_test
    (tmp_path / REHEARSAL_FILE).touch()
    section = node.edge.config.node.model_copy(update={"data_dir": tmp_path})
    assert "rehearsal" in node.do(OutboundPolicy(node.edge.base.core, section).reason())

    make_unreadable(tmp_path / REHEARSAL_FILE)
    with pytest.raises(OSError, match=REHEARSAL_FILE):
        OutboundPolicy(node.edge.base.core, section)
