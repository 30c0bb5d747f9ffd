"""Each restriction of a rule survives the client and the node, and no older node can drop it."""

import pytest
from support.grpc_api import serving_api
from support.levels import raise_level
from support.ssh import make_key

from quorepo.rpc.edge.access.rule_fields import RESTRICTIONS
from quorepo.v1.rule_pb2 import Rule

# Every release that has rules knows these.
ORIGINAL = {"no_force", "no_delete", "pushers"}
ORIGINAL |= {"max_file_bytes", "max_push_bytes", "max_repository_bytes"}
NEEDS = {"file_editors": {"protected_files": (".github/",)}}


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    make_key(folder / "key")
    with serving_api(folder / "data", git={"signing_key_file": folder / "key"}) as api:
        raise_level(api.under_test)
        yield api


def example(name):
    default = getattr(Rule(), name)
    if isinstance(default, int):  # or a bool
        return type(default)(5000)
    return ("admin",)


@pytest.mark.parametrize("name", RESTRICTIONS)
def test_a_restriction_is_listed_as_it_was_set_and_a_newer_one_needs_a_level(
    api, admin, team, name
):
    commands = api.under_test.core.commands
    since = len(commands)

    admin.rules.set(team, "*", **{name: example(name)}, **NEEDS.get(name, {}))

    [rule] = [rule for rule in admin.rules.list(team) if rule.path == team]
    assert getattr(rule, name) == example(name)
    [command] = [one for one in commands[since:] if one.change_access.HasField("set_policy")]
    assert command.level or name in ORIGINAL
