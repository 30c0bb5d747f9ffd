"""Each restriction of a rule survives the client and the node, and no older node can drop it."""

import asyncio
import dataclasses
import uuid
from unittest.mock import Mock

import pytest
from support.grpc_api import serving_api
from support.ssh import make_key

from quorepo import errors
from quorepo.cluster.state.levels import LEVEL
from quorepo.rpc.common import option_levels
from quorepo.rpc.edge.access.rule_fields import RESTRICTIONS
from quorepo.rpc.edge.grpc.services.access.rule_service import RuleService
from quorepo.v1.rule_pb2 import ListRulesRequest, Rule, SetRuleRequest

# Every release that has rules knows these.
ORIGINAL = {"no_force", "no_delete", "pushers"}
ORIGINAL |= {"max_file_bytes", "max_push_bytes", "max_repository_bytes"}
NEEDS = {"file_editors": {"protected_files": (".github/",)}}


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    make_key(folder / "key")
    with serving_api(folder / "data", git={"signing_key_file": folder / "key"}) as api:
        yield api


@pytest.fixture
def make_new(monkeypatch):
    """Returns a function that treats a field of `Rule` as if its proto stated `(level)`."""
    levels = {}
    stated = option_levels._level_of

    def make_new(name, level):
        levels[f"quorepo.v1.Rule.{name}"] = level
        option_levels.has_levels.cache_clear()

    monkeypatch.setattr(
        option_levels, "_level_of", lambda field: levels.get(field.full_name) or stated(field)
    )
    yield make_new
    option_levels.has_levels.cache_clear()


def example(name):
    default = getattr(Rule(), name)
    if isinstance(default, int):  # or a bool
        return type(default)(5000)
    return ("admin",)


@pytest.mark.parametrize("name", RESTRICTIONS)
def test_each_restriction_is_listed_as_set_and_newer_kinds_require_a_cluster_level(
    api, admin, team, name
):
    commands = api.under_test.core.commands
    since = len(commands)

    admin.rules.set(team, "*", **{name: example(name)}, **NEEDS.get(name, {}))

    [rule] = [rule for rule in admin.rules.list(team) if rule.path == team]
    assert getattr(rule, name) == example(name)
    [command] = [one for one in commands[since:] if one.change_access.HasField("set_policy")]
    assert command.level or name in ORIGINAL


@pytest.mark.parametrize("name", RESTRICTIONS)
def test_rules_that_differ_in_one_restriction_are_not_equal(admin, team, name):
    admin.rules.set(team, "*", **{name: example(name)}, **NEEDS.get(name, {}))
    [rule] = [rule for rule in admin.rules.list(team) if rule.path == team]

    without = dataclasses.replace(rule, **{name: type(example(name))()})

    assert rule != without
    assert len({rule, without}) == 2


def listed(admin, team):
    [rule] = [rule for rule in admin.call(ListRulesRequest(path=team)).rules if rule.path == team]
    return rule


@pytest.mark.parametrize("name", RESTRICTIONS)
def test_rule_from_a_listing_can_be_set_again_without_losing_a_restriction(admin, team, name):
    admin.rules.set(team, "*", **{name: example(name)}, **NEEDS.get(name, {}))
    rule = listed(admin, team)

    change = admin.call(SetRuleRequest(rule=rule))

    assert listed(admin, team) == rule
    assert not [warning for warning in change.warnings if "drops" in warning]


@pytest.mark.parametrize("kind", ["signatures", "files"])
def test_rule_in_a_deprecated_request_field_is_stored_in_full(admin, team, kind):
    rule = Rule(path=team, ref_pattern="*", max_repositories=5, protected_files=["a"])

    for _ in range(2):  # the second request replaces a rule that protects files
        admin.call(SetRuleRequest(**{f"rule_with_{kind}": rule}))

    found = listed(admin, team)
    assert (found.max_repositories, found.protected_files) == (5, ["a"])


@pytest.mark.parametrize("name", RESTRICTIONS)
def test_client_sends_every_restriction_in_the_non_deprecated_rule_field(
    admin, team, name, monkeypatch
):
    unary = Mock(wraps=admin._calls.unary)
    monkeypatch.setattr(admin._calls, "unary", unary)

    admin.rules.set(team, "*", **{name: example(name)}, **NEEDS.get(name, {}), replace=True)

    [request] = unary.call_args.args
    assert [field.name for field, _ in request.ListFields() if field.message_type] == ["rule"]


def test_an_older_node_refuses_a_rule_with_a_new_field(admin, team, make_new):
    make_new("no_delete", LEVEL + 1)

    with pytest.raises(errors.ApiError) as refusal:
        admin.rules.set(team, "*", no_delete=True, no_force=True)

    assert refusal.value.reason == "NODE_TOO_OLD"
    assert not [rule for rule in admin.rules.list(team) if rule.path == team]
    admin.rules.set(team, "*", no_force=True)


def test_no_older_node_applies_a_rule_with_a_new_field(api, admin, team, make_new):
    make_new("no_delete", LEVEL)

    admin.rules.set(team, "*", no_delete=True, no_force=True)

    assert api.under_test.core.commands[-1].level == LEVEL


def test_an_older_client_cannot_drop_a_new_field_by_listing_and_setting(admin, team, make_new):
    make_new("no_delete", LEVEL)
    admin.rules.set(team, "*", no_delete=True, no_force=True)
    before = list(admin.rules.list(team))

    with pytest.raises(errors.ApiError, match="no_delete"):
        admin.rules.set(team, "*", no_force=True)  # all that it saw in the listing

    assert list(admin.rules.list(team)) == before


@pytest.mark.parametrize("name", RESTRICTIONS)
def test_setting_a_rule_without_one_of_its_restrictions_needs_the_replace_option(admin, team, name):
    kept = {"no_force" if name == "no_delete" else "no_delete": True} | NEEDS.get(name, {})
    admin.rules.set(team, "*", **{name: example(name)}, **kept)
    before = listed(admin, team)

    with pytest.raises(errors.ApiError, match=f"has {name}.*replace"):
        admin.rules.set(team, "*", **kept)
    assert listed(admin, team) == before

    change = admin.rules.set(team, "*", **kept, replace=True)
    assert f"drops: {name}" in "".join(change.warnings)
    assert not getattr(listed(admin, team), name)


def test_changing_a_rules_values_or_retrying_needs_no_replace_option(admin, team):
    first = {"max_file_bytes": 1, "pushers": "a", "protected_files": "a"}
    first["request_id"] = str(uuid.uuid4())
    admin.rules.set(team, "*", **first)

    files = ["a", "b"]
    admin.rules.set(team, "*", max_file_bytes=2, pushers="b", protected_files=files, no_force=True)
    admin.rules.set(team, "*", **first)

    rule = listed(admin, team)
    assert (rule.max_file_bytes, rule.pushers, rule.protected_files) == (2, ["b"], files)


def test_setting_a_rule_fails_instead_of_dropping_a_concurrently_added_restriction(
    admin, team, monkeypatch
):
    reach = RuleService._reach

    async def overtaken(*arguments):
        monkeypatch.setattr(RuleService, "_reach", reach)
        await asyncio.to_thread(admin.rules.set, team, "*", no_force=True)
        return await reach(*arguments)

    monkeypatch.setattr(RuleService, "_reach", overtaken)
    with pytest.raises(errors.ApiError, match="changed meanwhile"):
        admin.rules.set(team, "*", max_file_bytes=1)

    assert listed(admin, team).no_force
