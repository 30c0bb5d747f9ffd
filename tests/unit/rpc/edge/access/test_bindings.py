"""Which bindings are valid, and which of them count for a token."""

import pytest
from support.directories import add_issuer

from quorepo.cluster.state.machine.schema.policy_kinds import BINDING
from quorepo.rpc.edge.access import bindings
from quorepo.rpc.edge.access.owner_claims import ONLY_PEOPLE
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.errors import InvalidArgument, Unauthenticated
from quorepo.v1.access_pb2 import Binding

GITHUB, OWN_GITLAB = "https://token.actions.githubusercontent.com", "https://gitlab.invalid"


@pytest.fixture
def node(node):
    for name in ("ci", "ci2"):
        add_issuer(node, name, url=f"https://{name}.invalid")
    return node


def binding(name="job", claims=None, **fields):
    claims = claims or {"repository_owner": "acme"}
    conditions = [{"claim": claim, "values": [value]} for claim, value in claims.items()]
    defaults = {"repositories": ["team/"], "operations": ["read"]}
    return Binding(name=name, conditions=conditions, **defaults | fields)


def store(node, issuer, given):
    node.policy(BINDING, "/", f"{issuer}/{given.name}", given.SerializeToString())


@pytest.mark.parametrize(
    "fields",
    [
        {"repositories": []},
        {"repositories": [f"team/{number:0100}" for number in range(80)]},
        {"operations": ["admin"]},
        {"operations": ["read", "delete"], "refs": ["main"]},
    ],
)
def test_a_binding_that_cannot_work_or_is_too_large_is_refused(fields):
    with pytest.raises(InvalidArgument):
        bindings.checked_binding(binding(**fields), GITHUB)


def test_gitlab_group_binding_applies_only_to_human_sign_ons():
    by_group = binding(claims={"groups_direct": "acme/devs"})

    checked = bindings.checked_binding(by_group, OWN_GITLAB, has_people=True)
    assert list(checked.conditions) == [*by_group.conditions, ONLY_PEOPLE]
    with pytest.raises(InvalidArgument):
        bindings.checked_binding(by_group, OWN_GITLAB)
    with pytest.raises(InvalidArgument):
        bindings.checked_binding(binding(claims={"ref": "main"}), OWN_GITLAB, has_people=True)


async def test_a_token_gets_nothing_from_the_bindings_of_another_issuer(node):
    directory, claims = node.edge.replica.directory, {"repository_owner": "acme"}
    store(node, "ci2", binding())

    assert bindings.bound_limit(directory, "ci2", claims).allows("read", Resource("team/app"))
    with pytest.raises(Unauthenticated, match="has no binding"):
        bindings.bound_limit(directory, "ci", claims)


async def test_hint_for_each_unmatched_oidc_binding_names_the_claims_that_differ(node):
    store(node, "ci", binding("matches", {"sub": "ada"}))
    store(node, "ci", binding("near", {"sub": "ada", "ref": "main"}))
    store(node, "ci", binding("far", {"sub": "bob", "ref": "main"}))

    limit = bindings.bound_limit(node.edge.replica.directory, "ci", {"sub": "ada"})
    assert [why for why, _ in limit.missed] == [
        "its claim 'ref' does not match",
        "its claims 'sub', 'ref' do not match",
    ]


async def test_issuer_at_the_binding_limit_can_only_replace_a_binding(node, monkeypatch):
    monkeypatch.setattr(bindings, "_BINDINGS_MAX", 1)
    directory = node.edge.replica.directory
    store(node, "ci", binding("first"))

    bindings.check_limit(directory, "ci", binding("first"))
    bindings.check_limit(directory, "ci2", binding("second"))
    with pytest.raises(InvalidArgument):
        bindings.check_limit(directory, "ci", binding("second"))


async def test_binding_to_a_missing_repository_gets_no_warning_if_it_allows_creation(node):
    for operation, count in [("write", 1), ("create", 0)]:
        given = binding(repositories=["team/new"], operations=[operation])
        assert (
            len(list(bindings.likely_mistakes(node.edge.replica.directory, given, GITHUB))) == count
        )


def test_display_name_comes_only_from_the_token_claim_that_the_admin_configured():
    claims = {"email": "ada@example.org", "": "Root"}

    assert bindings.claimed_label(claims, "email") == "ada@example.org"
    assert bindings.claimed_label(claims, "") == ""
