"""Which changes in one half of a moving folder are repeated in the other."""

import pytest

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.schema.policy_kinds import CALLBACK, FOLDER_MOVE, RULE
from quorepo.internal.v1.access_pb2 import ChangeAccess, FolderMove
from quorepo.rpc.edge.callbacks.records import record_of
from quorepo.rpc.edge.paths.both_halves import propose_in_both_halves
from quorepo.rpc.edge.request.origin import Origin
from quorepo.storage.errors import NotFound
from quorepo.storage.names import PATH_BYTES_MAX
from quorepo.v1.callback_pb2 import Callback
from quorepo.v1.rule_pb2 import Rule

OLD, NEW, GROUP = "old/team/", "new/longer-name/", "@dev"


@pytest.fixture
def node(node):
    move = FolderMove(source=OLD, target=NEW, stage=FolderMove.STAGE_MOVING)
    node.policy(FOLDER_MOVE, NEW, OLD, move.SerializeToString())
    return node


async def propose(node, **change):
    """Returns the number of commands that the change took."""
    edge, before = node.edge, len(node.core.commands)
    await propose_in_both_halves(
        edge.access.access_changes,
        edge.replica.directory,
        ChangeAccess(**change),
        Origin.of_node("admin"),
        60.0,
    )
    return len(node.core.commands) - before


async def grant(node, role, scope=OLD):
    return await propose(node, set_grant={"subject": GROUP, "scope": scope, "role": role})


def role_on(node, scope):
    rows = node.edge.replica.directory.rows(access.grants_on, (GROUP,), (scope,))
    return "".join(row.role for row in rows)


async def set_rule(node, **fields):
    record = Rule(**fields).SerializeToString()
    policy = {"kind": RULE, "scope": OLD, "name": "main", "record": record}
    return await propose(node, set_policy=policy)


def new_rules(node):
    rows = node.edge.replica.directory.rows(access.policies_on, RULE, (NEW,))
    return {row.name: Rule.FromString(row.record) for row in rows}


@pytest.mark.parametrize(
    ("grants", "role", "expected"),
    [
        ({NEW: "write"}, "read", "read"),
        ({"new/": "write"}, "read", "read"),
        ({NEW: "read"}, "write", "read"),
        ({}, "read", ""),
        ({}, "none", "none"),
        ({NEW: "none"}, "none", "none"),
        ({NEW: "write"}, "", ""),
        ({NEW: "none"}, "", "none"),
        ({NEW: "read", "old/": "write"}, "", "read"),
        ({NEW: "read", "new/": "write"}, "", "none"),
        ({NEW: "read", "new/": "write", "old/": "read"}, "", "read"),
    ],
)
async def test_change_of_a_grant_is_repeated_in_the_other_half_only_if_it_takes_access_away(
    node, grants, role, expected
):
    for scope, held in {OLD: "admin", **grants}.items():
        node.grant(GROUP, held, scope)

    commands = await grant(node, role)
    assert (role_on(node, OLD), role_on(node, NEW)) == (role, expected)
    assert commands == 1 + (expected != grants.get(NEW, ""))


async def test_grant_outside_the_moving_folder_is_not_repeated(node):
    for scope in ("/", "old/", "other/"):
        assert await grant(node, "none", scope) == 1


async def test_exclusion_is_not_repeated_at_a_path_that_would_be_too_long(node):
    longest = (OLD + ("x" * 200 + "/") * 6)[: PATH_BYTES_MAX - 1] + "x/"
    assert await grant(node, "none", longest) == 1


async def test_revocation_fails_only_if_neither_half_has_the_grant(node):
    node.grant(GROUP, "read", NEW)
    await grant(node, "")
    assert not role_on(node, NEW)

    with pytest.raises(NotFound):
        await grant(node, "")


async def test_recursive_revocation_reaches_the_other_half_only_from_a_folder_above_this_one(node):
    node.grant(GROUP, "read", NEW)
    for scope, expected in ("other/", "read"), ("old/", ""):
        node.grant(GROUP, "read", scope)
        await propose(node, revoke_below={"subject": GROUP, "scope": scope})
        assert role_on(node, NEW) == expected


async def test_rule_replaces_only_a_weaker_rule_of_its_own_pattern_in_the_other_half(node):
    node.rule(NEW, "topic", require_signatures=True)
    assert await set_rule(node, no_force=True) == 2
    assert await set_rule(node, no_force=True) == 1
    assert await set_rule(node, no_delete=True) == 1

    assert new_rules(node) == {"main": Rule(no_force=True), "topic": Rule(require_signatures=True)}


@pytest.mark.parametrize(("stored", "expected"), [("/", "/"), ("", NEW)])
async def test_tightened_limit_stays_with_the_higher_admin_who_set_it(node, stored, expected):
    node.rule(NEW, "main", max_file_bytes=2, set_from=stored)
    await set_rule(node, max_file_bytes=1, set_from=OLD)

    assert new_rules(node) == {"main": Rule(max_file_bytes=1, set_from=expected)}


async def test_new_callback_is_not_repeated(node):
    policy = {"kind": CALLBACK, "scope": OLD, "record": record_of(Callback(), "secret")}
    assert await propose(node, set_policy=policy) == 1
