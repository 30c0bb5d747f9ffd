"""Which settings at a folder's new path would get weaker by the move."""

import pytest

from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK, RULE
from quorepo.rpc.edge.callbacks.records import record_of
from quorepo.rpc.edge.paths.settings import GRANT, PathChange, Setting
from quorepo.v1.callback_pb2 import Callback
from quorepo.v1.rule_pb2 import Rule

RECORDS = {
    GRANT: str.encode,
    RULE: lambda fields: Rule(**fields).SerializeToString(),
    CALLBACK: lambda fields: record_of(Callback(**fields), "secret"),
}


@pytest.mark.parametrize(
    ("kind", "old", "new", "is_matched"),
    [
        (GRANT, "read", "read", True),
        (GRANT, "read", "write", True),
        (GRANT, "write", "read", False),
        (RULE, {"no_force": True, "no_delete": True}, {"no_force": True}, True),
        (RULE, {"no_delete": True}, {"no_force": True}, False),
        (CALLBACK, {"fail_open": True}, {"fail_open": True}, True),
        (CALLBACK, {"fail_open": True}, {}, True),  # as an earlier move has left it
        (CALLBACK, {}, {"renames": True}, False),
    ],
)
def test_setting_at_the_new_path_is_unmatched_unless_the_old_path_has_one_as_strict(
    kind, old, new, is_matched
):
    moving = Setting(kind, "old/", "name", RECORDS[kind](old))
    present = Setting(kind, "new/", "name", RECORDS[kind](new))
    change = PathChange("old/", "new/")

    assert change.unmatched([moving], [present]) == ([] if is_matched else [present])
    assert change.unmatched([], [present]) == [present]
