"""Tokens that an issuer or the cluster signed open what they name, and no more than their maker."""

import hmac
import json
import time

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.utils import base64url_encode
from support.access import add_user, create, grant, mint, outcome, reading, revoke
from support.git import refs_of
from support.grpc_api import serving_api
from support.issuers import KEYS, Platform, pem

from quorepo.cluster.state.machine.lookups import access
from quorepo.v1 import access_pb2, repository_pb2, user_pb2


@pytest.fixture
def app(api, team):
    create(api, f"{team}/app")
    return f"{team}/app"


def last_actor(api):
    return [c.actor for c in api.under_test.core.commands if c.HasField("transaction")][-1]


@pytest.mark.parametrize("algorithm", KEYS)
def test_git_pushes_with_a_token_of_an_issuer(api, team, app, work, algorithm):
    platform, url = Platform(api, team, algorithm), api.under_test.url
    first = work.commit("first")
    assert "403" in work.git("push", url(app, platform.token()), "main", check=False).stderr
    work.git("push", url(app, platform.token(operations=["write"])), "main")
    assert refs_of(url(app, platform.token()))["refs/heads/main"] == first
    assert last_actor(api) == f"{platform.name}:admin"


@pytest.mark.parametrize(
    ("claims", "words"),
    [
        ({"aud": "quorepo:another-cluster"}, "'aud' must be"),
        ({"aud": None}, "'aud'"),
        ({"exp": None}, "'exp'"),
        ({"exp": float("inf")}, "'exp'"),
        ({"iat": -600, "exp": -61}, "expired"),
        ({"nbf": 500}, "not valid yet"),
        ({"iat": 500}, "not valid yet"),
        ({"exp": 100_000}, "86400 s at most"),
        ({"exp": 100_000, "iat": None}, "maximum lifetime"),
        ({"sub": None}, "'sub'"),
        ({"sub": "a\nb"}, "'sub'"),
        ({"iss": None}, "'iss'"),
        ({"iss": "unknown"}, "no registered key"),
        ({"iss": "quorepo"}, "another cluster"),
        ({"repositories": None}, "no claim 'repositories'"),
        ({"repositories": "team/"}, "'repositories'"),
        ({"repositories": ["team/../"]}, "'..'"),
        ({"operations": ["admin"]}, "'operations.0'"),
        ({"refs": [{"pattern": "*", "noforce": True}]}, "noforce"),
    ],
)
def test_a_wrong_claim_is_refused_by_its_name(api, team, app, claims, words):
    token = Platform(api, team).token(**claims)
    request = repository_pb2.GetRepositoryRequest(path=app)
    refused = api.refused(api.repositories.GetRepository, request, token)
    assert (refused.code, words in refused.text) == ("UNAUTHENTICATED", True), refused.text


def signed(platform, header, **claims):
    """By hand, because PyJWT would refuse these headers, and `Platform` leaves null out."""
    parts = ({"alg": "EdDSA", **header}, platform.claims() | claims)
    start = b".".join(base64url_encode(json.dumps(part).encode()) for part in parts)
    return (start + b"." + base64url_encode(platform.key.sign(start))).decode()


def test_jwt_with_alg_ed25519_is_accepted_as_eddsa(api, team, app):
    assert reading(api, app, signed(Platform(api, team), {"alg": "Ed25519"})) == "OK"


def test_invalid_jwt_header_or_null_claim_is_refused_with_the_reason(api, team, app):
    platform, request = Platform(api, team), repository_pb2.GetRepositoryRequest(path=app)
    nulls = ("refs", "repositories", "repository_ids", "operations", "iat", "nbf", "aud")
    for words, token in (
        ("algorithm 'PS256' is not one of", signed(platform, {"alg": "PS256"})),
        ("algorithm", signed(platform, {"alg": ["EdDSA"]})),
        ("no registered key", signed(platform, {"alg": "ES256"})),
        ("bound-to", signed(platform, {"crit": ["bound-to"], "bound-to": "x"})),
        ("no_force", signed(platform, {}, refs=[{"pattern": "*", "no_force": None}])),
        *((f"'{name}", signed(platform, {}, **{name: None})) for name in nulls),
    ):
        refused = api.refused(api.repositories.GetRepository, request, token)
        assert (refused.code, words in refused.text) == ("UNAUTHENTICATED", True), refused.text


