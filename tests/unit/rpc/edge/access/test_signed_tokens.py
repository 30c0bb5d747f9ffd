"""The keys, claims and cache of signed tokens, without a cluster."""

import hmac
from unittest import mock

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed448, rsa
from support.issuers import KEYS, pem

from quorepo.rpc.common.tokens import SHORT_HEADER_CHARACTERS
from quorepo.rpc.edge.access.signed_tokens import (
    AccessClaims,
    MintedClaims,
    RefusedToken,
    cached_by_token,
    check_minted,
    issuer_of,
    public_key,
    sign,
)
from quorepo.storage.errors import InvalidArgument, Unauthenticated


def test_a_short_rsa_key_and_a_key_of_another_kind_are_refused():
    short = rsa.generate_private_key(65537, 1024)

    for key in (short, ed448.Ed448PrivateKey.generate()):
        with pytest.raises(InvalidArgument):
            public_key(pem(key))


def test_pem_with_a_private_key_after_the_public_key_is_refused():
    key = KEYS["EdDSA"]()
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )

    with pytest.raises(InvalidArgument, match="private key"):
        public_key(pem(key) + private.decode())


@pytest.mark.parametrize("name", ["förge", "\ud800"])
def test_an_issuers_name_is_ascii(name):
    with pytest.raises(Unauthenticated):
        issuer_of(jwt.encode({"iss": name}, jwt.Key.from_secret(b"x" * 32)).encode())


def test_write_implies_read_but_create_and_delete_do_not():
    assert AccessClaims(operations=("write",)).limit().actions == {"write", "read"}
    assert AccessClaims(operations=("create", "delete")).limit().actions == {"create", "delete"}


def test_ref_limited_token_is_valid_if_signed_the_current_way_or_as_in_release_0_14():
    key = b"k" * 32
    claims = {"iss": "quorepo", "sub": "ada", "exp": 1, "maker": "ada", "maker_id": "0" * 16}
    limited = MintedClaims(reach=[{"refs": []}], **claims)
    former_key = hmac.digest(key, b"quorepo tokens limited to refs", "sha256")  # up to 0.14.0

    for token in sign(limited, key), sign(limited, former_key):
        assert check_minted(token.encode(), (key,)).reach[0].refs == ()
    assert jwt.api_jws.decode(sign(limited, key), jwt.Key.from_secret(key))  # not a derived key


def test_the_audit_text_of_a_refusal_names_an_actor_only_if_there_is_one():
    assert RefusedToken("too old", actor="ci:job").why == "ci:job: too old"
    assert RefusedToken("too old").why == "too old"


def test_verification_cache_keeps_many_short_tokens_but_few_long_ones():
    check = mock.Mock()
    cached = cached_by_token(1000)(check)
    long = "x" * SHORT_HEADER_CHARACTERS
    for number in range(500):
        cached(f"short {number}")
        cached(f"{long} {number}")

    check.reset_mock()
    cached("short 0")
    cached(f"{long} 0")
    check.assert_called_once_with(f"{long} 0")
