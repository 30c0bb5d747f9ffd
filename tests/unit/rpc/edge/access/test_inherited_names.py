"""What a new user or group is told about the rights that already name it."""

import pytest

from quorepo.rpc.edge.grpc.services.access.inherited_names import inherited_by, refuse_reused_name
from quorepo.storage.errors import Rejected


async def ask(function, node, name):
    replica = node.edge.replica
    return await function(name, replica.directory, node.edge.policy.integrations, replica.states)


async def test_new_user_is_told_only_of_the_rules_that_name_it(node):
    node.rule("team/", "main", pushers=["ann"])
    node.rule("team/", "topic", pushers=["bob"])

    assert await ask(inherited_by, node, "ann") == [
        "'ann' inherits the right to push under rules: 'main' on 'team/'"
    ]


async def test_new_user_is_not_told_of_its_own_grant(node):
    assert not await ask(inherited_by, node, node.user("read").user)


async def test_new_group_is_told_that_it_has_more_grants_than_the_ten_that_are_named(node):
    for count in range(1, 12):
        node.grant("@dev", "read", f"team-{count}/")
        [told] = await ask(inherited_by, node, "@dev")
        assert (told.count("read on"), told.endswith(" and more")) == (min(count, 10), count > 10)


async def test_name_in_a_rule_is_refused_right_after_its_user_was_removed_on_another_node(node):
    name = node.user().user
    node.rule("team/", "main", pushers=[name, "newcomer"])
    with node.elsewhere():
        node.change_access(remove_user={"user": name})

    with pytest.raises(Rejected, match="removed user"):
        await ask(refuse_reused_name, node, name)
    await ask(refuse_reused_name, node, "newcomer")