def test_empty_refs_claim_allows_no_push_even_through_a_minted_token(api, team, app, work):
    token = Platform(api, team).token(operations=["write"], refs=[])
    work.commit("first")
    for each in (token, mint(api, app, token, write=True)):
        pushed = work.git("push", api.under_test.url(app, each), "main", check=False)
        assert "claim 'refs'" in pushed.stderr


def test_the_clock_of_an_issuer_may_be_a_minute_off(api, team, app):
    platform = Platform(api, team)
    for claims in ({"iat": -600, "exp": -2}, {"iat": 55, "nbf": 55}):
        assert reading(api, app, platform.token(**claims)) == "OK"


def test_a_node_whose_clock_is_behind_goes_by_log_time(api, team, app, monkeypatch):
    platform, edge = Platform(api, team), api.under_test.edge
    monkeypatch.setattr(edge.base.clock, "now_ms", lambda: int(time.time() - 3600) * 1000)
    api.under_test.do(edge.replica.directory.confirm())
    assert reading(api, app, platform.token(iat=-3700, exp=-600)) == "UNAUTHENTICATED"
    assert reading(api, app, platform.token()) == "OK"


def test_token_signed_by_an_unregistered_key_is_refused(api, team, app):
    platform = Platform(api, team, "RS256")
    claims = platform.claims()
    start = jwt.encode(claims, jwt.Key.from_secret(b"x" * 32)).rpartition(".")[0]
    by_public_key = hmac.digest(pem(platform.key).encode(), start.encode(), "sha256")
    for token in (
        f"{start}.{base64url_encode(by_public_key).decode()}",
        jwt.encode(claims, None, "none"),
        jwt.encode(claims, jwt.Key.load(Platform(api, team).key, "EdDSA")),
        "eyJ.x.y",
    ):
        assert reading(api, app, token) == "UNAUTHENTICATED"


def test_token_is_limited_by_both_its_claims_and_its_issuers_scope(api, team, app, work):
    platform = Platform(api, team, operations=["read", "write"])
    alike = [f"{app}2", f"{team}/App", f"{app}/sub", f"{team}2/app"]
    ids = [create(api, path) for path in alike]
    assert {reading(api, path, platform.token()) for path in alike} == {"NOT_FOUND"}
    greedy = platform.token(repositories=["/"], repository_ids=ids, operations=["write", "create"])
    assert [reading(api, path, greedy) for path in alike] == ["OK", "OK", "OK", "NOT_FOUND"]
    assert outcome(create, api, f"{team}/new", greedy) == "PERMISSION_DENIED"
    assert outcome(grant, api, "@devs", "read", app, greedy) == "PERMISSION_DENIED"
    work.commit("first")
    pushed = work.git("push", api.under_test.url(f"{team}/new", greedy), "main", check=False)
    assert f"may not create '{team}/new'" in pushed.stderr


def test_revocation_invalidates_earlier_tokens_but_not_later_ones(api, team, app):
    platform = Platform(api, team)
    ada, bob = platform.token(sub="ada"), platform.token(sub="bob", iat=None)
    tokens = [ada, mint(api, app, ada), bob]
    request = access_pb2.RevokeIssuedRequest(issuer_name=platform.name, sub="ada")
    api.call(api.access.RevokeIssued, request)
    assert [reading(api, app, token) == "OK" for token in tokens] == [False, False, True]
    request.sub = ""
    api.call(api.access.RevokeIssued, request)
    assert {reading(api, app, token) for token in tokens} == {"UNAUTHENTICATED"}
    assert reading(api, app, platform.token(sub="ada", iat=2)) == "OK"


def test_replacing_an_issuer_key_invalidates_its_tokens_and_those_minted_from_them(api, team, app):
    old = Platform(api, team)
    tokens = [old.token(), mint(api, app, old.token())]
    assert {reading(api, app, token) for token in tokens} == {"OK"}
    Platform(api, team, name=old.name)
    assert {reading(api, app, token) for token in tokens} == {"UNAUTHENTICATED"}


