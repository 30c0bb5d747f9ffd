"""Which commands a leader accepts below its disk reserve."""

import pytest

from quorepo.cluster.packs.reserve_commands import may_use_reserve
from quorepo.internal.v1 import access_pb2, log_pb2


def access(**change):
    return {"change_access": change}


def kinds(message):
    return [field.name for field in message.DESCRIPTOR.oneofs_by_name["kind"].fields]


@pytest.mark.parametrize(
    ("accepted", "refused"),
    [
        (access(disable_user={"disabled": True}), access(disable_user={"disabled": False})),
        (access(set_group_member={}), access(set_group_member={"is_member": True})),
        (access(set_grant={"role": "none"}), access(set_grant={"role": "admin"})),
        (access(set_issuer={"name": "ci"}), access(set_issuer={"record": b"new"})),
        (access(set_signing_key={"replace": True}), access(set_signing_key={})),
        (
            access(set_policy={"kind": "mirror"}),
            access(set_policy={"kind": "mirror", "record": b"new"}),
        ),
        (
            access(set_policy={"kind": "rule", "record": b"quota"}),
            access(set_policy={"kind": "rule", "record": bytes(20_000)}),
        ),
        ({"update_repository": {"read_only": True}}, {"update_repository": {"read_only": False}}),
        ({"update_repository": {}}, {"update_repository": {"read_only": True, "description": "x"}}),
        ({"end_retention": {}}, {"end_retention": {"only_time": True}}),
        (
            {"begin_membership_change": {"kind": log_pb2.MEMBERSHIP_KIND_REMOVE}},
            {"begin_membership_change": {"kind": log_pb2.MEMBERSHIP_KIND_ADD}},
        ),
    ],
)
def test_commands_may_use_the_disk_reserve_to_disable_or_remove_but_not_to_enable_or_add(
    accepted, refused
):
    assert may_use_reserve(log_pb2.Command(**accepted))
    assert not may_use_reserve(log_pb2.Command(**refused))


def test_commands_that_add_objects_refs_or_credentials_may_not_use_the_disk_reserve():
    commands = {kind: {kind: {}} for kind in kinds(log_pb2.Command)}
    commands |= {kind: access(**{kind: {}}) for kind in kinds(access_pb2.ChangeAccess)}
    accepted = {kind for kind, one in commands.items() if may_use_reserve(log_pb2.Command(**one))}

    assert accepted >= {"delete_repository", "release_path", "purge_repository", "remove_user"}
    assert "raise_level" in accepted  # without it, older data on full disks could never be deleted
    assert not accepted & {
        "transaction", "shared_entry", "replace_packs", "prune", "add_lfs_files", "set_head",
        "create_repository", "fork_repository", "undelete_repository", "reserve_path",
        "add_user", "add_credential", "add_join_token",
    }  # fmt: skip