def test_an_issuer_needs_a_strong_public_key_and_a_name_of_its_own(api, team):
    weak = pem(ec.generate_private_key(ec.SECP224R1()))
    for key in (weak, "secret"):
        assert outcome(Platform, api, team, public_keys=[key]) == "INVALID_ARGUMENT"
    for name in ("admin", "quorepo", add_user(api).user):
        assert outcome(Platform, api, team, name=name) == "ALREADY_EXISTS"


def test_minted_token_is_limited_to_its_minters_current_rights(api, team, app):
    maker = add_user(api, "read", f"{team}/")
    assert outcome(mint, api, app, maker.token, write=True) == "PERMISSION_DENIED"
    token = mint(api, app, maker.token, as_name="admin")
    revoke(api, maker.user, f"{team}/")
    assert reading(api, app, token) == "NOT_FOUND"
    grant(api, maker.user, "admin", "/")
    assert reading(api, app, token) == "OK"
    another = user_pb2.CreateTokenRequest(user=maker.user)
    assert api.refused(api.users.CreateToken, another, token).code == "PERMISSION_DENIED"
    api.call(api.users.RevokeToken, user_pb2.RevokeTokenRequest(user=maker.user, id=maker.id))
    assert reading(api, app, token) == "UNAUTHENTICATED"


def test_minted_token_cannot_mint_a_wider_or_longer_lived_token(api, team, app, monkeypatch):
    parent = mint(api, f"{team}/", ttl_s=600)
    assert outcome(mint, api, "/", parent) == "PERMISSION_DENIED"
    assert outcome(mint, api, app, parent, write=True) == "PERMISSION_DENIED"
    child = mint(api, app, parent, ttl_s=6000)
    assert reading(api, app, child) == "OK"
    monkeypatch.setattr(
        api.under_test.edge.base.clock, "now_ms", lambda: int(time.time() + 602) * 1000
    )
    assert reading(api, app, child) == "UNAUTHENTICATED"


def test_a_minted_token_does_not_open_a_later_repository_at_its_path(api, app):
    token = mint(api, app)
    api.call(api.repositories.DeleteRepository, repository_pb2.DeleteRepositoryRequest(path=app))
    create(api, app)
    assert reading(api, app, token) == "NOT_FOUND"


def test_token_of_another_cluster_or_of_a_rotated_key_is_refused(api, app, tmp_path):
    own = mint(api, "/")
    with serving_api(tmp_path / "data") as other:  # with the same file of users
        foreign = mint(other, "/")
    assert [reading(api, app, token) for token in (own, foreign)] == ["OK", "UNAUTHENTICATED"]
    api.call(api.access.RotateSigningKey, access_pb2.RotateSigningKeyRequest())
    assert reading(api, app, own) == "UNAUTHENTICATED"


def test_fork_with_the_mint_option_returns_a_url_and_a_token_for_the_fork_only(
    api, team, app, work
):
    request = repository_pb2.ForkRepositoryRequest(
        path=app, new_path=f"{team}/a fork", mint={"write": True, "as_name": "agent\n"}
    )
    assert api.refused(api.repositories.ForkRepository, request).code == "INVALID_ARGUMENT"
    request.mint.as_name = "agent"  # the refusal has left no fork behind
    minted = api.call(api.repositories.ForkRepository, request).minted
    work.commit("first")
    work.git("push", minted.url.replace("://", f"://x:{minted.token}@"), "main")
    assert last_actor(api) == "admin:agent"
    assert reading(api, app, minted.token) == "NOT_FOUND"


@pytest.mark.parametrize("changed", [{"maker_id": ""}, {"reach": []}])
def test_token_signed_with_the_clusters_key_is_refused_without_minter_or_limits(api, app, changed):
    async def keys():
        return api.under_test.edge.replica.directory.rows(access.signing_key)

    claims = jwt.decode(mint(api, app), options={"verify_signature": False})
    [key] = api.under_test.do(keys())
    assert reading(api, app, jwt.encode(claims, jwt.Key.from_secret(key))) == "OK"
    assert (
        reading(api, app, jwt.encode(claims | changed, jwt.Key.from_secret(key)))
        == "UNAUTHENTICATED"
    )
